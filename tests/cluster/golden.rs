//! Checks this build against the files that each release wrote. `tests/golden/README.md` describes
//! them.

use std::fs;
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use kvstore::client::unstable::Admin;
use kvstore::client::{Error, StoreError};
use kvstore::replica::whole_state;
use kvstore_core::wire::frame::{self, Frame, FrameKind};
use kvstore_core::wire::{MAX_PEER_FRAME_BYTES, Reader, Writer};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::{
    FollowStage, FollowStep, Operation, Request, Response, ResponseBody,
};
use kvstore_protocol::hello::{
    ClientHello, Confirmation, DialBack, PeerHello, Proof, Reject, ServerHello,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_protocol::survey::{SurveyRequest, SurveyResponse};
use kvstore_storage::{FileDisk, inspect};
use kvstore_store::SessionLimits;
use serde_json::Value;
use testkit::setup::{bootstrapped, client_of, kv, prepared_with, program, run};

use crate::raw::Raw;

/// Runs `check` on the folder of each release.
fn for_each_release(check: impl Fn(&Path) -> Result<()>) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let paths =
        fs::read_dir(root)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<PathBuf>>>()?;
    ensure!(paths.iter().any(|path| path.ends_with("0.1.0")), "the first release is missing");
    let releases = paths.iter().filter(|path| path.is_dir() && **path != live_move());
    for release in releases {
        check(release).with_context(|| release.display().to_string())?;
    }
    Ok(())
}

/// Returns the folder with the data directories that a live move from etcd has filled.
fn live_move() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/live-move")
}

/// Starts a node on the data directory that `fill` creates.
fn started(fill: impl FnOnce(&Cluster) -> Result<()>) -> Result<Cluster> {
    let mut cluster = prepared_with(1, &["--join"])?;
    fill(&cluster)?;
    cluster.start(0)?;
    cluster.wait_until_whole()?;
    Ok(cluster)
}

fn started_on_a_copy(directory: &Path) -> Result<Cluster> {
    started(|cluster| {
        fs::create_dir_all(cluster.data(0))?;
        for file in fs::read_dir(directory)? {
            let file = file?;
            // Unlike `fs::copy`, this also gives a writable file if the checkout is read-only.
            fs::write(cluster.data(0).join(file.file_name()), fs::read(file.path())?)?;
        }
        Ok(())
    })
}

/// Splits a file at its `$ ARGUMENTS` lines, and returns the arguments with the lines that follow
/// them.
fn commands(text: &str) -> Vec<(&str, &str)> {
    let text = text.strip_prefix("$ ").expect("the file starts with a command");
    text.split("\n$ ").map(|part| part.split_once('\n').expect("a command has output")).collect()
}

/// Runs the commands in `transcript`. The output may have more JSON fields than were recorded.
fn assert_transcript(cluster: &Cluster, transcript: &Path) -> Result<()> {
    let objects =
        |text: &str| text.lines().map(serde_json::from_str::<Value>).collect::<Result<Value, _>>();
    for (arguments, recorded) in commands(&fs::read_to_string(transcript)?) {
        let script =
            format!("exec \"$0\" --port {} --timeout-ms 20000 --json {arguments}", cluster.port(0));
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(program().with_file_name("kv_client"));
        let output = run(shell, b"")?;
        let recorded = objects(recorded)?;
        let mut printed = objects(output.text())?;
        remove_new_fields(&mut printed, &recorded);
        assert_eq!(printed, recorded, "{}: {arguments}: {}", transcript.display(), output.stderr);
    }
    Ok(())
}

/// Removes the fields that `recorded` lacks, at every level.
fn remove_new_fields(printed: &mut Value, recorded: &Value) {
    match printed {
        Value::Object(fields) => fields.retain(|name, field| {
            recorded.get(name).inspect(|recorded| remove_new_fields(field, recorded)).is_some()
        }),
        Value::Array(items) => {
            (0..).zip(items).for_each(|(at, item)| remove_new_fields(item, &recorded[at]))
        }
        _ => {}
    }
}

/// One frame of a `.frames` file.
struct Recorded<'a> {
    /// Whether the side that opened the connection sent the frame.
    is_from_dialler: bool,
    bytes: Vec<u8>,
    frame: Frame,
    /// The decoded message, in the format of `Debug`.
    message: &'a str,
}

fn recorded_frames(text: &str) -> Result<Vec<Recorded<'_>>> {
    let mut lines = text.lines().filter(|line| !line.starts_with('$'));
    let mut frames = Vec::new();
    while let Some(line) = lines.next() {
        let (direction, hex) = line.split_once(' ').context("no direction")?;
        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16));
        let bytes = bytes.collect::<Result<Vec<u8>, _>>()?;
        let frame = frame::cut(&mut BytesMut::from(&bytes[..]), MAX_PEER_FRAME_BYTES)?;
        let frame = frame.context("an incomplete frame")?;
        let message = lines.next().context("a frame without its message")?.trim_start();
        frames.push(Recorded { is_from_dialler: direction == ">", bytes, frame, message });
    }
    ensure!(!frames.is_empty(), "no frames");
    Ok(frames)
}

/// Decodes a frame. Returns its message in the format of `Debug`, and the payload that this build
/// would send.
fn decode_and_encode(frame: &Frame) -> Result<(String, Writer)> {
    let mut out = Writer::new();
    macro_rules! describe {
        ($decoded:expr) => {{
            let message = $decoded;
            message.encode(&mut out);
            format!("{message:?}")
        }};
    }
    let payload = frame.payload.clone();
    let reader = &mut Reader::new(frame.payload.clone());
    let message = match frame.kind {
        FrameKind::ClientHello => format!("{:?}", ClientHello::decode(reader)?),
        FrameKind::ServerHello => describe!(ServerHello::decode(reader)?),
        FrameKind::Request => {
            describe!(Request::decode(payload).map_err(|rejected| rejected.error)?)
        }
        FrameKind::Response => describe!(Response::decode(payload)?),
        FrameKind::PeerHello => describe!(PeerHello::decode(reader)?),
        FrameKind::Proof => describe!(Proof::decode(reader)?),
        FrameKind::DialBack => describe!(DialBack::decode(reader)?),
        FrameKind::Confirmation => describe!(Confirmation::decode(reader)?),
        FrameKind::Survey => {
            let message = describe!(SurveyRequest::decode(reader)?);
            // `kv_etcd` appends a line end, which is not part of the message.
            out.put(b"\r\n");
            message
        }
        FrameKind::SurveyResponse => describe!(SurveyResponse::decode(payload)?),
        FrameKind::Reject => describe!(Reject::decode(reader)?),
        FrameKind::Message => match PeerMessage::decode(payload)? {
            PeerMessage::Raft(message) => describe!(message),
            message => describe!(message),
        },
    };
    Ok((message, out))
}

/// Whether a node sends this response at times of its own choosing.
fn is_unrequested(response: &Response) -> bool {
    matches!(response.body, ResponseBody::WatchProgress { .. })
}

/// Reads the next response, and compares it with the one that the release sent.
fn assert_response(node: &mut Raw, recorded: &Response) -> Result<()> {
    let mut response = node.response()?;
    while is_unrequested(&response) {
        response = node.response()?;
    }
    assert_eq!((response.id, response.revision), (recorded.id, recorded.revision), "{response:?}");
    match recorded.body {
        // These report times, addresses or the machine's capacity.
        ResponseBody::Status(_)
        | ResponseBody::Members(_)
        | ResponseBody::History(..)
        | ResponseBody::Lease(_) => {
            assert_eq!(discriminant(&response.body), discriminant(&recorded.body), "{response:?}");
        }
        _ => assert_eq!(response.body, recorded.body),
    }
    Ok(())
}

#[test]
fn data_directory_of_each_release_keeps_its_keys_leases_history_and_sessions() -> Result<()> {
    for_each_release(|release| {
        let cluster = started_on_a_copy(&release.join("directory"))?;
        assert_transcript(&cluster, &release.join("keys.txt"))?;
        assert_transcript(&cluster, &release.join("history.txt"))
    })
}

#[test]
fn backup_of_each_release_restores_its_keys_and_leases() -> Result<()> {
    for_each_release(|release| {
        let cluster = started(|cluster| {
            let mut restore = Command::new(program());
            restore
                .arg("restore")
                .arg(release.join("backup"))
                .arg("--data-dir")
                .arg(cluster.data(0));
            restore.args(["--id", "1", "--port", &cluster.port(0).to_string()]);
            // By default, the first revision would depend on the date.
            restore.args(["--revision", "1000000"]);
            let output = run(restore, b"")?;
            ensure!(output.status == 0, "{output:?}");
            Ok(())
        })?;
        assert_transcript(&cluster, &release.join("keys.txt"))
    })
}

#[test]
fn frames_of_each_release_decode_to_their_messages_and_encode_back() -> Result<()> {
    for_each_release(|release| {
        let mut differences = Vec::new();
        for file in ["client.frames", "peer.frames"] {
            for recorded in recorded_frames(&fs::read_to_string(release.join(file))?)? {
                let (message, encoded) = decode_and_encode(&recorded.frame).context(file)?;
                if message != recorded.message {
                    differences.push(format!(
                        "{file}\nrecorded: {}\n decoded: {message}",
                        recorded.message
                    ));
                }
                let encoded = encoded.as_slice();
                let payload = &recorded.frame.payload[..];
                // A later release may append fields to a server hello.
                let is_extended =
                    recorded.frame.kind == FrameKind::ServerHello && encoded.starts_with(payload);
                ensure!(
                    encoded == payload || is_extended,
                    "{file}: {message} is now encoded differently"
                );
            }
        }
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    })
}

#[test]
fn client_of_each_release_gets_the_responses_that_its_own_node_sent() -> Result<()> {
    for_each_release(|release| {
        let cluster = started_on_a_copy(&release.join("directory"))?;
        for (_, connection) in commands(&fs::read_to_string(release.join("client.frames"))?) {
            let mut node = Raw::connect(cluster.port(0))?;
            for Recorded { is_from_dialler, bytes, frame, .. } in recorded_frames(connection)? {
                if is_from_dialler {
                    node.send(&bytes)?;
                } else if frame.kind != FrameKind::Response {
                    assert_eq!(node.next()?.map(|frame| frame.kind), Some(frame.kind));
                } else if let recorded = Response::decode(frame.payload)?
                    && !is_unrequested(&recorded)
                {
                    assert_response(&mut node, &recorded)?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn directory_of_a_completed_live_move_keeps_its_data_and_accepts_writes() -> Result<()> {
    for directory in ["in-log", "in-snapshot"] {
        let cluster = started_on_a_copy(&live_move().join(directory))?;
        assert_transcript(&cluster, &live_move().join("keys.txt"))?;
        assert_eq!(client_of(&cluster, &[0], TIMEOUT)?.put("key", "value")?.revision.0, 9);
    }
    Ok(())
}

/// Otherwise, a member that replays the log would be quarantined by members that have loaded a
/// snapshot.
#[test]
fn log_of_a_live_move_replays_to_the_digest_that_the_old_build_saved() -> Result<()> {
    let digest = |directory| -> Result<u64> {
        let found = inspect(&mut FileDisk::read_only(&live_move().join(directory))?)
            .recovered
            .context("no data")?;
        let (_, state) = whole_state(found.snapshot, found.entries, SessionLimits::STANDARD)?
            .context("no state")?;
        Ok(state.digest())
    };
    assert_eq!(digest("in-log")?, digest("in-snapshot")?);
    Ok(())
}

#[test]
fn directory_of_an_unfinished_live_move_serves_no_keys_and_says_why() -> Result<()> {
    let cluster = started_on_a_copy(&live_move().join("unfinished"))?;
    for command in ["put key value", "get colour", "get colour --stale", "scan", "lease list"] {
        let output = kv(&cluster, 0, command)?;
        ensure!(output.status != 0 && output.stderr.contains("unfinished live move"), "{output:?}");
    }
    Ok(())
}

#[test]
fn old_gateway_cannot_begin_a_live_move() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = client_of(&cluster, &[0], TIMEOUT)?;
    let step = FollowStep::Claim {
        source: 1,
        addresses: Vec::new(),
        unless_after: FollowStage::Following,
    };
    assert_eq!(
        client.write(Operation::Follow { owner: 1, step }).err(),
        Some(Error::Store(StoreError::OutOfStep))
    );
    client.put("key", "value")?;
    Ok(())
}

#[test]
fn root_password_stops_the_start_while_the_cluster_has_version_0_1() -> Result<()> {
    let mut cluster = started_on_a_copy(&live_move().with_file_name("0.1.0").join("directory"))?;
    cluster.signal(0, rustix::process::Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, "secret")?;
    let mut command = cluster.command(0);
    command.arg("--root-password-file").arg(file.path());
    let output = run(command, b"")?;
    ensure!(output.stderr.contains("a root password needs cluster version 0.2"), "{output:?}");
    Ok(())
}
