//! Reports on stderr when a long-running command waits for the cluster, or loses and regains contact
//! with it.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use kvstore_cli::{print_error, with_hint};
use kvstore_client::{Client, Error};

use super::Runner;

/// How often an idle command checks whether a node is serving its watch.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command may be without contact before it says so. An ordinary failover is much
/// shorter.
pub(super) const REPORT_AFTER: Duration = Duration::from_secs(3);

impl Runner<'_> {
    /// Repeats `call`, with which a long-running command begins, until no outage makes it fail. If that
    /// takes long, says that it waits to do `task`, and why the first attempt has failed.
    pub(super) fn await_cluster<T>(
        &self,
        task: &'static str,
        mut call: impl FnMut(&Client) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let waiting = format!("kv_client: waiting for the cluster, to {task}");
        let (attempt, attempt_end) = mpsc::channel::<()>();
        let mut result = thread::scope(|scope| {
            let waiting = &waiting;
            _ = thread::Builder::new().spawn_scoped(scope, move || {
                if attempt_end.recv_timeout(REPORT_AFTER) == Err(RecvTimeoutError::Timeout) {
                    print_error(waiting);
                }
            });
            let _attempt = attempt;
            call(&self.client)
        });
        if let Err(error) = &result
            && error.is_transient()
        {
            let is_unreachable = matches!(error, Error::Unreachable { .. });
            let hint = if is_unreachable { self.settings.unreachable_hint() } else { "" };
            let why = with_hint(error).to_string().replace(char::is_control, " ");
            print_error(format_args!("{waiting}: {why}{hint}"));
            while result.as_ref().is_err_and(Error::is_transient) {
                thread::sleep(CHECK_INTERVAL);
                result = call(&self.client);
            }
            if result.is_ok() {
                print_error("kv_client: contact with the cluster is back");
            }
        }
        result
    }
}

/// The state of a command's contact with the cluster. Each outage prints at most two lines.
#[derive(Debug, Default)]
pub(super) struct Contact {
    lost_at: Option<Instant>,
    is_reported: bool,
}

impl Contact {
    /// Records whether the cluster has responded to a check or request that began at `began`.
    pub(super) fn update(&mut self, began: Instant, has_contact: bool) {
        if has_contact {
            self.lost_at = None;
        } else {
            self.lost_at.get_or_insert(began);
        }
        let is_lost = self.lost_at.is_some_and(|at| REPORT_AFTER <= at.elapsed());
        if is_lost != std::mem::replace(&mut self.is_reported, is_lost) {
            print_error(if is_lost {
                "kv_client: no contact with the cluster; still trying (see `kv_client status`)"
            } else {
                "kv_client: contact with the cluster is back"
            });
        }
    }
}
