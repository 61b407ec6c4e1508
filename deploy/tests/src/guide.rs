//! Finds the commands in the guides.

/// The option that replaces the default timeout of `kv_client`, which a slow machine could exceed.
pub const CLIENT_TIMEOUT: &str = "--timeout-ms=50000";
/// The same for `etcdctl`.
pub const ETCDCTL_TIMEOUTS: [&str; 2] = ["--dial-timeout=50s", "--command-timeout=50s"];

/// Returns the `N` shell blocks between `heading` and the next heading of `guide`.
///
/// # Panics
/// If their number differs, so that a test cannot leave out a block unnoticed.
pub fn blocks<const N: usize>(guide: &'static str, heading: &str) -> [&'static str; N] {
    let mut sections = guide.split("\n##").map(|section| section.trim_start_matches(['#', ' ']));
    let section =
        sections.find(|section| section.lines().next() == Some(heading)).unwrap_or_default();
    let found: Vec<_> =
        section.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
    found
        .try_into()
        .unwrap_or_else(|found| panic!("expected {N} blocks under {heading:?}, not {found:?}"))
}
