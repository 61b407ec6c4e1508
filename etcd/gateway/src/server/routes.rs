//! Finds the method for a request's path, and holds the errors that both protocols share.

use kvstore_protocol::client::users::Secret;

use super::limits::PROGRESS_BYTES;
use crate::api::{Code, FixedLimit, Method, Status};
use crate::call::STALL_TIMEOUT;

const JSON_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// Returns the method at a gRPC path, or the error for a call to that path.
pub(super) fn grpc_method(path: &str) -> Result<Method, Status> {
    if let Some(method) = Method::ALL.iter().find(|method| method.grpc_path() == path) {
        return Ok(*method);
    }
    if let Some(status) = unserved_downgrade(path) {
        return Err(status);
    }
    let name = shorten(path.trim_start_matches('/'));
    let (service, method) = name.rsplit_once('/').unwrap_or((name, ""));
    let is_known = |known: &Method| known.grpc_path().split('/').nth(1) == Some(service);
    let message = if Method::ALL.iter().any(is_known) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    };
    Err(Status::new(Code::UNIMPLEMENTED, message))
}

/// Returns the method at a JSON path. Returns an error for a path that etcd serves but the gateway
/// does not, and `None` if etcd has no such path either.
pub(super) fn json_method(path: &str) -> Option<Result<Method, Status>> {
    let path = JSON_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
    if let Some(method) = Method::ALL.iter().find(|method| method.json_paths().contains(&path)) {
        return Some(Ok(*method));
    }
    unserved_downgrade(path).map(Err)
}

/// Returns the error for a gRPC or JSON call of `Downgrade`, or `None` for any other path.
fn unserved_downgrade(path: &str) -> Option<Status> {
    let hint = "see docs/run.md#upgrade for how to change the version of the nodes";
    matches!(path, "/etcdserverpb.Maintenance/Downgrade" | "maintenance/downgrade")
        .then(|| Status::new(Code::UNIMPLEMENTED, format!("kvstore: {path} is not served; {hint}")))
}

/// Returns the token in the value of a header, which may begin with `Bearer `.
pub(super) fn token(header: &[u8]) -> Secret {
    const SCHEME: &[u8] = b"Bearer ";
    match header.split_at_checked(SCHEME.len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(SCHEME) => Secret::new(token),
        _ => Secret::new(header),
    }
}

/// Returns at most the first 200 bytes of a caller's text, for use in an error message.
pub(super) fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(200)]
}

/// Returns the error for a request with an `Origin` header. Browsers add it, and a web page must
/// not be able to write through a gateway on the user's machine.
pub(super) fn from_browser() -> Status {
    let message = "kvstore: requests that have an Origin header are rejected";
    Status::new(Code::PERMISSION_DENIED, message)
}

/// Returns etcd's error for a request of `length` bytes where `limit` are allowed.
pub(super) fn too_large(length: u64, limit: usize) -> Status {
    let message = format!("grpc: received message larger than max ({length} vs. {limit})");
    Status::new(Code::RESOURCE_EXHAUSTED, message).at(FixedLimit::RequestSize)
}

/// Returns the error for a request that began to arrive, and then stalled.
pub(super) fn incomplete() -> Status {
    let seconds = STALL_TIMEOUT.as_secs();
    let message = format!("the request is incomplete, and has made no progress for {seconds} s");
    Status::new(Code::DEADLINE_EXCEEDED, message).at(FixedLimit::StalledCall)
}

/// Explains for the log why a large response has been abandoned.
pub(super) fn unread_response() -> String {
    let (kibibytes, seconds) = (PROGRESS_BYTES >> 10, STALL_TIMEOUT.as_secs());
    format!("it read less than {kibibytes} KiB of a large response in {seconds} s")
}
