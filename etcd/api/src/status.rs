//! The errors of etcd's API.
//!
//! The Go client and Patroni recognise an error by its whole text, so the constants here must match
//! etcd exactly.

use std::borrow::Cow;

use thiserror::Error;

use crate::FixedLimit;

/// A gRPC status code other than OK.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Code(pub u32);

impl Code {
    /// An error without a better code. Patroni may demote its primary after one.
    pub const UNKNOWN: Self = Self(2);
    /// The request is wrong in any state of the store.
    pub const INVALID_ARGUMENT: Self = Self(3);
    /// The caller's deadline has passed.
    pub const DEADLINE_EXCEEDED: Self = Self(4);
    /// The request names something that does not exist.
    pub const NOT_FOUND: Self = Self(5);
    /// The caller lacks a permission.
    pub const PERMISSION_DENIED: Self = Self(7);
    /// A limit was reached.
    pub const RESOURCE_EXHAUSTED: Self = Self(8);
    /// The request is wrong in the current state of the store.
    pub const FAILED_PRECONDITION: Self = Self(9);
    /// A revision or TTL is outside its valid range.
    pub const OUT_OF_RANGE: Self = Self(11);
    /// The gateway does not serve this method.
    pub const UNIMPLEMENTED: Self = Self(12);
    /// A message is malformed, or an invariant is broken.
    pub const INTERNAL: Self = Self(13);
    /// A temporary failure. Clients retry reads and resume watches after it.
    pub const UNAVAILABLE: Self = Self(14);
    /// The caller's certificate or token is not accepted.
    pub const UNAUTHENTICATED: Self = Self(16);

    /// Returns the HTTP status that a JSON call reports for this code.
    #[must_use]
    pub fn http_status(self) -> u16 {
        match self {
            Self::INVALID_ARGUMENT | Self::FAILED_PRECONDITION | Self::OUT_OF_RANGE => 400,
            Self::DEADLINE_EXCEEDED => 408,
            Self::NOT_FOUND => 404,
            Self::PERMISSION_DENIED => 403,
            Self::RESOURCE_EXHAUSTED => 429,
            Self::UNIMPLEMENTED => 501,
            Self::UNAVAILABLE => 503,
            Self::UNAUTHENTICATED => 401,
            _ => 500,
        }
    }
}

/// The error with which a call ends. Equality compares only the code and the message, which are all
/// that a caller sees.
#[derive(Clone, Debug, Eq, Error)]
#[error("{message} (gRPC status {})", code.0)]
pub struct Status {
    /// The class of the error.
    pub code: Code,
    /// The text of the error.
    pub message: Cow<'static, str>,
    /// The limit that has caused the error, if any. It is not sent. The server logs and counts it,
    /// because etcd's error messages do not name a limit.
    pub limit: Option<FixedLimit>,
}

impl PartialEq for Status {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code && self.message == other.message
    }
}

/// Declares one constant for each of etcd's errors.
macro_rules! etcd_errors {
    ($($name:ident = $code:ident, $text:literal;)*) => {$(
        #[doc = concat!("`etcdserver: ", $text, "`")]
        pub const $name: Self = Self::fixed(Code::$code, concat!("etcdserver: ", $text));
    )*};
}

impl Status {
    etcd_errors! {
        COMPACTED = OUT_OF_RANGE, "mvcc: required revision has been compacted";
        FUTURE_REVISION = OUT_OF_RANGE, "mvcc: required revision is a future revision";
        LEASE_TTL_TOO_LARGE = OUT_OF_RANGE, "too large lease TTL";
        LEASE_NOT_FOUND = NOT_FOUND, "requested lease not found";
        LEASE_EXISTS = FAILED_PRECONDITION, "lease already exists";
        USER_EXISTS = FAILED_PRECONDITION, "user name already exists";
        ROLE_EXISTS = FAILED_PRECONDITION, "role name already exists";
        ROLE_EMPTY = INVALID_ARGUMENT, "role name is empty";
        ROLE_NOT_GRANTED = FAILED_PRECONDITION, "role is not granted to the user";
        PERMISSION_NOT_GIVEN = INVALID_ARGUMENT, "permission not given";
        PERMISSION_NOT_GRANTED = FAILED_PRECONDITION, "permission is not granted to the role";
        NO_ROOT_USER = FAILED_PRECONDITION, "root user does not exist";
        NO_ROOT_ROLE = FAILED_PRECONDITION, "root user does not have root role";
        INVALID_AUTH_MANAGEMENT = INVALID_ARGUMENT, "invalid auth management";
        AUTH_NOT_ENABLED = FAILED_PRECONDITION, "authentication is not enabled";
        USER_NOT_FOUND = FAILED_PRECONDITION, "user name not found";
        ROLE_NOT_FOUND = FAILED_PRECONDITION, "role name not found";
        USER_EMPTY = INVALID_ARGUMENT, "user name is empty";
        AUTH_FAILED = INVALID_ARGUMENT, "authentication failed, invalid user ID or password";
        INVALID_AUTH_TOKEN = UNAUTHENTICATED, "invalid auth token";
        BAD_LEADER_TRANSFEREE = FAILED_PRECONDITION, "bad leader transferee";
        NOT_LEADER = FAILED_PRECONDITION, "not leader";
        MEMBER_NOT_FOUND = NOT_FOUND, "member not found";
        MEMBER_BAD_URLS = INVALID_ARGUMENT, "given member URLs are invalid";
        PEER_URL_EXISTS = FAILED_PRECONDITION, "Peer URLs already exists";
        MEMBER_NOT_LEARNER = FAILED_PRECONDITION, "can only promote a learner member";
        LEARNER_NOT_READY = FAILED_PRECONDITION,
            "can only promote a learner member which is in sync with leader";
        TOO_MANY_LEARNERS = FAILED_PRECONDITION, "too many learner members in cluster";
        NOT_ENOUGH_STARTED = FAILED_PRECONDITION,
            "re-configuration failed due to not enough started members";
        UNHEALTHY = UNAVAILABLE, "unhealthy cluster";
        EMPTY_KEY = INVALID_ARGUMENT, "key is not provided";
        KEY_NOT_FOUND = INVALID_ARGUMENT, "key not found";
        VALUE_PROVIDED = INVALID_ARGUMENT, "value is provided";
        LEASE_PROVIDED = INVALID_ARGUMENT, "lease is provided";
        DUPLICATE_KEY = INVALID_ARGUMENT, "duplicate key given in txn request";
        TOO_MANY_OPERATIONS = INVALID_ARGUMENT, "too many operations in txn request";
        INVALID_SORT_OPTION = INVALID_ARGUMENT, "invalid sort option";
        REQUEST_TOO_LARGE = INVALID_ARGUMENT, "request is too large";
        NO_LEADER = UNAVAILABLE, "no leader";
        TIMED_OUT = UNAVAILABLE, "request timed out";
        STOPPED = UNAVAILABLE, "server stopped";
        NO_SPACE = RESOURCE_EXHAUSTED, "mvcc: database space exceeded";
        TOO_MANY_REQUESTS = RESOURCE_EXHAUSTED, "too many requests";
        PERMISSION_DENIED = PERMISSION_DENIED, "permission denied";
    }

    /// Creates an error that etcd does not have.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: message.into(), limit: None }
    }

    /// Creates an error like [`new`](Self::new), but can be used in a constant.
    #[must_use]
    pub const fn fixed(code: Code, message: &'static str) -> Self {
        Self { code, message: Cow::Borrowed(message), limit: None }
    }

    /// Returns this error with the `limit` that has caused it.
    #[must_use]
    pub fn at(self, limit: FixedLimit) -> Self {
        Self { limit: Some(limit), ..self }
    }

    /// Returns whether the call was rejected because of who its caller is.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        [Self::AUTH_FAILED, Self::INVALID_AUTH_TOKEN, Self::USER_EMPTY, Self::PERMISSION_DENIED]
            .contains(self)
    }
}
