//! Tests users, roles and tokens through the gateway. `differential/users.rs` compares the verdicts
//! with etcd's.

mod calls;
mod history;
mod limits;
mod published_faults;
mod tokens;

use std::io::{self, Write};
use std::net::TcpStream;

use anyhow::Result;
use kv_gateway::api::Status;
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{CALM, bootstrapped_with};

use crate::harness::Gateway;
use crate::session::{CHEAP_HASHES, Session};

const ALLOWED: Result<(), Status> = Ok(());
const DENIED: Result<(), Status> = Err(Status::PERMISSION_DENIED);
const INVALID_TOKEN: Result<(), Status> = Err(Status::INVALID_AUTH_TOKEN);
const NO_USER: Result<(), Status> = Err(Status::USER_EMPTY);

/// A cluster with authentication on, and a gateway.
struct Protected {
    root: Session,
    gateway: Gateway,
    cluster: Cluster,
}

impl Protected {
    /// Starts a single node.
    fn start() -> Result<Self> {
        Self::new(start_nodes(1, &[])?, &[])
    }

    /// Starts a gateway with `options`, and turns authentication on.
    fn new(cluster: Cluster, options: &[&str]) -> Result<Self> {
        let gateway = Gateway::start_with(&cluster, options)?;
        Ok(Self { root: Session::enable(gateway.client()?)?, gateway, cluster })
    }

    /// [Adds a user](Session::add_user), and logs in on a new connection.
    fn user(&mut self, name: &str, grants: &[&str]) -> Result<Session> {
        self.root.add_user(name, grants)?;
        Session::log_in(self.gateway.client()?, name)
    }

    fn anonymous(&self) -> Result<Session> {
        self.gateway.client().map(Session::anonymous)
    }
}

/// Starts a cluster with cheap password hashes, in which the node at index 0 leads.
fn start_nodes(count: usize, options: &[&str]) -> Result<Cluster> {
    bootstrapped_with(count, &[&CALM[..], &CHEAP_HASHES, options].concat())
}

/// Sends an HTTP request such as `GET /health`, with these header lines, and returns the whole
/// response.
fn http(port: u16, request: &str, headers: &str, body: &str) -> Result<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    let request =
        format!("{request} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes())?;
    Ok(io::read_to_string(socket)?)
}
