//! `kv_gateway move`: replaces a running etcd, without touching its clients. `docs/operating/moving.md` is the guide.
//!
//! | Module | Purpose |
//! |---|---|
//! | `source` | calls to etcd, with logins and retries |
//! | `addresses` | etcd's addresses, and the evidence that it has stopped |
//! | `check` | the obstacles to a move, and a draft of the access file |
//! | `follower` | copying etcd, and applying its changes and leases |
//! | `switch` | fencing etcd, and putting the cluster in charge |
//! | `standby` | gateways that wait for the switch |
//! | `readiness` | the check that those gateways can take over |
//!
//! The commands keep no state. The cluster's log has it, as a [`FollowStage`], so each can be killed and run again.

mod addresses;
mod check;
mod follower;
mod readiness;
mod source;
pub(crate) mod standby;
mod switch;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Options};
use kvstore_core::wire::client::FollowStage;
use kvstore_support::terminal::{ProgressReporter, chain_with_hint, stdout};

use self::source::Source;
use crate::config::ClusterFlags;
use crate::grpc_client::TlsFiles;

/// The variable from which etcdctl also takes the password.
const PASSWORD_VARIABLE: &str = "ETCDCTL_PASSWORD";
/// The time limit for a call to the cluster, including its failovers.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);

/// The steps of a move.
#[derive(Debug, Subcommand)]
pub enum Move {
    /// Prints what would stop the move, and a draft of the access file. It changes nothing
    Check {
        /// The two stores.
        #[command(flatten)]
        stores: StoreFlags,
        /// The options of this step.
        #[command(flatten)]
        options: check::CheckFlags,
    },
    /// Copies etcd into an empty cluster, and then applies its changes until a switch takes over
    Follow {
        /// The two stores.
        #[command(flatten)]
        stores: StoreFlags,
        /// The options of this step.
        #[command(flatten)]
        options: follower::FollowFlags,
    },
    /// Stops etcd's writes, compares the stores, stops etcd, and puts the cluster in charge
    Switch {
        /// The two stores.
        #[command(flatten)]
        stores: StoreFlags,
        /// The options of this step.
        #[command(flatten)]
        options: switch::SwitchFlags,
    },
}

/// The options that say how to reach both stores.
#[derive(Debug, Args)]
pub struct StoreFlags {
    /// The client URLs of etcd's members. One live member is enough; list more to tolerate failures
    #[arg(long, value_name = "URL[,...]", required = true, value_delimiter = ',')]
    from: Vec<String>,
    /// The CA certificates that verify etcd
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// The client certificate for etcd
    #[arg(long, value_name = "FILE", requires = "cacert")]
    cert: Option<PathBuf>,
    /// The key of --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// A user of etcd with the root role. Without a password, $ETCDCTL_PASSWORD is used
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// The clients of both stores.
pub struct Stores {
    cluster: Client,
    source: Source,
}

impl Move {
    /// Checks the options and reads the certificates, without connecting.
    ///
    /// # Errors
    /// Returns a one-line description of the first option that is wrong.
    pub fn prepare(&self) -> Result<Stores> {
        let (flags, private) = match self {
            Self::Check { stores, .. } | Self::Follow { stores, .. } => (stores, &[][..]),
            Self::Switch { stores, options } => (stores, &options.private[..]),
        };
        let user = flags.user.as_deref().map(name_and_password).transpose()?;
        let (certificate, key) = (flags.cert.clone(), flags.key.clone());
        let tls = flags.cacert.clone().map(|ca| TlsFiles { ca, certificate, key });
        let source = Source::new([&flags.from[..], private].concat(), tls, user)?;
        let (endpoints, tls) = (flags.cluster.endpoints()?, flags.cluster.credential()?);
        let options = Options::new(endpoints).with_timeout(CLUSTER_TIMEOUT).with_tls(tls);
        Ok(Stores { cluster: Client::connect(options)?, source })
    }

    /// Runs the step, and prints its progress.
    ///
    /// # Errors
    /// The error's last line says which store is in charge.
    pub fn run(&self, stores: Stores) -> Result<()> {
        let cluster = stores.cluster.with_timeout(CLUSTER_TIMEOUT / 5);
        let result = match self {
            Self::Check { options, .. } => check::run(stores, options),
            Self::Follow { options, .. } => follower::run(stores, options),
            Self::Switch { options, .. } => switch::run(stores, options),
        };
        result.map_err(|error| anyhow!("{}\n{}", chain_with_hint(&error), store_in_charge(&cluster)))
    }
}

fn name_and_password(user: &str) -> Result<(String, String)> {
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name, password.to_owned()),
        None => {
            (user, std::env::var(PASSWORD_VARIABLE).context("--user has no password: set ETCDCTL_PASSWORD")?)
        }
    };
    ensure!(!name.is_empty(), "--user has no name");
    Ok((name.to_owned(), password))
}

fn store_in_charge(cluster: &Client) -> &'static str {
    match cluster.following().map(|reply| reply.value.map(|following| following.stage)) {
        Ok(None | Some(FollowStage::Copying | FollowStage::Following)) => "etcd is in charge.",
        Ok(Some(FollowStage::Switching)) => {
            "etcd is in charge, but it may reject writes. Start a majority of its members, and run the same \
             `move switch` again."
        }
        Ok(Some(FollowStage::Sealed)) => {
            "Neither store accepts writes, and both have all of them. To finish, run `move switch` again. To undo, \
             start a majority of etcd's members and add --undo."
        }
        Ok(Some(FollowStage::Ended)) => "kvstore is in charge. Do not start etcd on its old data.",
        Err(_) => {
            "kvstore does not respond, so the stage of the move is unknown. If a switch has begun, run it again when \
             kvstore is back. Otherwise, etcd is in charge."
        }
    }
}

/// Prints a line. A closed terminal must not interrupt a switch, so errors are ignored.
fn say(line: impl Display) {
    _ = writeln!(stdout(), "{line}");
}

/// Shows how much of a long activity is done.
struct ProgressBar {
    /// The items that are done, and all items.
    items: Arc<Mutex<(u64, u64)>>,
    _reporter: ProgressReporter,
}

impl ProgressBar {
    fn begin(activity: &'static str, unit: &'static str) -> Self {
        const WIDTH: u64 = 20;
        let items = Arc::new(Mutex::new((0, 0)));
        let shown = Arc::clone(&items);
        let reporter = ProgressReporter::begin("kv_gateway", move || {
            let (done, all): (u64, u64) = *shown.lock().unwrap_or_else(PoisonError::into_inner);
            let bar: String =
                (1..=WIDTH).map(|cell| if cell * all.max(1) <= WIDTH * done { '#' } else { '.' }).collect();
            format!("{activity} [{bar}] {done} of {all} {unit}")
        });
        Self { items, _reporter: reporter }
    }

    fn show(&self, done: u64, all: u64) {
        *self.items.lock().unwrap_or_else(PoisonError::into_inner) = (done, all);
    }
}
