//! Percentiles of a few measurements, for the soak test and the benches.

/// The least value that at least this share of them does not exceed (nearest rank).
pub fn percentile<T: Copy>(ascending: &[T], share: f64) -> T {
    let rank = (share * ascending.len() as f64).ceil() as usize;
    ascending[rank.saturating_sub(1)]
}
