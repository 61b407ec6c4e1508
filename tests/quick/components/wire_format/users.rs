//! Handwritten encodings of every format for users.
//!
//! The property tests draw from the same samples, so they too cover every variant.

use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{LogIndex, Revision, Term};
use kvstore_protocol::client::users::*;
use kvstore_protocol::client::*;
use kvstore_protocol::peer::PeerMessage;
use kvstore_wire::layout::to_bytes;
use proptest::prelude::*;

use super::Format;
use super::golden::{ANONYMOUS_WRITE, assert_bytes, named_write};

const USER: &str = "01 00 00 00 75  user: u";
const ROLE: &str = "01 00 00 00 72  role: r";
const HASH: &str = "01 00 00 00 68  hash: h";
const PASSWORD: &str = "01 00 00 00 70  password: p";
const TOKEN: &str = "01 00 00 00 74  token: t";
const KEYS: &str = "01 00 00 00 6B 00  the single key k";
const NINE: &str = "09 00 00 00 00 00 00 00  9, as a u64";
const WIDE: &str = "02 01 00 00 00 00 00 00 00 00 00 00 00 00 00 00  258, as a u128";

/// Values, each with the lines of its listing.
type Samples<T> = Vec<(T, &'static [&'static str])>;

/// All errors, in the order of their codes.
pub(super) const ERRORS: [AuthError; 20] = {
    use AuthError::*;
    [
        NoUser,
        InvalidToken,
        AuthError::DENIED,
        WrongPassword,
        NotEnabled,
        UserExists,
        UserNotFound,
        RoleExists,
        RoleNotFound,
        RoleNotGranted,
        RangeNotGranted,
        NoRootUser,
        NoRootRole,
        RootRequired,
        EmptyRange,
        InvalidUserName,
        InvalidRoleName,
        PasswordTooLong,
        TableFull,
        NotCaughtUp,
    ]
};

/// Returns a strategy that picks one of `samples`.
pub(super) fn one_of<T: Clone + std::fmt::Debug + 'static>(
    samples: Samples<T>,
) -> impl Strategy<Value = T> {
    proptest::sample::select(samples).prop_map(|(value, _)| value)
}

fn grant(access: Access) -> Grant {
    Grant { keys: KeyRange::key("k"), access }
}

pub(super) fn changes() -> Samples<UserChange> {
    vec![
        (UserChange::Enable, &["01"]),
        (UserChange::Disable, &["02"]),
        (UserChange::AddUser("u".into(), None), &["03", USER, "00  no hash"]),
        (UserChange::AddUser("u".into(), Some(Secret::new("h"))), &["03", USER, "01", HASH]),
        (UserChange::DeleteUser("u".into()), &["04", USER]),
        (UserChange::SetPassword("u".into(), Secret::new("h")), &["05", USER, HASH]),
        (UserChange::GrantRole { user: "u".into(), role: "r".into() }, &["06", USER, ROLE]),
        (UserChange::RevokeRole { user: "u".into(), role: "r".into() }, &["07", USER, ROLE]),
        (UserChange::AddRole("r".into()), &["08", ROLE]),
        (UserChange::DeleteRole("r".into()), &["09", ROLE]),
        (UserChange::Grant("r".into(), grant(Access::Read)), &["0A", ROLE, KEYS, "00"]),
        (UserChange::Grant("r".into(), grant(Access::Write)), &["0A", ROLE, KEYS, "01"]),
        (UserChange::Grant("r".into(), grant(Access::ReadWrite)), &["0A", ROLE, KEYS, "02"]),
        (UserChange::Revoke("r".into(), KeyRange::key("k")), &["0B", ROLE, KEYS]),
    ]
}

pub(super) fn authors() -> Samples<Author> {
    vec![
        (Author::Anonymous, &["00"]),
        (Author::Token(258), &["01", WIDE]),
        (Author::Name("u".into()), &["02", USER]),
    ]
}

pub(super) fn proofs() -> Samples<Proof> {
    vec![
        (Proof::Missing, &["00"]),
        (Proof::Token(Secret::new("t")), &["01", TOKEN]),
        (Proof::Certificate("u".into()), &["02", USER]),
    ]
}

pub(super) fn commands() -> Samples<UserCommand> {
    let login =
        UserCommand::LogIn { name: "u".into(), hash: Secret::new("h"), token: 258, ttl_ms: 9 };
    vec![
        (login, &["01", USER, HASH, WIDE, NINE]),
        (
            UserCommand::RenewTokens { tokens: vec![258], ttl_ms: 9 },
            &["02", "01 00 00 00", WIDE, NINE],
        ),
        (UserCommand::SetRoot { hash: Secret::new("h"), revision: 9 }, &["03", HASH, NINE]),
    ]
}

pub(super) fn requests() -> Samples<RequestBody> {
    let password = Secret::new("p");
    let token = Secret::new("t");
    let caller = Caller { client: Account(9), connection: Account(1) };
    let login = RequestBody::LogIn { name: "u".into(), password: password.clone(), token, caller };
    vec![
        (login, &["23", USER, PASSWORD, TOKEN, NINE, "01 00 00 00 00 00 00 00  connection"]),
        (
            RequestBody::HashPassword { name: "u".into(), password, salt: 258 },
            &["24", USER, PASSWORD, WIDE],
        ),
        (RequestBody::Users(UserQuery::Switch), &["25 01"]),
        (RequestBody::Users(UserQuery::Caller), &["25 02"]),
        (RequestBody::Users(UserQuery::Users), &["25 03"]),
        (RequestBody::Users(UserQuery::Roles), &["25 04"]),
        (RequestBody::Users(UserQuery::RolesOf("u".into())), &["25 05", USER]),
        (RequestBody::Users(UserQuery::GrantsOf("r".into())), &["25 06", ROLE]),
    ]
}

pub(super) fn reports() -> Samples<UserReport> {
    vec![
        (UserReport::Switch { is_enabled: true, revision: 9 }, &["01", "01  on", NINE]),
        (UserReport::Names(vec!["u".into()]), &["02", "01 00 00 00", USER]),
        (UserReport::Grants(vec![grant(Access::Write)]), &["03", "01 00 00 00", KEYS, "01"]),
        (UserReport::Hash(Secret::new("h")), &["04", HASH]),
    ]
}

fn request(body: RequestBody) -> Request {
    Request { id: 9, time_left_ms: 1, options: Default::default(), body }
}

fn assert_lines(value: &impl Format, parts: &[&[&str]]) {
    assert_bytes(value, &parts.concat().join("\n"));
}

#[test]
fn requests_and_responses_match_their_listings() {
    let head = &[NINE, "01 00 00 00  time left"];
    for (body, lines) in requests() {
        assert_lines(&request(body), &[head, &["00 00 00 00  no options"], lines]);
    }
    for (proof, lines) in proofs() {
        let length = format!("{:02X} 00 00 00  length of the options", 3 + to_bytes(&proof).len());
        let mut request = request(RequestBody::Status);
        request.options.requester = Requester { proof: Some(proof), needs_root: true };
        let before_proof = &[&length, "00  no unresponsive leader", "01  there is a proof"];
        assert_lines(&request, &[head, before_proof, lines, &["01  needs root", "04  status"]]);
    }
    for (report, lines) in reports() {
        let body = ResponseBody::Users(report);
        let response =
            Response { id: 9, revision: Revision(9), index: LogIndex(9), term: Term(9), body };
        assert_lines(&response, &[&[NINE; 4], &["1E  type: users"], lines]);
    }
    for (code, error) in (1..).zip(ERRORS) {
        assert_bytes(&Outcome::Failed(StoreError::Auth(error)), &format!("06 13 {code:02X}"));
    }
}

#[test]
fn commands_match_their_listings() {
    for (change, lines) in changes() {
        let (write, head) = named_write(Operation::ChangeUsers(Box::new(change)));
        assert_lines(
            &Command::anonymous(write),
            &[&[ANONYMOUS_WRITE, head, "0D  change users"], lines],
        );
    }
    let (write, head) = named_write(Operation::SetLeaseLimit { max_leases: 9 });
    for (author, lines) in authors() {
        assert_lines(
            &Command::Write { account: Account(9), author, write: write.clone(), unix_ms: 0 },
            &[&["01  type: write", NINE], lines, &[head, "0A", NINE]],
        );
    }
    for (command, lines) in commands() {
        assert_lines(&Command::Users(command.clone()), &[&["0C  type: users"], lines]);
        assert_lines(&PeerMessage::Users(command), &[&["15  type: users"], lines]);
    }
}

#[test]
fn renewal_of_too_many_tokens_is_rejected() {
    let renewal =
        |count| Command::Users(UserCommand::RenewTokens { tokens: vec![1; count], ttl_ms: 1 });
    assert!(Command::read(renewal(MAX_TOKENS_PER_ENTRY).encoded()).is_ok());
    assert!(Command::read(renewal(MAX_TOKENS_PER_ENTRY + 1).encoded()).is_err());
}
