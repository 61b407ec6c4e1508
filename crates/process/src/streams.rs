//! Blocking wrappers for the standard streams. A parent process may pass in non-blocking pipes, on
//! which reads and writes would otherwise fail with `WouldBlock`.

use std::io::{self, ErrorKind, Read, Stderr, Stdin, Stdout, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat, stat};
use rustix::io::retry_on_intr;

/// A standard stream that waits for readiness instead of returning `WouldBlock`.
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
    /// Returns whether the program was started with this stream closed.
    ///
    /// Rust's runtime replaces a closed stream with `/dev/null`, opened for both reading and
    /// writing, whereas a shell redirection opens it for only one. Some programs, such as Python,
    /// also pass a read-write `/dev/null`. The two cases are indistinguishable, so error messages
    /// mention both.
    pub fn was_closed(&self) -> bool {
        let is_both =
            fcntl_getfl(&self.0).is_ok_and(|flags| flags & OFlags::RWMODE == OFlags::RDWR);
        let devices =
            fstat(&self.0).and_then(|local| Ok((local.st_rdev, stat("/dev/null")?.st_rdev)));
        is_both && devices.is_ok_and(|(local, null)| local == null)
    }

    /// Waits until the reader of this pipe or socket has closed it, and returns `true`. For a file,
    /// it waits forever. Returns `false` if the stream cannot be polled, or is a terminal, whose end
    /// must not stop a detached process.
    pub fn wait_for_hang_up(&self) -> bool {
        // macOS reports a hang-up only together with some requested event. This one never occurs.
        let mut stream = [PollFd::new(&self.0, PollFlags::RDBAND)];
        fstat(&self.0).is_ok_and(|it| !FileType::from_raw_mode(it.st_mode).is_char_device())
            && retry_on_intr(|| poll(&mut stream, None)).is_ok()
            && stream[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
    }

    fn when<T>(
        &mut self,
        ready: PollFlags,
        mut act: impl FnMut(&mut S) -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match act(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    // Wait until the stream is ready. If a signal interrupts the poll, the loop
                    // retries.
                    _ = poll(&mut [PollFd::new(&self.0, ready)], None);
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
