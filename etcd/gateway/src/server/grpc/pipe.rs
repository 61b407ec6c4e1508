//! The adapters through which the `h2` crate runs without an async runtime: a socket in memory, a
//! waker that records which call to poll, and a buffer that counts its bytes while `h2` holds it.

use std::cell::RefCell;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::limits::{CALL_UNSENT_BYTES, PROGRESS_BYTES};
use crate::server::pieces::Pieces;

/// The size of the output buffer at which writes by `h2` block, in bytes. `h2` then stops reading
/// frames that need a reply, such as pings.
const OUTPUT_BYTES: usize = 64 << 10;
/// The approximate memory that `h2` uses to queue one frame, in bytes.
const FRAME_OVERHEAD_BYTES: usize = 256;

/// The bytes on their way to and from `h2`.
#[derive(Default)]
pub(super) struct Buffers {
    pub(super) input: BytesMut,
    pub(super) output: Vec<u8>,
}

impl Buffers {
    /// Reserves space for as many of these `unsent_bytes` as fit, so that the output is not copied
    /// while it grows. The write that fills it can add up to one frame of 16 KiB.
    pub(super) fn expect_output(&mut self, unsent_bytes: usize) {
        self.output.reserve_exact(unsent_bytes.min(OUTPUT_BYTES + (17 << 10)));
    }

    pub(super) fn is_output_full(&self) -> bool {
        self.output.len() >= OUTPUT_BYTES
    }
}

/// The socket that `h2` sees. It wakes nothing: the owner polls `h2` after it has changed the
/// buffers.
pub(super) struct Pipe(pub(super) Rc<RefCell<Buffers>>);

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut self.0.borrow_mut().input;
        if input.is_empty() {
            *input = BytesMut::new(); // An idle connection keeps no buffer.
            return Poll::Pending;
        }
        let count = input.len().min(buffer.remaining());
        buffer.put_slice(&input[..count]);
        input.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffers = self.0.borrow_mut();
        if buffers.is_output_full() {
            return Poll::Pending;
        }
        buffers.output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// What `h2` reports about one connection. Only one thread uses it, but a `Waker` must be
/// thread-safe.
#[derive(Default)]
pub(super) struct ConnectionSignal {
    woken: Mutex<Vec<u64>>,
    moved: Mutex<Vec<u64>>,
    unsent: AtomicUsize,
    /// The number of large responses that `h2` holds.
    large: AtomicUsize,
    sent_bytes: AtomicUsize,
}

impl ConnectionSignal {
    /// Returns the bytes of responses that `h2` has sent.
    pub(super) fn sent_bytes(&self) -> usize {
        self.sent_bytes.load(Relaxed)
    }

    /// Returns whether `h2` holds a large response.
    pub(super) fn has_large(&self) -> bool {
        self.large.load(Relaxed) > 0
    }

    /// Returns the numbers of the calls whose responses have begun to wait, or have made progress.
    pub(super) fn moved(&self) -> MutexGuard<'_, Vec<u64>> {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the numbers of the calls that must be polled.
    pub(super) fn woken(&self) -> MutexGuard<'_, Vec<u64>> {
        self.woken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the bytes of all responses that `h2` holds, including those of calls that have
    /// ended.
    pub(super) fn unsent(&self) -> usize {
        self.unsent.load(Relaxed)
    }
}

/// What `h2` reports about one call. It is also the call's waker.
pub(super) struct CallSignal {
    pub(super) number: u64,
    connection: Arc<ConnectionSignal>,
    unsent: AtomicUsize,
    /// The number of the call's large responses that `h2` holds.
    large: AtomicUsize,
}

impl CallSignal {
    pub(super) fn new(number: u64, connection: &Arc<ConnectionSignal>) -> Arc<Self> {
        let connection = Arc::clone(connection);
        Arc::new(Self { number, connection, unsent: 0.into(), large: 0.into() })
    }

    /// Returns the bytes of the call's responses that `h2` holds.
    pub(super) fn unsent(&self) -> usize {
        self.unsent.load(Relaxed)
    }

    /// Returns whether `h2` holds a large response of this call.
    pub(super) fn has_large(&self) -> bool {
        self.large.load(Relaxed) > 0
    }

    fn report_move(&self) {
        self.connection.moved().push(self.number);
    }

    /// Returns whether the call is below its limit for unsent bytes. It is woken when this becomes
    /// true.
    pub(super) fn has_capacity(&self) -> bool {
        self.unsent() < CALL_UNSENT_BYTES
    }
}

impl Wake for CallSignal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.connection.woken().push(self.number);
    }
}

/// The unsent part of a response. Invariant: `piece` has bytes left unless `remaining` is 0.
pub(super) struct Outgoing {
    pub(super) piece: Cursor<Vec<u8>>,
    /// The further pieces of a large response, which is encoded as it is sent.
    pub(super) rest: Option<Box<Pieces>>,
    pub(super) remaining: usize,
}

impl From<Vec<u8>> for Outgoing {
    fn from(bytes: Vec<u8>) -> Self {
        Self { remaining: bytes.len(), piece: Cursor::new(bytes), rest: None }
    }
}

impl Outgoing {
    /// Returns a response whose `pieces` have `length` bytes in total.
    pub(super) fn in_pieces(length: usize, mut pieces: Pieces) -> Self {
        let piece = Cursor::new(pieces.next().unwrap_or_default());
        Self { piece, rest: Some(Box::new(pieces)), remaining: length }
    }
}

/// A response that counts as unsent until `h2` drops it. `h2` itself queues any amount of data.
pub(super) struct CountedBuffer {
    bytes: Outgoing,
    /// The bytes that the response adds to the unsent bytes of its call and its connection.
    cost: usize,
    call: Arc<CallSignal>,
}

impl CountedBuffer {
    pub(super) fn new(bytes: Outgoing, call: &Arc<CallSignal>) -> Self {
        let rest_bytes = bytes.rest.as_deref().map_or(0, Pieces::held_bytes);
        let cost = bytes.piece.get_ref().len() + rest_bytes + FRAME_OVERHEAD_BYTES;
        if call.unsent.fetch_add(cost, Relaxed) == 0 || bytes.rest.is_some() {
            call.report_move();
        }
        call.connection.unsent.fetch_add(cost, Relaxed);
        if bytes.rest.is_some() {
            call.large.fetch_add(1, Relaxed);
            call.connection.large.fetch_add(1, Relaxed);
        }
        Self { bytes, cost, call: Arc::clone(call) }
    }
}

impl Drop for CountedBuffer {
    fn drop(&mut self) {
        let had_capacity = self.call.has_capacity();
        self.call.unsent.fetch_sub(self.cost, Relaxed);
        self.call.connection.unsent.fetch_sub(self.cost, Relaxed);
        if self.bytes.rest.is_some() {
            self.call.large.fetch_sub(1, Relaxed);
            self.call.connection.large.fetch_sub(1, Relaxed);
        }
        self.call.report_move();
        if !had_capacity && self.call.has_capacity() {
            self.call.wake_by_ref();
        }
    }
}

impl Buf for CountedBuffer {
    fn remaining(&self) -> usize {
        self.bytes.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.piece.chunk()
    }

    fn advance(&mut self, mut count: usize) {
        self.call.connection.sent_bytes.fetch_add(count, Relaxed);
        let Outgoing { piece, rest, remaining } = &mut self.bytes;
        if (*remaining - count) / PROGRESS_BYTES < *remaining / PROGRESS_BYTES {
            self.call.report_move();
        }
        *remaining -= count;
        while count > piece.remaining() || count == piece.remaining() && *remaining > 0 {
            count -= piece.remaining();
            let next = rest.as_mut().and_then(Iterator::next);
            *piece = Cursor::new(next.expect("the pieces add up to the length of the response"));
        }
        piece.advance(count);
    }
}
