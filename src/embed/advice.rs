//! Words the node's errors for a program that embeds it, which has methods instead of flags.

use std::error::Error;

use kvstore_protocol::hello::MAX_ELECTION_MS;
use kvstore_storage::OpenError;
use kvstore_wire::MAX_MEMBERS;

use crate::restore::SourceError;
use crate::server::config::{ConfigError, Timing};
use crate::server::{RunError, StartError};

/// The remedy for a node that would bootstrap alone. It names the list too, because a node on a free
/// port needs a fixed address.
pub(super) const JOIN_ADVICE: &str =
    "Restart it with all members in `with_members`, and keep `with_join` set from now on";

/// Returns the message of `error`, with the calls that can fix it.
pub(super) fn describe(error: &(dyn Error + 'static)) -> String {
    match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
        (Some(OpenError::Locked { path, pid }), ..) if *pid == Some(std::process::id()) => format!(
            "{path} is in use by a node of this process: stop that node, and wait until any hung \
             thread of it has ended"
        ),
        (Some(OpenError::Damaged { .. }), ..) => format!(
            "{error}. `Restore` does that. If the other members serve, use `MemberChange::replace` \
             instead, and start this node on an empty directory"
        ),
        (_, Some(StartError::PortTaken { address }), ..) => {
            format!("port taken: another listener has {address}; stop it, or choose another port")
        }
        (_, Some(StartError::Sandbox { .. }), ..) => {
            error.to_string().replace("--insecure", "`with_insecure`")
        }
        (_, _, Some(RunError::AuthenticationOff(_)), _) => {
            "this node has a root password, but authentication is off in a cluster that has had \
             users. To set that password and turn authentication on, start once with \
             `with_root_password_reset`. To serve without authentication, remove the root password"
                .to_owned()
        }
        (.., Some(SourceError::NeedsConsent(loss))) => {
            format!("{error}, or restore `with_up_to_damage` up to log index {}", loss.last_kept)
        }
        (.., Some(SourceError::Revision { .. })) => format!(
            "{error}, or restore `with_revision` and a number above every revision that the old \
             cluster has reached"
        ),
        _ => error.to_string(),
    }
}

/// Returns the message for `error` that names the methods of the options.
pub(super) fn describe_config(error: &ConfigError) -> String {
    match error {
        ConfigError::ZeroId => "invalid id 0: node ids start at 1".to_owned(),
        ConfigError::ListensOnWildcard { host } => format!(
            "{host} is a wildcard address: give `with_members` an address that other nodes can \
             connect to, and the wildcard to `with_listen_address`"
        ),
        ConfigError::AdvertisesWildcard { address } => format!(
            "{address} is a wildcard address: give `with_members` an address that other nodes can \
             connect to"
        ),
        ConfigError::InsecureWithTls => "`with_insecure` cannot be used with `with_tls`: to turn \
             TLS on or off, stop all nodes and start them with the new options"
            .to_owned(),
        ConfigError::Exposed { host } => format!(
            "listening on {host} would let the whole network read and write: add `with_tls`, or \
             allow it with `with_insecure`"
        ),
        ConfigError::ElectionRange { min_ms, max_ms } => format!(
            "invalid election timeout of {min_ms} to {max_ms} ms: the range must not be empty, and \
             must end at {MAX_ELECTION_MS} ms or earlier"
        ),
        ConfigError::Heartbeat { heartbeat_ms, election_min_ms } => format!(
            "invalid heartbeat interval of {heartbeat_ms} ms: it must be at least 1 ms, and {} \
             heartbeats must fit into the shortest election timeout of {election_min_ms} ms",
            Timing::HEARTBEATS_PER_ELECTION
        ),
        ConfigError::PeerHasLocalAddress(entry)
        | ConfigError::PeerHasLocalId(entry)
        | ConfigError::ContradictoryPeer(entry) => format!(
            "two members have the id or the address of {entry}: each must have one id and one \
             address"
        ),
        ConfigError::TooManyMembers(count) => {
            format!("the list has {count} members, but the maximum is {MAX_MEMBERS}")
        }
    }
}
