//! A service whose instances elect one primary, which issues invoice numbers.
//!
//! The primary keeps the last number in memory, so two primaries would issue a number twice. An
//! election alone cannot prevent that: a primary that is paused or cut off does not know that it has
//! been replaced. Each write is therefore *fenced*, which means that the store applies it only if
//! its sender still holds the election.
//!
//! This logic takes a [`Client`], and does not know where the nodes run. `main.rs` passes the client
//! of an embedded node, and the tests pass one from a test cluster.

use std::error::Error;
use std::time::Duration;

use kvstore_client::{Client, Deadline, Lock, Put, Txn};

/// The name of the election.
pub const ELECTION: &str = "invoices/primary";
/// The key of the last number that was issued.
pub const LAST_NUMBER: &str = "invoices/last";

/// One term of office of one instance. Dropping it resigns.
pub struct Primary {
    client: Client,
    office: Lock,
    last_number: u64,
}

impl Primary {
    /// Waits until the instance called `name` is elected. If it later dies, another is elected after
    /// about `ttl`.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable for the client's timeout, or the stored number is invalid.
    pub fn elect(client: &Client, name: &str, ttl: Duration) -> Result<Self, Box<dyn Error>> {
        let office = client.campaign(ELECTION, name, ttl, &Deadline::never())?;
        // The fence now rejects every earlier primary, so this number is final.
        let last_number = client.get_text(LAST_NUMBER)?.value.map_or(Ok(0), |text| text.parse())?;
        Ok(Self { client: client.clone(), office, last_number })
    }

    /// Issues the next number. Returns `None` if another instance may have become the primary.
    ///
    /// # Errors
    /// Fails if the cluster does not respond. The number may then have been stored, so drop this
    /// value and stand for election again, which reads the last number.
    pub fn issue(&mut self) -> Result<Option<u64>, kvstore_client::Error> {
        let number = self.last_number + 1;
        let store = Put::new(LAST_NUMBER, number.to_string());
        let fenced = Txn::default().when(self.office.held_condition()).then(store);
        if !self.client.txn(fenced)?.value.succeeded {
            return Ok(None);
        }
        self.last_number = number;
        Ok(Some(number))
    }

    /// Waits for `pause`, and returns early with `true` if this instance loses the election meanwhile.
    pub fn is_replaced_within(&self, pause: Duration) -> bool {
        self.office.wait_lost(pause)
    }
}
