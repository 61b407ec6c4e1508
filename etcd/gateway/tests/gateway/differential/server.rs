//! Calls one server through gRPC or JSON, and returns every outcome as a JSON value.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::Rpc;
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::TIMEOUT;
use serde::Serialize;
use serde_json::{Value, json};

use super::to_json;

/// Two connections to a gateway or to etcd, one for each protocol.
pub(super) struct Server {
    pub(super) grpc: GrpcClient,
    http: BufReader<TcpStream>,
    port: u16,
}

impl Server {
    pub(super) fn connect(port: u16) -> Result<Self> {
        let grpc = GrpcClient::connect(&format!("http://127.0.0.1:{port}"), None)?;
        Ok(Self { grpc, http: connect_http(port)?, port })
    }

    /// Returns the response, or an object whose field `error` has the text of the error.
    pub(super) fn call<R: Rpc<Response: Serialize> + Serialize>(
        &mut self,
        request: &R,
        is_json: bool,
    ) -> Result<Value> {
        if !is_json {
            return Ok(match self.grpc.call(request) {
                Ok(response) => to_json(&response),
                Err(status) => json!({ "error": status.message, "code": status.code.0 }),
            });
        }
        let (status, body) = self.post(R::METHOD.json_paths()[0], &to_json(request).to_string())?;
        let mut response: Value = serde_json::from_slice(&body)
            .with_context(|| format!("not JSON: {status} {}", String::from_utf8_lossy(&body)))?;
        if R::METHOD.is_streaming() {
            response = response.get_mut("result").context("a stream message has no result")?.take();
        }
        if status != 200 {
            response["http_status"] = status.into();
            // Debian builds etcd with a newer JSON proxy than etcd's releases have, which sends
            // only `message`.
            if response["error"].is_null() {
                response["error"] = response["message"].clone();
            }
        }
        Ok(response)
    }

    /// Returns the HTTP status and the body.
    pub(super) fn post(&mut self, path: &str, body: &str) -> Result<(u16, Vec<u8>)> {
        let head = format!(
            "POST /v3/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}",
            body.len()
        );
        self.http.get_mut().write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
        let head = self.read_until_empty_line()?;
        let status =
            head.first().and_then(|line| line.split(' ').nth(1)).context("no status")?.parse()?;
        let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body = Vec::new();
        if let Some(length) = header("content-length: ") {
            self.http.by_ref().take(length.parse()?).read_to_end(&mut body)?;
        } else {
            while let length @ 1.. = u64::from_str_radix(&self.read_line()?, 16)? {
                self.http.by_ref().take(length).read_to_end(&mut body)?;
                self.read_line()?;
            }
            self.read_until_empty_line()?;
        }
        if header("connection: ") == Some("close") {
            self.http = connect_http(self.port)?;
        }
        Ok((status, body))
    }

    fn read_until_empty_line(&mut self) -> Result<Vec<String>> {
        std::iter::repeat_with(|| self.read_line())
            .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
            .collect()
    }

    /// Reads a line, and returns it in lower case without its end.
    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.http.read_line(&mut line)? > 0, "the server closed the HTTP connection");
        Ok(line.trim_end().to_lowercase())
    }
}

fn connect_http(port: u16) -> Result<BufReader<TcpStream>> {
    let socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(BufReader::new(socket))
}
