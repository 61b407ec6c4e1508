//! Tests `RangeStream` against `Range`.

use anyhow::{Result, ensure};
use kv_gateway::api::{Code, RangeRequest, RangeResponse, RangeStreamRequest, Status};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};

use super::{get, get_all, keys, kill, put, revision, start};

fn open(
    client: &mut GrpcClient,
    request: &RangeRequest,
) -> Result<Stream<RangeStreamRequest>, Status> {
    let mut stream = client.open()?;
    client.send(&mut stream, &RangeStreamRequest(request.clone()))?;
    Ok(stream)
}

/// Merges the remaining parts of a stream, of which only the last may have anything except pairs.
fn merge(
    client: &mut GrpcClient,
    mut stream: Stream<RangeStreamRequest>,
) -> Result<RangeResponse, Status> {
    let mut whole = RangeResponse::default();
    while let Some(part) = client.receive(&mut stream)? {
        assert_eq!((&whole.header, whole.more, whole.count), (&None, false, 0));
        let mut part = part.range_response.expect("every part has a range");
        whole.kvs.append(&mut part.kvs);
        whole = RangeResponse { kvs: whole.kvs, ..part };
    }
    Ok(whole)
}

#[test]
fn merged_parts_equal_the_range_and_sorts_and_filters_are_rejected() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    for key in ["a", "b", "c", "d", "e"] {
        client.call(&put(key, &"v".repeat(400 << 10)))?;
    }
    let mut streamed = |request: &RangeRequest| {
        (
            open(&mut client, request).and_then(|stream| merge(&mut client, stream)),
            client.call(request),
        )
    };
    let limited = (1..=6).map(|limit| RangeRequest { limit, ..get_all() });
    for request in limited.chain([
        get("a"),
        get("missing"),
        get(""),
        RangeRequest { sort_order: 1, serializable: true, ..get_all() },
        RangeRequest { sort_order: 7, ..get_all() },
        RangeRequest { keys_only: true, ..get_all() },
        RangeRequest { count_only: true, ..get_all() },
        RangeRequest { revision: 4, ..get_all() },
        RangeRequest { revision: 99, ..get_all() },
    ]) {
        let (merged, whole) = streamed(&request);
        ensure!(merged == whole, "the results of {request:?} differ");
    }
    for (request, what) in [
        (RangeRequest { sort_order: 2, ..get_all() }, "custom sort orders"),
        (RangeRequest { sort_target: 1, ..get_all() }, "custom sort orders"),
        (RangeRequest { min_mod_revision: -1, ..get_all() }, "revision filters"),
    ] {
        let expected =
            Status::new(Code::UNIMPLEMENTED, format!("RangeStream does not support {what}"));
        assert_eq!(streamed(&request).0.err(), Some(expected));
    }
    Ok(())
}

#[test]
fn streamed_list_takes_little_memory_and_survives_the_death_of_the_leader() -> Result<()> {
    const MEBIBYTES: usize = 64;
    let (mut cluster, gateway, mut client) = start(3)?;
    let native = cluster.client()?;
    let names = Vec::from_iter((0..MEBIBYTES).map(|key| format!("{key:02}")));
    names.iter().try_for_each(|key| native.put(key, vec![0; 1 << 20]).map(drop))?;
    let before = gateway.peak_mib()?;
    let _unread = open(&mut client, &get_all())?;
    let mut stream = open(&mut client, &get_all())?;
    client.receive(&mut stream)?;
    let deleted = native.delete(&names[MEBIBYTES - 1])?.revision.0.cast_signed();
    kill(&mut cluster, 0)?;

    let rest = merge(&mut client, stream)?;
    assert_eq!(keys(&rest.kvs), names[1..]);
    assert_eq!((revision(&rest.header), rest.count), (deleted - 1, MEBIBYTES as i64));
    let growth = gateway.peak_mib()? - before;
    eprintln!("the gateway grew by {growth} MiB");
    ensure!(growth < MEBIBYTES as u64 / 2, "the gateway grew by {growth} MiB");
    Ok(())
}
