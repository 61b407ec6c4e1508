//! Reads the simulator's environment variables: `SIM_*` and `WIDE_SEEDS`.

use kvstore_core::time::Duration;

use super::case::{Numbers, Reduction};
use super::pipe_plan::Mode;
use super::suite::Suite;

fn text(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the value of a numeric environment variable, or `None` if it is not set.
pub fn number(name: &str) -> Option<u64> {
    let text = text(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Returns the mode that `SIM_MODE` selects, or all modes of `suite` if it is not set. Panics if
/// `suite` does not have the selected mode.
pub fn modes(suite: &dyn Suite) -> Vec<Mode> {
    let Some(name) = text("SIM_MODE") else { return suite.modes().to_vec() };
    let mode = Mode::named(&name)
        .unwrap_or_else(|| panic!("SIM_MODE={name} is not messages, bytes or gateway"));
    assert!(
        suite.modes().contains(&mode),
        "SIM_MODE={name} is a mode of another test suite. Run `{}`.",
        mode.test_command()
    );
    vec![mode]
}

/// Reads the parts of a run to leave out. `SIM_SKIP=1-14,16,20-` skips the faults with these
/// numbers, `SIM_CLIENTS=n` lets only the first n clients send requests, and `SIM_TURMOIL_MS=n`
/// stops the faults after n ms.
pub(crate) fn reduction() -> Reduction {
    let skipped = text("SIM_SKIP").map(|text| Numbers::parse(&text));
    Reduction {
        skipped: skipped.map_or_else(Numbers::default, |parsed| {
            parsed.unwrap_or_else(|error| panic!("SIM_SKIP: {error}"))
        }),
        clients: number("SIM_CLIENTS").map(|count| match count {
            0 => panic!("SIM_CLIENTS must be at least 1"),
            count => count as usize,
        }),
        turmoil: number("SIM_TURMOIL_MS").map(Duration::from_millis),
    }
}
