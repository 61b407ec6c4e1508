//! Periodically reloads the `--tls` files on a worker thread, so that certificates can be renewed or revoked
//! without a restart.

use std::io;
use std::sync::Arc;

use kvstore_core::time::Instant;
use kvstore_core::worker::Wake;
use kvstore_net::tls::{Credential, CredentialError, CredentialFiles, Expiry, NOTICE_SECONDS, day, unix_now};
use log::{info, warn};

use super::reloader::{REMINDER_PERIOD, Reloader};

/// Reloads the credential files of a node or gateway, and warns about certificates that expire soon.
#[derive(Debug)]
pub struct Renewal {
    reloader: Reloader<Credential>,
    next_reminder: Instant,
}

impl Renewal {
    /// Starts the worker thread that reloads `files`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(mut files: CredentialFiles, wake: &Wake, now: Instant) -> io::Result<Self> {
        let wake = Arc::clone(wake);
        let read = move || files.read(unix_now()).map_err(|error| describe_failure(&error));
        Ok(Self { reloader: Reloader::start(read, move || wake(), now)?, next_reminder: now })
    }

    /// Runs the periodic tasks that are due: reloading the `--tls` files, and warning if `credential` expires
    /// soon. Returns when to call this method again.
    pub fn on_time(&mut self, now: Instant, credential: &Credential) -> Instant {
        if self.reloader.on_time(now) && now >= self.next_reminder {
            for warning in expiry_warnings(credential, unix_now()) {
                warn!("{warning}");
                self.next_reminder = now + REMINDER_PERIOD;
            }
        }
        self.reloader.next_read()
    }

    /// Returns the new credential if the worker has found one. While the files are unusable, the node keeps
    /// its current credential.
    pub fn take_changed(&mut self, now: Instant) -> Option<Credential> {
        self.reloader.take_changed(now).inspect(|credential| {
            info!("reloaded the certificate and the revocation list");
            info!("{}", credential.trust_summary());
        })
    }

    /// Returns why the files cannot be reloaded, or an empty string if they can.
    pub fn last_error(&self) -> &str {
        self.reloader.last_error()
    }
}

/// Returns the log line for a reload that has failed with `error`.
fn describe_failure(error: &CredentialError) -> String {
    let consequence = match error {
        CredentialError::Revoked(_) => "new revocations do not take effect until this is fixed",
        _ => "cannot reload the certificate, so the previous one stays in use",
    };
    format!("{consequence}: {error}")
}

/// Returns a warning if the node's certificate chain has expired or expires soon, and one for each other
/// trusted CA that does.
fn expiry_warnings(credential: &Credential, unix_now: i64) -> Vec<String> {
    let describe = |at: i64| {
        let verb = if at > unix_now { "is valid until" } else { "expired on" };
        (at.saturating_sub(unix_now) < NOTICE_SECONDS).then(|| format!("{verb} {}", day(at)))
    };
    let (Expiry { at, ca }, server) = (credential.expiry(), credential.server_kind());
    let local = describe(at).map(|ends| match ca {
        None => format!("this {server}'s certificate {ends}: renew it with `kvstore certs renew`"),
        Some(ca) => format!("{ca} in this {server}'s chain {ends}: replace it with a renewed one"),
    });
    let others = credential.other_ca_expiries().filter_map(|(ca, at)| {
        Some(format!(
            "{ca}, which this {server} trusts, {}: replace it with a renewed one, or remove it",
            describe(at)?
        ))
    });
    local.into_iter().chain(others).collect()
}

#[cfg(test)]
mod tests {
    use kvstore_net::test_util::TestCa;
    use kvstore_net::tls::Revoked;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn trusted_ca_outside_the_chain_gets_a_warning_until_it_is_renewed() {
        let key = KeyPair::generate().unwrap();
        let users_ca = |year| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, "users");
            params.not_after = date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        let node = TestCa::new().issue("kvstore://prod/node/1");
        let warnings = |cas: &str, month| {
            let credential =
                Credential::from_pem(format!("{node}{cas}").as_bytes(), Revoked::default()).unwrap();
            expiry_warnings(&credential, date_time_ymd(2029, month, 15).unix_timestamp())
        };
        assert_eq!(warnings(&users_ca(2030), 11), [""; 0]);
        let [warning] = warnings(&users_ca(2030), 12).try_into().unwrap();
        assert!(warning.contains("CN=users") && warning.contains("until 2030-01-01"), "{warning}");
        assert_eq!(warnings(&(users_ca(2030) + &users_ca(2040)), 12), [""; 0]);
    }
}
