//! Limits the number of concurrent JSON calls in all loops together. Each running call has a
//! *slot*, and the others wait for one in order of arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::{fmt, mem};

use kvstore_core::worker::Wake;

use crate::pool::lock;

/// The slots of all loops.
///
/// Invariant: a call waits only while all slots are used. A call that ends passes its slot directly
/// to the first that waits, so a later call never finds it free.
#[derive(Default)]
struct Queue {
    used: u32,
    next_ticket: u64,
    /// The function that wakes each waiting call, by its ticket.
    waiting: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
}

/// One loop's access to the slots.
#[derive(Clone, Default)]
pub struct JsonSlots {
    queue: Arc<Mutex<Queue>>,
    /// This loop's connections on which a waiting call has been given a slot.
    woken: Arc<Mutex<Vec<u64>>>,
    wake_loop: Option<Wake>,
}

impl JsonSlots {
    /// Returns a handle to the same slots for another loop. `wake` must cause a turn of that loop.
    pub(super) fn for_loop(&self, wake: &Wake) -> Self {
        let queue = Arc::clone(&self.queue);
        Self { queue, woken: Arc::default(), wake_loop: Some(Arc::clone(wake)) }
    }

    /// Takes one of `max` slots for a call on `connection`, or a place in the queue. Once a waiting
    /// call has its slot, `call`, its connection and its loop are woken.
    pub(super) fn take(&self, max: u32, connection: u64, call: &Waker) -> JsonSlot {
        let mut queue = lock(&self.queue);
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        if queue.used < max {
            queue.used += 1;
        } else {
            let (call, woken) = (call.clone(), Arc::clone(&self.woken));
            let wake_loop = self.wake_loop.clone();
            let wake = move || {
                call.wake();
                lock(&woken).push(connection);
                if let Some(wake_loop) = wake_loop {
                    wake_loop();
                }
            };
            queue.waiting.insert(ticket, Box::new(wake));
        }
        JsonSlot(Some((Arc::clone(&self.queue), ticket)))
    }

    /// Takes the connections that need a turn, because one of their calls has been given a slot.
    #[must_use]
    pub fn take_woken(&self) -> Vec<u64> {
        mem::take(&mut lock(&self.woken))
    }
}

impl fmt::Debug for JsonSlots {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("JsonSlots").finish_non_exhaustive()
    }
}

/// A call's slot or its place in the queue, until this is dropped. The default value is for a call
/// that is exempt from the limit, and never waits.
#[derive(Default)]
pub(super) struct JsonSlot(Option<(Arc<Mutex<Queue>>, u64)>);

impl JsonSlot {
    /// Returns whether the call is still in the queue.
    pub(super) fn is_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|(queue, ticket)| lock(queue).waiting.contains_key(ticket))
    }
}

impl Drop for JsonSlot {
    fn drop(&mut self) {
        let Some((queue, ticket)) = &self.0 else { return };
        let mut queue = lock(queue);
        if queue.waiting.remove(ticket).is_some() {
            return;
        }
        match queue.waiting.pop_first() {
            Some((_, wake)) => {
                drop(queue);
                wake();
            }
            None => queue.used -= 1,
        }
    }
}
