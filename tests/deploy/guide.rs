//! Finds the commands in the guides in `docs/operating/deploy`.

/// The option that replaces the default timeout of `kv_client`, which a slow machine could exceed.
pub(crate) const CLIENT_TIMEOUT: &str = "--timeout-ms=50000";
/// The same for `etcdctl`.
pub(crate) const ETCDCTL_TIMEOUTS: [&str; 2] = ["--dial-timeout=50s", "--command-timeout=50s"];

/// Returns the lines of one section of `guide` that start with `prompt`, without the prompt.
///
/// # Panics
/// If there are none, so that a test cannot pass without running anything.
pub(crate) fn commands(guide: &'static str, heading: &str, prompt: &str) -> Vec<&'static str> {
    let section = guide.split("\n## ").find(|section| section.lines().next() == Some(heading));
    let commands: Vec<_> =
        section.unwrap_or_default().lines().filter_map(|line| line.strip_prefix(prompt)).collect();
    assert!(!commands.is_empty(), "the guide has no commands under {heading:?}");
    commands
}
