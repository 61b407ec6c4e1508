//! The gateway's pings on a slow link. The tests of `kv_etcd` compare the other cases with etcd.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kv_gateway::api::{PutRequest, RangeRequest};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup;

use super::frames::{self, DATA, PING, SETTINGS};
use crate::harness::Gateway;

#[test]
fn caller_that_only_reads_is_not_closed_while_its_responses_make_progress() -> Result<()> {
    const VALUE_BYTES: usize = 1 << 20;
    const CALLS: u32 = 12;
    const WINDOW_BYTES: u32 = 1 << 30;
    let (cluster, _) = setup::running(1)?;
    let options = ["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=3s"];
    let gateway = Gateway::start_with(&cluster, &options)?;
    let put =
        PutRequest { key: "a".into(), value: vec![0; VALUE_BYTES].into(), ..Default::default() };
    gateway.client()?.call(&put)?;

    let mut socket = TcpStream::connect(("127.0.0.1", gateway.port()))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    // With such large flow-control windows, the caller never has to send anything again.
    let initial_window = [&[0, 4][..], &WINDOW_BYTES.to_be_bytes()].concat();
    socket.write_all(&frames::preface())?;
    socket.write_all(&frames::frame(SETTINGS, 0, 0, &initial_window))?;
    socket.write_all(&frames::window_update(0, WINDOW_BYTES))?;
    for stream in frames::streams(CALLS) {
        let range = RangeRequest { key: "a".into(), ..Default::default() };
        socket.write_all(&frames::call(stream, &range))?;
    }
    // Read for about ten seconds, until the gateway closes the connection because its ping has no
    // response and nothing is left to send.
    let mut received = Vec::new();
    while (&socket).take(64 << 10).read_to_end(&mut received)? > 0 {
        thread::sleep(Duration::from_millis(50));
    }
    let frames = frames::parse(&received);
    let of_kind = |wanted| frames.iter().filter(move |(kind, ..)| *kind == wanted);
    let data_bytes: usize = of_kind(DATA).map(|(.., payload)| payload.len()).sum();
    assert!(data_bytes > CALLS as usize * VALUE_BYTES, "{data_bytes}");
    assert_eq!(of_kind(PING).count(), 1);
    Ok(())
}
