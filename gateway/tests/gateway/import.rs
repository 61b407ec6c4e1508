//! Tests `kv_gateway import` with a real etcd.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use anyhow::Result;
use bytes::Bytes;
use kv_gateway::api::*;
use kv_gateway::grpc_client::{GrpcClient, TlsFiles};
use kvstore::local_cluster::{Cluster, free_ports};
use rcgen::SanType;
use tempfile::TempDir;
use testkit::ca::TestCa;
use testkit::setup::{self, ProcessOutput};

use crate::harness::{Etcd, GATEWAY, Gateway};

fn import(url: &str, file: &Path, options: &[&str]) -> Result<ProcessOutput> {
    let mut command = Command::new(GATEWAY);
    command.args(["import", "--from", url]).args(options).arg(file);
    setup::run(command, b"")
}

/// Restores a single node from `file`, and starts it.
fn restore(file: &Path) -> Result<Cluster> {
    let mut cluster = setup::prepared(1)?;
    let mut command = Command::new(setup::program());
    command.arg("restore").arg(file).args(cluster.command(0).get_args());
    let output = setup::run(command, b"")?;
    assert_eq!(output.status, 0, "{output:?}");
    cluster.start(0)?;
    Ok(cluster)
}

fn put(client: &mut GrpcClient, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Result<()> {
    client.call(&PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() })?;
    Ok(())
}

fn all_pairs(client: &mut GrpcClient) -> Result<Vec<KeyValue>> {
    Ok(client.call(&RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() })?.kvs)
}

/// Returns the keys of the holder and the waiters of a lock, in order.
fn lock_queue(client: &mut GrpcClient) -> Result<Vec<Bytes>> {
    let sort_target = SortTarget::Create as i32;
    let queue =
        RangeRequest { key: "lock/".into(), range_end: "lock0".into(), sort_target, ..Default::default() };
    Ok(client.call(&queue)?.kvs.into_iter().map(|pair| pair.key).collect())
}

fn assert_fails(output: &ProcessOutput, message: &str) {
    assert!(output.status == 1 && output.stderr.contains(message), "{output:?}");
}

#[test]
fn a_restored_import_has_the_same_pairs_leases_and_lock_queue() -> Result<()> {
    if !testkit::is_installed("etcd") {
        return Ok(());
    }
    let (etcd, directory) = (Etcd::start(1)?, TempDir::new()?);
    let mut old = etcd.client()?;
    let leases = [(9, 3600), (-7, 7200), (3, 9_000_000_000)];
    for (id, ttl) in leases {
        old.call(&LeaseGrantRequest { id, ttl })?;
        put(&mut old, format!("lock/{id}"), "", id)?;
    }
    old.call(&LeaseGrantRequest { id: 100, ttl: 5000 })?;
    // These keys fill more than two pages. The last 500 are written twice.
    for first in (0..2500).step_by(100).chain((2000..2500).step_by(100)) {
        let put = |number| PutRequest {
            key: format!("key/{number}").into(),
            value: "v".into(),
            ..Default::default()
        };
        let operation = |number| RequestOp { request_put: Some(put(number).into()), ..Default::default() };
        old.call(&TxnRequest {
            success: (first..first + 100).map(operation).collect(),
            ..Default::default()
        })?;
    }
    put(&mut old, "\0", vec![0xFF; 1_500_000], 9)?;
    put(&mut old, vec![0xFF; 4096], "", 0)?;
    old.call(&DeleteRangeRequest { key: "key/7".into(), ..Default::default() })?;

    let file = directory.path().join("etcd.backup");
    let output = import(&etcd.url(0), &file, &[])?;
    assert!(
        output.status == 0 && output.text().contains("revision 37 (keys: 2504, leases: 4)"),
        "{output:?}"
    );
    let cluster = restore(&file)?;
    let gateway = Gateway::start(&cluster)?;
    let mut new = gateway.client()?;
    assert!(all_pairs(&mut new)? == all_pairs(&mut old)?);
    for (id, ttl) in leases.into_iter().chain([(100, 5000)]) {
        assert_eq!(new.call(&LeaseTimeToLiveRequest { id, keys: false })?.granted_ttl, ttl);
    }

    // A new waiter queues behind the imported ones, and the holder's key is deleted with its lease.
    put(&mut new, "lock/100", "", 100)?;
    assert_eq!(lock_queue(&mut new)?, ["lock/9", "lock/-7", "lock/3", "lock/100"]);
    new.call(&LeaseRevokeRequest { id: 9 })?;
    assert_eq!(lock_queue(&mut new)?, ["lock/-7", "lock/3", "lock/100"]);
    Ok(())
}

#[test]
fn a_failed_import_says_why_and_changes_no_file() -> Result<()> {
    if !testkit::is_installed("etcd") {
        return Ok(());
    }
    let (etcd, directory) =
        (Etcd::start_with(1, &["--max-request-bytes", "3000000"], None)?, TempDir::new()?);
    let (mut client, file) = (etcd.client()?, directory.path().join("etcd.backup"));
    put(&mut client, vec![b'k'; 4097], "", 0)?;
    assert_fails(&import(&etcd.url(0), &file, &[])?, "the key has 4097 bytes, but kvstore allows 1 to 4096");
    put(&mut client, "big", vec![0; 2_000_000], 0)?;
    assert_fails(
        &import(&etcd.url(0), &file, &[])?,
        "key \"big\" cannot be stored: the value has 2000000 bytes",
    );
    let closed = free_ports(1)?.remove(0);
    assert_fails(&import(&format!("http://127.0.0.1:{}", closed.number()), &file, &[])?, "cannot connect");
    assert_fails(&import("127.0.0.1:2379", &file, &[])?, "expected http://HOST:PORT");
    assert_eq!(fs::read_dir(&directory)?.count(), 0);

    fs::write(&file, "precious")?;
    assert_fails(&import(&etcd.url(0), &file, &[])?, "exists: choose another name");
    assert_eq!(fs::read_to_string(&file)?, "precious");
    Ok(())
}

/// The value that tells [`import_around`] that etcd is sending the keys.
const MARKER: &[u8] = b"the import has its revision";

/// Imports through a proxy, which runs `change` just before it passes on the first page of keys.
fn import_around(
    etcd: &Etcd,
    file: &Path,
    change: impl FnOnce() -> Result<()> + Send,
) -> Result<ProcessOutput> {
    let port = free_ports(1)?.remove(0);
    let listener = TcpListener::bind(("127.0.0.1", port.number()))?;
    let url = format!("http://127.0.0.1:{}", port.number());
    let server = TcpStream::connect(("127.0.0.1", etcd.port(0)))?;
    thread::scope(|scope| {
        let importer = scope.spawn(|| import(&url, file, &[]));
        listener.set_nonblocking(true)?;
        let (client, _) = setup::eventually("a connection from the import", || listener.accept().ok())?;
        let (mut requests, mut to_server) = (client.try_clone()?, server.try_clone()?);
        scope.spawn(move || {
            _ = io::copy(&mut requests, &mut to_server);
            to_server.shutdown(Shutdown::Both)
        });
        let (mut held, mut buffer, mut change) = (Vec::<u8>::new(), [0; 4096], Some(change));
        while let Ok(count @ 1..) = (&server).read(&mut buffer) {
            held.extend(&buffer[..count]);
            if let Some(change) =
                change.take_if(|_| held.windows(MARKER.len()).any(|window| window == MARKER))
            {
                change()?;
            }
            // The import may have exited.
            _ = (&client).write_all(&buffer[..count]);
        }
        assert!(change.is_none(), "the import did not read the marker");
        importer.join().expect("running a command does not panic")
    })
}

#[test]
fn a_write_during_the_import_fails_it_but_the_end_of_a_lease_does_not() -> Result<()> {
    if !testkit::is_installed("etcd") {
        return Ok(());
    }
    let (etcd, directory) = (Etcd::start(1)?, TempDir::new()?);
    let (mut client, file) = (etcd.client()?, directory.path().join("etcd.backup"));
    client.call(&LeaseGrantRequest { id: 1, ttl: 3600 })?;
    for (key, lease) in [("marker", 0), ("deleted", 1), ("expired", 1)] {
        put(&mut client, key, MARKER, lease)?;
    }

    let output = import_around(&etcd, &file, || put(&mut client, "late", "", 0))?;
    assert_fails(&output, "a client changed key \"late\" during the import");
    let delete = DeleteRangeRequest { key: "deleted".into(), ..Default::default() };
    let output = import_around(&etcd, &file, || Ok(client.call(&delete).map(drop)?))?;
    assert_fails(&output, "a client changed key \"deleted\" during the import");
    assert_eq!(fs::read_dir(&directory)?.count(), 0);

    let output = import_around(&etcd, &file, || Ok(client.call(&LeaseRevokeRequest { id: 1 }).map(drop)?))?;
    assert!(output.status == 0 && output.text().contains("(keys: 3, leases: 1)"), "{output:?}");
    Ok(())
}

#[test]
fn an_empty_etcd_is_imported_over_tls_with_a_client_certificate() -> Result<()> {
    if !testkit::is_installed("etcd") {
        return Ok(());
    }
    let (ca, directory) = (TestCa::new(), TempDir::new()?);
    let save = |name: &str, pem: String| -> Result<String> {
        let path = directory.path().join(name);
        fs::write(&path, pem)?;
        Ok(path.display().to_string())
    };
    let address = SanType::IpAddress([127, 0, 0, 1].into());
    let server =
        save("server", ca.issue_with("test://etcd/node/1", |params| params.subject_alt_names.push(address)))?;
    let client = save("client", ca.issue("test://etcd/client"))?;
    let (ca, other_ca) = (save("ca", ca.pem())?, save("other-ca", TestCa::new().pem())?);
    let options =
        ["--cert-file", &server, "--key-file", &server, "--trusted-ca-file", &ca, "--client-cert-auth"];
    let tls = TlsFiles { ca: ca.clone().into(), certificate: Some(client.clone().into()), key: None };
    let etcd = Etcd::start_with(1, &options, Some(tls))?;

    let (url, file) = (etcd.url(0), directory.path().join("etcd.backup"));
    assert_fails(&import(&url, &file, &[])?, "no CA certificate was given");
    assert_fails(
        &import(&url, &file, &["--cacert", &other_ca, "--cert", &client])?,
        "invalid peer certificate",
    );
    assert_fails(&import(&url, &file, &["--cacert", &ca])?, &url);
    let output = import(&url, &file, &["--cacert", &ca, "--cert", &client, "--key", &client])?;
    assert!(output.status == 0 && output.text().contains("revision 1 (keys: 0, leases: 0)"), "{output:?}");
    restore(&file)?.wait_until_whole()?;
    Ok(())
}
