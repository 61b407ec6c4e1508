//! A mock socket whose results are scripted by a test.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};

use crate::Socket;

/// A socket that returns the queued results in order. When a queue is empty, the operation would
/// block.
#[derive(Debug, Default)]
pub(crate) struct ScriptedSocket {
    /// The result of each check whether the connection is established.
    pub(crate) connects: VecDeque<io::Result<bool>>,
    /// The bytes that each read returns.
    pub(crate) reads: VecDeque<io::Result<Vec<u8>>>,
    /// The number of bytes that each write accepts.
    pub(crate) writes: VecDeque<io::Result<usize>>,
    /// All bytes that the writes have accepted.
    pub(crate) written: Vec<u8>,
}

/// Returns the error of an operation that would block.
pub(crate) fn would_block() -> io::Error {
    ErrorKind::WouldBlock.into()
}

impl Socket for ScriptedSocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        self.connects.pop_front().unwrap_or(Ok(false))
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes = self.reads.pop_front().unwrap_or_else(|| Err(would_block()))?;
        let count = bytes.len().min(buffer.len());
        buffer[..count].copy_from_slice(&bytes[..count]);
        if count < bytes.len() {
            self.reads.push_front(Ok(bytes.split_off(count)));
        }
        Ok(count)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let limit = self.writes.pop_front().unwrap_or_else(|| Err(would_block()))?;
        let count = bytes.len().min(limit);
        self.written.extend_from_slice(&bytes[..count]);
        Ok(count)
    }
}
