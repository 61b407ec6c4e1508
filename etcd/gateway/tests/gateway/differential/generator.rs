//! Makes random requests over few keys, values and leases, so that the requests often affect each
//! other.

use bytes::Bytes;
use kv_gateway::api::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// There are 12 keys, because Go's sort keeps equal elements in order only up to that length.
const KEYS: [&[u8]; 12] =
    [b"\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a0", b"b", b"b/1", b"b\xff", b"c", b"\xff\xff"];
const VALUES: [&[u8]; 6] = [b"", b"1", b"10", b"2", b"\0", b"\xfb\xff\xfe"];
const LEASES: [i64; 5] = [1, 2, -7, i64::MAX, i64::MIN];
/// No lease with this TTL expires during a run.
const LONG_TTL: i64 = 1_000_000;
const MAX_TTL: i64 = 9_000_000_000;

/// Returns whether a grant has a short TTL or lets the server choose the id.
pub(crate) fn is_temporary(grant: &LeaseGrantRequest) -> bool {
    grant.id == 0 || grant.ttl < LONG_TTL
}

pub(crate) struct Generator {
    random: StdRng,
    /// The current revision of both servers.
    pub(crate) revision: i64,
    /// The revision of the last compaction.
    pub(super) compacted: i64,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), revision: 1, compacted: 0 }
    }

    /// Returns `true` with a probability of `percent` in 100.
    pub(super) fn percent(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    /// Returns a number from 0 up to but excluding `end`.
    pub(super) fn below(&mut self, end: u32) -> u32 {
        self.random.random_range(0..end)
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    /// Returns the result of `make` with a probability of `percent` in 100, and otherwise the
    /// default.
    fn sometimes<T: Default>(&mut self, percent: u32, make: impl FnOnce(&mut Self) -> T) -> T {
        if self.percent(percent) { make(self) } else { T::default() }
    }

    fn list<T>(&mut self, longest: usize, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.random.random_range(0..=longest)).map(|_| make(self)).collect()
    }

    /// Returns a request to any unary method of the KV and Lease services, or a keep-alive.
    pub(crate) fn request(&mut self) -> Request {
        match self.random.random_range(0..200) {
            0..50 => self.range().into(),
            50..100 => self.put().into(),
            100..108 => self.delete().into(),
            108..168 => self.txn(2).into(),
            168..170 => {
                CompactionRequest { revision: self.any_revision(), physical: self.percent(10) }
                    .into()
            }
            170..182 => self.grant().into(),
            182..185 => LeaseRevokeRequest { id: self.lease() }.into(),
            185..189 => LeaseKeepAliveRequest { id: self.lease() }.into(),
            189..196 => LeaseTimeToLiveRequest { id: self.lease(), keys: self.percent(70) }.into(),
            196..198 => LeaseLeasesRequest {}.into(),
            _ => self.at_a_limit(),
        }
    }

    /// Returns a request that is just within or just beyond a limit, or that has an undefined enum
    /// value.
    fn at_a_limit(&mut self) -> Request {
        let read = RangeRequest { key: "a".into(), ..Default::default() };
        let reads = |count| {
            vec![
                RequestOp { request_range: Some(read.clone().into()), ..Default::default() };
                count
            ]
        };
        let count = self.random.random_range(127..=129);
        match self.random.random_range(0..9) {
            0 => TxnRequest { success: reads(count), ..Default::default() }.into(),
            1 => TxnRequest { failure: reads(count), ..Default::default() }.into(),
            2 => TxnRequest { compare: vec![self.compare(); count], ..Default::default() }.into(),
            3 => {
                let nested = TxnRequest { success: reads(count - 1), ..Default::default() };
                let success =
                    vec![RequestOp { request_txn: Some(nested.into()), ..Default::default() }];
                TxnRequest { success, ..Default::default() }.into()
            }
            4 => TxnRequest { failure: vec![RequestOp::default()], ..Default::default() }.into(),
            5 => PutRequest {
                key: "a".into(),
                value: vec![0; 1_600_000].into(),
                ..Default::default()
            }
            .into(),
            6 => PutRequest { key: vec![b'k'; 4097].into(), ..Default::default() }.into(),
            7 => RangeRequest { sort_order: 3, ..read }.into(),
            _ => RangeRequest { sort_target: 5, ..read }.into(),
        }
    }

    /// Returns a key, which is rarely empty and so invalid.
    fn key(&mut self) -> Bytes {
        if self.random.random_ratio(1, 200) { Bytes::new() } else { self.pick(&KEYS).into() }
    }

    /// Returns a key and a range end. With a probability of `percent` in 100 the end is not empty.
    fn keys(&mut self, percent: u32) -> (Bytes, Bytes) {
        let key = self.key();
        let other = self.key();
        match self.sometimes(percent, |this| this.random.random_range(1..=10)) {
            0 => (key, Bytes::new()),
            1 => ("\0".into(), "\0".into()),
            2 | 3 => (key, "\0".into()),
            4 => ("a/".into(), "a0".into()),
            5 => (key, other),
            _ => (key.clone().min(other.clone()), key.max(other)),
        }
    }

    fn value(&mut self) -> Bytes {
        self.pick(&VALUES).into()
    }

    fn lease(&mut self) -> i64 {
        self.sometimes(97, |this| this.pick(&LEASES))
    }

    /// Returns a revision near the current one, near the compacted one, between the two, or near 0.
    fn any_revision(&mut self) -> i64 {
        match self.random.random_range(0..10) {
            0 => self.random.random_range(-2..=1),
            1 | 2 => self.compacted + self.random.random_range(-1..=1),
            3..6 => self.random.random_range(self.compacted..=self.revision),
            _ => self.revision + self.random.random_range(-12..=1),
        }
    }

    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.keys(75);
        RangeRequest {
            key,
            range_end,
            limit: self
                .sometimes(40, |this| this.pick(&[-1, 1, 1, 2, 3, 5, i64::from(u32::MAX) + 2])),
            revision: self.sometimes(25, Self::any_revision),
            sort_order: self.sometimes(50, |this| this.random.random_range(1..=2)),
            sort_target: self.sometimes(40, |this| this.random.random_range(1..=4)),
            serializable: self.percent(20),
            keys_only: self.percent(20),
            count_only: self.percent(10),
            min_mod_revision: self.sometimes(10, Self::any_revision),
            max_mod_revision: self.sometimes(10, Self::any_revision),
            min_create_revision: self.sometimes(10, Self::any_revision),
            max_create_revision: self.sometimes(10, Self::any_revision),
        }
    }

    pub(super) fn put(&mut self) -> PutRequest {
        let ignore_value = self.percent(8);
        let ignore_lease = self.percent(8);
        PutRequest {
            key: self.key(),
            value: self.sometimes(if ignore_value { 10 } else { 100 }, Self::value),
            lease: self.sometimes(if ignore_lease { 10 } else { 25 }, Self::lease),
            prev_kv: self.percent(50),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.keys(30);
        DeleteRangeRequest { key, range_end, prev_kv: self.percent(50) }
    }

    /// Returns a transaction with at most `depth` levels below it.
    fn txn(&mut self, depth: usize) -> TxnRequest {
        TxnRequest {
            compare: self.list(2, Self::compare),
            success: self.list(3, |this| this.operation(depth)),
            failure: self.list(3, |this| this.operation(depth)),
        }
    }

    fn operation(&mut self, depth: usize) -> RequestOp {
        let mut operation = RequestOp::default();
        match self.random.random_range(0..if depth > 0 { 12 } else { 10 }) {
            0..4 => operation.request_range = Some(self.range().into()),
            4..8 => operation.request_put = Some(self.put().into()),
            8..10 => operation.request_delete_range = Some(self.delete().into()),
            _ => operation.request_txn = Some(self.txn(depth - 1).into()),
        }
        operation
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.keys(30);
        let result = self.random.random_range(0..4);
        let target = self.random.random_range(0..5);
        let mut compare = Compare { result, target, key, range_end, ..Default::default() };
        // The operand is sometimes missing, or belongs to another target.
        match if self.percent(90) { target } else { self.random.random_range(0..6) } {
            0 => compare.version = Some(self.random.random_range(-1..4)),
            1 => compare.create_revision = Some(self.sometimes(70, Self::any_revision)),
            2 => compare.mod_revision = Some(self.sometimes(70, Self::any_revision)),
            3 => compare.value = Some(self.value()),
            4 => compare.lease = Some(self.sometimes(60, Self::lease)),
            _ => {}
        }
        compare
    }

    fn grant(&mut self) -> LeaseGrantRequest {
        if self.percent(15) {
            // No other request uses this id.
            return LeaseGrantRequest { id: 99, ttl: self.pick(&[-1, 0, 1, 2, 3]) };
        }
        LeaseGrantRequest {
            id: self.lease(),
            ttl: self.pick(&[LONG_TTL, LONG_TTL + 1, MAX_TTL, MAX_TTL + 1]),
        }
    }

    pub(super) fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.keys(70);
        WatchCreateRequest {
            key,
            range_end,
            start_revision: self
                .sometimes(75, |this| this.any_revision() + this.pick(&[0, 0, 0, 5])),
            // Periodic progress depends on time, so it cannot be compared.
            progress_notify: false,
            filters: self.sometimes(40, |this| vec![this.random.random_range(0..=2)]),
            prev_kv: self.percent(50),
            watch_id: self.sometimes(30, |this| this.pick(&[1, 3, 100, i64::MAX])),
            fragment: self.percent(20),
        }
    }
}
