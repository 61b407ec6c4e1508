//! A user who floods a cluster with sessions does not stop the writes of other users.

use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use bytes::BytesMut;
use kvstore_core::types::{ClientId, ClientName, ClusterTime, Sequence};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{
    Operation, RequestBody, RequestError, Response, ResponseBody, Write,
};
use kvstore_testkit::certificates::credential;
use kvstore_tls::BlockingTls;
use kvstore_wire::MAX_CLIENT_FRAME_BYTES;
use kvstore_wire::frame::{self, Frame};
use rustix::process::Signal;

use crate::permissions::{kv_as, secured};
use crate::raw;

/// A TLS connection that pipelines requests, which the client library does not.
struct Attacker {
    stream: BlockingTls<TcpStream>,
    received: BytesMut,
}

impl Attacker {
    fn connect(cluster: &Cluster, files: &Path) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", cluster.port(0)))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let stream =
            BlockingTls::new(socket, credential(files, "writer")?.dial(&cluster.endpoint(0))?)?;
        let mut this = Self { stream, received: BytesMut::new() };
        this.stream.write_all(&raw::client_hello())?;
        this.next_frame()?;
        Ok(this)
    }

    fn next_frame(&mut self) -> Result<Frame> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some(frame) = frame::cut(&mut self.received, MAX_CLIENT_FRAME_BYTES)? {
                return Ok(frame);
            }
            let count = self.stream.read(&mut buffer)?;
            ensure!(count > 0, "the node closed the connection");
            self.received.extend_from_slice(&buffer[..count]);
        }
    }

    /// Sends a failing compare-and-set under one new id after another until it is rejected.
    /// Returns how many were applied.
    fn flood(&mut self, client: impl Fn(u64) -> ClientId) -> Result<u64> {
        const BATCH: u64 = 256;
        let request = |id| {
            let operation = Operation::CompareAndSet {
                key: "app/large".into(),
                expected: None,
                new: "".into(),
                ttl_ms: None,
            };
            let write = Write {
                client: client(id),
                sequence: Sequence(1),
                acknowledged: Sequence(0),
                operation,
            };
            raw::request(id, RequestBody::Write(write))
        };
        let mut sent = 0;
        let mut applied = 0;
        while applied == sent {
            self.stream.write_all(&(sent..sent + BATCH).flat_map(request).collect::<Vec<u8>>())?;
            sent += BATCH;
            for _ in 0..BATCH {
                match Response::decode(self.next_frame()?.payload)?.body {
                    ResponseBody::Written { .. } => applied += 1,
                    ResponseBody::Error(RequestError::Busy { .. } | RequestError::NoSpace(_)) => {}
                    body => bail!("unexpected response: {body:?}"),
                }
            }
        }
        Ok(applied)
    }
}

#[test]
fn user_who_floods_the_session_tables_does_not_block_an_admin_before_or_after_a_restart()
-> Result<()> {
    let (mut cluster, files) = secured(1)?;
    let files = files.path();
    ensure!(
        kv_as(&cluster, files, "writer", &format!("put app/large {}", "x".repeat(1024)))?.status
            == 0
    );
    let name = |number| {
        ClientId::Named(ClientName::new(format!("app/{number}").as_bytes()).expect("short"))
    };
    let mut attacker = Attacker::connect(&cluster, files)?;
    let postdated =
        attacker.flood(|nonce| ClientId::Ephemeral { born: ClusterTime(590_000), nonce })?;
    ensure!(postdated == (32 << 20) / (1024 + 64), "{postdated} postdated ids");
    let named = attacker.flood(name)?;
    ensure!(named == 16_384 * 15 / 16, "{named} named sessions");

    let admin_writes = |cluster: &Cluster, name: &str| {
        for words in ["put key 1", &format!("--client-id {name} --seq 1 put key 2")] {
            let put = kv_as(cluster, files, "root", words)?;
            ensure!(put.status == 0, "{words}: {put:?}");
        }
        Ok(())
    };
    admin_writes(&cluster, "before")?;
    ensure!(kv_as(&cluster, files, "root", "snapshot")?.status == 0);
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    cluster.start(0)?;
    admin_writes(&cluster, "after")?;
    let named = Attacker::connect(&cluster, files)?.flood(|number| name(1_000_000 + number))?;
    ensure!(named == 0, "the restart gave the user {named} more named sessions");
    Ok(())
}
