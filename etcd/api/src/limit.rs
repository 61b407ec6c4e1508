//! The limits of the gateway that a [`Status`](crate::Status) can name as its cause.

use std::fmt;

use clap::ValueEnum;

/// A limit that the gateway's `--limit` does not set. Its name in the log and the metrics is that
/// of the variant, in lower case with hyphens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FixedLimit {
    /// The bytes of a key, of an end of a range, or of a name.
    KeySize,
    /// The bytes of one request.
    RequestSize,
    /// The bytes of one result, or of the events of one watch in one revision.
    ResultSize,
    /// The operations in one branch of a transaction.
    TxnOps,
    /// The compares and operations in a whole transaction, and its levels.
    TxnItems,
    /// The time for which a caller may stop sending a request or reading a result.
    StalledCall,
    /// The connections that the node in this process serves.
    NativeConnections,
    /// The connections to the listener for probes.
    ProbeConnections,
}

impl fmt::Display for FixedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}
