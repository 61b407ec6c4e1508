//! `move check`: reads both stores, and reports what would stop a move.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, KeyRange, RangeEnd};
use kvstore_core::types::mebibytes;
use kvstore_core::wire::client::{DEFAULT_MAX_LEASES, FollowStage, Topic, quota};
use kvstore_support::terminal::{chain_with_hint, ignore_broken_pipe, stdout, write_table};

use super::addresses::{Addresses, check_observable};
use super::follower::check_destination;
use super::readiness::check_standbys;
use super::source::{Pages, Source, check_size, quoted};
use super::switch::check_alarms;
use super::{ProgressBar, Stores, say};
use crate::api::{AuthUserListRequest, StatusRequest};
use crate::grpc_client::{Callable, TlsFiles};
use crate::service::convert::key_range;

/// The options of `move check`, which `move switch` also has.
#[derive(Debug, Args)]
pub struct CheckFlags {
    /// Client or peer addresses of etcd that need no standby gateway, and no evidence that etcd has stopped. If a member
    /// keeps running there, a lock can have two holders
    #[arg(long, value_name = "HOST:PORT[,...]", value_delimiter = ',')]
    pub(super) unchecked: Vec<String>,
}

/// Prints a table and the draft of an access file. Fails if any row is an obstacle.
pub(super) fn run(Stores { cluster, mut source }: Stores, flags: &CheckFlags) -> Result<()> {
    let following = cluster.following().context("cannot reach kvstore")?.value;
    source.id = following.as_ref().map(|following| following.source);
    let version = source.call(&StatusRequest {})?.version;
    let has_users = source.has_authentication()?;
    let [sizes, quota] = check_keys(&cluster, &mut source)?;
    let leases = source.leases()?.len() as u64;
    let members = source.members()?;
    let Addresses { public, .. } = Addresses::of(&members).without(&flags.unchecked);
    let destination = match following {
        Some(following) if following.stage <= FollowStage::Following => {
            Ok("already follows this etcd".to_owned())
        }
        Some(following) if following.is_active() => Err(anyhow!("a switch has begun, and has not ended")),
        Some(_) => Err(anyhow!("it has already replaced etcd")),
        None => check_destination(&cluster, &source).map(|()| "empty".to_owned()),
    };
    let mut rows = vec![
        (
            "etcd",
            check_alarms(&cluster, &mut source).map(|()| format!("version {version}, no CORRUPT alarm")),
        ),
        ("addresses", check_observable(&members, &[], &flags.unchecked).map(|()| public.join(", "))),
        ("kvstore", destination),
        ("sizes", sizes),
        ("quota", quota),
        (
            "leases",
            match leases <= DEFAULT_MAX_LEASES / 2 {
                true => Ok(leases.to_string()),
                false => Err(anyhow!("{leases}, but a move supports at most {}", DEFAULT_MAX_LEASES / 2)),
            },
        ),
        ("TLS", describe_tls(&source)),
        (
            "users",
            Ok(if has_users { "the gateways need --access, and the switch needs --private" } else { "none" }
                .to_owned()),
        ),
    ];
    let mut notes = Vec::from_iter(version_note(&version));
    if !cluster.announcements(Topic::Standbys).is_ok_and(|standbys| standbys.value.is_empty()) {
        let ready = check_standbys(&cluster, &mut source, &public);
        rows.push(("gateways", ready.map(|()| "a standby is ready for each address".to_owned())));
    } else {
        notes.push(["gateways", "PENDING", "none stands by yet; each needs the permission admin"]);
    }
    let obstacles = rows.iter().filter(|(_, result)| result.is_err()).count();
    let rows = rows.into_iter().map(|(name, result)| match result {
        Ok(text) => vec![name.to_owned(), "ok".to_owned(), text],
        Err(error) => vec![name.to_owned(), "OBSTACLE".to_owned(), chain_with_hint(&error)],
    });
    let rows = rows.chain(notes.iter().map(|note| note.map(str::to_owned).to_vec()));
    ignore_broken_pipe(write_table(&mut stdout(), &["CHECK", "RESULT", "DETAILS"], rows))?;
    if has_users {
        print_access_file(&mut source).context("cannot read etcd's users")?;
    }
    ensure!(obstacles == 0, "{obstacles} of the checks found an obstacle. Remove it, and check again");
    Ok(())
}

/// Returns a row with a warning if no test has run against this version of etcd.
fn version_note(version: &str) -> Option<[&'static str; 3]> {
    let is_tested = ["3.4.", "3.5."].iter().any(|series| version.starts_with(series));
    (!is_tested).then_some([
        "version",
        "UNTESTED",
        "only etcd 3.4 and 3.5 are tested; rehearse the switch and the way back",
    ])
}

/// Reads all keys, and returns the rows for their sizes and for the quota.
fn check_keys(cluster: &Client, source: &mut Source) -> Result<[Result<String>; 2]> {
    let (mut pages, bar) = (Pages::new(source.revision()?), ProgressBar::begin("reading", "keys"));
    let (mut bytes, mut oversized, mut first_error) = (0, 0, None);
    while let Some(pairs) = pages.next(source)? {
        bytes += pairs.iter().map(|pair| quota::pair_bytes(&pair.key, &pair.value, pair.lease)).sum::<u64>();
        for error in pairs.iter().filter_map(|pair| check_size(pair).err()) {
            oversized += 1;
            first_error.get_or_insert(error);
        }
        bar.show(pages.read_keys, pages.all_keys);
    }
    let sizes = match first_error {
        None => Ok(format!("all {} keys fit", pages.read_keys)),
        Some(error) => Err(error.context(format!("{oversized} keys do not fit, for example"))),
    };
    let quota = cluster.status()?.value.quota.quota_bytes;
    let usage = format!("the keys need {} of {}", mebibytes(bytes), mebibytes(quota));
    // The history and the leases share the quota.
    let has_space = bytes <= quota - quota / 8;
    Ok([
        sizes,
        if has_space { Ok(usage) } else { Err(anyhow!("{usage}; raise --max-data-bytes on the nodes")) },
    ])
}

/// Returns the options that a gateway needs in order to look like the current member.
fn describe_tls(source: &Source) -> Result<String> {
    let Some(TlsFiles { ca, .. }) = source.tls.clone().filter(|_| source.urls[0].starts_with("https:"))
    else {
        return Ok("none; a gateway needs --insecure unless it listens on loopback".to_owned());
    };
    let anonymous = TlsFiles { ca, certificate: None, key: None };
    let mut anonymous = Source::new(source.urls[..1].to_vec(), Some(anonymous), None)?;
    anonymous.timeout = source.timeout / 6;
    let more = if anonymous.has_authentication().is_ok() {
        ""
    } else {
        ", --trusted-ca-file and --client-cert-auth"
    };
    Ok(format!("give each gateway its member's --cert-file, --key-file{more}"))
}

fn print_access_file(source: &mut Source) -> Result<()> {
    say(
        "\n# A draft of the access file. etcd does not reveal passwords, so add their hashes: see docs/reference/etcd-users.md.",
    );
    for name in source.call(&AuthUserListRequest {})?.users {
        say(format_args!("\n[[user]]\nname = {}\n# password_hash = \"\"", serde_json::json!(name)));
        let roles = source.call(&UserGetRequest { name })?.roles;
        if roles.iter().any(|role| role == "root") {
            say("admin = true");
            continue;
        }
        let (mut read, mut write) = (BTreeSet::new(), BTreeSet::new());
        for role in roles {
            for Permission { kind, key, range_end } in source.call(&RoleGetRequest { role })?.permissions {
                let keys = key_range(key, range_end);
                match (prefix_of(&keys), kind) {
                    (None, _) => say(format_args!(
                        "# omitted, because it is not a prefix: the range at {}",
                        quoted(&keys.start)
                    )),
                    (Some(prefix), READ) => _ = read.insert(prefix),
                    (Some(prefix), WRITE) => {
                        say(format_args!(
                            "# etcd does not let this user read {}, but `write` does",
                            quoted(&keys.start)
                        ));
                        write.insert(prefix);
                    }
                    (Some(prefix), _) => _ = write.insert(prefix),
                }
            }
        }
        // A JSON array of strings is valid TOML.
        say(format_args!("read = {}\nwrite = {}", serde_json::json!(read), serde_json::json!(write)));
    }
    Ok(())
}

/// Returns the prefix that selects exactly `keys`, if there is one and it is text.
fn prefix_of(keys: &KeyRange) -> Option<String> {
    if keys.end == RangeEnd::Unbounded && keys.start[..] <= b"\0"[..] {
        return Some(String::new());
    }
    String::from_utf8(keys.start.to_vec()).ok().filter(|_| *keys == KeyRange::prefix(keys.start.clone()))
}

// A gateway has no roles, so it does not serve these two methods.

const READ: i32 = 0;
const WRITE: i32 = 1;

#[derive(prost::Message)]
struct UserGetRequest {
    #[prost(string, tag = 1)]
    name: String,
}

#[derive(prost::Message)]
struct UserGetResponse {
    #[prost(string, repeated, tag = 2)]
    roles: Vec<String>,
}

#[derive(prost::Message)]
struct RoleGetRequest {
    #[prost(string, tag = 1)]
    role: String,
}

#[derive(prost::Message)]
struct RoleGetResponse {
    #[prost(message, repeated, tag = 2)]
    permissions: Vec<Permission>,
}

#[derive(prost::Message)]
struct Permission {
    /// `READ`, `WRITE`, or 2 for both.
    #[prost(int32, tag = 1)]
    kind: i32,
    #[prost(bytes = "bytes", tag = 2)]
    key: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    range_end: Bytes,
}

impl Callable for UserGetRequest {
    type Response = UserGetResponse;

    fn path() -> &'static str {
        "/etcdserverpb.Auth/UserGet"
    }
}

impl Callable for RoleGetRequest {
    type Response = RoleGetResponse;

    fn path() -> &'static str {
        "/etcdserverpb.Auth/RoleGet"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_other_than_3_4_and_3_5_are_reported_as_untested() {
        let notes =
            ["3.3.27", "3.4.23", "3.5.16", "3.6.4", "3.50.0"].map(|version| version_note(version).is_some());
        assert_eq!(notes, [true, false, false, true, true]);
    }
}
