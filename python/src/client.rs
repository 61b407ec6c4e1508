//! The calls of a client. `kvstore._client` documents them.

use std::path::PathBuf;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use kvstore::client::unstable::client_in_child;
use kvstore::client::{
    AsyncClient, AsyncLock, ClientId, ClientName, ClusterTime, Comparison, Consistency, Credential,
    CredentialFiles, Deadline, Error, KeyRange, LockMode, Options, Range, Revision, Sequence,
    WatchOptions, WriteId,
};
use kvstore_protocol::address;
use pyo3::prelude::*;

use crate::call::Call;
use crate::errors::{Failure, Result};
use crate::handles::{Lease, Lock, Mirror, Registration};
use crate::owned::Owned;
use crate::streams::{Items, Source};
use crate::txn::{Op, Txn, TxnResult};
use crate::update;
use crate::values::{Data, KeyValue, Seconds};

/// A user's name and password.
pub(crate) type Login = Option<(String, Data)>;

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Client {
    client: Owned<AsyncClient>,
    /// A number that only this client, its copies, and their locks and leases have.
    family: u64,
    is_copy: bool,
}

impl Client {
    pub(crate) fn connect(mut options: Options, login: Login) -> Result<Self> {
        static FAMILIES: AtomicU64 = AtomicU64::new(0);
        if let Some((name, password)) = login {
            options = options.with_user(name, password);
        }
        let client = Owned::new(AsyncClient::connect(options)?);
        Ok(Self { client, family: FAMILIES.fetch_add(1, Relaxed), is_copy: false })
    }

    fn lock(&self) -> Result<MutexGuard<'_, Option<AsyncClient>>> {
        self.client.lock_or_replace(|inherited| Ok(client_in_child(inherited)?))
    }

    fn rust(&self) -> Result<AsyncClient> {
        self.lock()?.clone().ok_or_else(Failure::closed)
    }

    fn call<T: for<'py> IntoPyObject<'py>, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        operation: impl FnOnce(AsyncClient) -> F,
    ) -> Result<Call> {
        Ok(Call::new(operation(self.rust()?)))
    }

    /// Returns the call that runs `acquire`, which waits for a lock until its deadline.
    fn contend<F: Future<Output = std::result::Result<AsyncLock, Error>> + Send + 'static>(
        &self,
        wait: Option<Seconds>,
        acquire: impl FnOnce(AsyncClient, Deadline) -> F,
    ) -> Result<Call> {
        let deadline = wait.map_or_else(Deadline::never, |wait| Deadline::after(wait.0));
        let (family, lock) = (self.family, acquire(self.rust()?, deadline.clone()));
        Ok(Call::new(async move { Ok(Lock::new(lock.await?, family)) }).contending(deadline))
    }
}

/// Reads a client id as it is displayed.
fn client_id(text: &str) -> Result<ClientId> {
    let digits = text.strip_prefix("library:").filter(|digits| digits.len() == 32);
    match digits.and_then(|digits| u128::from_str_radix(digits, 16).ok()) {
        Some(id) => {
            Ok(ClientId::Ephemeral { born: ClusterTime((id >> 64) as u64), nonce: id as u64 })
        }
        None => ClientName::new(text.as_bytes()).map(ClientId::Named).ok_or_else(|| {
            Failure::invalid(format!("{text:?} is no client id: give 1 to 64 bytes"))
        }),
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        endpoints: &str,
        login: Login,
        ca: Option<PathBuf>,
        cert: Option<PathBuf>,
        key: Option<PathBuf>,
        timeout: Option<Seconds>,
    ) -> Result<Self> {
        // A bare port is on this machine, as for `kv_client`. The client checks all other forms.
        let complete = |part: &str| match part.parse::<u16>() {
            Ok(port) => format!("127.0.0.1:{port}"),
            Err(_) => part.to_owned(),
        };
        let has_tls = ca.is_some() || cert.is_some() || key.is_some();
        let tls = has_tls.then(|| Credential::read(&CredentialFiles { ca, cert, key, crl: None }));
        let mut options = Options::new(address::split_list(endpoints).map(complete));
        options.timeout = timeout.map_or(options.timeout, |timeout| timeout.0);
        Self::connect(options.with_tls(tls.transpose().map_err(Failure::invalid)?), login)
    }

    fn with_options(
        &self,
        timeout: Option<Seconds>,
        stale: Option<bool>,
        write_id: Option<(String, u64)>,
    ) -> Result<Self> {
        let mut client = self.rust()?;
        if let Some(timeout) = timeout {
            client.set_timeout(timeout.0);
        }
        if let Some(stale) = stale {
            let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
            client = client.with_consistency(consistency);
        }
        if let Some((id, sequence)) = write_id {
            let id = WriteId { client: client_id(&id)?, sequence: Sequence(sequence) };
            client = client.with_write_id(id);
        }
        Ok(Self { client: Owned::new(client), family: self.family, is_copy: true })
    }

    /// Ends the waits and returns the family, unless this client is a copy or is already closed.
    fn close(&self) -> Result<Option<u64>> {
        let client = self.lock()?.take().filter(|_| !self.is_copy);
        Ok(client.inspect(AsyncClient::close).map(|_| self.family))
    }

    fn get(&self, key: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.get(key).await?.value.map(Data)) })
    }

    fn get_text(&self, key: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.get_text(key).await?.value) })
    }

    fn get_pair(&self, key: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.get_pair(key).await?.value.map(KeyValue::from)) })
    }

    fn put(
        &self,
        key: Data,
        value: Data,
        lease: Option<i64>,
        ttl: Option<Seconds>,
    ) -> Result<Call> {
        self.call(|client| async move {
            let reply = match (lease, ttl) {
                (None, None) => client.put(key, value).await?,
                (None, Some(ttl)) => client.put_with_ttl(key, value, ttl.0).await?,
                _ => client
                    .txn(kvstore::client::Txn::default().then(Op::put(key, value, lease, ttl).0))
                    .await?
                    .map(drop),
            };
            Ok(reply.revision.0)
        })
    }

    fn ttl(&self, key: Data) -> Result<Call> {
        let seconds =
            |left: Duration| if left == Duration::MAX { f64::INFINITY } else { left.as_secs_f64() };
        self.call(|client| async move { Ok(client.ttl(key).await?.value.map(seconds)) })
    }

    fn set_ttl(&self, key: Data, ttl: Option<Seconds>) -> Result<Call> {
        self.call(
            |client| async move { Ok(client.set_ttl(key, ttl.map(|ttl| ttl.0)).await?.value) },
        )
    }

    fn delete(&self, key: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.delete(key).await?.value) })
    }

    fn delete_prefix(&self, prefix: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.delete_range(prefix.keys(true)).await?.value) })
    }

    fn delete_all(&self) -> Result<Call> {
        self.call(|client| async move { Ok(client.delete_all().await?.value) })
    }

    fn cas(
        &self,
        key: Data,
        expected: Option<Data>,
        new: Data,
        ttl: Option<Seconds>,
    ) -> Result<Call> {
        self.call(|client| async move {
            let expected = expected.as_ref().map(Data::as_ref);
            let reply = match ttl {
                Some(ttl) => client.compare_and_set_with_ttl(key, expected, new, ttl.0).await,
                None => client.compare_and_set(key, expected, new).await,
            };
            Ok(reply?.value == Comparison::Set)
        })
    }

    fn add(&self, key: Data, amount: i64, ttl: Option<Seconds>) -> Result<Call> {
        self.call(|client| async move {
            let reply = match ttl {
                Some(ttl) => client.add_with_ttl(key, amount, ttl.0).await,
                None => client.add(key, amount).await,
            };
            Ok(reply?.value)
        })
    }

    fn update(&self, key: Data) -> Result<Call> {
        Ok(update::begin(self.rust()?, key))
    }

    fn txn(&self, txn: Txn) -> Result<Call> {
        self.call(|client| async move {
            let reply = client.txn(txn.0).await?;
            Ok(TxnResult::new(reply.value, reply.revision))
        })
    }

    fn scan(
        &self,
        start: Data,
        end: Option<Data>,
        revision: u64,
        limit: u64,
        keys_only: bool,
        descending: bool,
    ) -> Result<Items> {
        let keys = match end {
            Some(end) => KeyRange::between(start.0, end.0),
            None => start.keys(true),
        };
        let revision = Revision(revision);
        let range = Range { revision, limit, keys_only, descending, ..Range::new(keys) };
        Ok(Items::new(Source::Pages(self.rust()?.scan(range))))
    }

    fn watch(&self, key: Data, prefix: bool, start: u64, previous: bool) -> Result<Call> {
        let options = WatchOptions::default().with_from(Revision(start)).with_previous(previous);
        self.call(|client| async move {
            Ok(Items::new(Source::Changes(client.watch(key.keys(prefix), options).await?)))
        })
    }

    fn mirror(&self, prefix: Data) -> Result<Call> {
        self.call(|client| async move { Ok(Mirror::new(client.mirror(prefix).await?)) })
    }

    fn lease(&self, ttl: Seconds) -> Result<Call> {
        let family = self.family;
        self.call(|client| async move { Ok(Lease::new(client.lease(ttl.0).await?, family)) })
    }

    fn register(&self, key: Data, value: Data, ttl: Seconds) -> Result<Call> {
        let family = self.family;
        self.call(|client| async move {
            Ok(Registration::new(client.register(key, value, ttl.0).await?, family))
        })
    }

    #[pyo3(name = "lock")]
    fn lock_with(
        &self,
        name: Data,
        slots: Option<i64>,
        shared: bool,
        ttl: Seconds,
        wait: Option<Seconds>,
    ) -> Result<Call> {
        let mode = match (slots, shared) {
            (None, false) => LockMode::Exclusive,
            (None, true) => LockMode::Shared,
            (Some(slots), false) => LockMode::Slots(slots.clamp(0, u32::MAX.into()) as u32),
            (Some(_), true) => {
                return Err(Failure::invalid("a lock has slots or is shared: give only one"));
            }
        };
        self.contend(wait, |client, deadline| async move {
            client.lock_with(name, mode, ttl.0, &deadline).await
        })
    }

    fn campaign(
        &self,
        name: Data,
        value: Data,
        ttl: Seconds,
        wait: Option<Seconds>,
    ) -> Result<Call> {
        self.contend(wait, |client, deadline| async move {
            client.campaign(name, value, ttl.0, &deadline).await
        })
    }

    fn leader(&self, name: Data) -> Result<Call> {
        self.call(|client| async move { Ok(client.leader(name).await?.value.map(KeyValue::from)) })
    }

    fn observe(&self, name: Data) -> Result<Call> {
        self.call(
            |client| async move { Ok(Items::new(Source::Leaders(client.observe(name).await?))) },
        )
    }
}
