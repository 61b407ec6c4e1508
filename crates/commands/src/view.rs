//! `kv_client view`: a local proxy that shows the live view of a TLS cluster in a browser that has
//! no certificate.
//!
//! The proxy connects to the nodes with the user's certificate. It builds every request itself, and
//! only for `/` and `/events`, so keys and values cannot be read through it. It serves only the
//! user's Unix account and root, unless it is started with `--insecure`.
//!
//! A browser opens at most six connections per port, and the page keeps one event stream open for
//! each node. So the proxy redirects each node's event stream to a separate port.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use kvstore_cli::ignore_broken_pipe;
use kvstore_client::{AuthError, Error, Secret, StoreError};
use kvstore_http::{Head, Responder, Response};
use kvstore_net::{OwnerCheck, UntrustedOwner};
use kvstore_process::stdout;
use kvstore_tls::{BlockingTls, Credential, Tls};

use crate::Failure;

/// The timeout for socket operations. It does not end a healthy event stream, because a node sends
/// an event at least once per second.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of node addresses to proxy. A limit is needed because each address costs a
/// port and a thread, and any local program can ask the proxy for a new address.
const MAX_ADDRESSES: usize = 64;

/// The state of the proxy, shared by its threads.
struct ViewProxy {
    credential: Credential,
    /// The `Authorization` header for the login of `--user`.
    login: Option<String>,
    /// The endpoints from the command line. They are tried in order when a request names no node.
    /// One that fails moves to the end, so that a frozen node does not delay every request.
    nodes: Mutex<Vec<String>>,
    /// The HTTP origin at which the proxy serves the live view page. Browsers let no other origin
    /// read the event streams.
    origin: String,
    /// Is `None` if every Unix account is served.
    owners: Option<OwnerCheck>,
    /// The local address that serves each node's event stream.
    streams: Mutex<HashMap<String, SocketAddr>>,
}

/// Starts the proxy, prints its URL, and serves browsers until a signal kills the process.
pub(crate) fn open(
    credential: Option<Credential>,
    nodes: Vec<String>,
    user: Option<(String, Secret)>,
    insecure: bool,
) -> Result<!, Failure> {
    let Some(credential) = credential else {
        let plain =
            format!("`view` is only needed with TLS: open http://{}/ in a browser", nodes[0]);
        return Err(Failure::Usage(plain));
    };
    let listen_error = |error| Failure::Place(format!("cannot listen on 127.0.0.1: {error}"));
    let (listener, address) = listen().map_err(listen_error)?;
    let owners =
        if insecure { None } else { OwnerCheck::for_listener(&listener).map_err(listen_error)? };
    let origin = format!("http://{address}");
    let login = user.map(|(name, password)| {
        format!("Basic {}", STANDARD.encode([name.as_bytes(), password.expose()].join(&b':')))
    });
    let nodes = Mutex::new(nodes);
    let proxy =
        Arc::new(ViewProxy { credential, login, nodes, origin, owners, streams: Mutex::default() });
    if proxy.is_login_rejected() {
        return Err(Error::Store(StoreError::Auth(AuthError::WrongPassword)).into());
    }
    let reported = writeln!(
        stdout(),
        "http://{address}/?proxy\nOpen this URL in a local browser. Press Ctrl-C to stop."
    );
    ignore_broken_pipe(reported.and_then(|()| stdout().flush()))?;
    proxy.accept_browsers(&listener, None).map_err(listen_error)
}

fn listen() -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

impl ViewProxy {
    /// Returns the endpoints in the order in which to try them.
    fn nodes(&self) -> Vec<String> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the first node that responds rejects the login of `--user`.
    fn is_login_rejected(&self) -> bool {
        let Some(login) = &self.login else { return false };
        let request = kvstore_http::get("localhost", "/", &[("authorization", login.as_str())]);
        let response = self.nodes().iter().find_map(|node| self.ask(node, &request).ok());
        response.is_some_and(|(status_line, _)| status_line.starts_with(b"HTTP/1.1 401 "))
    }

    /// Accepts connections forever, and serves each one on a new thread. `node` is the node whose
    /// event stream `listener` serves, or `None` for the listener of the page.
    fn accept_browsers(
        self: Arc<Self>,
        listener: &TcpListener,
        node: Option<String>,
    ) -> io::Result<!> {
        loop {
            let (mut browser, _) = listener.accept()?;
            let untrusted =
                self.owners.as_ref().and_then(|owners| owners.untrusted_owner(&browser));
            let proxy = Arc::clone(&self);
            let node = node.clone();
            // Errors are ignored, because a browser may disconnect at any time.
            thread::spawn(move || proxy.serve(&mut browser, untrusted, node));
        }
    }

    fn serve(
        self: &Arc<Self>,
        browser: &mut TcpStream,
        untrusted: Option<UntrustedOwner>,
        node: Option<String>,
    ) -> io::Result<()> {
        browser.set_read_timeout(Some(TIMEOUT))?;
        browser.set_write_timeout(Some(TIMEOUT))?;
        let request = match read_request(browser, self.login.as_deref())? {
            Ok(request) => request,
            Err(rejection) => return respond(browser, &rejection, &[]),
        };
        if let Some(owner) = untrusted {
            let why = owner.rejection("start `kv_client view` with --insecure");
            return respond(browser, &Response::line(403, &why), &[]);
        }
        match (node, request.node) {
            (Some(node), _) => self.pass_on(&[node], &request.text, browser),
            (None, None) => self.pass_on(&self.nodes(), &request.text, browser),
            (None, Some(node)) => match self.stream_address(node) {
                Ok(address) => {
                    let location = format!("http://{address}{}", request.target);
                    respond(browser, &Response::plain(307), &[("Location", &location)])
                }
                Err(error) => respond(browser, &Response::line(503, &error.to_string()), &[]),
            },
        }
    }

    /// Returns the local address that serves `node`'s event stream, and starts a listener for it on
    /// first use.
    fn stream_address(self: &Arc<Self>, node: String) -> io::Result<SocketAddr> {
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(address) = streams.get(&node) {
            return Ok(*address);
        }
        if streams.len() == MAX_ADDRESSES {
            return Err(io::Error::other(
                "too many node addresses were requested: restart `kv_client view`",
            ));
        }
        let (listener, address) = listen()?;
        streams.insert(node.clone(), address);
        let proxy = Arc::clone(self);
        thread::spawn(move || proxy.accept_browsers(&listener, Some(node)));
        Ok(address)
    }

    /// Sends `request` to the first of `nodes` that responds, and relays the response to the
    /// browser.
    fn pass_on(&self, nodes: &[String], request: &str, browser: &mut TcpStream) -> io::Result<()> {
        let mut why = String::new();
        for node in nodes {
            match self.ask(node, request) {
                Ok((status_line, mut rest)) => {
                    browser.write_all(&status_line)?;
                    // Add a CORS header that lets the proxy's page read the response. The node
                    // cannot add it, because it does not know the page's origin.
                    write!(browser, "Access-Control-Allow-Origin: {}\r\n", self.origin)?;
                    return io::copy(&mut rest, browser).map(drop);
                }
                Err(error) => why += &format!("{node}: {error}\n"),
            }
        }
        respond(browser, &Response::line(502, why.trim_end()), &[])
    }

    /// Sends `request` to a node, trying each of its addresses in order.
    fn ask(&self, node: &str, request: &str) -> io::Result<NodeResponse> {
        let mut response = Err(io::Error::other("the name has no address"));
        for address in node.to_socket_addrs()? {
            response = response.or_else(|_| send(&address, self.credential.dial(node)?, request));
        }
        if response.is_err() {
            let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
            nodes.sort_by_key(|other| other == node);
        }
        response
    }
}

fn respond(
    browser: &mut TcpStream,
    response: &Response,
    headers: &[(&str, &str)],
) -> io::Result<()> {
    let mut bytes = Vec::new();
    Responder::LAST.respond(response, headers, &mut bytes);
    browser.write_all(&bytes)
}

/// A request that the proxy has built from a browser's.
struct Request {
    /// The path and the query.
    target: String,
    /// The whole request, as it is sent to a node.
    text: String,
    /// The node that the page has named, if any.
    node: Option<String>,
}

/// Reads a browser's request. Returns the request to forward, or the response that rejects it.
/// `login` is the `Authorization` header for a browser that sends none.
fn read_request(
    browser: &mut impl Read,
    login: Option<&str>,
) -> io::Result<Result<Request, Response>> {
    let mut input = BytesMut::new();
    let mut buffer = [0; kvstore_http::MAX_HEAD_BYTES];
    loop {
        match browser.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => input.extend_from_slice(&buffer[..count]),
        }
        if let Some(head) = Head::take(&mut input).transpose() {
            return Ok(head.and_then(|head| request(&head, login)));
        }
    }
}

fn request(head: &Head, login: Option<&str>) -> Result<Request, Response> {
    head.check_host(&[])?;
    // The event streams allow only the origin that `kv_client view` printed. On a page opened as
    // `localhost`, the nodes would look unresponsive.
    if head.header("host").is_some_and(|host| host.starts_with("localhost")) {
        return Err(Response::line(
            403,
            "open the URL that `kv_client view` printed, with 127.0.0.1",
        ));
    }
    if head.method != "GET" || !["/", "/events"].contains(&head.path.as_str()) {
        return Err(Response::line(404, "only GET / and GET /events are served"));
    }
    // Without this check, any website could use the proxy to probe the addresses that this machine
    // can reach.
    let field = |name| head.query.split('&').find_map(|field| field.strip_prefix(name));
    let node = field("of=").map(str::to_owned);
    if node.is_some() && head.header("sec-fetch-site").is_some_and(|site| site != "same-origin") {
        return Err(Response::line(403, "only the page that this proxy serves may choose a node"));
    }
    // Forward the browser's ticket and credentials, with which it logs in if the proxy's
    // certificate names no user.
    let target = field("ticket=")
        .map_or_else(|| head.path.clone(), |ticket| format!("{}?ticket={ticket}", head.path));
    // Only the page needs the password. The browser's comes first, in case the password has changed.
    let login = head.header("authorization").or(login.filter(|_| head.path == "/"));
    let headers = [("last-event-id", head.header("last-event-id")), ("authorization", login)];
    let headers: Vec<_> =
        headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    Ok(Request { text: kvstore_http::get("localhost", &target, &headers), target, node })
}

/// The status line of a node's HTTP response, and the stream with the rest.
type NodeResponse = (Vec<u8>, BufReader<BlockingTls<TcpStream>>);

/// Sends `request` to `address`, and waits for the status line. Until that arrives, the caller can
/// still try another address.
fn send(address: &SocketAddr, tls: Tls, request: &str) -> io::Result<NodeResponse> {
    let socket = TcpStream::connect_timeout(address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut node = BlockingTls::new(socket, tls)?;
    node.write_all(request.as_bytes())?;
    let mut rest = BufReader::new(node);
    let mut status_line = Vec::new();
    rest.by_ref().take(kvstore_http::MAX_HEAD_BYTES as u64).read_until(b'\n', &mut status_line)?;
    if !status_line.ends_with(b"\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((status_line, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_forwards_only_the_page_and_events_for_local_browsers() {
        let asked = |line: &str, host: &str| {
            let head = format!(
                "{line} HTTP/1.1\r\nHost: {host}\r\nLast-Event-ID: 7-1\r\nCookie: x\r\n\r\n"
            );
            read_request(&mut head.as_bytes(), Some("Basic YTpi"))
                .unwrap()
                .ok()
                .map(|request| (request.text, request.node))
        };
        let here = "127.0.0.1:4000";
        let (text, node) = asked("GET /events?of=[::1]:9001&ticket=a.b", here).unwrap();
        let expected = "GET /events?ticket=a.b HTTP/1.1\r\nHost: localhost\r\nConnection: \
             close\r\nlast-event-id: 7-1\r\n\r\n";
        assert_eq!((text.as_str(), node.as_deref()), (expected, Some("[::1]:9001")));
        let (text, node) = asked("GET /?proxy", here).unwrap();
        assert!(node.is_none() && text.ends_with("authorization: Basic YTpi\r\n\r\n"), "{text}");
        let (text, _) = asked("GET /", &format!("{here}\r\nAuthorization: Basic Yzpk")).unwrap();
        assert!(text.ends_with("authorization: Basic Yzpk\r\n\r\n"), "{text}");
        // A same-site request must be allowed: the proxy redirects event streams to another port,
        // so the browser no longer marks them as same-origin.
        assert!(asked("GET /events", &format!("{here}\r\nSec-Fetch-Site: same-site")).is_some());
        for (line, host) in [
            ("POST /events", here),
            ("GET /status", here),
            ("GET /", "evil.example:4000"),
            ("GET /", "localhost:4000"),
            ("GET /events?of=10.0.0.1:22", &format!("{here}\r\nSec-Fetch-Site: cross-site")),
            ("GET /events?of=10.0.0.1:22", &format!("{here}\r\nSec-Fetch-Site: same-site")),
        ] {
            assert_eq!(asked(line, host), None, "{line} {host}");
        }
    }
}
