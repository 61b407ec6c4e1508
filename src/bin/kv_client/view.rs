//! `kv_client view`: shows the live page of a cluster that speaks TLS in a browser that has no certificate.
//!
//! The browser talks to a door on this machine, which asks the nodes with the certificate of whoever opened it. It passes
//! on requests of its own making for two pages, and nothing else, so nobody gets at keys and values through it.
//!
//! A browser keeps six connections to one port, and the page listens to each node for as long as it is open. So the news
//! of each node come through a port of their own, to which the door sends the browser.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use bytes::BytesMut;
use httparse::EMPTY_HEADER;
use kvstore::terminal::{reader_may_leave, stdout};
use kvstore::tls::{Credential, Tls};

use crate::Failure;

/// Nodes that are watched tell something every second.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HEAD_BYTES: usize = 8 << 10;
/// Each address takes a port and a thread, and any program on this machine may name one.
const MAX_ADDRESSES: usize = 64;

/// What the browser finds at the door.
struct ViewProxy {
    credential: Credential,
    /// Where the page is, as the caller named the nodes.
    nodes: Vec<String>,
    /// The page's origin, for which alone the news are.
    origin: String,
    /// Where the news of each node are.
    news: Mutex<HashMap<String, SocketAddr>>,
}

/// Opens the door, says where it is, and lets browsers in until a signal ends this process.
pub(crate) fn open(credential: Option<Credential>, nodes: Vec<String>) -> Result<Infallible, Failure> {
    let Some(credential) = credential else {
        let plain =
            format!("without --tls there is no need for this: open http://{}/ in a browser", nodes[0]);
        return Err(Failure::Usage(plain));
    };
    let listen_error = |error| Failure::Place(format!("cannot listen on 127.0.0.1: {error}"));
    let (listener, address) = listen().map_err(listen_error)?;
    let reported =
        writeln!(stdout(), "http://{address}/?door\nOpen this in a browser on this machine. Ctrl-C ends it.");
    reader_may_leave(reported.and_then(|()| stdout().flush()))?;
    let origin = format!("http://{address}");
    let proxy = Arc::new(ViewProxy { credential, nodes, origin, news: Mutex::default() });
    accept_browsers(&listener, move |browser| proxy.serve(browser)).map_err(listen_error)
}

fn listen() -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Serves each browser that comes in a thread of its own.
fn accept_browsers(
    listener: &TcpListener,
    serve: impl Fn(&mut TcpStream) -> io::Result<()> + Send + Sync + 'static,
) -> io::Result<Infallible> {
    let serve = Arc::new(serve);
    loop {
        let (mut browser, _) = listener.accept()?;
        let serve = Arc::clone(&serve);
        thread::spawn(move || {
            browser.set_read_timeout(Some(TIMEOUT))?;
            browser.set_write_timeout(Some(TIMEOUT))?;
            serve(&mut browser) // a browser that leaves is no news
        });
    }
}

impl ViewProxy {
    fn serve(self: &Arc<Self>, browser: &mut TcpStream) -> io::Result<()> {
        match read_request(browser)? {
            Some((_, Some(node))) => match self.news_of(node) {
                Ok(news) => {
                    respond(browser, &format!("307 Temporary Redirect\r\nLocation: http://{news}/events"), "")
                }
                Err(error) => respond(browser, "503 Service Unavailable", &error.to_string()),
            },
            Some((request, None)) => self.pass_on(&self.nodes, &request, browser),
            None => respond(browser, "404 Not Found", "here are / and /events, for browsers on this machine"),
        }
    }

    /// Where the news of this node are, from now on.
    fn news_of(self: &Arc<Self>, node: String) -> io::Result<SocketAddr> {
        let mut news = self.news.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(address) = news.get(&node) {
            return Ok(*address);
        }
        if news.len() == MAX_ADDRESSES {
            return Err(io::Error::other("too many addresses were asked for: start `kv_client view` again"));
        }
        let (listener, address) = listen()?;
        news.insert(node.clone(), address);
        let (proxy, nodes) = (Arc::clone(self), [node]);
        let serve = move |browser: &mut TcpStream| match read_request(browser)? {
            Some((request, _)) => proxy.pass_on(&nodes, &request, browser),
            None => respond(browser, "404 Not Found", "here is /events, for browsers on this machine"),
        };
        thread::spawn(move || accept_browsers(&listener, serve));
        Ok(address)
    }

    /// Asks the first of these nodes that answers.
    fn pass_on(&self, nodes: &[String], request: &str, browser: &mut TcpStream) -> io::Result<()> {
        let mut why = String::new();
        for node in nodes {
            match NodeResponse::begin(node, &self.credential, request) {
                Ok(response) => return response.pass_on(&self.origin, browser),
                Err(error) => why += &format!("{node}: {error}\n"),
            }
        }
        respond(browser, "502 Bad Gateway", why.trim_end())
    }
}

fn respond(browser: &mut TcpStream, status: &str, text: &str) -> io::Result<()> {
    let length = text.len() + 1;
    write!(
        browser,
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{text}\n"
    )
}

/// What a node is to be asked, and which, if the page knows it; none for what is not let through.
fn read_request(browser: &mut impl Read) -> io::Result<Option<(String, Option<String>)>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        browser.read_exact(&mut byte)?;
        head.extend(byte);
        if head.len() > MAX_HEAD_BYTES {
            return Ok(None);
        }
    }
    Ok(request(&head))
}

fn request(head: &[u8]) -> Option<(String, Option<String>)> {
    let mut fields = [EMPTY_HEADER; 64];
    let mut request = httparse::Request::new(&mut fields);
    request.parse(head).ok()?;
    let field = |name: &str| {
        let field = request.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name));
        field.and_then(|field| str::from_utf8(field.value).ok())
    };
    // A page of a stranger can point a name of its own at this machine, but it says the name.
    let host: IpAddr = field("host")?.rsplit_once(':')?.0.parse().ok()?;
    if request.method != Some("GET") || !host.is_loopback() {
        return None;
    }
    let (path, query) = request.path?.split_once('?').unwrap_or((request.path?, ""));
    // Only this page may say whom to ask: any other could have all addresses tried that this machine reaches.
    let node = query.strip_prefix("of=").map(str::to_owned);
    let is_same_origin = field("sec-fetch-site").is_none_or(|site| site == "same-origin");
    if !["/", "/events"].contains(&path) || node.is_some() && !is_same_origin {
        return None;
    }
    let seen = field("last-event-id").map_or_else(String::new, |seen| format!("Last-Event-ID: {seen}\r\n"));
    let text = format!("GET {path} HTTP/1.1\r\nHost: node.kvstore\r\nConnection: close\r\n{seen}\r\n");
    Some((text, node))
}

/// What a node answers, as it comes.
struct NodeResponse {
    node: TcpStream,
    tls: Tls,
    plain: BytesMut,
}

impl NodeResponse {
    /// Asks a node, at one of its addresses after the other.
    fn begin(node: &str, credential: &Credential, request: &str) -> io::Result<Self> {
        let mut response = Err(io::Error::other("the name has no address"));
        for address in node.to_socket_addrs()? {
            response = Self::from(&address, credential, request);
            if response.is_ok() {
                break;
            }
        }
        response
    }

    /// Asks at an address, and waits for the first line: until then another one can be asked.
    fn from(address: &SocketAddr, credential: &Credential, request: &str) -> io::Result<Self> {
        let node = TcpStream::connect_timeout(address, TIMEOUT)?;
        node.set_read_timeout(Some(TIMEOUT))?;
        let mut response = Self { node, tls: credential.dial(), plain: BytesMut::new() };
        response.send("")?;
        while !response.tls.may_seal() {
            response.receive()?;
            response.send("")?;
        }
        response.send(request)?;
        while !response.plain.contains(&b'\n') {
            response.receive()?;
        }
        Ok(response)
    }

    fn send(&mut self, text: &str) -> io::Result<()> {
        let mut cipher = Vec::new();
        self.tls.seal(text.as_bytes(), &mut cipher);
        self.node.write_all(&cipher)
    }

    fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        match self.node.read(&mut buffer)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            count => self.tls.open(&buffer[..count], &mut self.plain).map_err(io::Error::other),
        }
    }

    /// What a node says is for this reader only: the node knows nothing of it, so the door says that.
    fn pass_on(mut self, reader: &str, browser: &mut TcpStream) -> io::Result<()> {
        let status = self.plain.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        browser.write_all(&self.plain.split_to(status))?;
        write!(browser, "Access-Control-Allow-Origin: {reader}\r\n")?;
        loop {
            browser.write_all(&self.plain)?;
            self.plain.clear();
            if self.tls.has_ended() {
                return Ok(());
            }
            self.receive()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn door_lets_nothing_through_but_the_page_and_its_events_for_browsers_here() {
        let asked = |line: &str, host: &str| {
            let head = format!("{line} HTTP/1.1\r\nHost: {host}\r\nLast-Event-ID: 7-1\r\nCookie: x\r\n\r\n");
            request(head.as_bytes())
        };
        let here = "127.0.0.1:4000";
        let (text, node) = asked("GET /events?of=[::1]:9001", here).unwrap();
        let expected =
            "GET /events HTTP/1.1\r\nHost: node.kvstore\r\nConnection: close\r\nLast-Event-ID: 7-1\r\n\r\n";
        assert_eq!((text.as_str(), node.as_deref()), (expected, Some("[::1]:9001")));
        assert!(asked("GET /?door", here).is_some_and(|(_, node)| node.is_none()));
        // What the door sends a browser to is on another port, and only the page may read it.
        assert!(asked("GET /events", &format!("{here}\r\nSec-Fetch-Site: same-site")).is_some());
        for (line, host) in [
            ("POST /events", here),
            ("GET /status", here),
            ("GET /", "evil.example:4000"),
            ("GET /", "10.0.0.1:1"),
            ("GET /", ""),
            ("GET /events?of=10.0.0.1:22", &format!("{here}\r\nSec-Fetch-Site: cross-site")),
            ("GET /events?of=10.0.0.1:22", &format!("{here}\r\nSec-Fetch-Site: same-site")),
        ] {
            assert_eq!(asked(line, host), None, "{line} {host}");
        }
    }
}
