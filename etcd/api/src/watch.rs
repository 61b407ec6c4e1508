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
        pub r#type: i32 = 1 as "json::Names::<EventType>",
        /// The new pair. For a delete, it has only the key and the mod revision.
        pub kv: Option<KeyValue> = 2,
        /// The pair before the change, if there was one and it was requested.
        pub prev_kv: Option<KeyValue> = 3,
    }

    /// One request on a watch stream. One field is set.
    pub struct WatchRequest: Deserialize {
        /// Adds a watch to the stream.
        #[serde(alias = "createRequest")]
        pub create_request: Option<WatchCreateRequest> = 1,
        /// Removes a watch from the stream.
        #[serde(alias = "cancelRequest")]
        pub cancel_request: Option<WatchCancelRequest> = 2,
        /// Requests the progress of all watches of the stream.
        #[serde(alias = "progressRequest")]
        pub progress_request: Option<WatchProgressRequest> = 3,
    }

    /// Starts a watch.
    pub struct WatchCreateRequest: Deserialize {
        /// The first key of the range.
        pub key: Bytes = 1,
        /// The end, as in [`RangeRequest::range_end`](super::RangeRequest::range_end).
        #[serde(alias = "rangeEnd")]
        pub range_end: Bytes = 2,
        /// The first revision to report, or 0 to start after the current one.
        #[serde(alias = "startRevision")]
        pub start_revision: i64 = 3,
        /// Whether to send progress periodically while there are no events.
        #[serde(alias = "progressNotify")]
        pub progress_notify: bool = 4,
        /// The [`FilterType`]s to apply.
        pub filters: Vec<i32> = 5 as "json::NameLists::<FilterType>",
        /// Whether events include the previous pair.
        #[serde(alias = "prevKv")]
        pub prev_kv: bool = 6,
        /// The id of the new watch, or 0 to let the server choose.
        #[serde(alias = "watchId")]
        pub watch_id: i64 = 7,
        /// Whether a large revision may be split over several responses.
        pub fragment: bool = 8,
    }

    /// Ends a watch.
    pub struct WatchCancelRequest: Deserialize {
        /// The watch to end.
        #[serde(alias = "watchId")]
        pub watch_id: i64 = 1,
    }

    /// Asks up to which revision all watches of the stream have been sent their events.
    pub struct WatchProgressRequest: Deserialize {}

    /// One response on a watch stream. Without events or flags, it reports progress.
    pub struct WatchResponse {
        /// The state of the cluster when it responded.
        pub header: Option<ResponseHeader> = 1,
        /// The watch, or -1 for a rejected create request and for the progress of the whole stream.
        pub watch_id: i64 = 2,
        /// Whether this responds to a create request.
        pub created: bool = 3,
        /// Whether the watch has ended.
        pub canceled: bool = 4,
        /// The oldest revision in the history, if the watch ended because it needed an older one.
        pub compact_revision: i64 = 5,
        /// Why the watch ended.
        pub cancel_reason: String = 6,
        /// Whether the next response continues this one.
        pub fragment: bool = 7,
        /// The changes, in order.
        pub events: Vec<Event> = 11,
    }
}
