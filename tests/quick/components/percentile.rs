//! Checks the percentiles that the soak test and the benches report.

use kvstore_testkit::percentile::percentile;

#[test]
fn percentile_of_a_hundred_values_is_the_nearest_rank() {
    let values: Vec<f64> = (1..=100).map(f64::from).collect();
    let found = [0.0, 0.5, 0.99, 1.0].map(|share| percentile(&values, share));
    assert_eq!(found, [1.0, 50.0, 99.0, 100.0]);
}
