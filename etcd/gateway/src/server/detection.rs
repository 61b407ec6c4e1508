//! Chooses between gRPC and JSON by the first bytes of a connection.

use std::rc::Rc;

use kvstore_core::types::account::{Caller, Certified};

use super::grpc::GrpcProtocol;
use super::json::JsonProtocol;
use super::protocol::{CallSource, HTTP2_PREFACE, Protocol, Shared};

/// Returns the protocol of a connection that begins with `first_bytes`, or `None` if they are too
/// few to tell. The bytes must still be passed to [`Protocol::receive`].
pub fn detect_protocol(
    first_bytes: &[u8],
    shared: &Rc<Shared>,
    connection: u64,
    caller: Caller,
    certified: Certified,
    is_plain_loopback: bool,
) -> Option<Box<dyn Protocol>> {
    let source = CallSource { connection, caller, common_name: certified.user, is_plain_loopback };
    if first_bytes.starts_with(HTTP2_PREFACE) {
        Some(Box::new(GrpcProtocol::new(Rc::clone(shared), source)))
    } else if HTTP2_PREFACE.starts_with(first_bytes) {
        None
    } else {
        Some(Box::new(JsonProtocol::new(Rc::clone(shared), source)))
    }
}
