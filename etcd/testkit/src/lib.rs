//! Code shared by the tests and the benchmarks of etcd's front.
//!
//! The crate `kvstore-testkit` has the helpers that do not need etcd's API.

pub mod grpc_client;

use std::env;
use std::process::Command;

/// Makes the `kv_etcd` that `command` starts run as many event loops as on a machine with four
/// cores, unless `ETCD_GATEWAY_LOOPS` or a flag sets their number. On a small test machine, it
/// would choose one loop, which few users run. etcd ignores the variable.
pub fn use_several_loops(command: &mut Command) -> &mut Command {
    const VARIABLE: &str = "ETCD_GATEWAY_LOOPS";
    if command.get_args().any(|word| word.to_string_lossy().starts_with("--gateway-loops")) {
        // A variable that contradicts its flag would stop the start.
        return command.env_remove(VARIABLE);
    }
    command.env(VARIABLE, env::var_os(VARIABLE).unwrap_or_else(|| "3".into()))
}
