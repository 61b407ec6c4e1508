//! The standard streams. Whoever starts a program may hand down pipes that do not block; a command has nothing else to
//! do than to wait for them.

use std::io::{self, ErrorKind, Read, Stderr, Stdin, Stdout, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl, fstat, stat};

/// A stream that waits until it can go on.
pub struct BlockingStream<S>(S);

/// Returns standard input, which blocks even if its descriptor is non-blocking.
pub fn stdin() -> BlockingStream<Stdin> {
    BlockingStream(io::stdin())
}

/// Returns standard output, which blocks even if its descriptor is non-blocking.
pub fn stdout() -> BlockingStream<Stdout> {
    BlockingStream(io::stdout())
}

/// Returns standard error, which blocks even if its descriptor is non-blocking.
pub fn stderr() -> BlockingStream<Stderr> {
    BlockingStream(io::stderr())
}

impl<S: AsFd> BlockingStream<S> {
    /// Whether the program was started with this stream closed. Rust's runtime then opens `/dev/null` in its place, for
    /// reading and writing; a shell's `</dev/null` or `>/dev/null` opens it for one of the two. Some programs, such as
    /// Python, hand down `/dev/null` as the runtime does: that cannot be told apart, so messages name both.
    pub fn was_closed(&self) -> bool {
        let is_both = fcntl_getfl(&self.0).is_ok_and(|flags| flags & OFlags::RWMODE == OFlags::RDWR);
        let devices = fstat(&self.0).and_then(|local| Ok((local.st_rdev, stat("/dev/null")?.st_rdev)));
        is_both && devices.is_ok_and(|(local, null)| local == null)
    }

    fn when<T>(&mut self, ready: PollFlags, mut act: impl FnMut(&mut S) -> io::Result<T>) -> io::Result<T> {
        loop {
            match act(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    _ = poll(&mut [PollFd::new(&self.0, ready)], None); // a signal only makes it try again
                }
                done => return done,
            }
        }
    }
}

impl<S: AsFd + Read> Read for BlockingStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.when(PollFlags::IN, |stream| stream.read(buffer))
    }
}

impl<S: AsFd + Write> Write for BlockingStream<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.when(PollFlags::OUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.when(PollFlags::OUT, Write::flush)
    }
}
