//! Repeats a measurement on two sides.

use anyhow::Result;

/// Calls `measure` with side 0 and side 1 in each of `rounds` rounds, and returns the results of
/// each side. The sides take turns at going first, so that a drift in the machine's speed affects
/// both equally.
pub(crate) fn alternate(
    rounds: usize,
    names: [&str; 2],
    unit: &str,
    mut measure: impl FnMut(usize) -> Result<f64>,
) -> Result<[Vec<f64>; 2]> {
    let mut results = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for side in [round % 2, 1 - round % 2] {
            results[side].push(measure(side)?);
        }
        let [first, second] =
            [0, 1].map(|side| format!("{} {:.1}", names[side], results[side][round]));
        println!("  round {} of {rounds}: {first}, {second} {unit}", round + 1);
    }
    Ok(results)
}
