//! Compares the verdicts on users' calls with those of etcd 3.5.30, which checks more than the etcd
//! of the other tests.
//!
//! The table in `etcd/docs/users.md` lists the intended differences, and the tests here
//! run etcd through each.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use kv_gateway::api::{Code, Method, Request, Status};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{CALM, bootstrapped_with};
use serde_json::{Value, json};

use super::generator::{self, Generator};
use super::{number, rules, variable};
use crate::certificates::{Files, words};
use crate::harness::{Etcd, Gateway};
use crate::session::{CHEAP_HASHES, Call, Session};

/// The program that `.ci/fetch strict-etcd` downloads. It is etcd 3.5.30, or whatever has replaced
/// that in Debian sid.
const STRICT_ETCD: &str = "etcd-strict";

const DEFAULT_REQUESTS: u64 = 1_000;
const USERS: [&str; 4] = ["root", "alice", "bob", "carol"];
const ROLES: [&str; 3] = ["red", "green", "blue"];
/// The ranges of the grants, which overlap and touch. The last three are invalid. The valid ones
/// have different first keys, because etcd could otherwise fail to replace a grant.
const RANGES: [&str; 13] = [
    "\0 b", "\0\0 \0", "a", "a\0 a/2", "a/ a0", "a/1", "a/2 c", "a0 b/1", "b \0", "c", "c a",
    "b b", " a",
];

type Outcome = Result<Value, Status>;

/// Skips the calling test unless [`STRICT_ETCD`] is in `PATH` and has the right version.
fn require_strict_etcd() {
    if !Command::new(STRICT_ETCD)
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success())
    {
        kvstore_testkit::skip(&format!(
            "{STRICT_ETCD} is not in PATH (run `PATH=$(.ci/fetch strict-etcd)/bin:$PATH`)"
        ));
    }
}

/// A gateway and an etcd with authentication on. Each array has the gateway's item and then etcd's.
struct Servers {
    /// These start as `root`.
    sessions: [Session; 2],
    ports: [u16; 2],
    _processes: (Gateway, Cluster, Etcd),
}

impl Servers {
    fn start() -> Result<Self> {
        require_strict_etcd();
        let cluster =
            bootstrapped_with(1, &[&CALM[..], &CHEAP_HASHES, &["--unsafe-no-fsync"]].concat())?;
        let gateway = Gateway::start(&cluster)?;
        let etcd = Etcd::start_program(STRICT_ETCD, 1, &CHEAP_HASHES, None)?;
        Ok(Self {
            sessions: [Session::enable(gateway.client()?)?, Session::enable(etcd.client()?)?],
            ports: [gateway.port(), etcd.port(0)],
            _processes: (gateway, cluster, etcd),
        })
    }

    fn use_json(&mut self, is_json: bool) {
        for (session, port) in self.sessions.iter_mut().zip(self.ports) {
            session.json_port = is_json.then_some(port);
        }
    }

    fn tokens(&self) -> [Option<String>; 2] {
        self.sessions.each_ref().map(|session| session.token.clone())
    }

    fn use_tokens(&mut self, tokens: [Option<String>; 2]) {
        for (session, token) in self.sessions.iter_mut().zip(tokens) {
            session.token = token;
        }
    }

    fn run_all(&mut self, commands: &str) -> Result<()> {
        self.sessions.iter_mut().try_for_each(|session| session.run_all(commands))
    }

    /// Returns the text of each server's error, or `ok`.
    fn verdicts(&mut self, command: &str) -> [String; 2] {
        self.sessions.each_mut().map(|session| {
            session.run(command).map_or_else(|error| error.message.into(), |()| "ok".into())
        })
    }
}

#[test]
fn random_calls_of_random_users_get_the_same_verdicts_as_from_etcd() -> Result<()> {
    let requests = variable("DIFFERENTIAL_REQUESTS", DEFAULT_REQUESTS)?;
    let seed = variable("DIFFERENTIAL_SEED", 1)?;
    let servers = Servers::start()?;
    let mut run = Run {
        tokens: BTreeMap::from([
            ("root", servers.tokens()),
            ("forger", [(); 2].map(|()| Some("forged".into()))),
        ]),
        servers,
        generator: Generator::new(seed),
        is_enabled: true,
        passwords: BTreeMap::from([(
            "root".into(),
            Password { text: "root-secret".into(), has_token: true },
        )]),
        counts: BTreeMap::new(),
        differences: Vec::new(),
    };
    for (user, role) in USERS[1..].iter().zip(ROLES) {
        for command in [
            format!("user add {user} first"),
            format!("role add {role}"),
            format!("user grant-role {user} {role}"),
        ] {
            run.compare("root", &Call::parse(&command));
        }
    }
    for step in 0..requests {
        run.step(step);
    }
    run.counts.iter().for_each(|(name, count)| println!("{count:>8}  {name}"));
    ensure!(
        run.differences.is_empty(),
        "{}\nThe first difference may have caused the others. Replay them \
         with:\nDIFFERENTIAL_SEED={seed} DIFFERENTIAL_REQUESTS={requests} cargo test --workspace \
         --test gateway differential::users",
        run.differences.join("\n")
    );
    for verdict in ["allowed", "denied"] {
        ensure!(
            run.counts.contains_key(&format!("Txn: {verdict}")),
            "no user's transaction was {verdict}"
        );
    }
    Ok(())
}

struct Password {
    text: String,
    /// Whether the user has a token that is still valid.
    has_token: bool,
}

/// The state of the random test. The servers have the same keys, leases and users between any two
/// calls.
struct Run {
    servers: Servers,
    generator: Generator,
    is_enabled: bool,
    /// The latest tokens of each caller, which may have ended.
    tokens: BTreeMap<&'static str, [Option<String>; 2]>,
    passwords: BTreeMap<String, Password>,
    /// How often each verdict and each intended difference occurred.
    counts: BTreeMap<String, u64>,
    /// The first call with each kind of difference that is not intended.
    differences: Vec<String>,
}

impl Run {
    fn step(&mut self, step: u64) {
        if !self.is_enabled && self.generator.percent(20) {
            for command in
                [&format!("user add root p{step}"), "user grant-role root root", "auth enable"]
            {
                self.compare("root", &Call::parse(command));
            }
        }
        let (caller, call) = if self.generator.percent(20) {
            ("root", self.auth_call(step))
        } else {
            let callers = if self.generator.percent(80) {
                &USERS[1..]
            } else {
                &["root", "anonymous", "forger"]
            };
            let call =
                if self.generator.percent(10) { self.auth_call(step) } else { self.other_call() };
            (self.generator.pick(callers), call)
        };
        if let Some(Password { text, has_token: false }) = self.passwords.get(caller)
            && self.generator.percent(50)
        {
            // Wrong passwords are rare, because the node pauses after each.
            let password = if self.generator.percent(3) { "wrong" } else { text };
            self.compare(caller, &Call::parse(&format!("login {caller} {password}")));
        }
        self.compare(caller, &call);
    }

    /// Returns a call of the Auth service. Each step has a different password.
    fn auth_call(&mut self, step: u64) -> Call {
        let random = &mut self.generator;
        let user = random.pick(&USERS);
        let range = random.pick(&RANGES);
        let role = if random.percent(4) { random.pick(&["root", ""]) } else { random.pick(&ROLES) };
        let access = random.pick(&["read", "write", "readwrite", "readwrite"]);
        Call::parse(&match random.below(100) {
            0..28 => format!("role grant-permission {role} {access} {range}"),
            28..42 => format!("role revoke-permission {role} {range}"),
            42..54 => format!("user grant-role {user} {role}"),
            54..58 => format!("user revoke-role {user} {role}"),
            58..61 => format!("user revoke-role {user} root"),
            61..69 => format!("user add {user} p{step}"),
            69..72 => format!("user passwd {user} p{step}"),
            72 => format!("user delete {user}"),
            73..80 => format!("role add {role}"),
            80 => format!("role delete {role}"),
            81..86 => format!("user get {user}"),
            86..92 => format!("role get {role}"),
            92 => "auth disable".to_owned(),
            _ => random.pick(&["auth status", "auth enable", "user list", "role list"]).to_owned(),
        })
    }

    /// Returns a call of the KV, Lease, Watch, Cluster or Maintenance service.
    fn other_call(&mut self) -> Call {
        let random = &mut self.generator;
        let mut call = match random.below(100) {
            0..10 => Call(Method::Watch, json!({"create_request": random.watch()})),
            10..14 => Call::parse(random.pick(&[
                "member list",
                "endpoint status",
                "alarm list",
                "alarm disarm",
                "lease list",
            ])),
            14..16 => Call(
                random.pick(&[Method::Hash, Method::HashKv, Method::Defragment, Method::Snapshot]),
                json!({}),
            ),
            _ => match random.request() {
                Request::Range(request) => Call(Method::Range, json!(request)),
                Request::Put(request) if request.value.len() < 100 => {
                    Call(Method::Put, json!(request))
                }
                Request::DeleteRange(request) => Call(Method::DeleteRange, json!(request)),
                Request::Txn(request) => Call(Method::Txn, json!(request)),
                Request::Compact(request) => Call(Method::Compact, json!(request)),
                Request::LeaseGrant(request) if !generator::is_temporary(&request) => {
                    Call(Method::LeaseGrant, json!(request))
                }
                Request::LeaseRevoke(request) => Call(Method::LeaseRevoke, json!(request)),
                Request::LeaseKeepAlive(request) => Call(Method::LeaseKeepAlive, json!(request)),
                Request::LeaseTimeToLive(request) => Call(Method::LeaseTimeToLive, json!(request)),
                _ => Call::parse("lease list"),
            },
        };
        remove_negative_revisions(&mut call.1);
        call
    }

    /// Sends a call to both servers. The verdicts must be equal, and so must the responses of the
    /// Auth service.
    fn compare(&mut self, caller: &'static str, call: &Call) {
        let method = call.0;
        let request = call.request();
        let is_json = self.generator.percent(15);
        self.servers.use_json(is_json);
        self.servers.use_tokens(self.tokens.get(caller).cloned().unwrap_or_default());
        let mut send = |server: usize, call: &Call| {
            let outcome = self.servers.sessions[server].send(call);
            outcome.map(|response| if method.is_auth() { response } else { Value::Null })
        };
        let ours = send(0, call);
        if let Err(Status { code, message, .. }) = &ours
            && rules::REJECTIONS
                .iter()
                .any(|rule| (rule.applies)(&request, &json!({"error": message, "code": code.0})))
        {
            return;
        }
        let mut for_etcd = call.clone();
        replace_inverted_ranges(&mut for_etcd.1);
        let theirs = send(1, &for_etcd);
        self.tokens.insert(caller, self.servers.tokens());
        let name = match &ours {
            _ if ours != theirs => match intended_difference(&request, is_json, &ours, &theirs) {
                Some(name) => format!("rule: {name}"),
                None => {
                    let name = format!(
                        "{method:?} (JSON: {is_json}): the gateway has {ours:?}, etcd has \
                         {theirs:?}"
                    );
                    if !self.counts.contains_key(&name) {
                        self.differences.push(format!(
                            "{name}\n    {caller} sent {:.3000}",
                            call.1.to_string()
                        ));
                    }
                    name
                }
            },
            Ok(_) if caller == "root" || !self.is_enabled => {
                "allowed for root, or with authentication off".to_owned()
            }
            Ok(_) => format!("{method:?}: allowed"),
            Err(error) if *error == Status::PERMISSION_DENIED => format!("{method:?}: denied"),
            Err(error) => format!("error: {error}"),
        };
        *self.counts.entry(name).or_default() += 1;
        if ours.is_ok() {
            self.on_success(request);
        }
    }

    /// Keeps track of which users can log in.
    fn on_success(&mut self, request: Request) {
        let mut set =
            |name, text, has_token| _ = self.passwords.insert(name, Password { text, has_token });
        match request {
            Request::UserAdd(request) => set(request.name, request.password, false),
            Request::UserChangePassword(request) => set(request.name, request.password, false),
            Request::Authenticate(request) => set(request.name, request.password, true),
            Request::UserDelete(request) => _ = self.passwords.remove(&request.name),
            Request::AuthEnable(_) => self.is_enabled = true,
            Request::AuthDisable(_) => {
                self.is_enabled = false;
                self.passwords.values_mut().for_each(|password| password.has_token = false);
            }
            _ => {}
        }
    }
}

/// Removes the revisions that the servers treat differently for any caller. `rules` describes those
/// differences.
fn remove_negative_revisions(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_negative_revisions),
        Value::Object(fields) => {
            fields.retain(|name, field| {
                !["revision", "start_revision"].contains(&name.as_str()) || number(field) >= 0
            });
            fields.values_mut().for_each(remove_negative_revisions);
        }
        _ => {}
    }
}

/// Replaces each range that ends before its start with one that ends at its start. Both are empty,
/// but etcd's verdict on the first kind depends on the shape of its tree of grants.
fn replace_inverted_ranges(value: &mut Value) {
    let bytes = |name| BASE64_STANDARD.decode(value[name].as_str()?).ok();
    if let (Some(key), Some(end)) = (bytes("key"), bytes("range_end"))
        && !matches!(end[..], [] | [0])
        && end < key
    {
        value["range_end"] = value["key"].clone();
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(replace_inverted_ranges),
        Value::Object(fields) => fields.values_mut().for_each(replace_inverted_ranges),
        _ => {}
    }
}

/// Returns the name of the rule that allows two outcomes to differ. No such call has changed either
/// server.
fn intended_difference(
    request: &Request,
    is_json: bool,
    ours: &Outcome,
    theirs: &Outcome,
) -> Option<&'static str> {
    let lacks_user =
        |error: &Status| [Status::USER_EMPTY, Status::INVALID_AUTH_TOKEN].contains(error);
    let is_denied = |error: &Status| *error == Status::PERMISSION_DENIED;
    let is_invalid = |error: &Status| {
        [Status::DUPLICATE_KEY, Status::LEASE_TTL_TOO_LARGE].contains(error)
            || error.message == "mvcc: watcher range is empty"
    };
    Some(match (request, ours, theirs) {
        (Request::Status(_), Ok(_), Err(theirs)) if is_denied(theirs) => "Status needs any user",
        (Request::MemberList(_), Ok(_), Err(theirs)) if is_json && lacks_user(theirs) => {
            "MemberList in JSON needs no user"
        }
        (Request::LeaseKeepAlive(_), Err(ours), Err(theirs))
            if is_json && ours.code == Code::UNAVAILABLE && lacks_user(theirs) =>
        {
            "a renewal in JSON without a valid token can be retried"
        }
        (Request::Txn(txn), Err(ours), Ok(_))
            if *ours == Status::USER_EMPTY && !json!(txn).to_string().contains("key") =>
        {
            "a transaction without keys needs a user"
        }
        // etcd 3.5.30 still has GHSA-xg4h-6gfc-h4m8.
        (Request::Watch(watch), Err(ours), Ok(_))
            if is_denied(ours) && watch.create_request.as_ref()?.range_end == "\0" =>
        {
            "a watch from a key on needs the whole range"
        }
        (
            Request::Defragment(_) | Request::Snapshot(_) | Request::Hash(_) | Request::HashKv(_),
            Err(ours),
            Err(theirs),
        ) if *theirs
            == Status::new(Code::UNKNOWN, ours.message.replace("etcdserver: ", "auth: ")) =>
        {
            "maintenance calls fail with the usual codes and texts"
        }
        (_, Err(ours), Err(theirs))
            if [ours, theirs].into_iter().any(is_invalid)
                && [ours, theirs]
                    .into_iter()
                    .any(|error| lacks_user(error) || is_denied(error)) =>
        {
            "a request that is both invalid and forbidden can get either error"
        }
        // The remaining rules have nothing to do with users.
        (Request::Compact(compact), Ok(_), Err(theirs))
            if compact.revision == 0 && *theirs == Status::COMPACTED =>
        {
            "a compaction to revision 0, which removes nothing, can be repeated"
        }
        (Request::Put(_), Err(ours), Err(theirs))
            if *ours == Status::KEY_NOT_FOUND && *theirs == Status::LEASE_NOT_FOUND =>
        {
            "a put that lacks both its key and its lease reports the key"
        }
        _ => return None,
    })
}

#[test]
fn documented_differences_in_verdicts_are_real() -> Result<()> {
    let [denied, invalid, no_user, failed] = [
        Status::PERMISSION_DENIED,
        Status::INVALID_AUTH_TOKEN,
        Status::USER_EMPTY,
        Status::AUTH_FAILED,
    ]
    .map(|status| status.message);
    let [denied, invalid, no_user, failed] = [&*denied, &*invalid, &*no_user, &*failed];
    let mut servers = Servers::start()?;
    let root = servers.tokens();
    for session in &mut servers.sessions {
        session.add_user("user", &["read a", "read b", "readwrite b c", "read b c"])?;
    }
    for name in ["two\nlines", &"n".repeat(257)] {
        assert_eq!(
            servers.verdicts(&format!("role add {name}")).map(|verdict| verdict == "ok"),
            [false, true]
        );
    }
    servers.run_all("user add certified --no-password; login user user-secret")?;
    assert_eq!(servers.verdicts("endpoint status"), ["ok", denied]);
    assert_eq!(servers.verdicts("endpoint hashkv"), [denied, "auth: permission denied"]);
    assert_eq!(servers.verdicts("watch a \0"), [denied, "ok"]);
    assert_eq!(servers.verdicts("watch z y"), ["mvcc: watcher range is empty", denied]);
    assert_eq!(servers.verdicts("get b1 a"), ["ok", denied]);
    assert_eq!(
        servers.verdicts("put b1"),
        [denied, "ok"],
        "the last grant should replace the one before"
    );

    let user = servers.tokens();
    let mut watches = [servers.sessions[0].watch("a")?, servers.sessions[1].watch("a")?];
    servers.use_tokens(root);
    servers.run_all("role revoke-permission user a; user passwd user user-secret; put a")?;
    assert_eq!(
        [0, 1].map(|server| servers.sessions[server].next_events(&mut watches[server]).ok()),
        [None, Some(1)]
    );
    servers.use_tokens(user);
    assert_eq!(
        servers.verdicts("get b"),
        ["ok", invalid],
        "the password was set to its current value"
    );

    servers.use_tokens([None, None]);
    let empty_txn = Call(Method::Txn, json!({}));
    assert_eq!(
        servers.sessions.each_mut().map(|session| session.send(&empty_txn).err()),
        [Some(Status::USER_EMPTY), None]
    );
    servers.use_json(true);
    assert_eq!(servers.verdicts("member list"), ["ok", no_user]);
    assert_eq!(
        servers.verdicts("lease keep-alive 1"),
        ["kvstore: invalid auth token; log in again", no_user]
    );
    assert_eq!(
        servers.verdicts("login certified guess"),
        [failed, "auth: authentication failed, password was given for no password user"]
    );
    Ok(())
}

/// This shows only etcd's side of the differences that need certificates or keys.
#[test]
fn etcd_issues_jwts_and_rejects_a_common_name_in_json() -> Result<()> {
    require_strict_etcd();
    let files = Files::new();
    let options = files.options(
        "--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @trusted.crt \
         --client-cert-auth --bcrypt-cost 4 --auth-token jwt,priv-key=@rsa.key,sign-method=RS256",
    );
    let etcd = Etcd::start_program(
        STRICT_ETCD,
        1,
        &words(&options),
        Some(files.of_client(Some("alice"))),
    )?;
    let token = Session::enable(etcd.client()?)?.token.context("no token")?;
    assert_eq!(token.split('.').count(), 3, "{token}");
    assert_eq!(Session::anonymous(etcd.client()?).run("user list"), Err(Status::USER_NOT_FOUND));
    let response = files.post(etcd.port(0), "root", "auth/user/list")?;
    assert!(
        response.contains("CommonName of client sending a request against gateway will be ignored"),
        "{response}"
    );
    Ok(())
}
