//! `kvstore demo --view`: the playground, in which a browser controls a cluster of real processes.
//!
//! The page sends [`Action`]s through [`http`], and receives a snapshot of the [`Stage`] about 30
//! times a second. The main thread owns all state, and the other threads only read and write
//! sockets. The scripted scenes and the history of past states exist only in the page's JavaScript.

mod action;
mod connection;
mod downloader;
mod http;
mod network;
mod reports;
mod requests;
mod stage;

use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use kvstore_local_cluster::free_ports;
use kvstore_process::stdin;

use self::action::Action;
use self::stage::Stage;
use crate::DefaultTiming;

/// The allowed values of `--slow`. With a lower one, [`TICK`] would be a large part of a heartbeat
/// interval. With a higher one, the nodes would reject the resulting timeouts.
pub(super) const SLOW_FACTORS: RangeInclusive<i64> = 5..=200;
/// How often the messages between the nodes move.
const TICK: Duration = Duration::from_millis(10);
/// The shortest time between two snapshots of the playground's state that are sent to the page.
const SNAPSHOT_PERIOD: Duration = Duration::from_millis(30);

/// A request from another thread to the main thread.
enum Command {
    /// Performs an action. Sends back the number of the current cluster, which rises with each
    /// reset, or the reason for a failure.
    Act(Action, Sender<Result<u64>>),
    /// Sends snapshots to a new viewer.
    Watch(SyncSender<String>),
    Quit,
}

/// A page that receives snapshots.
struct Viewer {
    snapshots: SyncSender<String>,
    /// The number of the first event in `Reports` that this page has not received.
    next_report: u64,
}

/// Runs the playground until the user types `quit` or a signal ends the process. It serves its page
/// on `port`, or on a free port if that is `None`.
pub(super) fn play(
    port: Option<u16>,
    slow: u32,
    timing: DefaultTiming,
    view_html: &str,
) -> Result<()> {
    let free = free_ports(1)?;
    let port = port.unwrap_or(free[0].number());
    // Listen first, so that no node takes the port.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| anyhow!("cannot listen on port {port}: {error}; choose another --port"))?;
    let address = listener.local_addr()?;
    let mut stage = Stage::start(1, 3, slow, timing)?;
    say!("open http://{address}/ in a browser")?;
    say!("to stop the nodes and remove their data, press Ctrl-C or type quit")?;

    let (sender, commands) = mpsc::channel();
    let quit = sender.clone();
    let page = http::page(view_html);
    thread::spawn(move || http::serve(&listener, &page, &sender));
    thread::spawn(move || {
        // The end of the input does not quit, because an IDE, `nohup` or a container may give none.
        let mut lines = BufReader::new(stdin()).lines().map_while(Result::ok);
        lines.any(|line| line.trim() == "quit").then(|| quit.send(Command::Quit))
    });

    let mut viewers = Vec::new();
    let mut published_at = Instant::now();
    loop {
        match commands.recv_timeout(TICK) {
            Ok(Command::Act(action, result)) => {
                // Sending fails only if the request's thread has ended.
                _ = result.send(stage.act(action).map(|()| stage.number()));
            }
            Ok(Command::Watch(snapshots)) => viewers.push(Viewer { snapshots, next_report: 0 }),
            Ok(Command::Quit) => return Ok(()),
            Err(_) => {}
        }
        stage.tick()?;
        if published_at.elapsed() >= SNAPSHOT_PERIOD {
            published_at = Instant::now();
            // A page that has fallen behind is disconnected. It then reconnects by itself.
            viewers.retain_mut(|viewer| {
                let snapshot = stage.snapshot(&mut viewer.next_report);
                viewer.snapshots.try_send(snapshot.to_string()).is_ok()
            });
        }
    }
}
