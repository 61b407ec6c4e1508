//! The messages of the Watch service.

use bytes::Bytes;

use super::{KeyValue, ResponseHeader, json};

enumeration! {
    /// The kind of a change.
    pub enum EventType {
        /// A key was created or changed.
        Put = 0 as "PUT",
        /// A key was deleted.
        Delete = 1 as "DELETE",
    }
}

enumeration! {
    /// A kind of event that a watch omits.
    pub enum FilterType {
        /// Omits puts.
        Noput = 0 as "NOPUT",
        /// Omits deletes.
        Nodelete = 1 as "NODELETE",
    }
}

messages! {
    /// One change of one key.
    pub struct Event {
        /// An [`EventType`].
        #[prost(int32, tag = 1)]
        pub r#type: i32 as "json::Names::<EventType>",
        /// The new pair. For a delete, it has only the key and the mod revision.
        #[prost(message, optional, tag = 2)]
        pub kv: Option<KeyValue>,
        /// The pair before the change, if there was one and it was requested.
        #[prost(message, optional, tag = 3)]
        pub prev_kv: Option<KeyValue>,
    }

    /// One request on a watch stream. One field is set.
    pub struct WatchRequest: Deserialize {
        /// Adds a watch to the stream.
        #[prost(message, optional, tag = 1)]
        #[serde(alias = "createRequest")]
        pub create_request: Option<WatchCreateRequest>,
        /// Removes a watch from the stream.
        #[prost(message, optional, tag = 2)]
        #[serde(alias = "cancelRequest")]
        pub cancel_request: Option<WatchCancelRequest>,
        /// Requests the progress of all watches of the stream.
        #[prost(message, optional, tag = 3)]
        #[serde(alias = "progressRequest")]
        pub progress_request: Option<WatchProgressRequest>,
    }

    /// Starts a watch.
    pub struct WatchCreateRequest: Deserialize {
        /// The first key of the range.
        #[prost(bytes = "bytes", tag = 1)]
        pub key: Bytes,
        /// The end, as in [`RangeRequest::range_end`](super::RangeRequest::range_end).
        #[prost(bytes = "bytes", tag = 2)]
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes,
        /// The first revision to report, or 0 to start after the current one.
        #[prost(int64, tag = 3)]
        #[serde(alias = "startRevision")]
        pub start_revision: i64,
        /// Whether to send progress periodically while there are no events.
        #[prost(bool, tag = 4)]
        #[serde(alias = "progressNotify")]
        pub progress_notify: bool,
        /// The [`FilterType`]s to apply.
        #[prost(int32, repeated, tag = 5)]
        pub filters: Vec<i32> as "json::NameLists::<FilterType>",
        /// Whether events include the previous pair.
        #[prost(bool, tag = 6)]
        #[serde(alias = "prevKv")]
        pub prev_kv: bool,
        /// The id of the new watch, or 0 to let the server choose.
        #[prost(int64, tag = 7)]
        #[serde(alias = "watchId")]
        pub watch_id: i64,
        /// Whether a large revision may be split over several responses.
        #[prost(bool, tag = 8)]
        pub fragment: bool,
    }

    /// Ends a watch.
    pub struct WatchCancelRequest: Deserialize {
        /// The watch to end.
        #[prost(int64, tag = 1)]
        #[serde(alias = "watchId")]
        pub watch_id: i64,
    }

    /// Asks up to which revision all watches of the stream have been sent their events.
    pub struct WatchProgressRequest: Deserialize {}

    /// One response on a watch stream. Without events or flags, it reports progress.
    pub struct WatchResponse {
        /// The state of the cluster when it responded.
        #[prost(message, optional, tag = 1)]
        pub header: Option<ResponseHeader>,
        /// The watch, or -1 for a rejected create request and for the progress of the whole stream.
        #[prost(int64, tag = 2)]
        pub watch_id: i64,
        /// Whether this responds to a create request.
        #[prost(bool, tag = 3)]
        pub created: bool,
        /// Whether the watch has ended.
        #[prost(bool, tag = 4)]
        pub canceled: bool,
        /// The oldest revision in the history, if the watch ended because it needed an older one.
        #[prost(int64, tag = 5)]
        pub compact_revision: i64,
        /// Why the watch ended.
        #[prost(string, tag = 6)]
        pub cancel_reason: String,
        /// Whether the next response continues this one.
        #[prost(bool, tag = 7)]
        pub fragment: bool,
        /// The changes, in order.
        #[prost(message, repeated, tag = 11)]
        pub events: Vec<Event>,
    }
}
