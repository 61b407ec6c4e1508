//! Limits what a request may claim about its caller. Only the node that has the connection can
//! judge that, so it happens before the request is relayed or proposed.

use std::net::SocketAddr;

use kvstore_core::types::account::{Account, Caller, Certified};
use kvstore_protocol::client::journal::JournalRequest;
use kvstore_protocol::client::users::{Proof, ROOT};
use kvstore_protocol::client::{Request, RequestBody};

/// Replaces the claims in a request from another process that its sender is not entitled to make.
/// `certified` is from the sender's certificate. The user [`ROOT`] may speak for any caller.
pub(super) fn restrict(request: &mut Request, certified: &Certified, address: Option<SocketAddr>) {
    request.options.certificate = certified.id;
    let sender = certified.user.as_deref();
    // Clear a name that the sender may not claim, instead of rejecting the request. A rejection
    // would be wrong while authentication is off, and while it is on, the empty name is denied.
    let restrict_proof = |proof: &mut Proof| {
        if let Proof::Certificate(name) = proof
            && sender != Some(ROOT)
            && sender != Some(name)
        {
            name.clear();
        }
    };
    request.options.requester.proof.iter_mut().for_each(restrict_proof);
    let caller = match &mut request.body {
        RequestBody::RenewLeases(batch) => {
            batch.groups.iter_mut().flat_map(|group| &mut group.proof).for_each(restrict_proof);
            return;
        }
        RequestBody::LogIn { caller, .. }
        | RequestBody::ExportAs { caller, .. }
        | RequestBody::Journal(JournalRequest::ReadAs { caller, .. }) => caller,
        _ if let Some(login) = &mut request.options.login => &mut login.caller,
        _ => return,
    };
    // Set the caller's host from the connection. A client could otherwise avoid the pause after a
    // wrong password by inventing hosts. The address is unknown only if the connection has already
    // been reset.
    let address = address.unwrap_or(([0; 4], 0).into());
    let host = certified.holder().unwrap_or_else(|| Account::of_machine(address));
    if *caller == Caller::NONE {
        *caller = Caller::new(Some(host), address, 0);
    } else if sender != Some(ROOT) {
        caller.client = host;
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::LeaseId;
    use kvstore_protocol::client::users::{Requester, Secret};
    use kvstore_protocol::client::{LeaseBatch, LeaseGroup, RequestOptions};

    use super::*;

    fn certified(user: Option<&str>) -> Certified {
        Certified {
            account: user.map_or(Account::ANONYMOUS, Account::of_user),
            user: user.map(Into::into),
            id: None,
        }
    }

    /// Returns a request whose sender claims to be the certified user `name`.
    fn request_of(name: &str, body: RequestBody) -> Request {
        let requester = Requester::user(Proof::Certificate(name.into()));
        let options = RequestOptions { requester, ..RequestOptions::default() };
        Request { id: 1, time_left_ms: 0, options, body }
    }

    /// Returns the caller that remains of the one `claimed` in a login. The login has a claim to be
    /// root that must not count.
    fn caller_of_login(claimed: Caller, sender: Option<&str>, address: &str) -> Caller {
        let password = Secret::default();
        let token = Secret::default();
        let login = RequestBody::LogIn { name: ROOT.into(), password, token, caller: claimed };
        let mut request = request_of(ROOT, login);
        restrict(&mut request, &certified(sender), Some(address.parse().unwrap()));
        let RequestBody::LogIn { caller, .. } = request.body else { panic!("not a login") };
        caller
    }

    #[test]
    fn certified_name_is_accepted_only_from_its_holder_and_from_root() {
        let as_user = |name: &str| request_of(name, RequestBody::Status);
        let as_group = |name: &str| {
            let proof = Some(Proof::Certificate(name.into()));
            let groups = vec![LeaseGroup { proof, ids: vec![LeaseId(1)] }];
            request_of("", RequestBody::RenewLeases(LeaseBatch { groups }))
        };
        for (sender, remaining) in [
            (None, ""),
            (Some("bob"), ""),
            (Some("alice"), "alice"),
            (Some("root"), "alice"),
            (Some("node-1"), ""),
        ] {
            for request in [as_user, as_group] {
                let mut sent = request("alice");
                restrict(&mut sent, &certified(sender), None);
                assert_eq!(sent, request(remaining), "{sender:?}");
            }
        }
    }

    #[test]
    fn only_root_chooses_the_host_of_a_login() {
        let invented = Caller { client: Account(1), connection: Account(2) };
        assert_eq!(caller_of_login(invented, Some("root"), "10.0.0.1:1"), invented);
        for sender in [None, Some("alice")] {
            let client = caller_of_login(Caller::NONE, sender, "10.0.0.1:1").client;
            assert_eq!(
                caller_of_login(invented, sender, "10.0.0.1:1"),
                Caller { client, ..invented }
            );
        }
    }

    #[test]
    fn addresses_of_one_machine_or_one_certificate_are_one_host() {
        for (sender, addresses, is_one_host) in [
            (None, ["10.0.0.1:1", "[::ffff:10.0.0.1]:2"], true),
            (None, ["127.0.0.9:1", "[::1]:1"], true),
            (None, ["[2001:db8::1]:1", "[2001:db8::2]:1"], true),
            (None, ["[2001:db8::1]:1", "[2001:db8:0:1::1]:1"], false),
            (None, ["10.0.0.1:1", "10.0.0.2:1"], false),
            (Some("alice"), ["10.0.0.1:1", "10.0.0.2:1"], true),
        ] {
            let [first, second] =
                addresses.map(|address| caller_of_login(Caller::NONE, sender, address));
            assert_eq!(first.client == second.client, is_one_host, "{addresses:?}");
            assert_ne!(first.connection, second.connection);
        }
    }
}
