//! Criterion benchmarks of single operations.
//!
//! `cargo bench -p micro-benches` runs all of them. Add a filter such as `-- wire/` to run some.

mod kv;
mod timer_wheel;
mod wal;
mod wire;

fn main() {
    wire::run();
    timer_wheel::run();
    kv::run();
    wal::run();
}
