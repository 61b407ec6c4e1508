//! Tests the flags that limit the history, the log files and the JSON calls, with etcd as the
//! control.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};
use kv_gateway::api::RangeRequest;
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::eventually;

use crate::harness::{KV_ETCD, Member};

/// Returns a member of etcd and one of `kv_etcd` that both have `options`, and starts neither.
fn both_with(options: &[&str]) -> Result<[Member; 2]> {
    kvstore_testkit::require_etcd();
    let mut members = [Member::new("etcd")?, Member::new("kv_etcd")?];
    for (member, program) in members.iter_mut().zip(["etcd", KV_ETCD]) {
        member.add_options(options).program = program.into();
    }
    Ok(members)
}

#[test]
fn compaction_by_revision_keeps_that_many_revisions_after_five_minutes() -> Result<()> {
    let period = Duration::from_mins(5);
    let began = Instant::now();
    let mut members =
        both_with(&["--auto-compaction-mode=revision", "--auto-compaction-retention=10"])?;
    for member in &mut members {
        member.start()?;
        while member.put("key", "value")? < 30 {}
    }
    for member in &members {
        let read = |revision| -> Result<_> {
            let range = RangeRequest { key: "key".into(), revision, ..Default::default() };
            Ok(member.client()?.call(&range))
        };
        while read(19)?.is_ok() {
            ensure!(began.elapsed() < 3 * period, "{} does not compact", member.name);
            thread::sleep(Duration::from_secs(2));
        }
        assert!(began.elapsed() >= period, "{} compacts early", member.name);
        assert!(read(19)?.unwrap_err().message.contains("compacted") && read(20)?.is_ok());
    }
    Ok(())
}

#[test]
fn full_log_file_is_renamed_and_the_oldest_are_deleted() -> Result<()> {
    for limit in [r#""maxbackups":1"#, r#""maxage":30"#] {
        let limits = format!(r#"--log-rotation-config-json={{"maxsize":1,{limit}}}"#);
        for mut member in both_with(&["--enable-log-rotation", &limits])? {
            let logs = member.directory.path().join("logs");
            fs::create_dir(&logs)?;
            fs::write(logs.join("m.log"), vec![b'\n'; (1 << 20) - 10])?;
            fs::write(logs.join("m-unrelated.log"), "")?;
            let oldest = logs.join("m-2020-01-31T23-59-59.999.log");
            fs::write(&oldest, "")?;
            member.add_options(&[&format!("--log-outputs=stderr,{}/m.log", logs.display())]);
            member.start()?;
            eventually("the oldest file is deleted", || (!oldest.exists()).then_some(()))?;
            assert!(fs::metadata(logs.join("m.log"))?.len() < 1 << 19, "{}", member.name);
            assert_eq!(fs::read_dir(&logs)?.count(), 3, "{}", member.name);
        }
    }
    Ok(())
}

#[test]
fn json_calls_of_several_loops_all_get_the_only_stream() -> Result<()> {
    let mut members = both_with(&["--max-concurrent-streams=1"])?;
    members[1].add_options(&["--gateway-loops=3"]);
    for member in &mut members {
        member.start()?;
        let send = |_| -> Result<_> {
            let mut stream = TcpStream::connect(("127.0.0.1", member.client_port.number()))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let head = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n";
            write!(stream, "{head}Content-Length: 14\r\n\r\n")?;
            Ok(stream)
        };
        // The first call holds the stream until its body arrives, so the others have to be woken.
        let mut streams = (0..30).map(send).collect::<Result<Vec<_>>>()?;
        streams.iter_mut().rev().try_for_each(|it| it.write_all(br#"{"key":"YQ=="}"#))?;
        for mut stream in streams {
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            assert!(response.starts_with("HTTP/1.1 200"), "{}: {response}", member.name);
        }
    }
    Ok(())
}
