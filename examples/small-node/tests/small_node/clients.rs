//! Clients that send requests without waiting for the responses.

use std::io::{Read, Write};
use std::net::Shutdown;

use anyhow::Result;
use kvstore_core::wire::frame::FrameKind;
use small_node::connection::encode;
use small_node::protocol::{Request, Response};

use crate::setup::{connect, get, put, receive, running, send};

#[test]
fn pipelined_requests_take_effect_and_get_their_responses_in_order() -> Result<()> {
    let cluster = running(3)?;
    let keys = ["a", "b", "c"];
    let write = |key| encode(FrameKind::Request, &Request::Write(put(key, key))).to_vec();
    let mut socket = connect(cluster.port(0))?;
    socket.write_all(&keys.map(|key| [get(key), write(key), get(key)].concat()).concat())?;
    for key in keys {
        assert!(matches!(receive(&socket)?, Response::Value(None)));
        assert!(matches!(receive(&socket)?, Response::Written(_)));
        assert!(matches!(receive(&socket)?, Response::Value(Some(value)) if value == key));
    }
    Ok(())
}

#[test]
fn half_closed_client_gets_its_response_and_then_the_end_of_the_stream() -> Result<()> {
    let cluster = running(3)?;
    let mut socket = send(&cluster, 0, &Request::Write(put("colour", "blue")))?;
    socket.shutdown(Shutdown::Write)?;
    assert!(matches!(receive(&socket)?, Response::Written(_)));
    assert_eq!(socket.read(&mut [0])?, 0);
    Ok(())
}
