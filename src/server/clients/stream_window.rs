//! Limits the frames of watches in one connection's output buffer.
//!
//! A watch's credit does not protect the node, because a client can grant credit and never read.
//! This window does: while it is closed, no further frames of watches are queued. It counts only
//! the frames of watches, so large responses on the same connection cannot keep it closed. It
//! reopens only when all its frames are written, so watches cannot starve those responses either.

/// The window closes at this many bytes. The last frame may exceed the limit.
const WINDOW_BYTES: usize = 256 << 10;

/// The frames of watches that a connection has queued since it last had none unsent.
#[derive(Debug, Default)]
pub(super) struct StreamWindow {
    /// The total size of these frames.
    queued: usize,
    /// The bytes of output, of any kind, up to the end of the last of these frames.
    ahead: usize,
}

impl StreamWindow {
    pub(super) fn is_open(&self) -> bool {
        self.queued < WINDOW_BYTES
    }

    /// Records a frame of `bytes` bytes, with which the connection's unsent output has grown to
    /// `unsent`.
    pub(super) fn on_queued(&mut self, bytes: usize, unsent: usize) {
        self.queued += bytes;
        self.ahead = unsent;
    }

    /// Records a socket write that has left `unsent` bytes of output. Returns whether the window
    /// reopened.
    pub(super) fn on_written(&mut self, written: usize, unsent: usize) -> bool {
        self.ahead = self.ahead.saturating_sub(written).min(unsent);
        self.ahead == 0 && std::mem::take(&mut self.queued) >= WINDOW_BYTES
    }
}
