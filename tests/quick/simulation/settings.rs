//! Reads the simulator's environment variables: `SIM_*` and `WIDE_SEEDS`.

use kvstore_core::time::Duration;

use super::case::{Numbers, Reduction};
use super::pipe_plan::Mode;

fn text(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the value of a numeric environment variable, or `None` if it is not set.
pub(crate) fn number(name: &str) -> Option<u64> {
    let text = text(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Returns the mode that `SIM_MODE` selects (`messages`, `bytes` or `gateway`), or all if it is not
/// set.
pub(crate) fn modes() -> Vec<Mode> {
    match text("SIM_MODE") {
        Some(name) => {
            vec![
                Mode::named(&name)
                    .unwrap_or_else(|| panic!("SIM_MODE={name} is not messages, bytes or gateway")),
            ]
        }
        None => Mode::ALL.to_vec(),
    }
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
