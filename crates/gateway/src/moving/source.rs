//! Calls to the etcd cluster that is being replaced. They survive the failure of a member.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvstore_client::{KeyValue, LeaseId, MAX_KEY_BYTES, MAX_VALUE_BYTES, Revision};
use kvstore_core::wire::client::MAX_FOLLOW_ITEMS;
use kvstore_support::terminal::shell_word;

use crate::api::{
    self, AlarmAction, AlarmMember, AlarmRequest, AuthenticateRequest, Code, LeaseLeasesRequest,
    LeaseTimeToLiveRequest, Member, MemberListRequest, RangeRequest, ResponseHeader, Status,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::grpc_client::{Callable, ClientLimits, GrpcClient, Stream, TlsFiles, address_of};
use crate::service::convert::{signed, unsigned};

/// The size that pages aim for.
const PAGE_BYTES: usize = 8 << 20;
/// A larger response is dropped. A page is then requested again with fewer keys.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The keys of the first page. That many of the largest pairs fit into a response.
const FIRST_PAGE_KEYS: i64 = 16;
/// The lookups of leases that are in flight together.
const LEASE_LOOKUPS: usize = 128;
/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// As both ends of a range, it selects all keys.
const ALL_KEYS: Bytes = Bytes::from_static(b"\0");

/// A client of one etcd cluster.
pub(super) struct Source {
    /// The members' URLs. The first is in use, or is tried next.
    pub(super) urls: Vec<String>,
    pub(super) tls: Option<TlsFiles>,
    user: Option<(String, String)>,
    /// etcd's cluster id. A member with another one is an error.
    pub(super) id: Option<u64>,
    /// How long a call is retried. Each attempt waits a third of it for a response.
    pub(super) timeout: Duration,
    connection: Option<Connection>,
}

/// A connection to one member.
struct Connection {
    client: GrpcClient,
    token: Option<String>,
    watch: Option<Stream<WatchRequest>>,
}

impl Connection {
    fn start<R: Callable>(&mut self, request: &R) -> Result<Stream<R>, Status> {
        self.client.start(request, &metadata(self.token.as_deref()))
    }

    fn call<R: Callable>(&mut self, request: &R) -> Result<R::Response, Status> {
        self.start(request).and_then(|call| self.client.finish(call))
    }
}

fn metadata(token: Option<&str>) -> Vec<(&str, &str)> {
    token.map(|token| ("token", token)).into_iter().collect()
}

impl Source {
    pub(super) fn new(
        urls: Vec<String>,
        tls: Option<TlsFiles>,
        user: Option<(String, String)>,
    ) -> Result<Self> {
        for url in &urls {
            address_of(url)?;
            ensure!(tls.is_some() || url.starts_with("http:"), "{url} uses TLS: add --cacert");
        }
        tls.as_ref().map(TlsFiles::load).transpose()?;
        Ok(Self { urls, tls, user, id: None, timeout: Duration::from_secs(6), connection: None })
    }

    /// Runs `attempt` until one member has served all its calls. The calls must be safe to repeat.
    fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Connection) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let status = match self.connection().and_then(&mut attempt) {
                Err(status) if is_transient(&status) => status,
                Err(status) if status == Status::USER_EMPTY => {
                    return Err(Status::new(status.code, "etcd has authentication on. Add --user"));
                }
                result => return result,
            };
            let failure =
                Status::new(Code::UNAVAILABLE, format!("etcd at {}: {}", self.urls[0], status.message));
            self.disconnect();
            if Instant::now() >= deadline {
                return Err(failure);
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Closes the connection and its watch. The next call goes to the next member.
    fn disconnect(&mut self) {
        self.connection = None;
        self.urls.rotate_left(1);
    }

    /// Closes the connection and its watch, and adds members to fall back on, given as `HOST:PORT`.
    pub(super) fn reset(&mut self, addresses: &[String]) {
        self.connection = None;
        let scheme = if self.urls[0].starts_with("https:") { "https" } else { "http" };
        for url in addresses.iter().map(|address| format!("{scheme}://{address}")) {
            if !self.urls.contains(&url) {
                self.urls.push(url);
            }
        }
    }

    fn connection(&mut self) -> Result<&mut Connection, Status> {
        let limits = ClientLimits { timeout: self.timeout / 3, response_bytes: MAX_RESPONSE_BYTES };
        let mut connection = self.connection.take().map_or_else(|| self.connect(limits), Ok)?;
        connection.client.limits = limits;
        Ok(self.connection.insert(connection))
    }

    fn connect(&mut self, limits: ClientLimits) -> Result<Connection, Status> {
        let url = &self.urls[0];
        let mut client =
            GrpcClient::connect_with(url, self.tls.as_ref().filter(|_| url.starts_with("https:")), limits)
                .map_err(|error| Status::new(Code::UNAVAILABLE, error.root_cause().to_string()))?;
        let token = match self
            .user
            .clone()
            .map(|(name, password)| client.call(&AuthenticateRequest { name, password }))
        {
            Some(Err(status)) if status == Status::AUTH_NOT_ENABLED => None,
            login => login.transpose()?.map(|response| response.token),
        };
        let mut connection = Connection { client, token, watch: None };
        let id = connection.call(&MemberListRequest::default())?.header.unwrap_or_default().cluster_id;
        match *self.id.get_or_insert(id) {
            expected if expected == id => Ok(connection),
            expected => Err(Status::new(
                Code::FAILED_PRECONDITION,
                format!(
                    "{url} belongs to the cluster {id:x}, but the move is from {expected:x}. Correct the URL, or \
                     use a new kvstore cluster"
                ),
            )),
        }
    }

    /// Makes a call that is safe to repeat. Fails with [`Code::UNAVAILABLE`] if no member serves it in time.
    pub(super) fn call<R: Callable>(&mut self, request: &R) -> Result<R::Response, Status> {
        self.retry(|connection| connection.call(request))
    }

    /// Returns the current revision. The read is linearizable, so it needs a majority of the members.
    pub(super) fn revision(&mut self) -> Result<Revision, Status> {
        Ok(revision_in(self.call(&probe(Revision(0)))?.header))
    }

    /// Returns the revision of one member, which may be behind.
    pub(super) fn stale_revision(&mut self) -> Result<Revision, Status> {
        Ok(revision_in(self.call(&RangeRequest { serializable: true, ..probe(Revision(0)) })?.header))
    }

    /// Returns the first revision from `from` on that is not compacted, or `newest` if all before it are.
    pub(super) fn oldest_revision(&mut self, from: Revision, newest: Revision) -> Result<Revision, Status> {
        // etcd does not report the number, so this is a binary search. Usually, its first probe is enough.
        let (mut low, mut high, mut middle) = (from.0, newest.0, from.0);
        while low < high {
            match self.call(&probe(Revision(middle))) {
                Err(status) if status == Status::COMPACTED => low = middle + 1,
                result => high = result.map(|_| middle)?,
            }
            middle = low.midpoint(high);
        }
        Ok(Revision(low))
    }

    /// Returns the members, including those that are down.
    pub(super) fn members(&mut self) -> Result<Vec<Member>, Status> {
        Ok(self.call(&MemberListRequest::default())?.members)
    }

    /// Returns whether etcd has authentication on. etcd 3.4 has no call for that, so this tries to log in.
    pub(super) fn has_authentication(&mut self) -> Result<bool, Status> {
        match self.call(&AuthenticateRequest::default()) {
            Err(status) if status == Status::AUTH_NOT_ENABLED => Ok(false),
            Err(status) if status != Status::AUTH_FAILED => Err(status),
            _ => Ok(true),
        }
    }

    /// Performs `action` on `alarm`, and returns the alarms that it lists or has changed.
    pub(super) fn alarm(
        &mut self,
        action: AlarmAction,
        alarm: &AlarmMember,
    ) -> Result<Vec<AlarmMember>, Status> {
        let AlarmMember { member_id, alarm } = *alarm;
        Ok(self.call(&AlarmRequest { action: action as i32, member_id, alarm })?.alarms)
    }

    /// Returns all leases that were granted before this call, and have not been revoked.
    pub(super) fn leases(&mut self) -> Result<BTreeSet<LeaseId>, Status> {
        // A member lists the leases that it knows, so a linearizable read first makes it catch up.
        let list = self.retry(|connection| {
            connection.call(&probe(Revision(0))).and_then(|_| connection.call(&LeaseLeasesRequest {}))
        })?;
        Ok(list.leases.iter().map(|lease| LeaseId(lease.id)).collect())
    }

    /// Returns the granted TTL of each lease in milliseconds, or 0 if it has been revoked.
    pub(super) fn ttls(&mut self, ids: &[LeaseId]) -> Result<Vec<(LeaseId, u64)>, Status> {
        let mut ttls = Vec::new();
        for ids in ids.chunks(LEASE_LOOKUPS) {
            ttls.extend(self.retry(|connection| {
                let calls =
                    ids.iter().map(|id| connection.start(&LeaseTimeToLiveRequest { id: id.0, keys: false }));
                let calls = calls.collect::<Result<Vec<_>, _>>()?.into_iter().zip(ids);
                calls
                    .map(|(call, id)| {
                        Ok((*id, unsigned(connection.client.finish(call)?.granted_ttl).saturating_mul(1000)))
                    })
                    .collect::<Result<Vec<_>, _>>()
            })?);
        }
        Ok(ttls)
    }

    /// Returns whether the watch is open. It ends with its connection.
    pub(super) fn is_watching(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.watch.is_some())
    }

    /// Watches all keys, beginning with the changes of `start`.
    pub(super) fn watch(&mut self, start: Revision) -> Result<(), Status> {
        let (key, range_end, start_revision) = (ALL_KEYS, ALL_KEYS, signed(start.0));
        let create =
            WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
        let request = WatchRequest { create_request: Some(create), ..Default::default() };
        self.retry(|Connection { client, token, watch }| {
            // With `hasleader`, a member that is cut off ends the watch instead of leaving it idle.
            let metadata = [metadata(token.as_deref()), vec![("hasleader", "true")]].concat();
            let stream = watch.insert(client.open_with(&metadata)?);
            client.send(stream, &request)
        })
    }

    /// Returns the watch's next response, or `None` if nothing arrives for `timeout` or the watch has ended.
    pub(super) fn next_changes(&mut self, timeout: Duration) -> Result<Option<WatchResponse>, Status> {
        let Some(Connection { client, watch: Some(watch), .. }) = &mut self.connection else {
            return Ok(None);
        };
        let response = match client.wait_for(watch, timeout) {
            Ok(false) => return Ok(None),
            result => result.and_then(|_| client.receive(watch)),
        };
        match response {
            Ok(Some(response)) if response.compact_revision != 0 => return Err(Status::COMPACTED),
            Ok(Some(response)) if !response.canceled => return Ok(Some(response)),
            Err(status) if !is_transient(&status) => return Err(status),
            _ => self.disconnect(),
        }
        thread::sleep(RETRY_PAUSE);
        Ok(None)
    }
}

/// Returns whether another member, or a new login, may serve the call.
fn is_transient(status: &Status) -> bool {
    // Errors of etcd's own timeouts and forwarded requests have no code, and neither has an outdated token in 3.4.
    [Code::UNAVAILABLE, Code::DEADLINE_EXCEEDED, Code::UNAUTHENTICATED, Code::UNKNOWN].contains(&status.code)
        || *status == Status::TOO_MANY_REQUESTS
        || ["revision of auth store is old", "not supported for learner"]
            .iter()
            .any(|text| status.message.ends_with(text))
}

/// Returns the cheapest read at `revision`, or at the current one if that is 0.
fn probe(revision: Revision) -> RangeRequest {
    RangeRequest { key: ALL_KEYS, count_only: true, revision: signed(revision.0), ..Default::default() }
}

fn revision_in(header: Option<ResponseHeader>) -> Revision {
    Revision(unsigned(header.unwrap_or_default().revision))
}

/// Converts a pair from etcd's form.
pub(super) fn pair_of(pair: api::KeyValue) -> KeyValue {
    KeyValue::new(pair.key, pair.value)
        .with_create_revision(Revision(unsigned(pair.create_revision)))
        .with_mod_revision(Revision(unsigned(pair.mod_revision)))
        .with_version(unsigned(pair.version))
        .with_lease(LeaseId(pair.lease))
}

/// Returns the beginning of `key`, for a message.
pub(super) fn quoted(key: &[u8]) -> String {
    shell_word(&key[..key.len().min(100)])
}

/// Fails if kvstore cannot store `pair`.
pub(super) fn check_size(pair: &KeyValue) -> Result<()> {
    for (part, bytes, limit) in
        [("key", pair.key.len(), MAX_KEY_BYTES), ("value of", pair.value.len(), MAX_VALUE_BYTES)]
    {
        ensure!(
            bytes <= limit,
            "the {part} {} has {bytes} bytes, but the limit is {limit}",
            quoted(&pair.key)
        );
    }
    Ok(())
}

/// Reads all pairs at one revision, in key order. The number of keys in a page adapts to their size.
pub(super) struct Pages {
    /// The request for the next page, or `None` after the last.
    next: Option<RangeRequest>,
    pub(super) read_keys: u64,
    pub(super) all_keys: u64,
}

impl Pages {
    pub(super) fn new(revision: Revision) -> Self {
        let (limit, revision) = (FIRST_PAGE_KEYS, signed(revision.0));
        let first =
            RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, limit, revision, ..Default::default() };
        Self { next: Some(first), read_keys: 0, all_keys: 0 }
    }

    /// Returns the next page, or `None` after the last. The first page may be empty.
    pub(super) fn next(&mut self, source: &mut Source) -> Result<Option<Vec<KeyValue>>> {
        let Some(request) = &mut self.next else { return Ok(None) };
        let page = loop {
            match source.call(request) {
                // After many small values, a page of large ones can be too large, or take etcd too long.
                Err(status) if status != Status::COMPACTED && request.limit > FIRST_PAGE_KEYS => {
                    request.limit = FIRST_PAGE_KEYS
                }
                Err(status) if status.code == Code::RESOURCE_EXHAUSTED && request.limit > 1 => {
                    request.limit = 1
                }
                result => break result.context("cannot read etcd's keys")?,
            }
        };
        let pairs: Vec<_> = page.kvs.into_iter().map(pair_of).collect();
        self.all_keys = self.read_keys + unsigned(page.count);
        self.read_keys += pairs.len() as u64;
        match pairs.last().filter(|_| page.more) {
            Some(last) => {
                let fitting =
                    pairs.len() * PAGE_BYTES / pairs.iter().map(KeyValue::payload_bytes).sum::<usize>();
                request.limit = signed(fitting.clamp(1, MAX_FOLLOW_ITEMS.min(4 * pairs.len())) as u64);
                request.key = [&last.key[..], b"\0"].concat().into();
            }
            None => self.next = None,
        }
        Ok(Some(pairs))
    }
}
