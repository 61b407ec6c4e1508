//! A minimal client of the Kubernetes API. It speaks plain HTTP to `kubectl proxy`.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::json::text;

/// The namespace of all objects. It is not `default`, because the manifests must work in any namespace.
pub(super) const NAMESPACE: &str = "shop";

/// The Unix socket of `kubectl proxy`.
#[derive(Clone)]
pub(super) struct Api(pub(super) PathBuf);

impl Api {
    pub(super) fn is_ready(&self) -> bool {
        self.send("GET", "/readyz", "").is_ok_and(|(status, _)| status == 200)
    }

    /// Sends a request about a pod or one of its subresources, such as `kv-0/status`. It is not an error if
    /// the pod was deleted or replaced in the meantime.
    pub(super) fn change_pod(&self, method: &str, path: &str, body: &Value) -> Result<()> {
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{path}");
        let (status, response) = self.send(method, &path, &body.to_string())?;
        let response = io::read_to_string(response)?;
        // A patch with the UID of an earlier pod is rejected as an attempt to change the UID.
        let is_gone = [404, 409].contains(&status) || response.contains(r#""field":"metadata.uid""#);
        ensure!(status < 300 || is_gone, "{method} {path}: {response}");
        Ok(())
    }

    /// Returns a cache of the objects of one kind, which a thread updates until the proxy exits.
    pub(super) fn watch(&self, group: &str, resource: &str) -> Result<Objects> {
        let path = format!("/{group}/namespaces/{NAMESPACE}/{resource}?watch=true");
        let (status, response) = self.send("GET", &path, "")?;
        ensure!(status == 200, "GET {path}: {}", io::read_to_string(response)?);
        let objects = Arc::new(Mutex::new(BTreeMap::new()));
        let cache = Objects(Arc::clone(&objects));
        thread::spawn(move || {
            let events = serde_json::Deserializer::from_reader(response).into_iter::<Value>();
            for mut event in events.map_while(Result::ok) {
                let name = text(&event["object"]["metadata"]["name"]).to_owned();
                let mut objects = objects.lock().expect("no reader panics");
                match text(&event["type"]) {
                    "ADDED" | "MODIFIED" => objects.insert(name, event["object"].take()),
                    "DELETED" => objects.remove(&name),
                    _ => panic!("the watch of {path} failed: {event}"),
                };
            }
        });
        Ok(cache)
    }

    /// Returns the status and the body of the response. With HTTP/1.0, the body is never chunked.
    fn send(&self, method: &str, path: &str, body: &str) -> Result<(u16, BufReader<UnixStream>)> {
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/{format}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(&self.0)?;
        stream.write_all(request.as_bytes())?;
        let mut response = BufReader::new(stream);
        let head: Vec<String> =
            (&mut response).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let status = head.first().and_then(|line| line.split(' ').nth(1)).context("no status line")?;
        Ok((status.parse()?, response))
    }
}

/// The objects of one kind, by name.
pub(super) struct Objects(Arc<Mutex<BTreeMap<String, Value>>>);

impl Objects {
    pub(super) fn get(&self, name: &str) -> Option<Value> {
        self.0.lock().expect("the watch has not failed").get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Value> {
        self.0.lock().expect("the watch has not failed").values().cloned().collect()
    }
}
