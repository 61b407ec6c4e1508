//! Finds the method for a request's path, and holds the errors that both protocols share.

use std::path::Path;

use crate::api::{Code, Method, Status};

const JSON_PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// Returns the method at a gRPC path, or the error for a call to that path.
pub(super) fn grpc_method(path: &str, access_file: Option<&Path>) -> Result<Method, Status> {
    if let Some(method) = Method::ALL.iter().find(|method| method.grpc_path() == path) {
        return Ok(*method);
    }
    if let Some(status) = unserved_downgrade(path) {
        return Err(status);
    }
    let name = shorten(path.trim_start_matches('/'));
    let (service, method) = name.rsplit_once('/').unwrap_or((name, ""));
    let is_known = |known: &Method| known.grpc_path().split('/').nth(1) == Some(service);
    Err(match service {
        "etcdserverpb.Auth" => unserved_auth(path, access_file),
        _ if Method::ALL.iter().any(is_known) => {
            Status::new(Code::UNIMPLEMENTED, format!("unknown method {method} for service {service}"))
        }
        _ => Status::new(Code::UNIMPLEMENTED, format!("unknown service {service}")),
    })
}

/// Returns the method at a JSON path or the error for a call to it, or `None` if etcd has no such path either.
pub(super) fn json_method(path: &str, access_file: Option<&Path>) -> Option<Result<Method, Status>> {
    let path = JSON_PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?;
    if let Some(method) = Method::ALL.iter().find(|method| method.json_paths().contains(&path)) {
        return Some(Ok(*method));
    }
    let auth = || path.starts_with("auth/").then(|| unserved_auth(path, access_file));
    unserved_downgrade(path).or_else(auth).map(Err)
}

/// Returns the error for a gRPC or JSON call of `Downgrade`, or `None` for any other path.
fn unserved_downgrade(path: &str) -> Option<Status> {
    let hint = "see docs/operating/operations.md for how to change the version of the nodes";
    matches!(path, "/etcdserverpb.Maintenance/Downgrade" | "maintenance/downgrade")
        .then(|| Status::new(Code::UNIMPLEMENTED, format!("kv_gateway does not serve {path}: {hint}")))
}

/// Returns the error for a call that reads one user or role, or changes any. Only the access file defines users.
pub(super) fn unserved_auth(path: &str, access_file: Option<&Path>) -> Status {
    let hint = match (access_file, path) {
        (None, "/etcdserverpb.Auth/UserGet" | "auth/user/get") => return Status::USER_NOT_FOUND,
        (None, "/etcdserverpb.Auth/RoleGet" | "auth/role/get") => return Status::ROLE_NOT_FOUND,
        (None, _) => "list users in a file, and start the gateway with --access FILE".to_owned(),
        (Some(file), _) => {
            format!("the users and their permissions are in the file --access {}", file.display())
        }
    };
    Status::new(Code::UNIMPLEMENTED, format!("kv_gateway does not serve {}: {hint}", shorten(path)))
}

/// Returns at most the first 200 bytes of a caller's text, for use in an error message.
pub(super) fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(200)]
}

/// Returns the error for a request with an `Origin` header. Browsers add it, and a web page must not be able to
/// write through a gateway on the user's machine.
pub(super) fn from_browser() -> Status {
    Status::new(Code::PERMISSION_DENIED, "kv_gateway rejects requests that have an Origin header")
}

/// Returns etcd's error for a request of `length` bytes where `limit` are allowed.
pub(super) fn too_large(length: u64, limit: usize) -> Status {
    let message = format!("grpc: received message larger than max ({length} vs. {limit})");
    Status::new(Code::RESOURCE_EXHAUSTED, message)
}

/// Returns the error for a request that began but did not arrive completely in time.
pub(super) fn incomplete() -> Status {
    let seconds = super::limits::REQUEST_TIMEOUT.as_secs();
    Status::new(Code::DEADLINE_EXCEEDED, format!("the request did not arrive completely within {seconds} s"))
}
