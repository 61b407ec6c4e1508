//! Attacks over HTTP: a flood of requests, and connections that never finish a request.

use std::io::{BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_local_cluster::TIMEOUT;

use super::Target;
use crate::http::{exchange, read_response};
use crate::raw::Raw;

const SCRAPE: &[u8] = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";

#[test]
fn scrape_flood_and_idle_http_connections_are_harmless() -> Result<()> {
    let target = Target::new()?;
    target.withstands(|| {
        let mut idle = Vec::new();
        for _ in 0..100 {
            let mut raw = Raw::connect(target.port())?;
            raw.send(b"GET /live")?;
            idle.push(raw);
        }
        let stream = TcpStream::connect(("127.0.0.1", target.port()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let mut writer = stream.try_clone()?;
        let mut reader = BufReader::new(stream);
        let began = Instant::now();
        for scrape in 1..=3_000_u32 {
            writer.write_all(SCRAPE)?;
            ensure!(read_response(&mut reader)?.len() > 1_000);
            let ahead = (Duration::from_millis(1) * scrape).saturating_sub(began.elapsed());
            std::thread::sleep(ahead); // the pace of the load
        }
        let (used, limit) = target.resource("http_connections")?;
        ensure!(used <= limit && limit == 64, "{used} of {limit} connections over HTTP");
        Ok(())
    })?;
    let response = exchange(target.port(), "GET /metrics HTTP/1.1\r\nHost: evil.example\r\n\r\n")?;
    ensure!(response.starts_with("HTTP/1.1 403 ") && !response.contains("kvstore_"), "{response}");
    Ok(())
}
