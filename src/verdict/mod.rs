//! The verdict: the state that a node is in, and what follows from it.
//!
//! The detectors only report evidence, which [`Verdict`] looks up in the table in `table.rs`. The
//! routing of requests, Raft's permissions, the probes, [`Condition`], the status, the metrics, the
//! log and the exit all read that table. What a node concludes about *another* node is not part of
//! its verdict.

mod condition;
mod table;

pub use condition::Condition;
use kvstore_protocol::client::WarningKind;
pub use table::{Denial, Exit, Facts, Permission, State};
use table::{Row, TABLE};

/// The states that the other nodes show this one to be in.
#[derive(Clone, Debug, Default)]
pub struct PeerEvidence {
    /// The states, in any order.
    pub states: Vec<State>,
    /// The facts that the texts of these states mention.
    pub facts: Facts,
}

/// Draws the conclusions from the evidence, which is a function that returns whether a state
/// holds. Each method asks only about the states that can change its result, because every request
/// needs a verdict.
pub struct Verdict<E>(pub E);

impl<E: Fn(State) -> bool> Verdict<E> {
    /// Returns the first state that holds, of those whose rows are `relevant`.
    fn first(&self, relevant: impl Fn(&Row) -> bool) -> Option<&'static (State, Row)> {
        TABLE.iter().find(|(state, row)| relevant(row) && self.holds(*state))
    }

    /// Returns whether `state` holds, even if another one matters more.
    pub fn holds(&self, state: State) -> bool {
        self.0(state)
    }

    /// Returns the state that the operator should deal with first.
    pub fn state(&self) -> State {
        self.first(|_| true).map_or(State::Serving, |(state, _)| *state)
    }

    /// Returns what happens to work that `needs` some permissions, or `None` if the node has them.
    pub fn denial(&self, needs: impl Fn(Permission) -> bool) -> Option<Denial> {
        self.first(|row| row.withholds.iter().copied().any(&needs)).map(|(_, row)| row.denial)
    }

    /// Returns whether no state withholds `permission`.
    pub fn may(&self, permission: Permission) -> bool {
        self.denial(|withheld| withheld == permission).is_none()
    }

    /// Returns whether the clients of linearizable reads are sent to another node, even by a leader.
    pub fn redirects_reads(&self) -> bool {
        self.denial(|it| it == Permission::Read) == Some(Denial::Redirect)
    }

    /// Returns why a readiness probe should fail, or `None` if the node is ready for clients.
    pub fn not_ready_reason(&self) -> Option<&'static str> {
        self.first(|row| row.not_ready.is_some())?.1.not_ready
    }

    /// Returns why a liveness probe should fail, if only a restart can end the node's problem.
    pub fn restart_reason(&self) -> Option<&'static str> {
        self.first(|row| row.needs_restart)?.1.not_ready
    }

    /// Returns the first state of which the status and the log warn, and the kind of that warning.
    pub fn warning(&self) -> Option<(State, WarningKind)> {
        let (state, row) = self.first(|row| row.warning.is_some())?;
        Some((*state, row.warning?))
    }

    /// Returns the state because of which the node must exit, and how it exits.
    pub fn exit(&self) -> Option<(State, Exit)> {
        let (state, row) = self.first(|row| row.exit.is_some())?;
        (*state == self.state()).then_some((*state, row.exit?))
    }
}

impl State {
    fn row(self) -> &'static Row {
        &TABLE[self as usize].1
    }

    /// Returns the cause of this state, and its remedy.
    pub fn text(self, facts: &Facts) -> String {
        (self.row().text)(facts)
    }

    /// Returns the condition and the text that an embedding program gets for this state.
    pub fn describe(self, facts: &Facts) -> (Condition, String) {
        let text = self.text(facts);
        let condition = match self.row().condition {
            Condition::Conflict(_) => Condition::Conflict(text.clone()),
            Condition::WaitingForMembers(_) => Condition::WaitingForMembers(facts.missing.clone()),
            plain => plain.clone(),
        };
        (condition, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `/livez` fails with the reason of `/readyz`, so it would pass without one.
    #[test]
    fn state_that_needs_a_restart_or_redirects_writes_is_not_ready() {
        for (state, row) in TABLE {
            let is_unusable = row.needs_restart || row.withholds.contains(&Permission::Write);
            assert!(!is_unusable || row.not_ready.is_some(), "{state:?}");
        }
    }

    #[test]
    fn table_in_the_reference_has_every_state() {
        let mut lines = vec![
            "| State | Withholds | `/readyz` fails with | `Condition` |".to_owned(),
            "|---|---|---|---|".to_owned(),
        ];
        for (state, row) in TABLE {
            let withheld = format!("{:?}", row.withholds).replace(['[', ']'], "");
            let reason = row.not_ready.unwrap_or_default();
            let exits = if row.exit.is_some() { " (exits)" } else { "" };
            let livez = if row.needs_restart { " (also `/livez`)" } else { "" };
            let condition = format!("{:?}", row.condition);
            let condition = condition.split('(').next().unwrap_or_default();
            lines
                .push(format!("| {state:?}{exits} | {withheld} | {reason}{livez} | {condition} |"));
        }
        let text = lines.join("\n");
        kvstore_testkit::docs::check_generated("docs/reference/states.md", "states", &text);
    }

    #[test]
    fn state_that_an_operator_sees_has_a_text_of_its_own() {
        let facts = Facts::default();
        for (state, row) in TABLE {
            let is_seen = row.warning.is_some()
                || row.exit.is_some()
                || *row.condition != Condition::Starting;
            assert!(!is_seen || state.text(&facts) != State::NoLeader.text(&facts), "{state:?}");
        }
    }
}
