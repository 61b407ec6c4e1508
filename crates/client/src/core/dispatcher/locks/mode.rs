//! How many contenders may hold a lock together.

use std::fmt;

use bytes::Bytes;

/// The start of the value with which a contender shows a mode other than the exclusive one.
const MARKER: &str = "kvstore-lock:";

/// The rule for how many callers hold a lock. See [`AsyncClient::lock_with`](crate::AsyncClient::lock_with).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockMode {
    /// The holder is alone.
    #[default]
    Exclusive,
    /// At most this many callers hold the lock together.
    Slots(u32),
    /// Any number of readers hold the lock together.
    Shared,
}

impl LockMode {
    /// Returns the mode of the contender whose key has `value`. This is not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn of_value(value: &[u8]) -> Self {
        match str::from_utf8(value).ok().and_then(|text| text.strip_prefix(MARKER)) {
            Some("shared") => Self::Shared,
            Some(text) if let Some(Ok(slots)) = text.strip_prefix("slots=").map(str::parse) => {
                Self::Slots(slots)
            }
            _ => Self::Exclusive,
        }
    }

    /// Returns the value of a contender's key, or `None` if the contender may choose it.
    pub(super) fn value(self) -> Option<Bytes> {
        match self {
            Self::Exclusive => None,
            Self::Slots(slots) => Some(format!("{MARKER}slots={slots}").into()),
            Self::Shared => Some(format!("{MARKER}shared").into()),
        }
    }

    /// Returns how many contenders of this mode may hold a lock together. This is not part of the
    /// stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn capacity(self) -> usize {
        match self {
            Self::Exclusive => 1,
            Self::Slots(slots) => slots as usize,
            Self::Shared => usize::MAX,
        }
    }
}

impl fmt::Display for LockMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.write_str("exclusive"),
            Self::Slots(1) => f.write_str("1 slot"),
            Self::Slots(slots) => write!(f, "{slots} slots"),
            Self::Shared => f.write_str("shared"),
        }
    }
}
