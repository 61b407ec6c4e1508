//! A key that exists for as long as its process lives. [`Registrant`] has the rule for several processes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use async_task::Task;
use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    KeyRange, MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS, Operation, StoreError, ttl_ms,
};

use super::{AsyncClient, AsyncLease, copy};
use crate::core::dispatcher::{CallId, Claim, Registrant};
use crate::core::{Error, Rejection, Result};
use crate::driver::check::{check_key, check_operation};
use crate::driver::system_random;

/// How long [`AsyncClient::register`] waits for the first attempt.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// How often a registration looks for an outage to report.
const REPORT_PERIOD: Duration = Duration::from_secs(2);
/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two attempts, so that a busy key causes no flood of writes.
const MIN_INTERVAL: Duration = Duration::from_millis(50);

/// Registrations.
impl AsyncClient {
    /// Keeps `key` set to `value` until the returned registration is dropped, through any pause,
    /// partition or outage. If this process dies, the key is deleted after about `ttl`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use kvstore_client::{AsyncClient, Options};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let ttl = Duration::from_secs(10);
    /// let registration = client.register("services/web/host-7", "10.0.0.7:80", ttl).await?;
    /// // Serve here.
    /// registration.close().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The key is put back whenever it is missing. If several processes register it, the one that
    /// began last has it, by their clocks, and the others wait until it is missing again. A key that
    /// was written in another way is never replaced. Keep registrations out of the prefix of a
    /// [lock](Self::lock), which they would block.
    ///
    /// The call waits at most a second for the first attempt, and succeeds whatever its result is.
    /// Failures are logged, and [shown](AsyncRegistration::error) on the registration.
    ///
    /// # Errors
    /// Fails if the key, the value or the TTL is out of range, or the client's thread cannot start.
    pub async fn register(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<AsyncRegistration> {
        let registration = self.begin_registration(copy(key), copy(value), ttl, true)?;
        let has_tried = |state: &State| state.is_held || state.report.is_some();
        registration.wait(self.timeout.min(FIRST_WAIT), has_tried).await;
        Ok(registration)
    }

    /// Starts a registration without waiting for the cluster.
    #[expect(clippy::disallowed_methods, reason = "the time of day orders the processes")]
    pub(crate) fn begin_registration(
        &self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
        is_healthy: bool,
    ) -> Result<AsyncRegistration> {
        check_key(&key)?;
        let micros = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
        let registrant = Registrant::new(key, value, micros);
        check_operation(&Operation::Txn(registrant.claim(LeaseId::NONE)))?;
        if !(MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&ttl_ms(ttl)) {
            return Err(Error::Store(StoreError::TtlOutOfRange));
        }
        // The task must not run the user's callback, which may block or panic.
        let client = Self { error_callback: None, ..self.for_coordination() };
        let id = client.shared().lock().driver.dispatcher.take_id();
        let state = Mutex::new(State { is_healthy, ..State::default() });
        let keeper =
            Arc::new(Keeper { client, registrant, ttl, id, lease: Mutex::default(), state });
        let no_thread = |error| Error::out_of_resources("start a thread", &error);
        let (running, reporting) = (Arc::clone(&keeper), Arc::clone(&keeper));
        let tasks = vec![
            self.shared().spawn_task(async move { running.run().await }).map_err(no_thread)?,
            self.shared()
                .spawn_task(async move { reporting.report_outages().await })
                .map_err(no_thread)?,
        ];
        Ok(AsyncRegistration { keeper, tasks })
    }
}

/// A key that looks after itself, from [`AsyncClient::register`]. Dropping it removes the key without
/// waiting, like an [`AsyncLease`].
#[derive(Debug)]
#[must_use = "dropping a registration removes its key"]
pub struct AsyncRegistration {
    keeper: Arc<Keeper>,
    /// They keep the key until they are dropped.
    tasks: Vec<Task<()>>,
}

/// What a registration shares with its task.
#[derive(Debug)]
struct Keeper {
    client: AsyncClient,
    registrant: Registrant,
    ttl: Duration,
    /// The id under which futures wait for a change of `state`.
    id: CallId,
    /// The lease to which the key is attached if this registration has it.
    lease: Mutex<Option<AsyncLease>>,
    /// A future reads it under the client's lock, so never take that lock while holding this one.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    is_healthy: bool,
    /// Whether the key had this registration's lease when it was last seen.
    is_held: bool,
    /// When the attempt in progress began, if there is one.
    attempt: Option<Instant>,
    /// Why the latest attempt has not got the key, unless it was not wanted.
    report: Option<Report>,
}

#[derive(Debug)]
enum Report {
    Superseded,
    Failed(Error),
}

impl AsyncRegistration {
    /// Returns whether the key is this registration's, as far as the client knows. This is false once
    /// its lease may have expired, and while a newer registration has the key.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.keeper.has_valid_lease() && lock(&self.keeper.state).is_held
    }

    /// Returns why the latest attempt has failed, if it has. The registration keeps trying, except
    /// after [`Error::ClusterReplaced`] or [`Error::DifferentClusters`], which need a new client.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        match &lock(&self.keeper.state).report {
            Some(Report::Failed(error)) => Some(error.clone()),
            _ => None,
        }
    }

    /// Waits up to `timeout` until this registration has put its key, and returns whether it has.
    pub async fn wait_registered(&self, timeout: Duration) -> bool {
        self.wait(timeout, |state| state.is_held).await
    }

    /// Removes the key while the service is not healthy, and puts it back afterwards. This does not
    /// wait for the cluster, and does not make the registration newer.
    pub fn set_healthy(&self, is_healthy: bool) {
        self.keeper.change(|state| state.is_healthy = is_healthy);
    }

    /// Removes the key, unless another process has it. Unlike dropping the registration, this waits
    /// for the result.
    ///
    /// # Errors
    /// Any error of a write. The key then expires after its TTL.
    pub async fn close(mut self) -> Result<()> {
        match self.stop() {
            Some(lease) => lease.revoke().await,
            None => Ok(()),
        }
    }

    /// Ends the tasks, and takes the lease. A lease that a task is just storing has no key yet, and
    /// is revoked when that task has ended.
    fn stop(&mut self) -> Option<AsyncLease> {
        self.tasks.clear();
        lock(&self.keeper.lease).take()
    }

    async fn wait(&self, timeout: Duration, is_wanted: fn(&State) -> bool) -> bool {
        let Keeper { client, id, state, .. } = &*self.keeper;
        let check = |_: &mut _| is_wanted(&lock(state)).then_some(());
        client.shared().wait(&[*id], client.now() + timeout, check).await.is_some()
    }

    pub(crate) fn client(&self) -> &AsyncClient {
        &self.keeper.client
    }
}

impl Drop for AsyncRegistration {
    fn drop(&mut self) {
        drop(self.stop());
    }
}

impl Keeper {
    async fn run(&self) {
        loop {
            let began = self.client.now();
            let mut next_attempt = began + MIN_INTERVAL;
            let is_healthy = lock(&self.state).is_healthy;
            lock(&self.state).attempt = Some(began);
            let claimed = self.attempt(is_healthy).await;
            lock(&self.state).attempt = None;
            let result = async { self.await_change(claimed?, is_healthy).await };
            match result.await.map_err(Error::into_cause) {
                Ok(())
                | Err(Error::Store(StoreError::Compacted { .. } | StoreError::LeaseExists(_))) => {}
                Err(Error::Store(StoreError::LeaseNotFound(_))) => {
                    log::warn!("the lease of {} has ended; registering it again", self.name());
                    let _ended = lock(&self.lease).take();
                    continue;
                }
                Err(error) => {
                    let is_final = matches!(
                        error,
                        Error::ClusterReplaced { .. } | Error::DifferentClusters { .. }
                    );
                    self.report(Some(Report::Failed(error)), false);
                    if is_final {
                        return;
                    }
                    next_attempt = self.client.now() + RETRY_PAUSE;
                }
            }
            self.client.sleep_until(next_attempt).await;
        }
    }

    /// Reports the outages that `run` notices only when a call times out, or not at all while it watches.
    async fn report_outages(&self) {
        loop {
            let attempt_before = lock(&self.state).attempt;
            self.client.sleep_until(self.client.now() + REPORT_PERIOD).await;
            let State { is_held, attempt, .. } = *lock(&self.state);
            let is_stuck = attempt.is_some() && attempt == attempt_before;
            if is_held || is_stuck && lock(&self.state).report.is_none() {
                let is_registered = is_held && self.has_valid_lease();
                self.report((!is_registered).then_some(Report::Failed(Error::TimedOut)), is_held);
            }
        }
    }

    fn has_valid_lease(&self) -> bool {
        let deadline = lock(&self.lease).as_ref().map(AsyncLease::deadline);
        let now = self.client.now();
        deadline.is_some_and(|at| now < self.client.shared().lock().clock.to_client(at))
    }

    /// Claims the key, or withdraws it unless the service `is_healthy`. Returns the revision of a
    /// claim.
    async fn attempt(&self, is_healthy: bool) -> Result<Option<Revision>> {
        let kept = lock(&self.lease).as_ref().map(AsyncLease::id);
        let lease = match kept {
            _ if !is_healthy => {
                if let Some(lease) = kept {
                    self.client.revoke_lease(lease).await?;
                    let _revoked = lock(&self.lease).take();
                }
                self.report(None, false);
                return Ok(None);
            }
            Some(lease) => lease,
            None => {
                let id = self.registrant.lease_id(system_random());
                let lease = self.client.lease_with_id(id, self.ttl).await?;
                *lock(&self.lease) = Some(lease);
                id
            }
        };
        let reply = self.client.txn(self.registrant.claim(lease)).await?;
        let claim = Claim::of(&reply.value, lease);
        let report = match claim {
            Claim::Held => None,
            Claim::Superseded => Some(Report::Superseded),
            Claim::Foreign => Some(Report::Failed(Rejection::Mismatch.error(
                "the key exists, but is not a registration: delete it, or choose another key",
            ))),
        };
        self.report(report, claim == Claim::Held);
        Ok(Some(reply.revision))
    }

    /// Waits until the key changes after `revision`, or the health is no longer `is_healthy`.
    async fn await_change(&self, revision: Option<Revision>, is_healthy: bool) -> Result<()> {
        let key = KeyRange::key(self.registrant.key().clone());
        let watcher = revision.map(|revision| self.client.watch_after(key, revision, None));
        let watch = watcher.as_ref().map(|watcher| watcher.id);
        let ids = Vec::from_iter(watch.map(CallId::from).into_iter().chain([self.id]));
        let check = |shared: &mut crate::shared::State| match watch
            .map(|id| shared.take_changes(id))
        {
            None | Some(Ok(None)) => (lock(&self.state).is_healthy != is_healthy).then_some(Ok(())),
            Some(changes) => Some(changes.map(drop)),
        };
        let result =
            self.client.shared().wait(&ids, self.client.now() + Duration::MAX, check).await;
        self.change(|state| state.is_held = false);
        result.unwrap_or(Ok(()))
    }

    /// Records the result of an attempt, and logs it if it differs from the previous one.
    fn report(&self, report: Option<Report>, is_held: bool) {
        let kind = |report: &Option<Report>| match report {
            Some(Report::Failed(error)) if error.is_transient() => "outage",
            Some(Report::Failed(error)) => error.code(),
            Some(Report::Superseded) => "superseded",
            None => "",
        };
        let before = kind(&lock(&self.state).report);
        match &report {
            _ if kind(&report) == before => {}
            Some(Report::Failed(Error::TimedOut)) => {
                log::warn!("cannot register {}: no leader responds; still trying", self.name())
            }
            Some(Report::Failed(error)) => log::warn!("cannot register {}: {error}", self.name()),
            Some(Report::Superseded) => {
                log::info!("a newer process has registered {}", self.name())
            }
            None if is_held && before != "superseded" => {
                log::warn!("{} is now registered", self.name())
            }
            None => {}
        }
        self.change(|state| (state.report, state.is_held) = (report, is_held));
    }

    fn name(&self) -> String {
        format!("\"{}\"", self.registrant.key().escape_ascii())
    }

    /// Changes the state, and wakes the futures that wait for it.
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut lock(&self.state));
        self.client.shared().lock().notify(self.id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
