//! The command `top`.

use std::io::{self, IsTerminal};

use kvstore_client::unstable::Admin;

use super::coordination::is_closed;
use super::{DONE, NO, Runner};
use crate::top::{Sampler, TopArguments};
use crate::{Failure, names};

impl Runner<'_> {
    /// Prints samples of the load. Returns the exit status 1 if a member's report is missing from
    /// the last sample.
    pub(super) fn top(&mut self, flags: &TopArguments) -> Result<u8, Failure> {
        let is_live = io::stdout().is_terminal() && flags.count.is_none();
        let count = flags.count.unwrap_or(if is_live { u64::MAX } else { 1 });
        let members = self.client.cluster_status()?;
        let names = names::of(&members);
        let sampler = Sampler::start(members, self.options)?;
        let mut status = DONE;
        for _ in 0..count {
            let sample = sampler.sample(flags.seconds);
            status = if sample.missing().next().is_some() { NO } else { DONE };
            let printed = self.output.top(&sample, &names, flags, is_live);
            if is_closed(printed.and_then(|()| self.output.flush()))? {
                break;
            }
        }
        Ok(status)
    }
}
