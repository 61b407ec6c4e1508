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
        pub cluster_id: u64 = 1,
        /// The member that responded.
        pub member_id: u64 = 2,
        /// The store's revision when the request took effect.
        pub revision: i64 = 3,
        /// The newest known term.
        pub raft_term: u64 = 4,
    }

    /// A key with its value and metadata.
    pub struct KeyValue {
        /// The key, never empty.
        pub key: Bytes = 1,
        /// The revision that created the key.
        pub create_revision: i64 = 2,
        /// The revision that last changed the key.
        pub mod_revision: i64 = 3,
        /// The number of puts since the key was created, counting the first.
        pub version: i64 = 4,
        /// The value.
        pub value: Bytes = 5,
        /// The lease that the key is attached to, or 0.
        pub lease: i64 = 6,
    }

    /// Reads the keys in a range.
    pub struct RangeRequest: Deserialize {
        /// The first key of the range.
        pub key: Bytes = 1,
        /// The exclusive end. Empty selects only `key`, and a single zero byte means no end.
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 2,
        /// The maximum number of results, or 0 or less for all.
        pub limit: i64 = 3,
        /// The revision to read, or 0 or less for the current one.
        pub revision: i64 = 4,
        /// A [`SortOrder`].
        #[serde(alias = "sortOrder")]
        pub sort_order: i32 = 5 as "json::Names::<SortOrder>",
        /// A [`SortTarget`].
        #[serde(alias = "sortTarget")]
        pub sort_target: i32 = 6 as "json::Names::<SortTarget>",
        /// Whether a stale result is acceptable.
        pub serializable: bool = 7,
        /// Whether to omit the values.
        #[serde(alias = "keysOnly")]
        pub keys_only: bool = 8,
        /// Whether to return only the count.
        #[serde(alias = "countOnly")]
        pub count_only: bool = 9,
        /// Omits keys last changed before this revision, unless 0.
        #[serde(alias = "minModRevision")]
        pub min_mod_revision: i64 = 10,
        /// Omits keys last changed after this revision, unless 0.
        #[serde(alias = "maxModRevision")]
        pub max_mod_revision: i64 = 11,
        /// Omits keys created before this revision, unless 0.
        #[serde(alias = "minCreateRevision")]
        pub min_create_revision: i64 = 12,
        /// Omits keys created after this revision, unless 0.
        #[serde(alias = "maxCreateRevision")]
        pub max_create_revision: i64 = 13,
    }

    /// The keys in a range.
    pub struct RangeResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The results, after filtering, sorting and the limit.
        pub kvs: Vec<KeyValue> = 2,
        /// Whether the limit cut off any result.
        pub more: bool = 3,
        /// The number of keys in the range, before the limit and the filters.
        pub count: i64 = 4,
    }

    /// Sets a key.
    pub struct PutRequest: Deserialize {
        /// The key.
        pub key: Bytes = 1,
        /// The value.
        pub value: Bytes = 2,
        /// The lease to attach the key to, or 0 for none.
        pub lease: i64 = 3,
        /// Whether to return the pair that was replaced.
        #[serde(alias = "prevKv")]
        pub prev_kv: bool = 4,
        /// Whether to keep the existing value.
        #[serde(alias = "ignoreValue")]
        pub ignore_value: bool = 5,
        /// Whether to keep the existing lease.
        #[serde(alias = "ignoreLease")]
        pub ignore_lease: bool = 6,
    }

    /// The result of a put.
    pub struct PutResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The pair that was replaced, if it was requested.
        pub prev_kv: Option<KeyValue> = 2,
    }

    /// Deletes the keys in a range.
    pub struct DeleteRangeRequest: Deserialize {
        /// The first key of the range.
        pub key: Bytes = 1,
        /// The end, as in [`RangeRequest::range_end`].
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 2,
        /// Whether to return the deleted pairs.
        #[serde(alias = "prevKv")]
        pub prev_kv: bool = 3,
    }

    /// The result of a delete.
    pub struct DeleteRangeResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The number of deleted keys.
        pub deleted: i64 = 2,
        /// The deleted pairs, if they were requested.
        pub prev_kvs: Vec<KeyValue> = 3,
    }

    /// One operation of a transaction. One field is set.
    pub struct RequestOp: Deserialize {
        /// A read.
        #[serde(alias = "requestRange")]
        pub request_range: Option<Box<RangeRequest>> = 1,
        /// A put.
        #[serde(alias = "requestPut")]
        pub request_put: Option<Box<PutRequest>> = 2,
        /// A delete.
        #[serde(alias = "requestDeleteRange")]
        pub request_delete_range: Option<Box<DeleteRangeRequest>> = 3,
        /// A nested transaction.
        #[serde(alias = "requestTxn")]
        pub request_txn: Option<Box<TxnRequest>> = 4,
    }

    /// The result of one operation of a transaction. One field is set.
    pub struct ResponseOp {
        /// The result of a read.
        pub response_range: Option<Box<RangeResponse>> = 1,
        /// The result of a put.
        pub response_put: Option<Box<PutResponse>> = 2,
        /// The result of a delete.
        pub response_delete_range: Option<Box<DeleteRangeResponse>> = 3,
        /// The result of a nested transaction.
        pub response_txn: Option<Box<TxnResponse>> = 4,
    }

    /// A condition on every key in a range. `target` selects which of the operands is used.
    pub struct Compare: Deserialize {
        /// A [`CompareResult`].
        pub result: i32 = 1 as "json::Names::<CompareResult>",
        /// A [`CompareTarget`].
        pub target: i32 = 2 as "json::Names::<CompareTarget>",
        /// The first key of the range.
        pub key: Bytes = 3,
        /// The operand for the version.
        pub version: Option<i64> = 4,
        /// The operand for the create revision.
        #[serde(alias = "createRevision")]
        pub create_revision: Option<i64> = 5,
        /// The operand for the mod revision.
        #[serde(alias = "modRevision")]
        pub mod_revision: Option<i64> = 6,
        /// The operand for the value.
        pub value: Option<Bytes> = 7,
        /// The operand for the lease id.
        pub lease: Option<i64> = 8,
        /// The end, as in [`RangeRequest::range_end`].
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 64,
    }

    /// Runs one of two lists of operations atomically.
    pub struct TxnRequest: Deserialize {
        /// The conditions.
        pub compare: Vec<Compare> = 1,
        /// The operations to run if all conditions hold.
        pub success: Vec<RequestOp> = 2,
        /// The operations to run otherwise.
        pub failure: Vec<RequestOp> = 3,
    }

    /// The result of a transaction.
    pub struct TxnResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// Whether all conditions held.
        pub succeeded: bool = 2,
        /// One result for each operation that ran.
        pub responses: Vec<ResponseOp> = 3,
    }

    /// Drops old history.
    pub struct CompactionRequest: Deserialize {
        /// The oldest revision to keep.
        pub revision: i64 = 1,
        /// Whether etcd waits until the space is freed. It has no effect here.
        pub physical: bool = 2,
    }

    /// Confirms a call that has no other result, such as a compaction or a change of the users.
    pub struct Confirmation {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
    }
}

impl RangeRequest {
    /// Returns whether the request selects keys by their create or mod revision.
    #[must_use]
    pub fn has_filters(&self) -> bool {
        [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ] != [0; 4]
    }
}

/// Reads the keys in a range as several responses. etcd uses the same message as for `Range`. This
/// is a separate type, because in this crate a request's type determines its method.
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
        pub range_response: Option<RangeResponse> = 1,
    }
}
