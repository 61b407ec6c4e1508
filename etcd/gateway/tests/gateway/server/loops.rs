//! Tests what must hold across the event loops of one gateway. Connections that are open at the
//! same time go to different loops.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::Result;
use kv_gateway::api::{PutRequest, Status, WatchRequest};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use kvstore_testkit::setup;
use rustix::process::{Signal, kill_process};
use socket2::{Domain, Socket, Type};

use super::json::Http;
use crate::harness::Gateway;
use crate::session::create_watch;

/// Opens a connection with a watch stream, and returns whether its first watch was accepted too.
fn watch(gateway: &Gateway) -> Result<(GrpcClient, Stream<WatchRequest>, bool)> {
    let mut client = gateway.client()?;
    let mut stream = client.open()?;
    client.send(&mut stream, &create_watch("a"))?;
    let is_accepted = client.receive(&mut stream)?.is_some_and(|response| !response.canceled);
    Ok((client, stream, is_accepted))
}

#[test]
fn limits_and_metrics_count_the_calls_of_all_loops() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let mut gateway = Gateway::start_with(&cluster, &["--loops", "3", "--limit", "watches=2"])?;
    let mut callers = [watch(&gateway)?, watch(&gateway)?, watch(&gateway)?];
    assert_eq!(callers.each_ref().map(|(.., is_accepted)| *is_accepted), [true, false, false]);
    gateway.wait_for_log("its share of the limit watches=2")?;
    for (client, ..) in &mut callers {
        client.call(&PutRequest { key: "b".into(), ..PutRequest::default() })?;
    }

    let puts = concat!(
        r#"grpc_server_started_total{grpc_method="Put","#,
        r#"grpc_service="etcdserverpb.KV",grpc_type="unary"}"#
    );
    let scrapers = [(); 3].map(|()| Http::connect(&gateway));
    for http in scrapers {
        let mut http = http?;
        http.await_metric(puts, |count| count == 3)?;
        http.await_metric("kv_gateway_watch_streams", |count| count == 3)?;
        http.await_metric("kv_gateway_watches", |count| count == 1)?;
    }
    Ok(())
}

#[test]
fn connection_that_has_been_idle_longest_is_closed_in_whichever_loop_it_is() -> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let gateway = Gateway::start_with(&cluster, &["--loops", "3", "--limit", "connections=6"])?;
    let mut connections = Vec::new();
    for count in 1..=6 {
        let mut http = Http::connect(&gateway)?;
        http.await_metric("kv_gateway_connections", |open| open == count)?;
        connections.push(http);
    }
    for count in 1..=4 {
        let mut http = Http::connect(&gateway)?;
        http.await_metric("kv_gateway_evicted_connections_total", |closed| closed == count)?;
        assert!(connections.remove(0).request("GET /version", "").is_err());
        connections.push(http);
    }
    connections.iter_mut().try_for_each(|http| http.request("GET /version", "").map(drop))
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux has more than one loopback address")]
fn client_that_holds_the_most_memory_loses_its_calls_although_another_loop_is_full_too()
-> Result<()> {
    let (cluster, _) = setup::running(1)?;
    let options = ["--loops", "4", "--limit", "buffer-bytes=4000000"];
    let gateway = Gateway::start_with(&cluster, &options)?;
    let mut http = Http::connect(&gateway)?;
    // Each of these sends all of a request except its last byte, from its own address.
    let stall = |address: [u8; 4], bytes: usize| -> Result<TcpStream> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((address, 0)).into())?;
        socket.connect(&SocketAddr::from(([127, 0, 0, 1], gateway.port())).into())?;
        let mut socket = TcpStream::from(socket);
        let body = format!(r#"{{"key":"YQ==","value":"{}""#, "A".repeat(bytes));
        let length = body.len() + 1;
        let head =
            format!("POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}");
        write!(socket, "{head}\r\n\r\n{body}")?;
        Ok(socket)
    };
    let mut innocent = stall([127, 0, 0, 2], 1_150_000)?;
    let _greedy = [stall([127, 0, 0, 3], 1_700_000)?, stall([127, 0, 0, 3], 1_700_000)?];
    http.await_metric("kv_gateway_evicted_connections_total", |count| count > 0)?;
    innocent.write_all(b"}")?;
    let mut status = [0; 12];
    innocent.read_exact(&mut status)?;
    assert_eq!(&status, b"HTTP/1.1 200");
    Ok(())
}

#[test]
fn sigterm_ends_the_streams_and_finishes_the_calls_of_all_loops() -> Result<()> {
    let (cluster, node) = setup::running(1)?;
    let mut gateway = Gateway::start_with(&cluster, &["--loops", "3"])?;
    let mut watchers = [watch(&gateway)?, watch(&gateway)?, watch(&gateway)?];
    let mut writers = (0..3).map(|_| Http::connect(&gateway)).collect::<Result<Vec<_>>>()?;
    setup::stop(&cluster, node)?;
    for writer in &mut writers {
        writer.send("POST /v3/kv/put", "localhost", r#"{"key":"Yg=="}"#)?;
    }
    Http::connect(&gateway)?.await_metric("kv_gateway_calls_in_flight", |count| count == 3)?;

    kill_process(gateway.pid(), Signal::TERM)?;
    for (client, stream, _) in &mut watchers {
        assert_eq!(client.receive(stream), Err(Status::STOPPED));
    }
    cluster.signal(node, Signal::CONT)?;
    for writer in &mut writers {
        assert_eq!(writer.receive()?.0, 200);
    }
    drop((watchers, writers));
    assert!(gateway.wait_for_exit()?.success());
    Ok(())
}
