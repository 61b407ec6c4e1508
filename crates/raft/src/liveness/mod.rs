//! Decides whether the leader is alive.
//!
//! [`Liveness`] takes each [`Sign`] of life, and returns one deadline. Safety depends on none of this.
//!
//! | file | contents |
//! |---|---|
//! | `contact.rs` | when the leader was last heard |
//! | `timer.rs` | the election timer, which replaces any leader in the end |
//! | `suspicion.rs` | the probes that replace a frozen leader earlier, while a caller waits |
//! | `false_alarms.rs` | how long those probes are more patient after a mistake |

mod contact;
mod false_alarms;
mod suspicion;
mod timer;

use self::contact::Contact;
use self::suspicion::{Silence, Suspicion};
pub use self::suspicion::{TimerOnly, Waiting};
use self::timer::ElectionTimer;
use super::config::Config;
use super::core::Core;
use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{HeartbeatResponse, Message};

/// Shows that the leader is alive, or that this node could not have heard it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sign {
    /// A message that only a leader sends. This is the only sign in Figure 2.
    LeaderMessage,
    /// The response to the read request or the probe with this number.
    Response { request: u64 },
    /// A message of any other kind.
    OtherMessage,
    /// Bytes that are waiting to be read, behind which heartbeats may be stuck.
    Unread,
    /// A new connection.
    LinkUp,
    /// The loss of the connection, which says nothing until an attempt to reconnect has a result.
    LinkDown,
    /// A stall of this process.
    Stall { began: Instant },
}

/// What a node knows about the life of its leaders. Only a follower acts on it, but its measurements
/// outlast that role.
#[derive(Debug)]
pub(super) struct Liveness {
    contact: Contact,
    pub(super) timer: ElectionTimer,
    pub(super) suspicion: Suspicion,
    /// The time by which an attempt to reconnect to the leader, or a probe, has a result.
    undecided_until: Option<Instant>,
}

impl Liveness {
    /// Creates the state of a node that starts as a follower.
    pub(super) fn new(core: &mut Core, now: Instant) -> Self {
        let (contact, timer) = (Contact::new(now, None), ElectionTimer::new(core, now));
        Self { contact, timer, suspicion: Suspicion::default(), undecided_until: None }
    }

    /// Starts the timer of a node that becomes a follower again. If it `has_led`, the wait for another
    /// leader begins only now.
    pub(super) fn on_follower(&mut self, core: &mut Core, now: Instant, has_led: bool) {
        let Contact { message_at, message_term, .. } = self.contact;
        self.contact =
            if has_led { Contact::new(now, None) } else { Contact::new(message_at, message_term) };
        self.timer = ElectionTimer::new(core, now);
    }

    /// Restarts the timer when the cluster is bootstrapped or this node rejoins it. No leader could
    /// be heard before then, so the time already spent waiting does not count.
    pub(super) fn begin_to_wait(&mut self, core: &mut Core, now: Instant) {
        (self.contact.message_at, self.contact.message_term) = (now, None);
        self.timer.deadline = now + core.election_timeout();
    }

    /// Takes a `sign` that concerns this follower's `leader`. Each sign ends any suspicion.
    pub(super) fn on_sign(&mut self, core: &mut Core, now: Instant, leader: Member, sign: Sign) {
        match sign {
            Sign::LeaderMessage => {
                self.time_gap(core, now, leader);
                self.contact = Contact::new(now, Some(core.term()));
                self.timer.restart(core, now);
                self.undecided_until = None;
            }
            Sign::Response { request } => {
                self.suspicion.time_response(core, now, request);
                self.undecided_until = None;
            }
            Sign::OtherMessage => {}
            Sign::Unread => self.on_unread(core, now, leader),
            // Recent messages may have been lost with the previous connection, but the leader sends
            // a heartbeat on every new one.
            Sign::LinkUp => {
                self.contact.clear_backlog();
                self.timer.postpone(now + core.config.heartbeat);
                self.undecided_until = None;
            }
            Sign::LinkDown => self.undecided_until = Some(now + Config::HOLD),
            Sign::Stall { began } => {
                // A stall that began after the leader was overdue does not count, so an overloaded
                // follower still notices a failure.
                if began.since(self.contact.latest()) < core.election_min() {
                    self.contact.stalled += now.since(began);
                    self.timer.extend(now.since(began));
                }
            }
        }
        self.contact.sign_at = now;
        self.suspicion.end();
    }

    /// Reports the time since the previous message of this term to the adaptive timeouts.
    fn time_gap(&self, core: &mut Core, now: Instant, leader: Member) {
        let Contact { message_at, message_term, stalled, .. } = self.contact;
        if message_term == Some(core.term()) && core.is_linked_since(leader, message_at) {
            let late = if stalled.is_zero() { leader } else { core.config.member };
            core.timeouts.observe(&core.config, late, message_at, now);
        }
    }

    fn on_unread(&mut self, core: &mut Core, now: Instant, leader: Member) {
        let Some(replaces_heartbeat) = self.contact.on_unread(core, now) else { return };
        self.timer.postpone(now + core.config.heartbeat);
        if replaces_heartbeat {
            self.timer.postpone(now + core.election_timeout());
            // Without responses, the leader would step down.
            let response = HeartbeatResponse { term: core.term(), round: 0 };
            core.send_in_term(leader, Message::HeartbeatResponse(response));
        }
    }

    /// See [`Raft::on_drained`](super::Raft::on_drained).
    pub(super) fn on_drained(&mut self, core: &Core, now: Instant) {
        self.contact.on_drained(core, now);
    }

    /// See [`Raft::on_still_leading`](super::Raft::on_still_leading).
    pub(super) fn on_still_leading(&mut self) {
        self.contact.clear_backlog();
    }

    /// Returns when this follower must next act on its `leader`'s silence. Its reads have waited since
    /// `reads_since`.
    pub(super) fn deadline(
        &self,
        core: &Core,
        leader: Option<Member>,
        reads_since: Option<Instant>,
    ) -> Instant {
        let Some(known) = leader else {
            return if core.may_campaign() { self.timer.deadline } else { Instant::MAX };
        };
        self.times_out_at(core, leader)
            .min(self.probe_due_at(core, known, reads_since))
            .min(self.suspicion.ends_at(core, known))
            .min(self.undecided_until.unwrap_or(Instant::MAX))
    }

    /// Returns when the election timer gives up on `leader`, but not before the end of the
    /// [least wait](Core::least_wait). That no longer applies once this node connects to one more voter.
    pub(super) fn times_out_at(&self, core: &Core, leader: Option<Member>) -> Instant {
        match leader.map(|leader| core.least_wait(leader)) {
            None | Some(Duration::ZERO) => self.timer.deadline,
            Some(wait) => {
                self.timer.deadline.max(self.contact.latest() + self.contact.stalled + wait)
            }
        }
    }

    /// Returns when to probe `leader` for a caller, or [`Instant::MAX`] if that is not needed.
    pub(super) fn probe_due_at(
        &self,
        core: &Core,
        leader: Member,
        reads_since: Option<Instant>,
    ) -> Instant {
        self.suspicion.probe_due_at(core, leader, reads_since, self.contact.sign_at)
    }

    /// Begins to suspect `leader`, and returns whether to accuse it before the other voters.
    pub(super) fn suspect(&mut self, core: &Core, now: Instant, leader: Member) -> bool {
        // Voters give up at slightly different times. Rejections from the later ones would make the
        // first candidate lose, so they delay their responses instead.
        self.undecided_until = self.suspicion.wait_for(core, leader).ok().map(|wait| now + wait);
        self.suspicion.begin(now)
    }

    /// Returns whether `leader` has left a probe without a response for too long.
    pub(super) fn has_fallen_silent(
        &mut self,
        core: &mut Core,
        now: Instant,
        leader: Member,
    ) -> bool {
        let silence = self.suspicion.judge(core, now, leader);
        if silence == Silence::Unproven {
            self.on_sign(core, now, leader, Sign::Stall { began: now });
        }
        silence == Silence::Complete
    }

    /// Discards the state that concerns the previous leader. The timer keeps its deadline.
    pub(super) fn forget_leader(&mut self) {
        self.contact.clear_backlog();
        self.timer.forget_leader();
        self.suspicion.forget_leader();
        self.undecided_until = None;
    }

    /// Returns when this node last accepted a message from a leader, or started to wait for one.
    pub(super) fn heard_at(&self) -> Instant {
        self.contact.message_at
    }

    pub(super) fn has_recent_contact(&self, core: &Core, now: Instant) -> bool {
        self.contact.is_recent(core, now)
    }

    /// Returns whether an attempt to reconnect to the leader, or a probe, will soon have a result.
    pub(super) fn is_undecided(&self) -> bool {
        self.undecided_until.is_some()
    }

    /// Stops waiting for that result if it is overdue.
    pub(super) fn expire_doubt(&mut self, now: Instant) {
        self.undecided_until.take_if(|until| *until <= now);
    }
}
