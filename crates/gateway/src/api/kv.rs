//! The messages of the KV service.

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType};

use super::json;

enumeration! {
    /// The order of a range's results.
    pub enum SortOrder {
        /// Ascending, like `Ascend`.
        None = 0 as "NONE",
        /// Lowest first.
        Ascend = 1 as "ASCEND",
        /// Highest first.
        Descend = 2 as "DESCEND",
    }
}

enumeration! {
    /// The field by which a range's results are sorted.
    pub enum SortTarget {
        /// The key.
        Key = 0 as "KEY",
        /// The version.
        Version = 1 as "VERSION",
        /// The create revision.
        Create = 2 as "CREATE",
        /// The mod revision.
        Mod = 3 as "MOD",
        /// The value.
        Value = 4 as "VALUE",
    }
}

enumeration! {
    /// The relation that a comparison requires between the stored field and its operand.
    pub enum CompareResult {
        /// The field equals the operand.
        Equal = 0 as "EQUAL",
        /// The field is greater than the operand.
        Greater = 1 as "GREATER",
        /// The field is less than the operand.
        Less = 2 as "LESS",
        /// The field differs from the operand.
        NotEqual = 3 as "NOT_EQUAL",
    }
}

enumeration! {
    /// The field of a key that a comparison reads.
    pub enum CompareTarget {
        /// The version.
        Version = 0 as "VERSION",
        /// The create revision.
        Create = 1 as "CREATE",
        /// The mod revision.
        Mod = 2 as "MOD",
        /// The value.
        Value = 3 as "VALUE",
        /// The lease id.
        Lease = 4 as "LEASE",
    }
}

messages! {
    /// The first field of every response.
    pub struct ResponseHeader {
        /// Identifies the cluster.
        #[prost(uint64, tag = 1)]
        pub cluster_id: u64,
        /// The member that responded.
        #[prost(uint64, tag = 2)]
        pub member_id: u64,
        /// The store's revision when the request took effect.
        #[prost(int64, tag = 3)]
        pub revision: i64,
        /// The newest known term.
        #[prost(uint64, tag = 4)]
        pub raft_term: u64,
    }

    /// A key with its value and metadata.
    pub struct KeyValue {
        /// The key, never empty.
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
        /// The revision that created the key.
        #[prost(int64, tag = 2)]
        pub create_revision: i64,
        /// The revision that last changed the key.
        #[prost(int64, tag = 3)]
        pub mod_revision: i64,
        /// The number of puts since the key was created, counting the first.
        #[prost(int64, tag = 4)]
        pub version: i64,
        /// The value.
        #[prost(bytes = "bytes", tag = 5)]
        pub value: Bytes,
        /// The lease that the key is attached to, or 0.
        #[prost(int64, tag = 6)]
        pub lease: i64,
    }

    /// Reads the keys in a range.
    pub struct RangeRequest: Deserialize {
        /// The first key of the range.
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
        /// The exclusive end. Empty selects only `key`, and a single zero byte means no end.
        #[prost(bytes = "bytes", tag = 2)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
        /// The maximum number of results, or 0 or less for all.
        #[prost(int64, tag = 3)]
        pub limit: i64,
        /// The revision to read, or 0 or less for the current one.
        #[prost(int64, tag = 4)]
        pub revision: i64,
        /// A [`SortOrder`].
        #[prost(int32, tag = 5)]
        #[serde(alias = "sortOrder")]
        pub sort_order: i32 as "json::Names::<SortOrder>",
        /// A [`SortTarget`].
        #[prost(int32, tag = 6)]
        #[serde(alias = "sortTarget")]
        pub sort_target: i32 as "json::Names::<SortTarget>",
        /// Whether a stale result is acceptable.
        #[prost(bool, tag = 7)]
        pub serializable: bool,
        /// Whether to omit the values.
        #[prost(bool, tag = 8)]
        #[serde(alias = "keysOnly")]
        pub keys_only: bool,
        /// Whether to return only the count.
        #[prost(bool, tag = 9)]
        #[serde(alias = "countOnly")]
        pub count_only: bool,
        /// Omits keys last changed before this revision, unless 0.
        #[prost(int64, tag = 10)]
        #[serde(alias = "minModRevision")]
        pub min_mod_revision: i64,
        /// Omits keys last changed after this revision, unless 0.
        #[prost(int64, tag = 11)]
        #[serde(alias = "maxModRevision")]
        pub max_mod_revision: i64,
        /// Omits keys created before this revision, unless 0.
        #[prost(int64, tag = 12)]
        #[serde(alias = "minCreateRevision")]
        pub min_create_revision: i64,
        /// Omits keys created after this revision, unless 0.
        #[prost(int64, tag = 13)]
        #[serde(alias = "maxCreateRevision")]
        pub max_create_revision: i64,
    }

    /// The keys in a range.
    pub struct RangeResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The results, after filtering, sorting and the limit.
        #[prost(message, repeated, tag = 2)]
        pub kvs: Vec<KeyValue>,
        /// Whether the limit cut off any result.
        #[prost(bool, tag = 3)]
        pub more: bool,
        /// The number of keys in the range, before the limit and the filters.
        #[prost(int64, tag = 4)]
        pub count: i64,
    }

    /// Sets a key.
    pub struct PutRequest: Deserialize {
        /// The key.
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
        /// The value.
        #[prost(bytes = "bytes", tag = 2)]
        pub value: Bytes,
        /// The lease to attach the key to, or 0 for none.
        #[prost(int64, tag = 3)]
        pub lease: i64,
        /// Whether to return the pair that was replaced.
        #[prost(bool, tag = 4)]
        #[serde(alias = "prevKv")]
        pub prev_kv: bool,
        /// Whether to keep the existing value.
        #[prost(bool, tag = 5)]
        #[serde(alias = "ignoreValue")]
        pub ignore_value: bool,
        /// Whether to keep the existing lease.
        #[prost(bool, tag = 6)]
        #[serde(alias = "ignoreLease")]
        pub ignore_lease: bool,
    }

    /// The result of a put.
    pub struct PutResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The pair that was replaced, if it was requested.
        #[prost(message, optional, tag = 2)]
        pub prev_kv: Option<KeyValue>,
    }

    /// Deletes the keys in a range.
    pub struct DeleteRangeRequest: Deserialize {
        /// The first key of the range.
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
        /// The end, as in [`RangeRequest::range_end`].
        #[prost(bytes = "bytes", tag = 2)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
        /// Whether to return the deleted pairs.
        #[prost(bool, tag = 3)]
        #[serde(alias = "prevKv")]
        pub prev_kv: bool,
    }

    /// The result of a delete.
    pub struct DeleteRangeResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The number of deleted keys.
        #[prost(int64, tag = 2)]
        pub deleted: i64,
        /// The deleted pairs, if they were requested.
        #[prost(message, repeated, tag = 3)]
        pub prev_kvs: Vec<KeyValue>,
    }

    /// One operation of a transaction. One field is set.
    pub struct RequestOp: Deserialize {
        /// A read.
        #[prost(message, optional, boxed, tag = 1)]
        #[serde(alias = "requestRange")]
        pub request_range: Option<Box<RangeRequest>>,
        /// A put.
        #[prost(message, optional, boxed, tag = 2)]
        #[serde(alias = "requestPut")]
        pub request_put: Option<Box<PutRequest>>,
        /// A delete.
        #[prost(message, optional, boxed, tag = 3)]
        #[serde(alias = "requestDeleteRange")]
        pub request_delete_range: Option<Box<DeleteRangeRequest>>,
        /// A nested transaction.
        #[prost(message, optional, boxed, tag = 4)]
        #[serde(alias = "requestTxn")]
        pub request_txn: Option<Box<TxnRequest>>,
    }

    /// The result of one operation of a transaction. One field is set.
    pub struct ResponseOp {
        /// The result of a read.
        #[prost(message, optional, boxed, tag = 1)]
        pub response_range: Option<Box<RangeResponse>>,
        /// The result of a put.
        #[prost(message, optional, boxed, tag = 2)]
        pub response_put: Option<Box<PutResponse>>,
        /// The result of a delete.
        #[prost(message, optional, boxed, tag = 3)]
        pub response_delete_range: Option<Box<DeleteRangeResponse>>,
        /// The result of a nested transaction.
        #[prost(message, optional, boxed, tag = 4)]
        pub response_txn: Option<Box<TxnResponse>>,
    }

    /// A condition on every key in a range. `target` selects which of the operands is used.
    pub struct Compare: Deserialize {
        /// A [`CompareResult`].
        #[prost(int32, tag = 1)]
        pub result: i32 as "json::Names::<CompareResult>",
        /// A [`CompareTarget`].
        #[prost(int32, tag = 2)]
        pub target: i32 as "json::Names::<CompareTarget>",
        /// The first key of the range.
        #[prost(bytes = "bytes", tag = 3)]
        pub key: Bytes,
        /// The operand for the version.
        #[prost(int64, optional, tag = 4)]
        pub version: Option<i64>,
        /// The operand for the create revision.
        #[prost(int64, optional, tag = 5)]
        #[serde(alias = "createRevision")]
        pub create_revision: Option<i64>,
        /// The operand for the mod revision.
        #[prost(int64, optional, tag = 6)]
        #[serde(alias = "modRevision")]
        pub mod_revision: Option<i64>,
        /// The operand for the value.
        #[prost(bytes = "bytes", optional, tag = 7)]
        pub value: Option<Bytes>,
        /// The operand for the lease id.
        #[prost(int64, optional, tag = 8)]
        pub lease: Option<i64>,
        /// The end, as in [`RangeRequest::range_end`].
        #[prost(bytes = "bytes", tag = 64)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
    }

    /// Runs one of two lists of operations atomically.
    pub struct TxnRequest: Deserialize {
        /// The conditions.
        #[prost(message, repeated, tag = 1)]
        pub compare: Vec<Compare>,
        /// The operations to run if all conditions hold.
        #[prost(message, repeated, tag = 2)]
        pub success: Vec<RequestOp>,
        /// The operations to run otherwise.
        #[prost(message, repeated, tag = 3)]
        pub failure: Vec<RequestOp>,
    }

    /// The result of a transaction.
    pub struct TxnResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// Whether all conditions held.
        #[prost(bool, tag = 2)]
        pub succeeded: bool,
        /// One result for each operation that ran.
        #[prost(message, repeated, tag = 3)]
        pub responses: Vec<ResponseOp>,
    }

    /// Drops old history.
    pub struct CompactionRequest: Deserialize {
        /// The oldest revision to keep.
        #[prost(int64, tag = 1)]
        pub revision: i64,
        /// Whether etcd waits until the space is freed. It has no effect here.
        #[prost(bool, tag = 2)]
        pub physical: bool,
    }

    /// Confirms a call that has no other result, such as a compaction or a change of the users.
    pub struct Confirmation {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
    }
}

impl RangeRequest {
    /// Returns whether the request selects keys by their create or mod revision.
    pub(crate) fn has_filters(&self) -> bool {
        [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ] != [0; 4]
    }
}

/// Reads the keys in a range as several responses. etcd uses the same message as for `Range`, but
/// here a request's type determines its method.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct RangeStreamRequest(pub RangeRequest);

impl prost::Message for RangeStreamRequest {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.0.merge_field(tag, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

messages! {
    /// One part of a streamed range.
    pub struct RangeStreamResponse {
        /// The next pairs. Only the last part of a stream that succeeds has `header`, `more` and
        /// `count`.
        #[prost(message, optional, tag = 1)]
        pub range_response: Option<RangeResponse>,
    }
}
