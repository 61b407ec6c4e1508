//! Discovers and verifies the other nodes, and keeps one link to each.
//!
//! A node is identified by its hello, never by a connection's source address, because there may be
//! proxies in between. The configuration in the log lists each member's ID, incarnation, key and
//! address. One rule decides whether the sender of a hello is that member:
//!
//! 1. It must **prove the member's key**. That excludes every process without the member's data
//!    directory.
//! 2. It must **respond at the member's address**, to a dial or to a *dial-back*. That excludes
//!    clones of the directory. Another address counts once the member has evidently left its old
//!    one.
//!
//! Until the configuration has a member's key, only the address identifies the member, so it cannot
//! move by itself. A node trusts the addresses in `--peers` instead if it has no cluster, or if it is
//! cut off from the members that it knows.
//!
//! # How a connection becomes a link
//!
//! A member's **link** is the one connection that carries its messages. Any step can end in a
//! rejection. [`Peers::on_hello`] starts steps 2 and 3.
//!
//! | step | what happens | decided in |
//! |---|---|---|
//! | 1. Key | Both ends sign the handshake, which shows the key that each has. | `identity/proof.rs` |
//! | 2. Hello | The hello must name a member of this cluster, with its key and without a rollback. | `may_link` in `trust/hello_checks.rs` |
//! | 3. Address, outgoing | This node has dialled, and must trust the member at the dialled address. | `check_place` in `trust/moved_members.rs` |
//! | 3. Address, incoming | The connection is a *claim*, and is not read until a dial-back confirms it. | the three steps below |
//! | 3a. Ask | This node dials back to the addresses at which the member may be. | `prospect` in `claims/where_to_ask.rs` |
//! | 3b. Confirm | The node there confirms the dials that it has made and meant for this node. | `confirmation` in `trust/moved_members.rs` |
//! | 3c. Judge | The response must count at that address, and confirm the claim's dial and boot number. Step 2 is then repeated. | `claims_decided_by` in `claims/`, and `decide_claim` in `coordinator/dial_backs.rs` |
//! | 4. Link | The connection is now *verified*. If the member has two, both ends keep the same one. | `choose_link` in `links/` |
//!
//! The dialling node sends its hello before step 1, but it is checked afterwards. In step 2, a node
//! that has no cluster or is cut off also accepts some nodes that its log does not list.
//!
//! When the membership changes, every verified connection is checked again (`may_stay` in
//! `trust/hello_checks.rs`).
//!
//! # Layout
//!
//! Only `driver/` has sockets and timers. [`Peers`] is a state machine: connection events go in,
//! and [`Effect`]s come out. The folders below it have its parts and its rules, whose methods take
//! whatever else they need as arguments. A folder imports only from those below it in this table.
//!
//! | folder | question | owns |
//! |---|---|---|
//! | `driver/` | What is sent, and when does a connection time out? | the I/O: frames, timers and measured round trips |
//! | `coordinator/` | Which rules does an event go through, and in what order? | [`Peers`], and so all parts below |
//! | `bootstrap/` | How does a cluster first form? | what this node has announced, and why it still waits |
//! | `claims/` | Did the member that a hello names open this incoming connection? | the unverified connections, and where to ask about each |
//! | `links/` | Which connection is a member's link? | the verified connections, and the members whose link was lost |
//! | `trust/` | May this hello, address or rejection be trusted? | the checks, and whether this node may itself be a clone or an old copy |
//! | `addresses/` | Where and when does this node dial? | the address book: `--peers`, DNS results, backoff and what responded |
//! | `identity/` | Who is this node, and who are the members? | the keys, and the membership according to the log |
//! | `effect.rs` | What must the driver do? | [`Effect`] |

mod addresses;
mod bootstrap;
mod claims;
mod coordinator;
mod driver;
mod effect;
mod identity;
mod links;
mod trust;

pub use self::addresses::{PeerEntry, warn_of_list};
pub use self::bootstrap::{BootstrapOptions, dial_wait};
#[cfg(test)]
pub(super) use self::coordinator::tests;
pub use self::coordinator::{Guest, Peers};
pub(super) use self::driver::PeerDriver;
pub use self::effect::Effect;
pub(crate) use self::identity::addresses_except;
pub use self::identity::{LocalIdentity, MembershipView, NodeKey, ReplacementAdvice, SurveySigner};
