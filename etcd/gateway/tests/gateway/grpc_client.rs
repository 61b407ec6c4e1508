//! Tests the blocking gRPC client against etcd.

use std::fs;

use anyhow::{Context, Result};
use kv_gateway::api::{Code, PutRequest, RangeRequest, Status, WatchCreateRequest, WatchRequest};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, TlsFiles};
use kvstore_testkit::test_ca::TestCa;
use tempfile::TempDir;

use crate::harness::Etcd;

#[test]
fn calls_streams_and_errors_work_against_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let etcd = Etcd::start(1)?;
    let mut client = etcd.client()?;
    let mut watch = client.open::<WatchRequest>()?;
    let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
    client
        .send(&mut watch, &WatchRequest { create_request: Some(create), ..Default::default() })?;
    assert!(client.receive(&mut watch)?.context("no response")?.created);

    // The value is larger than the flow-control windows of both sides.
    let put =
        PutRequest { key: "key".into(), value: vec![7; 1_400_000].into(), ..Default::default() };
    client.call(&put)?;
    let range = client.call(&RangeRequest { key: "key".into(), ..Default::default() })?;
    assert!(range.kvs[0].value == put.value);
    let events = client.receive(&mut watch)?.context("no response")?.events;
    assert!(events[0].kv.as_ref() == range.kvs.first());

    assert_eq!(client.call(&PutRequest::default()), Err(Status::EMPTY_KEY));
    drop(etcd);
    assert_eq!(client.receive(&mut watch).unwrap_err().code, Code::UNAVAILABLE);
    assert_eq!(client.call(&put).unwrap_err().code, Code::UNAVAILABLE);
    Ok(())
}

#[test]
fn tls_verifies_etcd_and_shows_a_client_certificate() -> Result<()> {
    kvstore_testkit::require_etcd();
    let ca = TestCa::new();
    let directory = TempDir::new()?;
    let save = |name: &str, pem: String| -> Result<String> {
        let path = directory.path().join(name);
        fs::write(&path, pem)?;
        Ok(path.display().to_string())
    };
    let server = save("server", ca.issue("etcd", &["127.0.0.1"]))?;
    let client = save("client", ca.issue("client", &[]))?;
    let (ca, other_ca) = (save("ca", ca.pem())?, save("other-ca", TestCa::new().pem())?);
    let options = [
        "--cert-file",
        &server,
        "--key-file",
        &server,
        "--trusted-ca-file",
        &ca,
        "--client-cert-auth",
    ];
    let tls = TlsFiles { ca: ca.clone().into(), certificate: Some(client.into()), key: None };
    let etcd = Etcd::start_with(1, &options, Some(tls.clone()))?;

    let read = |tls: Option<TlsFiles>| -> Result<()> {
        let mut client = GrpcClient::connect(&etcd.url(0), tls.as_ref())?;
        Ok(client.call(&RangeRequest { key: "key".into(), ..Default::default() }).map(drop)?)
    };
    let error = |tls| format!("{:#}", read(tls).unwrap_err());
    assert!(error(None).contains("no CA certificate was given"));
    assert!(
        error(Some(TlsFiles { ca: other_ca.into(), ..tls.clone() }))
            .contains("invalid peer certificate")
    );
    assert!(read(Some(TlsFiles { certificate: None, ..tls.clone() })).is_err());
    read(Some(tls))
}
