//! Runs the fuzz target on its checked-in corpus, and on seeded mutations of it.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fuzz_target::gateway_protocols;

const MUTATIONS_PER_INPUT: usize = 500;

#[test]
fn any_bytes_reach_the_service_in_order_or_not_at_all() -> Result<()> {
    let mut inputs = 0;
    for file in
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/gateway_protocols"))?
    {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        // Skip the files that `cargo fuzz` generated. Their names have no dash.
        if !name.contains('-') {
            continue;
        }
        let original = fs::read(file.path())?;
        assert!(
            gateway_protocols(&original) > 0 || name.starts_with("regression"),
            "{name} has no request"
        );
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..MUTATIONS_PER_INPUT {
            let input = mutate(original.clone(), &mut rng);
            assert!(
                catch_unwind(|| gateway_protocols(&input)).is_ok(),
                "fails on {}",
                input.escape_ascii()
            );
        }
        inputs += 1;
    }
    assert!(inputs >= 5, "only {inputs} inputs in the corpus");
    Ok(())
}

fn mutate(mut input: Vec<u8>, rng: &mut StdRng) -> Vec<u8> {
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..input.len());
        match rng.random_range(0..5) {
            0 => input[at] = rng.random(),
            1 | 2 => input[at] ^= 1 << rng.random_range(0..8),
            3 => input.truncate(at + 1),
            _ => input.extend_from_within(at..),
        }
    }
    input
}
