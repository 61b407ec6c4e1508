//! Checks this build against the files that each release wrote. `tests/golden/README.md` describes
//! them.

use std::fs;
use std::mem::discriminant;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use kvstore_core::wire::frame::{self, Frame, FrameKind};
use kvstore_core::wire::{MAX_PEER_FRAME_BYTES, Reader, Writer};
use kvstore_local_cluster::Cluster;
use kvstore_protocol::client::{Request, Response, ResponseBody};
use kvstore_protocol::hello::{
    ClientHello, Confirmation, DialBack, PeerHello, Proof, Reject, ServerHello,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_protocol::survey::{SurveyRequest, SurveyResponse};
use testkit::golden::{assert_rejected, assert_transcript, commands, copy_directory, golden};
use testkit::setup::{kv, prepared_with, program, run};

use crate::raw::Raw;

/// The releases whose data directories this build starts on.
const RELEASES: [&str; 1] = ["0.2.0"];

/// Runs `check` on the folder of each release.
fn for_each_release(check: impl Fn(&Path) -> Result<()>) -> Result<()> {
    RELEASES.into_iter().try_for_each(|release| check(&golden(release)).context(release))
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
    started(|cluster| copy_directory(directory, &cluster.data(0)))
}

/// Starts a node that is restored from `file`.
fn restored_from(file: &Path) -> Result<Cluster> {
    started(|cluster| {
        let mut restore = Command::new(program());
        restore.arg("restore").arg(file).arg("--data-dir").arg(cluster.data(0));
        restore.args(["--id", "1", "--port", &cluster.port(0).to_string()]);
        // By default, the first revision would depend on the date.
        restore.args(["--revision", "1000000"]);
        let output = run(restore, b"")?;
        ensure!(output.status == 0, "{output:?}");
        Ok(())
    })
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
        // These report times, addresses, or the machine's capacity and speed.
        ResponseBody::Status(_)
        | ResponseBody::Warnings(_)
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
        assert_transcript(&restored_from(&release.join("backup"))?, &release.join("keys.txt"))
    })
}

#[test]
fn frames_of_each_release_decode_to_their_messages_and_encode_back() -> Result<()> {
    // The frames of 0.3.0 are only those that it has added.
    RELEASES.into_iter().chain(["0.3.0"]).try_for_each(|name| {
        let release = golden(name);
        let mut differences = Vec::new();
        for file in ["client.frames", "peer.frames"] {
            for recorded in recorded_frames(&fs::read_to_string(release.join(file))?)? {
                let file = format!("{name}/{file}");
                let (message, encoded) =
                    decode_and_encode(&recorded.frame).context(file.clone())?;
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
fn directory_of_cluster_version_0_3_keeps_its_priorities_and_its_data() -> Result<()> {
    let cluster = started_on_a_copy(&golden("0.3.0/directory"))?;
    assert_transcript(&cluster, &golden("0.2.0/keys.txt"))?;
    let list = kv(&cluster, 0, "--json --user root:secret member list")?.json();
    let priorities = [0, 1].map(|member| list["members"][member]["priority"].as_u64());
    assert_eq!((priorities, list["level"].as_str()), ([Some(7), Some(0)], Some("0.3")));
    Ok(())
}

/// Such a backup has the format of the snapshot files that a node still writes.
#[test]
fn backup_of_release_0_1_restores_its_keys_and_leases() -> Result<()> {
    assert_transcript(&restored_from(&golden("0.1.0/backup"))?, &golden("0.1.0/keys.txt"))
}

/// Loading the snapshot checks that this build computes the digest that the old one saved.
#[test]
fn directory_with_a_completed_live_move_in_its_snapshot_keeps_its_data() -> Result<()> {
    let cluster = started_on_a_copy(&golden("live-move/in-snapshot"))?;
    assert_transcript(&cluster, &golden("live-move/keys.txt"))?;
    ensure!(cluster.status(0)?.move_record.is_some());
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    Ok(())
}

/// `tests/slow/faults/upgrades.rs` follows the steps in the error.
#[test]
fn directory_that_needs_release_0_1_is_rejected_and_left_unchanged() -> Result<()> {
    for name in ["0.1.0/directory", "live-move/in-log", "live-move/unfinished"] {
        let cluster = prepared_with(1, &["--join"])?;
        copy_directory(&golden(name), &cluster.data(0))?;
        // A start that goes on would delete this unfinished file.
        fs::write(cluster.data(0).join("snapshot.tmp"), "unfinished")?;
        assert_rejected(&cluster, 0, "still needs the formats of kvstore 0.1").context(name)?;
    }
    Ok(())
}
