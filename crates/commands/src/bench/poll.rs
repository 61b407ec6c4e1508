//! The benchmark's poll, which can wait for less than a millisecond.

use std::io::{self, ErrorKind};

use kvstore_core::time::Duration;
use mio::event::Event;
use mio::{Events, Poll, Registry, Token};

/// The timer's poll token. It cannot collide with a client's tokens, which are counted from 0.
const TIMER: Token = Token(usize::MAX);
const EVENTS: usize = 1024;

/// A poll with an additional timer on Linux, because epoll's timeout has only millisecond
/// resolution. Other systems use kqueue, whose timeout is precise.
pub(super) struct SocketPoll {
    poll: Poll,
    events: Events,
    #[cfg(target_os = "linux")]
    timer: timer::Timer,
}

impl SocketPoll {
    pub(super) fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        Ok(Self {
            #[cfg(target_os = "linux")]
            timer: timer::Timer::new(poll.registry(), TIMER)?,
            poll,
            events: Events::with_capacity(EVENTS),
        })
    }

    pub(super) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// Waits until a socket has an event, or until the earlier of `timeout` and `exactly` has
    /// elapsed. `timeout` has millisecond resolution, while `exactly` uses a timer with microsecond
    /// resolution. Returns the events of the sockets.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        exactly: Option<Duration>,
    ) -> io::Result<impl Iterator<Item = &Event>> {
        let timeout = match exactly {
            #[cfg(target_os = "linux")]
            Some(exactly) if !exactly.is_zero() => {
                // The poll rounds its timeout up to whole milliseconds, so the precise timer is
                // needed even if `timeout` is slightly shorter than `exactly`.
                if exactly < timeout + Duration::from_millis(1) {
                    self.timer.set(exactly)?;
                }
                timeout
            }
            Some(exactly) => exactly.min(timeout),
            None => timeout,
        };
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => self.events.clear(),
            Err(error) => return Err(error),
        }
        Ok(self.events.iter().filter(|event| event.token() != TIMER))
    }
}

#[cfg(target_os = "linux")]
mod timer {
    use std::io;
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::time::Duration;

    use mio::unix::SourceFd;
    use mio::{Interest, Registry, Token};
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };

    pub(super) struct Timer(OwnedFd);

    impl Timer {
        pub(super) fn new(registry: &Registry, token: Token) -> io::Result<Self> {
            let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
            let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
            registry.register(&mut SourceFd(&timer.as_raw_fd()), token, Interest::READABLE)?;
            Ok(Self(timer))
        }

        /// Arms the timer. It never has to be read, because the poll is edge-triggered and
        /// re-arming clears an earlier expiry.
        pub(super) fn set(&self, after: Duration) -> io::Result<()> {
            let it_value = Timespec::try_from(after).map_err(io::Error::other)?;
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
            Ok(())
        }
    }
}
