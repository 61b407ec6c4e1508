//! The benchmark's poll, which can wait for less than a millisecond.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

use kvstore_core::time::Duration;
use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token};
use rustix::fd::OwnedFd;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// The timer's poll token. It cannot collide with a client's tokens, which are counted from 0.
const TIMER: Token = Token(usize::MAX);
const EVENTS: usize = 1024;
/// The resolution of the poll's timeout.
const POLL_GRAIN: Duration = Duration::from_millis(1);

/// A poll with an additional timer, because the poll's timeout has only millisecond resolution.
pub(super) struct SocketPoll {
    poll: Poll,
    events: Events,
    timer: OwnedFd,
}

impl SocketPoll {
    pub(super) fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        Ok(Self { poll, events: Events::with_capacity(EVENTS), timer })
    }

    pub(super) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// Waits until a socket has an event, or until the earlier of `timeout` and `exactly` has elapsed.
    /// `timeout` has millisecond resolution, while `exactly` uses a timer with microsecond resolution. Returns the events of the sockets.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        exactly: Option<Duration>,
    ) -> io::Result<impl Iterator<Item = &Event>> {
        let mut timeout = timeout;
        match exactly {
            Some(Duration::ZERO) => timeout = Duration::ZERO,
            // The poll rounds its timeout up to whole milliseconds, so the precise timer is needed even if
            // `timeout` is slightly shorter than `exactly`.
            Some(exactly) if exactly < timeout + POLL_GRAIN => self.set_timer(exactly)?,
            _ => {}
        }
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => self.events.clear(),
            Err(error) => return Err(error),
        }
        Ok(self.events.iter().filter(|event| event.token() != TIMER))
    }

    /// Arms the timer. It never has to be read, because the poll is edge-triggered and re-arming clears an
    /// earlier expiry.
    fn set_timer(&self, after: Duration) -> io::Result<()> {
        let tv_sec = i64::try_from(after.as_secs()).unwrap_or(i64::MAX);
        let once = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec { tv_sec, tv_nsec: i64::from(after.subsec_nanos()) },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }
}
