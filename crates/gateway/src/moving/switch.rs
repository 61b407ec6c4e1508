//! `move switch`: stops etcd's writes, applies the last of them, stops etcd, and puts the cluster in charge.
//!
//! The *fence* is etcd's `CORRUPT` alarm, under which every member rejects all writes, even after a restart. etcd
//! obeys only the type of alarm that it got last, so a `NOSPACE` alarm comes first: a real one then changes nothing.
//!
//! Two rules keep the stores from both accepting writes, whenever a switch is killed and however many run:
//!
//! 1. The cluster enters `Sealed` only while a fence of its owner is up and all writes have been applied. It accepts
//!    writes only after `Sealed`.
//! 2. A fence that may belong to a seal is removed only if it was listed before the cluster went back to `Switching`.
//!    Each fence has a member id of its own, so a slow undo cannot remove the fence of a later switch.
//!
//! The upper half of that id is from the cluster's id. To a cluster, the fence of another is a real alarm: it never
//! removes it, and is never sealed beside it.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, value_parser};
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Error, Revision, StoreError};
use kvstore_core::wire::client::{FollowStage, FollowStep};
use kvstore_support::terminal::{chain_with_hint, print_error};
use rustix::process::{Pid, Signal, kill_process_group};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::addresses::{Addresses, accepts, check_observable, check_refused};
use super::check::CheckFlags;
use super::follower::{Follower, READ_TIMEOUT};
use super::readiness::check_standbys;
use super::source::Source;
use super::{ProgressBar, Stores, say};
use crate::api::{AlarmAction, AlarmMember, AlarmType, Code, LeaseRevokeRequest, Status};
use crate::grpc_client::address_of;
use crate::service::cluster::short_id;

/// How long a call to etcd is retried while its clients wait. It covers an election.
const FENCED_TIMEOUT: Duration = Duration::from_secs(6);
/// With at most this many leases, every TTL is read again behind the fence. An id can be granted twice.
const FEW_LEASES: usize = 256;
/// etcd's default interval of progress notifications. An idle watch resumes at the revision of its last one.
const ENOUGH_HISTORY: Duration = Duration::from_mins(10);
/// The interval at which the command and etcd's addresses are checked.
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// How long the standby gateways get to listen before they are reported as missing.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(20);

/// If catching up takes less than this, the cluster is close enough for the fence.
const SMALL_LAG: Duration = Duration::from_millis(200);
/// The most rounds of catching up before the fence.
const MAX_ROUNDS: usize = 10;
/// The message after an undo.
const UNDONE: &str = "The switch is undone, and etcd accepts writes. Start any member that has left its public \
                      address, and start `move follow` again.";

/// The options of `move switch`.
#[derive(Debug, Args)]
pub struct SwitchFlags {
    /// The shell command that stops all of etcd's members, and keeps them from starting again. Use SIGKILL
    #[arg(long, value_name = "COMMAND", required_unless_present = "undo")]
    stop_etcd: Option<String>,
    /// How long the command may take before the switch is undone [default: 5, or 60 with --private]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u32).range(1..))]
    stop_timeout: Option<u32>,
    /// The URL on which the command starts each member again, out of its clients' reach. Needed if etcd has users
    #[arg(long, value_name = "URL[,...]", value_delimiter = ',')]
    pub(super) private: Vec<String>,
    /// Switch although the cluster has less history than etcd. Idle watches may then end as compacted
    #[arg(long)]
    short_history: bool,
    /// Do not switch, but let etcd accept writes again after a switch that was interrupted
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    checks: CheckFlags,
}

struct Switch<'a> {
    follower: Follower,
    flags: &'a SwitchFlags,
    /// etcd's addresses, except the unchecked and the private ones.
    addresses: Addresses,
    /// The `HOST:PORT` addresses of `--private`.
    private: Vec<String>,
    /// The stage that the cluster is in, or has last been asked to enter.
    stage: FollowStage,
    /// The member id of this switch's fence.
    fence: u64,
    /// Whether an earlier switch was interrupted.
    is_rerun: bool,
}

/// Runs a switch, or continues one that was interrupted. After a failure, it undoes the switch if it can.
pub(super) fn run(stores: Stores, flags: &SwitchFlags) -> Result<()> {
    let mut follower = Follower::new(stores, true);
    let following = follower.state()?.context("the cluster does not follow etcd. Run `move follow` first")?;
    let private = flags.private.iter().map(|url| address_of(url)).collect::<Result<Vec<_>>>()?;
    match following.stage {
        FollowStage::Copying => bail!("the copy is not complete. Run `move follow` until it has caught up"),
        FollowStage::Ended => {
            ensure!(!flags.undo, "the switch has ended. To go back, follow docs/operating/moving.md");
            say("kvstore is already in charge.");
            let addresses = Addresses::from_stored(&following.addresses).without(&flags.checks.unchecked);
            return wait_for_gateways(&addresses, &private);
        }
        FollowStage::Following if !flags.undo => {
            check_history(&mut follower, flags)?;
            // This precedes the claim, so that `move follow` keeps running if it fails.
            check_ready(&mut follower, &private, &flags.checks)?;
        }
        _ => {}
    }
    let addresses =
        follower.claim(Some(&following), following.stage, &private)?.without(&flags.checks.unchecked);
    // The earlier owner may have gone back to an earlier stage before the claim.
    let stage = follower.state()?.map_or(FollowStage::Following, |following| following.stage);
    let fence = fence_mark(&follower.cluster)? << 32 | u64::from(rand::random::<u32>());
    let mut switch = Switch {
        follower,
        flags,
        addresses,
        private,
        stage,
        fence,
        is_rerun: stage > FollowStage::Following,
    };
    if flags.undo { switch.undo().map(|()| say(UNDONE)) } else { switch.run() }
}

/// Fails if etcd must not be fenced. Returns the peer addresses that it has checked.
fn check_ready(follower: &mut Follower, private: &[String], flags: &CheckFlags) -> Result<Vec<String>> {
    check_alarms(&follower.cluster, &mut follower.source)?;
    // Behind the fence, etcd no longer checks the permissions of calls that change users.
    ensure!(
        !private.is_empty() || !follower.source.has_authentication()?,
        "etcd has authentication on, so it must not be fenced within its clients' reach. Let --stop-etcd restart it \
         on other ports, and name those with --private"
    );
    let members = follower.source.members()?;
    check_observable(&members, private, &flags.unchecked)?;
    let addresses =
        Addresses::current(&members, private, follower.state()?.as_ref()).without(&flags.unchecked);
    check_standbys(&follower.cluster, &mut follower.source, &addresses.public)?;
    Ok(addresses.peers)
}

/// Fails if etcd's idle watches might be unable to resume on the cluster.
fn check_history(follower: &mut Follower, flags: &SwitchFlags) -> Result<()> {
    follower.read_revisions()?;
    let history = follower.cluster.history()?.value;
    let age = Duration::from_millis(history.age_ms);
    ensure!(
        flags.short_history || history.oldest <= follower.oldest || age >= ENOUGH_HISTORY,
        "the cluster's history begins at revision {}, and etcd's at {}, so idle watches could end as compacted. \
         Keep following until its oldest change is {} s old (now: {} s), or add --short-history",
        history.oldest,
        follower.oldest,
        ENOUGH_HISTORY.as_secs(),
        age.as_secs()
    );
    Ok(())
}

/// Fails if etcd has a `CORRUPT` alarm that is not a fence of `cluster`.
pub(super) fn check_alarms(cluster: &Client, source: &mut Source) -> Result<()> {
    other_alarm(&source.alarm(AlarmAction::Get, &AlarmMember::default())?, fence_mark(cluster)?)
}

fn other_alarm(alarms: &[AlarmMember], mark: u64) -> Result<()> {
    match alarms
        .iter()
        .find(|alarm| alarm.alarm == AlarmType::Corrupt as i32 && alarm.member_id >> 32 != mark)
    {
        Some(alarm) => bail!(
            "etcd's member {:x} has a CORRUPT alarm. If there is such a member, repair it; otherwise, another kvstore \
             cluster is replacing this etcd",
            alarm.member_id
        ),
        None => Ok(()),
    }
}

/// Returns the upper half of the member ids of the fences of `cluster`.
fn fence_mark(cluster: &Client) -> Result<u64> {
    let id = cluster.status()?.value.cluster.map_err(anyhow::Error::msg)?;
    Ok(short_id(id) >> 32)
}

impl Switch<'_> {
    fn run(&mut self) -> Result<()> {
        if let Err(error) = self.replace_etcd() {
            let message = chain_with_hint(&error);
            if self.stage == FollowStage::Following {
                ensure!(
                    error.downcast_ref() == Some(&Error::Store(StoreError::OutOfStep)),
                    "{message}\nStart `move follow` again."
                );
                return Err(error);
            }
            return Err(match self.undo() {
                Ok(()) => anyhow!("{message}\n{UNDONE}"),
                Err(cause) => {
                    anyhow!("{message}\nThe switch could not be undone: {}", chain_with_hint(&cause))
                }
            });
        }
        // This step may take effect even if it fails, so nothing is undone after it.
        self.enter(FollowStage::Ended)
            .context("etcd is fenced and stopped, but kvstore has not confirmed the switch")?;
        say(format_args!("kvstore is in charge from revision {}", self.follower.revision));
        wait_for_gateways(&self.addresses, &self.private)
    }

    fn enter(&mut self, stage: FollowStage) -> Result<()> {
        self.stage = stage;
        self.follower.send(FollowStep::Enter(stage))
    }

    /// Compares all keys while it keeps following, and repeats the checks. Returns the revision of the comparison.
    fn compare(&mut self) -> Result<Revision> {
        let follower = &mut self.follower;
        catch_up(follower)?;
        let (revision, bar) = (follower.revision, ProgressBar::begin("comparing", "keys"));
        let keys = follower.compare(usize::MAX, |follower, pages| {
            bar.show(pages.read_keys, pages.all_keys);
            follower.advance(Duration::ZERO).map(drop)
        });
        drop(bar);
        say(format_args!(
            "both stores have the same {} keys at revision {revision}",
            keys.map_err(explain_compaction)?
        ));
        // The comparison can take minutes, and a switch that continues has not been checked yet.
        let peers = check_ready(follower, &self.private, &self.flags.checks)?;
        ensure!(peers == self.addresses.peers, "etcd's members have changed. Switch again");
        follower.copy_leases()?;
        // etcd's clients wait for whatever is left.
        for _ in 0..MAX_ROUNDS {
            let start = Instant::now();
            catch_up(follower)?;
            if start.elapsed() < SMALL_LAG {
                break;
            }
        }
        Ok(revision)
    }

    /// Returns once the cluster is `Sealed` and etcd has left its public addresses.
    fn replace_etcd(&mut self) -> Result<()> {
        if self.is_rerun {
            say("continuing a switch that was interrupted");
            if self.stage == FollowStage::Sealed && !self.has_majority()? {
                print_error(
                    "kv_gateway: warning: etcd has no majority, so this relies on its alarm having stayed up",
                );
                return self.stop_etcd();
            }
            // An operator may have removed the fence by hand, so the switch starts again.
            self.undo()?;
        }
        self.follower.source.timeout = READ_TIMEOUT;
        // The comparison takes long, so it happens before the fence.
        let compared = self.compare()?;
        // From here on, stopping would leave etcd's clients without a store that accepts writes.
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::default())?;
        }
        self.follower.source.timeout = FENCED_TIMEOUT;
        self.enter(FollowStage::Switching)?;
        if self.flags.private.is_empty() {
            ensure!(!self.follower.source.has_authentication()?, "etcd has authentication on. Add --private");
            self.seal(compared)?;
            self.stop_etcd()
        } else {
            self.stop_etcd()?;
            self.seal(compared)?;
            check_refused(&self.addresses.public).context("etcd has returned to its public addresses")
        }
    }

    /// Returns whether a majority of etcd's members responds. If not, the seal is trusted, unless a member disproves it.
    fn has_majority(&mut self) -> Result<bool> {
        let (source, sealed) = (&mut self.follower.source, self.follower.revision);
        if !source.urls.iter().any(|url| address_of(url).is_ok_and(|address| accepts(&address))) {
            return Ok(false);
        }
        source.timeout = FENCED_TIMEOUT;
        match source.revision() {
            Err(status) if status.code == Code::UNAVAILABLE => {
                ensure!(
                    !source.stale_revision().is_ok_and(|revision| revision > sealed),
                    "etcd has accepted writes after revision {sealed}, so its alarm was disarmed by hand. Start a \
                     majority of its members"
                );
                Ok(false)
            }
            result => Ok(result.map(|_| true)?),
        }
    }

    /// Fences etcd, applies its last changes and leases, and enters `Sealed`.
    fn seal(&mut self, compared: Revision) -> Result<()> {
        let follower = &mut self.follower;
        for alarm in [AlarmType::NoSpace, AlarmType::Corrupt] {
            let alarm = AlarmMember { member_id: self.fence, alarm: alarm as i32 };
            follower.source.alarm(AlarmAction::Activate, &alarm).context("cannot stop etcd's writes")?;
        }
        other_alarm(&follower.source.alarm(AlarmAction::Get, &AlarmMember::default())?, self.fence >> 32)?;
        let last = follower.read_revisions()?;
        say(format_args!("etcd rejects writes after revision {last}"));
        follower.catch_up(last).map_err(explain_compaction)?;
        // A watch that is behind can miss the deletes of the compacted revision.
        ensure!(follower.oldest <= compared, "etcd has compacted revisions that were not compared");
        if follower.known_leases.len() <= FEW_LEASES {
            follower.known_leases.clear();
        }
        let leases = follower.copy_leases()?;
        ensure!(
            leases == follower.cluster.leases()?.value.into_iter().collect(),
            "the stores have different leases"
        );
        // No lease has the id 0, so this write changes nothing even if the fence does not hold.
        let is_fenced = match follower.source.call(&LeaseRevokeRequest { id: 0 }) {
            Err(status) if status.code == Code::UNAVAILABLE => return Err(status.into()),
            result => result.is_err_and(|status| status.code == Code::DATA_LOSS),
        };
        ensure!(
            is_fenced && follower.source.revision()? == last,
            "etcd accepts writes in spite of its alarm"
        );
        self.enter(FollowStage::Sealed)?;
        say("the cluster has all writes and leases");
        Ok(())
    }

    /// Runs the operator's command, and waits for the [evidence](super::addresses) that every member has stopped.
    fn stop_etcd(&self) -> Result<()> {
        let seconds = self.flags.stop_timeout.unwrap_or(if self.flags.private.is_empty() { 5 } else { 60 });
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        let was_stopped = self.is_rerun && self.addresses.check_stopped(&self.private).is_ok();
        let mut command = Command::new("sh");
        command
            .args(["-c", self.flags.stop_etcd.as_deref().context("--stop-etcd is missing")?])
            .stdin(Stdio::null())
            .process_group(0);
        let mut child = command.spawn().context("cannot run --stop-etcd")?;
        let status = loop {
            match child.try_wait()? {
                Some(status) => break status,
                None if Instant::now() < deadline => thread::sleep(POLL_PERIOD),
                None => {
                    // This fails for a command under `sudo`, so the undo does not wait for it.
                    _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
                    bail!("--stop-etcd did not exit within {seconds} s");
                }
            }
        };
        // A command such as `kill` fails when it runs for the second time.
        ensure!(status.success() || was_stopped, "--stop-etcd has failed with {status}");
        retry_until(deadline, || self.addresses.check_stopped(&self.private))
            .with_context(|| format!("--stop-etcd has not stopped etcd within {seconds} s"))?;
        say("etcd has left its public addresses");
        Ok(())
    }

    /// Lets etcd accept writes again.
    fn undo(&mut self) -> Result<()> {
        self.follower.source.timeout = FENCED_TIMEOUT;
        let mut fences = self.follower.source.alarm(AlarmAction::Get, &AlarmMember::default())?;
        let accepts_writes = other_alarm(&fences, self.fence >> 32);
        fences.retain(|alarm| alarm.member_id >> 32 == self.fence >> 32);
        // A `CORRUPT` alarm without a `NOSPACE` alarm would not be obeyed, and would make a later one ineffective.
        fences.sort_by_key(|alarm| alarm.alarm != AlarmType::Corrupt as i32);
        // No seal depends on this switch's fence yet, so it can go even if the cluster is down.
        if self.stage == FollowStage::Switching && fences.iter().all(|alarm| alarm.member_id == self.fence) {
            self.disarm(&std::mem::take(&mut fences))?;
        }
        self.enter(FollowStage::Switching)?;
        self.disarm(&fences)?;
        self.enter(FollowStage::Following).and(accepts_writes)
    }

    fn disarm(&mut self, alarms: &[AlarmMember]) -> Result<(), Status> {
        alarms
            .iter()
            .try_for_each(|alarm| self.follower.source.alarm(AlarmAction::Deactivate, alarm).map(drop))
    }
}

/// Waits until a process listens on each public address, and fails if that may be etcd.
fn wait_for_gateways(addresses: &Addresses, private: &[String]) -> Result<()> {
    retry_until(Instant::now() + GATEWAY_TIMEOUT, || {
        match addresses.public.iter().find(|address| !accepts(address)) {
            Some(address) => bail!("no gateway listens on {address}. Read its log, and start it again"),
            None => Ok(()),
        }
    })?;
    match addresses.peers.iter().find(|address| private.is_empty() && accepts(address)) {
        Some(address) => {
            bail!("etcd has started again on {address}. Stop it now, and disable its supervisor")
        }
        None => Ok(()),
    }
}

/// Repeats `check` until it succeeds, or returns its last error at `deadline`.
fn retry_until(deadline: Instant, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_PERIOD),
            result => return result,
        }
    }
}

fn catch_up(follower: &mut Follower) -> Result<()> {
    follower.read_revisions().and_then(|newest| follower.catch_up(newest)).map_err(explain_compaction)
}

fn explain_compaction(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() == Some(&Status::COMPACTED) {
        true => anyhow!(
            "etcd has compacted revisions that the cluster needs. Run `move follow` until it has caught up"
        ),
        false => error,
    }
}
