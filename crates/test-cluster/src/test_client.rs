//! A client whose network a test controls.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use kvstore_client::{AsyncClient, Client, Options};
use kvstore_local_cluster::TIMEOUT;

use crate::expect;
use crate::faults::{ClientFault, Faults};

/// A [`Client`] with its own network, from [`TestCluster::client`](crate::TestCluster::client).
///
/// It dereferences to that client, so pass `&test_client` to code that takes a `&Client`, and
/// [`client`](Self::client) to code that takes one by value. Its faults apply to all clients that
/// come from it, and to no others. Those clients never learn an address that bypasses the faults.
pub struct TestClient {
    client: Client,
    options: Options,
    faults: Arc<Faults>,
    /// This client's index in `faults`.
    index: usize,
}

impl TestClient {
    #[track_caller]
    pub(crate) fn new(faults: Arc<Faults>, index: usize, options: Options) -> Self {
        let client = expect(Client::connect(options.clone()), "create a client");
        Self { client, options, faults, index }
    }

    /// Returns a clone of the blocking client.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Creates an async client that has the same faults.
    ///
    /// # Panics
    /// If the machine lacks files or threads.
    #[must_use]
    #[track_caller]
    pub fn async_client(&self) -> AsyncClient {
        expect(AsyncClient::connect(self.options()), "create a client")
    }

    /// Returns the options for a program that connects by itself. Their endpoints have this client's
    /// faults, and are in the order of the nodes' ids.
    #[must_use]
    pub fn options(&self) -> Options {
        self.options.clone()
    }

    /// Holds back all bytes between this client and the nodes, without an error. Its calls time out,
    /// and its leases and locks expire, while the other clients go on.
    pub fn cut_off(&self) {
        self.faults.set_client(self.index, ClientFault::CutOff);
    }

    /// Lets the cluster apply this client's next write, but drops the response, and then
    /// [cuts the client off](Self::cut_off). If the call's timeout passes before
    /// [`heal`](Self::heal), it fails with [`Error::Unknown`](kvstore_client::Error::Unknown).
    /// Otherwise the client's retry gets the original result.
    ///
    /// Granting or revoking a lease, and taking or releasing a lock, are writes too. A write that the
    /// store rejects does not count. A client that was cut off is first healed.
    pub fn lose_next_write_response(&self) {
        self.faults.set_client(self.index, ClientFault::LosesNextWriteResponse);
    }

    /// Waits until this client is cut off. After
    /// [`lose_next_write_response`](Self::lose_next_write_response), that means that the write has
    /// been applied.
    ///
    /// # Panics
    /// If that does not happen within a minute.
    #[track_caller]
    pub fn wait_until_cut_off(&self) {
        let is_cut_off = self.faults.wait_until_cut_off(self.index, TIMEOUT);
        assert!(is_cut_off, "no write of this client was applied within {TIMEOUT:?}");
    }

    /// Ends this client's fault, and delivers the bytes that were held back. As on a real network, a
    /// write that has timed out meanwhile can therefore still be applied.
    pub fn heal(&self) {
        self.faults.set_client(self.index, ClientFault::None);
    }
}

impl Deref for TestClient {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl fmt::Debug for TestClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("TestClient").field(&self.options.endpoints).finish()
    }
}
