//! The classes into which the tables in `flags` and `effective` sort the flags.

/// What `kv_etcd` does with a flag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// The flag takes effect.
    Used,
    /// The flag restricts access, so it either takes effect or stops the start.
    Security,
    /// The flag is only named in the log. Ignoring it grants no access that etcd would deny.
    Ignored,
    /// Any value but `off` stops the start, with this advice.
    Rejected(&'static str),
}
