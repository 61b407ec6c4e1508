//! The messages between `kv_client` and its watchdog, in the order in which they are first sent.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal};

use crate::lock::group::{Change, Group};
use crate::lock::schedule::Schedule;

const EXITED: u8 = 0;
const STOPPED: u8 = 1;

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

    pub(super) fn send_group(&self, group: Group) -> io::Result<()> {
        (&self.0).write_all(&group.0.as_raw_nonzero().get().to_ne_bytes())
    }

    pub(super) fn receive_group(&self) -> io::Result<Group> {
        let id = Pid::from_raw(i32::from_ne_bytes(self.receive()?));
        Ok(Group(id.ok_or(ErrorKind::InvalidData)?))
    }

    pub(super) fn send_schedule(&self, schedule: Schedule) -> io::Result<()> {
        let times = [schedule.terminate_at, schedule.kill_at].map(|at| at.as_nanos().to_ne_bytes());
        (&self.0).write_all(times.as_flattened())
    }

    pub(super) fn receive_schedule(&self) -> io::Result<Schedule> {
        let time = || self.receive().map(u128::from_ne_bytes).map(Duration::from_nanos_u128);
        Ok(Schedule { terminate_at: time()?, kill_at: time()? })
    }

    pub(super) fn send_change(&self, change: &Change) -> io::Result<()> {
        (&self.0).write_all(&match change {
            Change::Exited(status) => [EXITED, *status],
            Change::Stopped(signal) => [STOPPED, signal.as_raw() as u8],
        })
    }

    pub(super) fn receive_change(&self) -> Option<Change> {
        match self.receive().ok()? {
            [EXITED, status] => Some(Change::Exited(status)),
            [_, signal] => Signal::from_named_raw(signal.into()).map(Change::Stopped),
        }
    }

    fn receive<const BYTES: usize>(&self) -> io::Result<[u8; BYTES]> {
        let mut message = [0; BYTES];
        (&self.0).read_exact(&mut message).map(|()| message)
    }
}
