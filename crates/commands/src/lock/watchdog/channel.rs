//! The messages between `kv_client` and its watchdog, in the order in which they are first sent.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal, getppid, kill_process};

use crate::lock::group::{Change, Group};
use crate::lock::job::{Ended, Spared};
use crate::lock::schedule::Schedule;

/// How the command starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::lock) enum Launch {
    Immediate,
    /// Its process is stopped until its group gets SIGCONT.
    Stopped,
    /// It also inherits a [`descriptor`](super::descriptor) that holds the lock.
    StoppedWithDescriptor,
}

/// What `kv_client` asks of the watchdog.
#[derive(Clone, Copy)]
pub(in crate::lock) enum Order {
    /// End the job at these times, unless another order comes first.
    Follow(Schedule),
    /// Name the processes that a signal, which was meant to end the job, may not reach.
    NameDenied,
    /// Report when no process of the job is left or, if the wait `is_brief`, after a second.
    Await { is_brief: bool, spared: Spared },
    /// End the job now.
    End { kill_at: Duration, spared: Spared },
}

/// What the watchdog reports to `kv_client`.
#[derive(Clone, Copy)]
pub(in crate::lock) enum Report {
    Changed(Change),
    /// The response to [`Order::Await`].
    WaitOver,
    /// The job has no process left. This is the last report.
    Ended(Ended),
}

/// One end of a socket pair. The watchdog's end is its standard input. After the command, all
/// messages are so small that a socket never splits them.
pub(super) struct Channel(pub(super) UnixStream);

impl Channel {
    /// Sends the command's arguments and its standard input. If these were the watchdog's own
    /// arguments, a `pkill -f` for the command would also kill the watchdog.
    pub(super) fn send_command(&self, program: &[OsString], stdin: impl AsFd) -> io::Result<()> {
        let arguments = Vec::from_iter(program.iter().map(|word| word.as_bytes())).join(&0);
        let descriptors = [stdin.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let length = arguments.len().to_ne_bytes();
        retry_on_intr(|| {
            sendmsg(&self.0, &[IoSlice::new(&length)], &mut control, SendFlags::empty())
        })?;
        (&self.0).write_all(&arguments)
    }

    pub(super) fn receive_command(&self) -> io::Result<(Vec<OsString>, OwnedFd)> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut length = [0; size_of::<usize>()];
        recvmsg(&self.0, &mut [IoSliceMut::new(&mut length)], &mut control, RecvFlags::empty())?;
        let stdin = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        let stdin = stdin.ok_or(ErrorKind::UnexpectedEof)?;
        fcntl_setfd(&stdin, FdFlags::CLOEXEC)?;
        let mut arguments = vec![0; usize::from_ne_bytes(length)];
        (&self.0).read_exact(&mut arguments)?;
        let words = arguments.split(|byte| *byte == 0);
        Ok((words.map(|word| OsString::from_vec(word.to_vec())).collect(), stdin))
    }

    pub(super) fn send_launch(&self, launch: Launch) -> io::Result<()> {
        (&self.0).write_all(&[launch as u8])
    }

    pub(super) fn receive_launch(&self) -> io::Result<Launch> {
        Ok(match self.receive()? {
            [0] => Launch::Immediate,
            [1] => Launch::Stopped,
            _ => Launch::StoppedWithDescriptor,
        })
    }

    pub(super) fn send_group(&self, group: Group) -> io::Result<()> {
        (&self.0).write_all(&group.0.as_raw_nonzero().get().to_ne_bytes())
    }

    pub(super) fn receive_group(&self) -> io::Result<Group> {
        let id = Pid::from_raw(i32::from_ne_bytes(self.receive()?));
        Ok(Group(id.ok_or(ErrorKind::InvalidData)?))
    }

    pub(super) fn send_order(&self, order: Order) -> io::Result<()> {
        let words = match order {
            Order::Follow(times) => [0, times.terminate_at.as_nanos(), times.kill_at.as_nanos()],
            Order::NameDenied => [1, 0, 0],
            Order::Await { is_brief, spared } => [2, spared as u128, is_brief.into()],
            Order::End { kill_at, spared } => [3, spared as u128, kill_at.as_nanos()],
        };
        (&self.0).write_all(words.map(u128::to_ne_bytes).as_flattened())
    }

    pub(super) fn receive_order(&self) -> io::Result<Order> {
        let word = || self.receive().map(u128::from_ne_bytes);
        let time = Duration::from_nanos_u128;
        let spared = |word| {
            let mut cases = [Spared::Daemons, Spared::Everything].into_iter();
            cases.find(|case| *case as u128 == word).unwrap_or(Spared::Nothing)
        };
        Ok(match [word()?, word()?, word()?] {
            [0, first, last] => {
                Order::Follow(Schedule { terminate_at: time(first), kill_at: time(last) })
            }
            [1, ..] => Order::NameDenied,
            [2, case, brief] => Order::Await { is_brief: brief == 1, spared: spared(case) },
            [_, case, last] => Order::End { kill_at: time(last), spared: spared(case) },
        })
    }

    /// Sends `report`, and announces it to the parent with SIGCHLD.
    pub(super) fn send_report(&self, report: Report) -> io::Result<()> {
        (&self.0).write_all(&match report {
            Report::Changed(Change::Exited(status)) => [0, status],
            Report::Changed(Change::Stopped(signal)) => [1, signal.as_raw() as u8],
            Report::WaitOver => [2, 0],
            Report::Ended(Ended::Already) => [3, 0],
            Report::Ended(Ended::BySignals) => [3, 1],
            Report::Ended(Ended::Late) => [3, 2],
        })?;
        _ = getppid().map(|parent| kill_process(parent, Signal::CHILD));
        Ok(())
    }

    pub(super) fn receive_report(&self) -> Option<Report> {
        Some(match self.receive().ok()? {
            [0, status] => Report::Changed(Change::Exited(status)),
            [1, signal] => Report::Changed(Change::Stopped(Signal::from_named_raw(signal.into())?)),
            [2, _] => Report::WaitOver,
            [_, 0] => Report::Ended(Ended::Already),
            [_, 1] => Report::Ended(Ended::BySignals),
            _ => Report::Ended(Ended::Late),
        })
    }

    /// Waits up to `timeout` until a message has arrived or the channel is closed, and returns
    /// whether that has happened. A signal ends the wait early.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref()) == Ok(1)
    }

    fn receive<const BYTES: usize>(&self) -> io::Result<[u8; BYTES]> {
        let mut message = [0; BYTES];
        (&self.0).read_exact(&mut message).map(|()| message)
    }
}
