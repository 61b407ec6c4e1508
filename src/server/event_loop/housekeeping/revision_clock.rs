//! The revision at which a restored cluster starts, and the check that the clock stays ahead of it.

use std::time::{Duration, SystemTime};

use kvstore_core::types::Revision;

/// The time from which [`revision_at`] counts: the start of 2026, in Unix time.
const REVISION_EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// The time in which [`revision_at`] rises by one. At this rate, revisions stay below 10^14
/// until 2057. That matters because APISIX encodes them with Lua's JSON library, which rounds
/// larger numbers.
const REVISION_TICK: Duration = Duration::from_micros(10);
/// The difference between the revision and the clock from which a node warns.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(5);

/// Returns the revision at which a cluster starts if it is restored at `time`.
///
/// A backup does not record which revisions its cluster used afterwards, or whether it has been
/// restored before. But a cluster that averages less than one write per 10 µs never catches up with
/// this clock-based revision. A restored cluster therefore repeats no revision, and no fencing
/// token, of any earlier one.
pub fn revision_at(time: SystemTime) -> Revision {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH + REVISION_EPOCH).unwrap_or_default();
    Revision((elapsed.as_micros() / REVISION_TICK.as_micros()) as u64)
}

/// Returns how far `revision` is ahead of the one that a restore would choose at `time`, or `None`
/// if that is less than [`MAX_CLOCK_DIFFERENCE`].
pub(super) fn lead_over_clock(revision: Revision, time: SystemTime) -> Option<Duration> {
    let ticks = revision.0.saturating_sub(revision_at(time).0);
    let lead = Duration::from_micros(ticks.saturating_mul(REVISION_TICK.as_micros() as u64));
    (lead >= MAX_CLOCK_DIFFERENCE).then_some(lead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_revisions_have_14_digits_until_2057() {
        let start_of_2057 = SystemTime::UNIX_EPOCH + Duration::from_secs(2_745_532_800);
        assert!(revision_at(start_of_2057).0 < 10_u64.pow(14));
        assert_eq!(revision_at(SystemTime::UNIX_EPOCH), Revision(0));
    }

    #[test]
    fn revision_leads_from_a_difference_of_five_minutes() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(2_000_000_000);
        let lead = |seconds| lead_over_clock(revision_at(now + Duration::from_secs(seconds)), now);
        assert_eq!([lead(0), lead(299)], [None, None]);
        assert_eq!(lead(300), Some(Duration::from_mins(5)));
        assert_eq!(lead(5 * 3600), Some(Duration::from_hours(5)));
        // A machine may boot without a time, in a cluster that has never been restored.
        assert_eq!(lead_over_clock(Revision(1_000_000), SystemTime::UNIX_EPOCH), None);
    }
}
