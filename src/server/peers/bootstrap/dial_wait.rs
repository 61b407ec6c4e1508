//! How long a node waits for a dial from a cluster that its data directory may not know.
//!
//! An empty directory knows no members, and an old copy lacks those that have joined since. A dial
//! from one of them is the only sign that the node must not form or lead a cluster alone.

use kvstore_core::time::Duration;

use crate::server::peers::addresses::MAX_PAUSE;

/// The wait on a loopback address, in redial pauses. A cluster dials a missing member within one
/// pause, and the others allow for the handshake and a busy machine.
const LOOPBACK_PAUSES: u32 = 3;
/// The wait on any other address, which is about 1.5 s. The member's name may have moved to this
/// address. Its peers look the name up every 500 ms, and before and after that lookup they can each
/// spend a pause and a connect timeout of 300 ms on the old address.
const NETWORK_PAUSES: u32 = 19;

/// Returns the wait in redial pauses. `is_loopback` says whether only this machine can reach the
/// node.
///
/// A node counts the pauses one by one instead of setting a deadline. A deadline could pass while
/// the process is stalled, and the node would then act before it reads the cluster's hello.
pub(crate) fn dial_wait_pauses(is_loopback: bool) -> u32 {
    if is_loopback { LOOPBACK_PAUSES } else { NETWORK_PAUSES }
}

/// Returns how long it takes a running cluster to dial a missing member, with a margin.
/// `is_loopback` says whether only this machine can reach that member.
pub fn dial_wait(is_loopback: bool) -> Duration {
    MAX_PAUSE * dial_wait_pauses(is_loopback)
}
