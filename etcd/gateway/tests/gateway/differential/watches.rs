//! Runs the same watches on both servers, and compares what each watch receives.
//!
//! The servers may group events into responses differently, and may interleave the watches of a
//! stream differently. So the test compares one flat list for each watch.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kv_gateway::api::*;
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use serde_json::Value;

use super::{Run, rules, to_json};

const WATCHES_PER_STREAM: usize = 8;

/// One watch stream to each server.
pub(super) struct Watches {
    ours: Receiver,
    theirs: Receiver,
    /// The request of each watch that was created and is not known to have ended, by id.
    open: BTreeMap<i64, WatchCreateRequest>,
}

impl Watches {
    /// Creates random watches, and compares the history that they receive.
    pub(super) fn open(run: &mut Run) -> Result<Self> {
        let ours = Receiver::open(&mut run.gateway.grpc)?;
        let theirs = Receiver::open(&mut run.etcd.grpc)?;
        let mut watches = Self { ours, theirs, open: BTreeMap::new() };
        for _ in 0..WATCHES_PER_STREAM {
            let create = run.generator.watch();
            // Wait for the end of a watch that starts too early, so that its id is free in both
            // servers.
            let is_compacted =
                create.start_revision != 0 && create.start_revision < run.generator.compacted;
            let request =
                WatchRequest { create_request: Some(create.clone()), ..Default::default() };
            let response = watches.exchange(run, &request, |response| response.created)?;
            if !response.canceled {
                watches.open.insert(response.watch_id, create);
                if is_compacted {
                    watches.compare_watch(run, response.watch_id, i64::MAX)?;
                }
            }
        }
        while watches.open.values().any(|watch| watch.start_revision > run.generator.revision) {
            let put = run.generator.put();
            run.compare(put)?;
        }
        watches.compare_events(run)?;
        Ok(watches)
    }

    /// Compares all events up to the current revision.
    pub(super) fn compare_events(&mut self, run: &mut Run) -> Result<()> {
        // etcd ignores a progress request while a watch is behind. So put and delete a key of each
        // watch, and read up to that event.
        let first_key = |watch: &WatchCreateRequest| watch.key.clone().max("\0".into());
        let keys: BTreeSet<Bytes> = self.open.values().map(first_key).collect();
        let mut puts = TxnRequest::default();
        let mut deletes = TxnRequest::default();
        for key in keys {
            let put = PutRequest { key: key.clone(), ..Default::default() };
            puts.success.push(RequestOp { request_put: Some(put.into()), ..Default::default() });
            let delete = DeleteRangeRequest { key, ..Default::default() };
            deletes.success.push(RequestOp {
                request_delete_range: Some(delete.into()),
                ..Default::default()
            });
        }
        run.compare(puts)?;
        run.compare(deletes)?;
        for (id, watch) in self.open.clone() {
            let omits_deletes = watch.filters.contains(&(FilterType::Nodelete as i32));
            self.compare_watch(run, id, run.generator.revision - i64::from(omits_deletes))?;
        }
        Ok(())
    }

    /// Compares the remaining events, and then the responses to cancelling each watch.
    pub(super) fn close(mut self, run: &mut Run) -> Result<()> {
        self.compare_events(run)?;
        for watch_id in std::mem::take(&mut self.open).into_keys() {
            self.exchange(run, &cancel_request(watch_id), |response| response.canceled)?;
        }
        ensure!(self.ours.unread.is_empty(), "only the gateway sent {:?}", self.ours.unread);
        ensure!(self.theirs.unread.is_empty(), "only etcd sent {:?}", self.theirs.unread);
        Ok(())
    }

    /// Sends a request on both streams, and compares the first responses that match `is_response`.
    fn exchange(
        &mut self,
        run: &mut Run,
        request: &WatchRequest,
        is_response: fn(&WatchResponse) -> bool,
    ) -> Result<WatchResponse> {
        run.requests += 1;
        run.count("gRPC: Watch".to_owned(), 1);
        run.gateway.grpc.send(&mut self.ours.stream, request)?;
        let context = || format!("Watch {}", to_json(request));
        let ours = self.ours.take(&mut run.gateway.grpc, is_response).with_context(context)?;
        if run.is_intended_rejection(&request.clone().into(), &to_json(&ours)) {
            return Ok(ours);
        }
        run.etcd.grpc.send(&mut self.theirs.stream, request)?;
        let theirs = self.theirs.take(&mut run.etcd.grpc, is_response).with_context(context)?;
        run.require_equal(&request.clone().into(), to_json(&ours), to_json(&theirs))
            .with_context(context)?;
        Ok(theirs)
    }

    /// Compares what one watch receives until it has an event at `revision`, or ends.
    fn compare_watch(&mut self, run: &mut Run, id: i64, revision: i64) -> Result<()> {
        let request =
            WatchRequest { create_request: Some(self.open[&id].clone()), ..Default::default() };
        let context = || format!("watch {id} up to revision {revision}: {}", to_json(&request));
        let ours =
            self.ours.read_watch(&mut run.gateway.grpc, id, revision).with_context(context)?;
        let theirs =
            self.theirs.read_watch(&mut run.etcd.grpc, id, revision).with_context(context)?;
        run.count(
            "watch events".to_owned(),
            theirs.iter().filter(|item| item["kv"].is_object()).count() as u64,
        );
        if theirs.last().is_some_and(|item| item["canceled"] == true) {
            self.open.remove(&id);
            run.count(format!("rule: {}", rules::COMPACTED_ID_IS_FREE), 1);
            run.etcd.grpc.send(&mut self.theirs.stream, &cancel_request(id))?;
            self.theirs.take(&mut run.etcd.grpc, |response| {
                response.canceled && response.watch_id == id
            })?;
        }
        run.require_equal(&request.clone().into(), ours.into(), theirs.into()).with_context(context)
    }
}

fn cancel_request(watch_id: i64) -> WatchRequest {
    WatchRequest { cancel_request: Some(WatchCancelRequest { watch_id }), ..Default::default() }
}

/// A watch stream to one server.
struct Receiver {
    stream: Stream<WatchRequest>,
    /// Responses that arrived while the test waited for another one.
    unread: Vec<WatchResponse>,
}

impl Receiver {
    fn open(client: &mut GrpcClient) -> Result<Self> {
        Ok(Self { stream: client.open()?, unread: Vec::new() })
    }

    /// Removes and returns the first response that matches `is_wanted`, and waits for it if
    /// necessary.
    fn take(
        &mut self,
        client: &mut GrpcClient,
        is_wanted: impl Fn(&WatchResponse) -> bool,
    ) -> Result<WatchResponse> {
        loop {
            if let Some(position) = self.unread.iter().position(&is_wanted) {
                return Ok(self.unread.remove(position));
            }
            self.unread.push(client.receive(&mut self.stream)?.context("the watch stream ended")?);
        }
    }

    /// Returns a watch's events up to `revision`. A response without events is also in the list.
    fn read_watch(
        &mut self,
        client: &mut GrpcClient,
        id: i64,
        revision: i64,
    ) -> Result<Vec<Value>> {
        let mut items = Vec::new();
        loop {
            let response = self.take(client, |response| response.watch_id == id)?;
            items.extend(response.events.iter().map(to_json));
            if response.events.is_empty() {
                items.push(to_json(&response));
            }
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            if response.canceled || last.is_some_and(|pair| pair.mod_revision >= revision) {
                return Ok(items);
            }
        }
    }
}
