//! Tests the transports: the protocols on plain bytes with a simulated clock, and the process on
//! real sockets.

mod authority;
mod command_line;
mod floods;
mod frames;
mod fuzz;
mod fuzz_target;
mod grpc;
mod http1;
mod json;
mod locks;
mod loops;
mod pings;
mod probes;
mod process;
mod shared_events;
mod wire;
