//! The tests of the solutions' modules. They are here, because a test inside a shared file would
//! run once for each step.

mod log_files;
mod simulation;
#[path = "wheel.rs"]
mod wheel_and_heap;

#[path = "../step11/codec.rs"]
mod codec;
#[expect(dead_code, reason = "Raft needs only `NodeId`")]
#[path = "../step9/members.rs"]
mod members;
#[expect(dead_code, reason = "only the node reports the whole status")]
#[path = "../step11/raft.rs"]
mod raft;
#[expect(dead_code, reason = "the tests do not listen")]
#[path = "../step0/settings.rs"]
mod settings;
