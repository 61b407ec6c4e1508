//! The state at the start of a node, built of the snapshot that its disk has.

use bytes::Bytes;
use thiserror::Error;

use crate::kv::{SessionLimits, SnapshotError, SnapshotReader, StateMachine};
use crate::storage::RecoveredSnapshot;
use crate::types::LogIndex;
use crate::wire::DecodeError;
use crate::wire::client::Command;
use crate::wire::entry::{Entry, Payload, Snapshot};

/// Bytes that are intact, but that this program does not understand.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StateError {
    /// The state in a snapshot.
    #[error(
        "the state in the snapshot at index {index} cannot be read ({cause}): use the kvstore that wrote it"
    )]
    Snapshot {
        /// What the snapshot stands for.
        index: LogIndex,
        /// What is not understood.
        cause: SnapshotError,
    },
    /// The command in an entry of the log.
    #[error(
        "the command in entry {index} of the log cannot be read ({cause}): use the kvstore that wrote it"
    )]
    Command {
        /// The entry.
        index: LogIndex,
        /// What is not understood.
        cause: DecodeError,
    },
}

/// Whether all commands of a log can be applied once they are committed. One that cannot must not be
/// skipped, so it is better found at the start.
///
/// # Errors
/// The first that cannot.
pub fn check_commands(entries: &[Entry]) -> Result<(), StateError> {
    entries.iter().try_for_each(|entry| match &entry.payload {
        Payload::Command(command) => match Command::decode(command.clone()) {
            Ok(_) => Ok(()),
            Err(cause) => Err(StateError::Command { index: entry.index, cause }),
        },
        Payload::NoOp { .. } | Payload::Configuration(_) => Ok(()),
    })
}

/// The state at the start of a node: that of its snapshot.
pub(super) fn state_and_snapshot(
    recovered: Option<RecoveredSnapshot>,
    limits: SessionLimits,
) -> Result<(StateMachine, Option<Snapshot>), StateError> {
    let Some(RecoveredSnapshot { snapshot, state }) = recovered else {
        return Ok((StateMachine::new(limits), None));
    };
    let state = state_of(&snapshot, state, limits)?;
    Ok((state, Some(snapshot)))
}

/// The state in a snapshot that was recovered, built of its slices with the cluster's limits.
///
/// # Errors
/// If its bytes, which are intact, are of another format, or not the state at its index.
pub fn state_of(
    snapshot: &Snapshot,
    state: Vec<Bytes>,
    limits: SessionLimits,
) -> Result<StateMachine, StateError> {
    let mut reader = SnapshotReader::new(limits);
    let fed = state.into_iter().try_for_each(|slice| reader.feed(&slice));
    let state = fed.and_then(|()| reader.finish()).and_then(|state| {
        let is_correct = state.revision() == snapshot.index.into();
        is_correct
            .then_some(state)
            .ok_or(SnapshotError::Contradiction("the state has another revision than the header"))
    });
    state.map_err(|cause| StateError::Snapshot { index: snapshot.index, cause })
}

/// The state of a stopped node with its whole log applied, also what it does not know to be committed, and what a
/// snapshot of it would stand for. `None` if it has no entry.
///
/// # Errors
/// If its state or a command is of another format.
pub fn whole_state(
    snapshot: Option<RecoveredSnapshot>,
    entries: Vec<Entry>,
    limits: SessionLimits,
) -> Result<Option<(Snapshot, StateMachine)>, StateError> {
    check_commands(&entries)?;
    let (mut state, mut whole) = state_and_snapshot(snapshot, limits)?;
    for Entry { index, term, timestamp, payload, .. } in entries {
        let configuration = whole.take().map(|whole| whole.configuration);
        let configuration = match payload {
            Payload::Configuration(next) => {
                state.advance(index.into(), timestamp);
                Some(next)
            }
            Payload::NoOp { .. } => {
                state.advance(index.into(), timestamp);
                configuration
            }
            Payload::Command(command) => {
                let command = Command::decode(command).expect("it was checked");
                state.apply(index.into(), timestamp, command);
                configuration
            }
        };
        whole = configuration.map(|configuration| Snapshot { index, term, timestamp, configuration });
    }
    Ok(whole.map(|whole| (whole, state)))
}
