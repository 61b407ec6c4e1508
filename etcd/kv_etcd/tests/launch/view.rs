//! Tests the live view on the members' client URLs.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kvstore_local_cluster::TIMEOUT;
use serde_json::Value;

use crate::harness::{Member, new_cluster, running, start_all};
use crate::users::{PASSWORD, add_user, set_root_password};

const LOCAL: &str = "Host: localhost";

/// A connection to a member's client URL, as a browser has it.
struct Browser(BufReader<TcpStream>);

impl Browser {
    fn connect(member: &Member) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", member.client_port.number()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Requests `path` with `headers`, and returns the status.
    fn get(&mut self, path: &str, headers: &[&str]) -> Result<u16> {
        let request = format!("GET {path} HTTP/1.1\r\n{}\r\n\r\n", headers.join("\r\n"));
        self.0.get_mut().write_all(request.as_bytes())?;
        let line = self.line_with("HTTP/1.1 ")?;
        Ok(line[..3].parse()?)
    }

    /// Skips to the next line that contains `marker`, and returns the rest of that line.
    fn line_with(&mut self, marker: &str) -> Result<String> {
        for line in (&mut self.0).lines() {
            if let Some((_, rest)) = line?.split_once(marker) {
                return Ok(rest.to_owned());
            }
        }
        anyhow::bail!("the connection ended before {marker:?}")
    }

    /// Returns the next state in an event stream.
    fn state(&mut self) -> Result<Value> {
        self.line_with("event: state")?;
        Ok(serde_json::from_str::<Value>(&self.line_with("data: ")?)?["state"].take())
    }

    /// Waits until the member closes the connection.
    fn wait_for_end(&mut self) -> Result<()> {
        Ok(self.0.read_to_end(&mut Vec::new()).map(drop)?)
    }
}

fn status(member: &Member, path: &str, headers: &[&str]) -> Result<u16> {
    Browser::connect(member)?.get(path, headers)
}

fn login(name: &str, password: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

#[test]
fn view_shows_names_and_client_addresses_but_no_keys() -> Result<()> {
    let members = running(3)?;
    members[0].put("secret-key", "secret-value")?;
    members[0].get("secret-key")?;
    let mut browser = Browser::connect(&members[0])?;
    assert_eq!(browser.get("/events", &[LOCAL])?, 200);
    let state = browser.state()?;
    assert!(!state.to_string().contains("secret"));
    let listed = state["members"].as_array().context("no members")?;
    for member in &members {
        let entry = listed
            .iter()
            .find(|entry| entry["name"] == member.name.as_str())
            .context("no such name")?;
        assert_eq!(entry["address"], format!("127.0.0.1:{}", member.client_port.number()));
    }
    Ok(())
}

#[test]
fn view_shares_a_connection_with_the_gateways_pages() -> Result<()> {
    let members = running(1)?;
    let mut browser = Browser::connect(&members[0])?;
    assert_eq!(browser.get("/livez", &[LOCAL])?, 200);
    assert_eq!(browser.get("/", &[LOCAL])?, 200);
    browser.line_with("<title>kvstore")?;
    browser.wait_for_end()
}

#[test]
fn view_rejects_foreign_hosts_and_origins() -> Result<()> {
    let mut members = new_cluster(2, |member| {
        member.add_options(&["--host-whitelist", "db.example"]);
        Ok(())
    })?;
    start_all(&mut members)?;
    members[0].get("key")?;
    for (headers, expected) in [
        ([LOCAL, &format!("Origin: {}", members[1].client_url())], 200),
        ([LOCAL, &format!("Origin: {}", members[1].peer_url())], 403),
        ([LOCAL, "Origin: http://evil.example"], 403),
        (["Host: evil.example", "Accept: */*"], 403),
    ] {
        assert_eq!(status(&members[0], "/events", &headers)?, expected, "{headers:?}");
    }
    Ok(())
}

#[test]
fn view_needs_a_login_that_lasts_without_a_leader_and_ends_with_the_password() -> Result<()> {
    let mut members = new_cluster(3, set_root_password)?;
    start_all(&mut members)?;
    add_user(&members[0], "app")?;
    let ticket_from = |member: &Member, password: &str| -> Result<String> {
        let mut browser = Browser::connect(member)?;
        assert_eq!(browser.get("/", &[LOCAL, &login("app", password)])?, 200);
        Ok(browser.line_with("const ticket = \"")?.trim_end_matches(['"', ';']).to_owned())
    };
    let catch_up = |member: &Member| member.etcdctl(&["get", "key"]);
    catch_up(&members[0])?;
    assert_eq!(status(&members[0], "/", &[LOCAL])?, 401);
    assert_eq!(status(&members[0], "/", &[LOCAL, &login("app", "wrong")])?, 401);
    let ticket = ticket_from(&members[0], PASSWORD)?;
    let (_, tag) = ticket.split_once('.').context("no tag")?;
    // `cm9vdA` is `root`.
    for path in
        ["/events".to_owned(), "/events?ticket=".to_owned(), format!("/events?ticket=cm9vdA.{tag}")]
    {
        assert_eq!(status(&members[0], &path, &[LOCAL])?, 403, "{path}");
    }

    let events = format!("/events?ticket={ticket}");
    catch_up(&members[1])?;
    let mut browser = Browser::connect(&members[1])?;
    assert_eq!(browser.get(&events, &[LOCAL])?, 200);
    browser.state()?;
    members[1].etcdctl(&["user", "delete", "app"])?;
    browser.wait_for_end()?;
    members[1].etcdctl(&["user", "add", "app:changed"])?;
    catch_up(&members[1])?;
    assert_eq!(status(&members[1], &events, &[LOCAL])?, 403);

    members[0].kill()?;
    members[2].kill()?;
    let events = format!("/events?ticket={}", ticket_from(&members[1], "changed")?);
    assert_eq!(status(&members[1], &events, &[LOCAL])?, 200);
    Ok(())
}
