//! Every place where a request can wait on a node.
//!
//! # In the replica
//!
//! [`Place`] is the table. `coordinator/dispatch.rs` decides where each request goes, and
//! `coordinator/waiting.rs` says what each event, such as a closed connection, does to each place.
//! Every such list is a `match` without a wildcard, so a new place does not compile until each list
//! has an answer for it.
//!
//! A request can pass through several places. For example, an expensive write that arrives during
//! an election may be `Parked`, then `Paced`, then a `Write`, and finally a `Response`.
//!
//! # In the server
//!
//! The server holds a request before the replica gets it, and its response afterwards.
//!
//! | field in `src/server` | what waits | until |
//! |---|---|---|
//! | the kernel's queue of a listener, `MessageBus::handshakes` | a new connection | a turn has time to accept it, and for its TLS handshake |
//! | `Shared::waiting` in `handle.rs` | a connection from another thread of this process | the node is in a cluster |
//! | `Requests::passed` in `handle.rs` | a connection that another thread has accepted | the next turn |
//! | `Clients::ungreeted` | a new client's requests, unread | the node has sent its hello, which needs the cluster's id on disk |
//! | `Connections::ready` | a client's requests, unread | it is that client's turn, and `Replica::takes_requests` is true |
//! | the socket of a paused client | its requests, unread | it has read its responses, and is well below `MAX_UNANSWERED` |
//! | `Clients::waiting_frames` | a large request, partly read | there is memory for input, or it is that client's turn |
//! | `MessageBus::inbox` | a decoded request | the node passes it to the replica, right after the read |
//! | `ClientState::withheld` | a response, not yet encoded | the client's output buffer has space |
//! | `Connections::dirty`, `Clients::postponed` | an encoded response | a flush writes it, and the socket takes it |
//! | `Clients::paused_streams` | the events of a client's watches | half of the memory for output is free |
//! | `HttpConnection::pending_response` | an HTTP request | the node has rendered its page, or checked its login |
//!
//! The Rust client and the gateway also queue calls, before any node sees them. A node that asks to
//! join is not a client: its request waits in `membership/reconfiguration.rs`.

/// Defines the enum together with the functions that visit all its variants, so that those cannot
/// miss one.
macro_rules! places {
    ($(#[$doc:meta])* pub(crate) enum Place { $($(#[$row:meta])* $place:ident,)* }) => {
        $(#[$doc])*
        pub(crate) enum Place { $($(#[$row])* $place,)* }

        // These functions run in every turn. They contain no loop, so that the compiler can reduce
        // each call of a `match` to one of its arms.
        impl Place {
            /// Calls `visit` with each place, in the order of the table.
            pub(crate) fn for_each(mut visit: impl FnMut(Self)) {
                $(visit(Self::$place);)*
            }

            /// Returns whether `predicate` is true of any place.
            pub(crate) fn any(predicate: impl Fn(Self) -> bool) -> bool {
                $(predicate(Self::$place))||*
            }
        }
    };
}

places! {
    /// A place in the replica where a request can wait. Each row names the field of `Replica` that
    /// holds the requests, and what they wait for.
    ///
    /// A change of leader is handled in this order. `Paced` and `Parked` route their requests
    /// again, so they follow the places that reject the requests of the former leader.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Place {
        /// `requests.reads`: a read waits until the leader has confirmed a read index and this node
        /// has applied it. A scan then waits for its turn. A stale read needs no read index. Some
        /// retried writes wait here too, as does any request whose user must be checked again.
        /// All reads wait while an entry is partly applied or a snapshot is being loaded.
        Read,
        /// `leases.arrived`: a grant or a renewal waits until this turn has read the clock again. So
        /// do the writes that follow a grant on its connection.
        LeaseArrival,
        /// `leases.renewals`: a renewal waits until its entry or its read index is applied.
        Renewal,
        /// `requests.writes`: a write, a login or a membership change waits until its entry is
        /// applied.
        Write,
        /// `relay.sent`: a request that this follower has relayed waits for the leader's response.
        /// On the leader, it waits in the other places like any request.
        Relayed,
        /// `relay.outbox`: a relayed request or its response waits to be sent in this turn or, if
        /// it is large, until its link has capacity.
        RelayOutbox,
        /// `leadership_transfer.asked`: a `Transfer` waits until its outcome is known, and so for
        /// as long as there is no leader.
        Transfer,
        /// `pacer.queue`: an expensive write waits until earlier ones are applied, or a pause in
        /// favour of cheap writes has ended.
        Paced,
        /// `requests.parking`: a request waits for a usable leader. [`Admission`](super::Admission)
        /// has three reasons for that. A write or a renewal also waits here during a leadership
        /// transfer.
        Parked,
        /// `authentication.passwords`: a request waits until its password is checked or hashed.
        Password,
        /// `authentication.viewer_logins`: a browser's finished login waits until the server takes
        /// it, in this turn.
        ViewerLogin,
        /// `snapshots.waiters`: a `Snapshot` waits until a snapshot is saved.
        Snapshot,
        /// `snapshots.downloads`: an `Export` waits until a majority has confirmed the state, and
        /// its chunk is encoded.
        Download,
        /// `observations.top_requests`: a `Top` waits until the server takes it, in this turn.
        Top,
        /// `watches`: an open watch waits for changes, and for credit and space to send them. A
        /// `WatchProgress` waits for the events that must precede its response.
        Watch,
        /// `responses`: a finished request waits until `process_ready` sends its response.
        Response,
    }
}

impl Place {
    /// Calls `visit` once with each place, and ends with those in `last`, in that order. Use it for
    /// a list whose order clients can see.
    pub(crate) fn for_each_ending_with(last: &[Self], mut visit: impl FnMut(Self)) {
        Self::for_each(|place| {
            if !last.contains(&place) {
                visit(place);
            }
        });
        last.iter().copied().for_each(visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_with_its_own_order_still_visits_each_place_once() {
        let (mut table, mut visited) = (Vec::new(), Vec::new());
        Place::for_each(|place| table.push(place));
        Place::for_each_ending_with(&[Place::Parked, Place::Read], |place| visited.push(place));
        assert!(visited.ends_with(&[Place::Parked, Place::Read]));
        visited.sort_by_key(|place| *place as usize);
        assert_eq!(visited, table);
    }
}
