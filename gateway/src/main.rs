//! The `kv_gateway` binary.

fn main() {}
