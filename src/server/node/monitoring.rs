//! What a node shows about itself: its HTTP pages, the live view and the reports to its handle.

use kvstore_core::time::Instant;
use kvstore_net::{ConnectionId, UntrustedOwner};
use kvstore_process::warning;
use kvstore_protocol::client::users::AuthError;

use super::Node;
use crate::replica::{ClientConnection, Replica};
use crate::server::conn::CLIENT_REMEDY;
use crate::server::handle::Report;
use crate::server::http::{HttpResponse, HttpRoute, Visitor, view_page};
use crate::server::message_bus::MessageBus;
use crate::server::metrics::{NodeRef, StepKind, Turns, prometheus};

impl Node {
    /// Responds to a request for a page. While authentication is on, the live view needs a user.
    pub(super) fn serve_page(&mut self, now: Instant, id: ConnectionId, page: HttpRoute) {
        let Some(visitor) = self.bus.http.visitor(&self.bus.connections, id) else { return };
        let is_admitted = is_admitted(&self.replica, &visitor);
        let response = match page {
            HttpRoute::View(_) | HttpRoute::Events(_) | HttpRoute::Status
                if let Some(owner) = rejected_owner(&self.replica, &visitor) =>
            {
                let why = owner.rejection(CLIENT_REMEDY);
                self.bus.connections.warn_of_unauthenticated(warning!("rejected a request: {why}"));
                HttpResponse::line(403, &why)
            }
            // A wrong password is rejected even if the certificate would have been enough.
            HttpRoute::View(Some(login)) if !self.replica.authorizer().is_open() => {
                return self.replica.log_in_viewer(
                    now,
                    ClientConnection(id.to_u64()),
                    visitor.caller,
                    login,
                );
            }
            HttpRoute::View(None) if !is_admitted => HttpResponse::AskForLogin,
            HttpRoute::Events(_) if !is_admitted => {
                HttpResponse::line(403, "authentication is on: open the live view, and log in")
            }
            page => {
                let node = view(&self.replica, &self.bus, &self.turns);
                let mut may_watch = true;
                let response = self.pages.show(now, page, &node, || {
                    may_watch = self.bus.connections.may_watch(id);
                    may_watch
                });
                if !may_watch {
                    self.bus.connections.on_limit_reached("viewers");
                }
                response
            }
        };
        self.bus.respond_http(id, &response);
    }

    /// Responds to the browsers whose passwords have been checked.
    fn respond_to_logins(&mut self) {
        for (client, result) in self.replica.take_viewer_logins() {
            let response = match result {
                Ok(ticket) => view_page(&ticket),
                Err(error) if error == AuthError::WrongPassword.into() => HttpResponse::AskForLogin,
                Err(_) => HttpResponse::line(503, "too many logins are waiting: try again later"),
            };
            self.bus.respond_http(ConnectionId::from_u64(client.0), &response);
        }
    }

    /// Finishes the logins to the live view, records this turn's election and snapshot events, and
    /// sends updates to the viewers.
    pub(super) fn update_viewers(&mut self, now: Instant, clock: &mut dyn FnMut() -> Instant) {
        self.respond_to_logins();
        // Use the bus's time for the events: it is later than `now` if this turn has synced the
        // log.
        let at = self.bus.connections.now();
        let steps = &mut self.bus.steps;
        for event in self.replica.events() {
            steps.on_role_event(at, self.replica.raft().member().id, *event);
        }
        if self.pages.has_new_snapshot(self.replica.snapshot_index()) {
            steps.note(at, StepKind::Snapshot, None, self.replica.raft().term());
        }
        if self.bus.has_viewers() {
            if std::mem::take(&mut self.bus.http.is_state_wanted) {
                self.pages.hasten_news(now);
            }
            if self.pages.next_look <= now {
                // The state includes the effects of this turn, so the turn must be sent with it.
                self.bus.trace.end_record(clock, self.replica.reports().names());
            }
            let node = view(&self.replica, &self.bus, &self.turns);
            let news = self.pages.news(now, &node);
            if news.is_some() {
                self.bus.trace.on_sent();
                self.bus.close_viewers_unless(|visitor| is_admitted(&self.replica, visitor));
            }
            self.bus.http.update_viewers(
                &mut self.bus.connections,
                &self.bus.steps,
                news.as_deref(),
            );
        }
    }

    pub(in crate::server) fn metrics(&self) -> crate::server::metrics::NodeMetrics {
        prometheus::collect(&view(&self.replica, &self.bus, &self.turns))
    }

    /// Returns the metrics and the health that the node reports to its handle.
    pub(in crate::server) fn report(&self, now: Instant) -> Report {
        Report {
            metrics: Some(self.metrics().into()),
            restart_reason: self.replica.verdict(now).restart_reason(),
            state: self.replica.verdict(now).state(),
        }
    }
}

/// Returns whether `visitor` may see the live view.
fn is_admitted(replica: &Replica, visitor: &Visitor) -> bool {
    rejected_owner(replica, visitor).is_none()
        && replica
            .authorizer()
            .admits_viewer(visitor.certified.as_deref(), visitor.ticket.as_deref())
}

/// Returns the Unix account of `visitor` if that limits it to the probes and the metrics.
fn rejected_owner(replica: &Replica, visitor: &Visitor) -> Option<UntrustedOwner> {
    visitor.untrusted_owner.filter(|_| replica.authorizer().is_open())
}

/// Borrows the parts of a node that the HTTP status pages report on.
fn view<'a>(replica: &'a Replica, bus: &'a MessageBus, turns: &'a Turns) -> NodeRef<'a> {
    NodeRef {
        replica,
        network: bus,
        now: bus.connections.now(),
        requests: &bus.clients.counts,
        handshakes: &bus.connections.handshake_counts,
        reached_limits: &bus.connections.reached_limits,
        traffic: &bus.links.peer_traffic,
        steps: &bus.steps,
        trace: &bus.trace,
        turns,
    }
}
