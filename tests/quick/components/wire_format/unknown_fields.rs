//! Tests how each format treats a field that a later release has added, and the options that only
//! some requests may have. `kvstore_wire::layout` states the rules.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use kvstore_core::types::account::Caller;
use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, Revision, Term};
use kvstore_protocol::client::users::{Proof, Requester};
use kvstore_protocol::client::*;
use kvstore_protocol::peer::PeerMessage;
use kvstore_wire::DecodeError;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Entry, Payload};
use kvstore_wire::layout::{Field, to_bytes};
use kvstore_wire::raft::Message;
use proptest::prelude::*;

use super::golden::named_write;
use super::{Format, assert_decodes_to_itself, values};

const NEW_FIELD: &[u8] = b"new field";
const TRAILING: DecodeError = DecodeError::Trailing(NEW_FIELD.len());

/// The encodings of nested `sized` structs, from the outermost to the innermost.
type Path = Vec<Bytes>;

/// Encodes `value` with [`NEW_FIELD`] at the end of the last struct in `path`, or at the end of the
/// whole value if `path` is empty.
fn with_new_field(value: &impl Format, path: &[Bytes]) -> Bytes {
    let mut bytes = value.encoded().to_vec();
    let (mut start, mut end) = (0, bytes.len());
    for part in path {
        let found = bytes[start..end].windows(part.len()).position(|window| window == part);
        start += found.expect("each struct contains the next");
        end = start + part.len();
        let length = (part.len() - 4 + NEW_FIELD.len()) as u32;
        bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
        start += 4;
    }
    bytes.splice(end..end, NEW_FIELD.iter().copied());
    bytes.into()
}

/// Returns the path to each of `items`.
fn paths<T: Field>(items: &[T]) -> Vec<Path> {
    items.iter().map(|item| vec![to_bytes(item)]).collect()
}

/// Returns the path to the struct that is encoded as `outer`, and the `inner` paths through it.
fn nested(outer: Bytes, inner: Vec<Path>) -> Vec<Path> {
    let all = std::iter::once(Vec::new()).chain(inner);
    all.map(|path| [vec![outer.clone()], path].concat()).collect()
}

fn paths_in_configuration(configuration: &Configuration) -> Vec<Path> {
    // The length follows the cluster's id and version.
    nested(configuration.encoded().slice(20..), paths(configuration.records()))
}

/// Returns the path to every `sized` struct in a displayed response.
fn paths_in_response(body: &ResponseBody) -> Vec<Path> {
    match body {
        ResponseBody::Status(status) => {
            let quota = vec![vec![to_bytes(&status.quota)]];
            let inner = [quota, paths(&status.resources), paths(&status.warnings)];
            nested(to_bytes(status), inner.concat())
        }
        ResponseBody::Members(list) => {
            let of_member =
                |it: &MemberInfo| nested(to_bytes(it), vec![vec![to_bytes(&it.record)]]);
            let inner = list.members.iter().flat_map(of_member).chain(paths(&list.warnings));
            nested(to_bytes(list), inner.collect())
        }
        ResponseBody::Roster(roster) => {
            nested(to_bytes(roster), paths_in_configuration(&roster.configuration))
        }
        ResponseBody::Top(top) => nested(to_bytes(top), paths(&top.reports)),
        ResponseBody::Journal(journal) => nested(to_bytes(journal), paths(&journal.records)),
        ResponseBody::Sessions(sessions) => paths(sessions),
        ResponseBody::History(history, quota) => {
            vec![vec![to_bytes(history)], vec![to_bytes(quota)]]
        }
        ResponseBody::Usage(page) => nested(to_bytes(page), paths(&page.segments)),
        ResponseBody::LeasedKeys(page) => nested(to_bytes(page), paths(&page.keys)),
        _ => panic!("{body:?} is not only displayed"),
    }
}

fn request(options: RequestOptions, body: RequestBody) -> Request {
    Request { id: 7, time_left_ms: 5_000, options, body }
}

fn response(body: ResponseBody) -> Response {
    Response { id: 7, revision: Revision(1), index: LogIndex(1), term: Term(1), body }
}

fn get(stale: bool) -> RequestBody {
    RequestBody::Get { key: "key".into(), stale }
}

fn put() -> Write {
    named_write(Operation::Put { key: "key".into(), value: "value".into(), ttl_ms: Some(1) }).0
}

#[track_caller]
fn assert_unsupported(payload: Bytes) {
    let error = Request::decode(payload).unwrap_err();
    assert_eq!(error.id, Some(7));
    assert_matches!(error.rejection(), RequestError::Unsupported(_), "{error:?}");
}

#[test]
fn request_with_an_unknown_option_is_unsupported() {
    let login =
        LocalLogin { name: "ann".into(), password: users::Secret::new("pw"), caller: Caller::NONE };
    // A new option follows all known ones, so the last of those must be present.
    let options = RequestOptions {
        requester: Requester::user(Proof::Missing),
        local_after: Some(LogIndex(1)),
        caller_address: Some([1; 16]),
        certificate: Some(1),
        login: Some(Box::new(login)),
        ..RequestOptions::default()
    };
    let path = [to_bytes(&options)];
    let request = request(options, get(true));
    assert_decodes_to_itself(&request);
    assert_unsupported(with_new_field(&request, &path));
}

#[test]
fn request_with_an_unknown_field_in_its_body_is_unsupported() {
    let caller_address = Some("[2001:db8::1]:1".parse().unwrap());
    let grant =
        Operation::GrantLease { id: LeaseId(1), ttl_ms: 1, caller: Caller::NONE, caller_address };
    let grant = RequestBody::Write(named_write(grant).0);
    for body in [RequestBody::Status, get(false), RequestBody::Write(put()), grant] {
        assert_unsupported(with_new_field(&request(RequestOptions::default(), body), &[]));
    }
}

#[test]
fn request_with_an_unknown_field_in_a_part_of_its_transaction_is_unsupported() {
    let compare = Compare::lease("compared", Relation::Equal, LeaseId(1));
    let range = Range::new(KeyRange::key("read")).with_short_values(true);
    let put = Put::new("written", "value").with_ttl(Duration::from_secs(1));
    let delete = DeleteRange::new(KeyRange::key("deleted"));
    let parts = [to_bytes(&compare), to_bytes(&range), to_bytes(&put), to_bytes(&delete)];
    let then = vec![range.into(), put.into(), delete.into()];
    let txn = Txn { compares: vec![compare], then, otherwise: Vec::new() };
    let write = RequestBody::Write(named_write(Operation::Txn(txn)).0);
    let request = request(RequestOptions::default(), write);
    for part in parts {
        assert_unsupported(with_new_field(&request, &[part]));
    }
}

#[test]
fn request_of_an_unknown_type_is_unsupported() {
    let mut bytes = request(RequestOptions::default(), RequestBody::Status).encoded().to_vec();
    *bytes.last_mut().unwrap() = u8::MAX;
    assert_unsupported(bytes.into());
}

#[test]
fn option_is_rejected_on_a_request_to_which_it_does_not_apply() {
    let watch = |resumed| {
        let (keys, from) = (KeyRange::prefix(""), Revision(0));
        RequestBody::Watch { keys, from, previous: false, credit: 1, resumed, attributed: false }
    };
    let limited = RequestOptions { max_result_bytes: Some(1), ..RequestOptions::default() };
    let local = RequestOptions { local_after: Some(LogIndex(1)), ..RequestOptions::default() };
    for (body, can_be_limited, can_be_local) in [
        (get(true), true, true),
        (get(false), true, false),
        (RequestBody::ListLeases, true, false),
        (watch(false), false, true),
        (watch(true), false, false),
        (RequestBody::Write(put()), false, false),
        (RequestBody::Status, false, false),
    ] {
        for (options, applies) in [(&limited, can_be_limited), (&local, can_be_local)] {
            let request = request(options.clone(), body.clone());
            if applies {
                assert_decodes_to_itself(&request);
                continue;
            }
            let error = Request::decode(request.encoded()).unwrap_err();
            assert_eq!(error.id, Some(7));
            assert_matches!(error.rejection(), RequestError::Malformed(_), "{error:?}");
        }
    }
}

proptest! {
    #[test]
    fn displayed_response_ignores_an_unknown_field_in_each_struct(
        body in values::displayed_response(),
    ) {
        let response = response(body);
        for path in paths_in_response(&response.body) {
            let read = Response::read(with_new_field(&response, &path));
            prop_assert_eq!(read.as_ref(), Ok(&response));
        }
    }

    #[test]
    fn only_a_displayed_configuration_may_have_a_later_cluster_version(
        mut roster in values::roster(),
    ) {
        roster.configuration.cluster_version = VersionRange::SUPPORTED.highest + 1;
        let read = Configuration::read(roster.configuration.encoded());
        prop_assert!(matches!(read, Err(DecodeError::ClusterVersion(_))), "{:?}", read);
        let response = response(ResponseBody::Roster(Box::new(roster)));
        for path in paths_in_response(&response.body) {
            let read = Response::read(with_new_field(&response, &path));
            prop_assert_eq!(read.as_ref(), Ok(&response));
        }
    }

    #[test]
    fn configuration_with_an_unknown_field_is_rejected(configuration in values::configuration()) {
        let payload = Payload::Configuration(configuration.clone());
        let entry = Entry::new(LogIndex(1), Term(1), ClusterTime::ZERO, payload);
        let message = PeerMessage::Introduction(configuration.clone());
        for path in paths_in_configuration(&configuration) {
            prop_assert_eq!(Entry::read(with_new_field(&entry, &path)), Err(TRAILING));
            prop_assert_eq!(PeerMessage::read(with_new_field(&message, &path)), Err(TRAILING));
        }
    }

    #[test]
    fn command_with_an_unknown_field_is_rejected(command in values::command()) {
        prop_assume!(!command.ends_with_optional_fields());
        prop_assert_eq!(Command::read(with_new_field(&command, &[])), Err(TRAILING));
    }

    #[test]
    fn peer_message_with_an_unknown_field_is_rejected(message in values::message()) {
        // The leader responds to a relayed request with an error, and keeps the link.
        prop_assume!(!matches!(message, PeerMessage::RelayRequest(_)));
        let mut message = message;
        if let PeerMessage::Raft(Message::ReadIndex(request)) = &mut message {
            request.is_only_probe = true;
        }
        prop_assert_eq!(PeerMessage::decode(with_new_field(&message, &[])), Err(TRAILING));
    }
}
