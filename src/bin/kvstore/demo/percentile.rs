//! Percentiles of a few measurements, for the demo and the benches.

/// The least value that at least this share of them does not exceed (nearest rank).
pub(super) fn percentile<T: Copy>(ascending: &[T], share: f64) -> T {
    let rank = (share * ascending.len() as f64).ceil() as usize;
    ascending[rank.saturating_sub(1)]
}
