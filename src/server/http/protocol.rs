//! The subset of HTTP/1.1 that probes, Prometheus and browsers need: GET and HEAD, one request at a time.
//!
//! This module only parses and encodes bytes. `connections` manages the connections, and `pages` builds the
//! content. No page reveals a key, a value or a client name, and no request changes any state.

use std::net::IpAddr;

use bytes::{Buf, Bytes, BytesMut};
use httparse::{EMPTY_HEADER, Error, Status};

use crate::net::ListenerKind;
use crate::types::BootNumber;
use crate::wire::Writer;

/// The maximum size of a request head (the request line and headers).
pub(crate) const MAX_HEAD_BYTES: usize = 8 << 10;
/// The maximum number of headers in a request.
const MAX_FIELDS: usize = 32;
/// The first bytes of an event stream. They make the browser reconnect 500 ms after the stream breaks.
const RECONNECT: &[u8] = b"retry: 500\n\n";

/// The page that an HTTP request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpRoute {
    /// `/`: the live view of the cluster, for a browser.
    View,
    /// `/livez`: whether the event loop is running.
    Alive,
    /// `/readyz`: whether this node is ready to serve clients.
    Ready,
    /// `/readyz?leader`: whether this node is the leader.
    Leading,
    /// `/metrics`: metrics in the Prometheus text format.
    Metrics,
    /// `/status`: this node's part of `kv_client status`, as JSON.
    Status,
    /// `/events`: a stream of this node's state and election steps, for the live view.
    Events(Viewer),
}

/// The headers of a request for the event stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Viewer {
    /// The `Origin` header, which a browser sends if the page was served from another address.
    pub origin: Option<String>,
    /// The last election step that the browser received, from `Last-Event-ID`: the number that identifies the
    /// node's process start, and the number of the step.
    pub seen: Option<(BootNumber, u64)>,
}

/// A parsed HTTP request.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// The requested route, or the error response to send instead.
    pub page: Result<HttpRoute, HttpResponse>,
    /// How to encode the response and what to do after sending it.
    pub options: ResponseOptions,
}

/// How to encode a response and what to do after sending it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseOptions {
    /// Whether the request was a HEAD request, so that the body is omitted.
    pub is_head: bool,
    /// What happens to the connection after the response.
    pub then: AfterResponse,
}

/// The options for responding to invalid input: send the error with its body, then close the connection.
pub(crate) const LAST: ResponseOptions = ResponseOptions { is_head: false, then: AfterResponse::Reject };

/// What happens to a connection after a response has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterResponse {
    /// Keep the connection open for the next request.
    KeepAlive,
    /// Close the connection once the response is written.
    Close,
    /// Close the connection after the peer has had time to read the response. The peer may still be sending,
    /// and closing a socket with unread input resets the connection, which can discard the response.
    Reject,
}

/// How a request reached this node. This determines which pages it may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOrigin<'a> {
    /// The listener that accepted the connection.
    pub listener: ListenerKind,
    /// Whether the request arrived in plain text on a loopback address. Its `Host` header is then checked to
    /// prevent DNS rebinding.
    pub is_loopback: bool,
    /// Why the client failed authentication, which restricts it to the probes. `None` gives access to all
    /// pages: the client has a valid certificate, uses plain text where that is allowed, or connected to the
    /// `--http` listener.
    pub unauthenticated: Option<&'a str>,
}

/// An HTTP response. [`ResponseOptions`] control how it is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    status: &'static str,
    content_type: &'static str,
    body: Body,
    /// The origin to send in `Access-Control-Allow-Origin`, or `None` to omit that header.
    reader: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Body {
    Whole(Bytes),
    /// An event stream that starts at this election step and lasts until the connection closes.
    Events(u64),
}

impl HttpResponse {
    /// Returns a `200 OK` response with `body`.
    pub(super) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status: "200 OK", content_type, body: Body::Whole(body.into()), reader: None }
    }

    /// Returns a response that starts an event stream at election step `from`. `reader` is the origin to
    /// allow through CORS.
    pub(crate) fn events(from: u64, reader: Option<String>) -> Self {
        Self { status: "200 OK", content_type: "text/event-stream", body: Body::Events(from), reader }
    }

    /// Returns a response whose body is one line of plain text.
    pub(crate) fn line(status: &'static str, line: &str) -> Self {
        let body = Body::Whole(format!("{line}\n").into());
        Self { status, content_type: "text/plain; charset=utf-8", body, reader: None }
    }

    /// Returns the response to a plain-text request on a port that requires TLS.
    pub(crate) fn tls_only() -> Self {
        Self::line("400 Bad Request", "this node requires TLS: use https://")
    }

    /// Returns the first election step to send, or `None` if this response is not an event stream.
    pub(super) fn first_step(&self) -> Option<u64> {
        match self.body {
            Body::Events(from) => Some(from),
            Body::Whole(_) => None,
        }
    }

    /// Appends the encoded response to `out`.
    pub(crate) fn encode(&self, options: ResponseOptions, out: &mut Writer) {
        let Self { status, content_type, body, reader } = self;
        let is_stream = matches!(body, Body::Events(_));
        let (body, framing) = match body {
            Body::Whole(body) => (body.as_ref(), format!("Content-Length: {}\r\n", body.len())),
            // Without this header nginx holds events back until its buffer is full.
            Body::Events(_) => (RECONNECT, "X-Accel-Buffering: no\r\n".to_owned()),
        };
        let is_last = options.then != AfterResponse::KeepAlive || is_stream;
        let connection = if is_last { "Connection: close\r\n" } else { "" };
        let reader = reader.as_ref().map(|reader| {
            // Allow credentials only for an HTTPS origin. An attacker can forge a page served over plain
            // HTTP, and could then read this response using the browser's client certificate.
            let is_safe = reader.starts_with("https://");
            let credentials = if is_safe { "Access-Control-Allow-Credentials: true\r\n" } else { "" };
            format!("Access-Control-Allow-Origin: {reader}\r\n{credentials}")
        });
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n{framing}Allow: GET, HEAD\r\n\
             Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n{}{connection}\r\n",
            reader.unwrap_or_default()
        );
        out.put(head.as_bytes());
        if !options.is_head {
            out.put(body);
        }
    }
}

/// Returns whether a connection that starts with `byte` is HTTP. Binary frames start with `K`, and no
/// standard HTTP method does.
pub(crate) fn is_first_byte(byte: u8) -> bool {
    byte.is_ascii_uppercase() && byte != b'K'
}

/// Removes one request from the front of `input`, or returns `None` if its head is incomplete. Invalid input
/// yields an error response that closes the connection.
pub fn cut(input: &mut BytesMut, request_origin: RequestOrigin<'_>) -> Option<HttpRequest> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    let mut head = httparse::Request::new(&mut fields);
    let is_too_long = input.len() >= MAX_HEAD_BYTES;
    let (request, taken) = match head.parse(&input[..input.len().min(MAX_HEAD_BYTES)]) {
        Ok(Status::Complete(taken)) => (request(&head, request_origin), taken),
        Ok(Status::Partial) if !is_too_long => return None,
        Ok(Status::Partial) | Err(Error::TooManyHeaders) => {
            let most = format!("the request head exceeds {MAX_HEAD_BYTES} bytes or {MAX_FIELDS} headers");
            (HttpRequest::rejected("431 Request Header Fields Too Large", &most), input.len())
        }
        Err(error) => (HttpRequest::rejected("400 Bad Request", &error.to_string()), input.len()),
    };
    input.advance(taken);
    Some(request)
}

impl HttpRequest {
    /// Returns a request that gets an error response, after which the connection is closed and further input
    /// is ignored.
    fn rejected(status: &'static str, why: &str) -> Self {
        Self { page: Err(HttpResponse::line(status, why)), options: LAST }
    }
}

fn request(head: &httparse::Request<'_, '_>, request_origin: RequestOrigin<'_>) -> HttpRequest {
    let values = |name: &'static str| {
        let fields = head.headers.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        fields.map(|field| field.value.trim_ascii())
    };
    let is_head = head.method == Some("HEAD");
    if !is_head && head.method != Some("GET") {
        return HttpRequest::rejected("405 Method Not Allowed", "only GET and HEAD are supported");
    }
    if values("transfer-encoding").next().is_some() || values("content-length").any(|length| length != b"0") {
        return HttpRequest::rejected("400 Bad Request", "requests must not have a body");
    }
    let is_old = head.version == Some(0);
    let hosts = values("host").count();
    if hosts > 1 || hosts == 0 && !is_old {
        return HttpRequest::rejected("400 Bad Request", "requests must have exactly one Host header");
    }
    if request_origin.is_loopback && !values("host").all(is_this_machine) {
        let why = "on a loopback address, the Host header must be localhost or a loopback address";
        return HttpRequest::rejected("403 Forbidden", why);
    }
    let is_close = |option: &[u8]| option.trim_ascii().eq_ignore_ascii_case(b"close");
    let is_last = is_old || values("connection").any(|value| value.split(|sign| *sign == b',').any(is_close));
    let text = |name| values(name).next().and_then(|value| str::from_utf8(value).ok());
    let viewer = || Viewer {
        origin: text("origin").map(str::to_owned),
        seen: text("last-event-id").and_then(|id| {
            let (boot, number) = id.split_once('-')?;
            Some((BootNumber(boot.parse().ok()?), number.parse().ok()?))
        }),
    };
    let page = page(head.path.unwrap_or_default(), request_origin.listener, viewer);
    let page = page.and_then(|page| match (&page, request_origin.unauthenticated) {
        (HttpRoute::Alive | HttpRoute::Ready | HttpRoute::Leading, _) | (_, None) => Ok(page),
        (_, Some(why)) => Err(HttpResponse::line(
            "403 Forbidden",
            &format!("only /livez and /readyz are available without a valid certificate: {why}"),
        )),
    });
    let then = if is_last { AfterResponse::Close } else { AfterResponse::KeepAlive };
    HttpRequest { page, options: ResponseOptions { is_head, then } }
}

/// Returns whether `host` is `localhost` or a loopback address, with or without a port.
///
/// This prevents DNS rebinding: a malicious site can point its domain at 127.0.0.1, and the browser then lets
/// the site read the responses. Such a request still has the site's domain in its `Host` header.
pub(super) fn is_this_machine(host: &[u8]) -> bool {
    let Ok(host) = str::from_utf8(host) else { return false };
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split(':').next().unwrap_or_default(),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn page(
    target: &str,
    listener: ListenerKind,
    viewer: impl Fn() -> Viewer,
) -> Result<HttpRoute, HttpResponse> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // Also accept `leader=...`, because some load balancers cannot send a query parameter without a value.
    let is_leader = |field: &str| field.split('=').next() == Some("leader");
    match (path, listener) {
        ("/", ListenerKind::Main) => Ok(HttpRoute::View),
        ("/livez", _) => Ok(HttpRoute::Alive),
        ("/readyz", _) if query.split('&').any(is_leader) => Ok(HttpRoute::Leading),
        ("/readyz", _) => Ok(HttpRoute::Ready),
        ("/metrics", _) => Ok(HttpRoute::Metrics),
        ("/status", ListenerKind::Main) => Ok(HttpRoute::Status),
        ("/events", ListenerKind::Main) => Ok(HttpRoute::Events(viewer())),
        (_, ListenerKind::Main) => {
            let known = "not found; available paths: /, /livez, /readyz, /readyz?leader, /metrics, /status and \
                 /events";
            Err(HttpResponse::line("404 Not Found", known))
        }
        (_, ListenerKind::Http) => Err(HttpResponse::line(
            "404 Not Found",
            "not found; available paths: /livez, /readyz, /readyz?leader and /metrics",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE: RequestOrigin<'_> =
        RequestOrigin { listener: ListenerKind::Main, is_loopback: false, unauthenticated: None };

    /// Parses `bytes`. Returns each request's route or error status, and whether the connection stays open
    /// after it.
    fn asked_at(
        request_origin: RequestOrigin<'_>,
        bytes: &[u8],
    ) -> Vec<(Result<HttpRoute, &'static str>, bool)> {
        let mut input = BytesMut::from(bytes);
        let requests = std::iter::from_fn(|| cut(&mut input, request_origin));
        requests
            .map(|request| {
                (
                    request.page.map_err(|response| response.status),
                    request.options.then == AfterResponse::KeepAlive,
                )
            })
            .collect()
    }

    fn asked(head: &str) -> Vec<(Result<HttpRoute, &'static str>, bool)> {
        asked_at(REMOTE, head.as_bytes())
    }

    fn rejected(status: &'static str) -> Vec<(Result<HttpRoute, &'static str>, bool)> {
        vec![(Err(status), false)]
    }

    #[test]
    fn paths_map_to_routes_and_unknown_query_parameters_are_ignored() {
        for (target, page) in [
            ("/", HttpRoute::View),
            ("/livez", HttpRoute::Alive),
            ("/readyz", HttpRoute::Ready),
            ("/readyz?leader", HttpRoute::Leading),
            ("/readyz?verbose&leader=1", HttpRoute::Leading),
            ("/readyz?verbose", HttpRoute::Ready),
            ("/metrics?collect=all", HttpRoute::Metrics),
            ("/status", HttpRoute::Status),
            ("/events", HttpRoute::Events(Viewer::default())),
        ] {
            let head = format!("GET {target} HTTP/1.1\r\nHost: db1:9001\r\n\r\n");
            assert_eq!(asked(&head), [(Ok(page), true)], "{target}");
        }
        assert_eq!(asked("GET /livezz HTTP/1.1\r\nHost: db1\r\n\r\n"), [(Err("404 Not Found"), true)]);
        let side = RequestOrigin { listener: ListenerKind::Http, ..REMOTE };
        let seen = asked_at(
            side,
            b"GET /metrics HTTP/1.0\r\n\r\nGET /status HTTP/1.0\r\n\r\nGET / HTTP/1.1\r\nHost: x\r\n\r\n",
        );
        let none = Err("404 Not Found");
        assert_eq!(seen, [(Ok(HttpRoute::Metrics), false), (none.clone(), false), (none, true)]);
    }

    #[test]
    fn events_request_parses_origin_and_last_event_id() {
        let seen = |id: &str| {
            let head = format!("GET /events HTTP/1.0\r\nOrigin: http://b:2\r\nLast-Event-ID: {id}\r\n\r\n");
            let Ok(HttpRoute::Events(viewer)) = asked(&head).remove(0).0 else {
                panic!("expected the events route")
            };
            assert_eq!(viewer.origin.as_deref(), Some("http://b:2"));
            viewer.seen
        };
        assert_eq!(seen("9-412"), Some((BootNumber(9), 412)));
        for none in ["", "9", "9-", "-1", "9-x", "9-18446744073709551616"] {
            assert_eq!(seen(none), None);
        }
    }

    #[test]
    fn requests_split_at_any_byte_parse_the_same() {
        let bytes =
            b"GET /metrics HTTP/1.1\r\nHost: db1\r\n\r\nHEAD /livez HTTP/1.1\r\nhost: db1\r\nConnection: Close\r\n\r\n";
        for at in 0..bytes.len() {
            let mut input = BytesMut::from(&bytes[..at]);
            let mut requests: Vec<HttpRequest> = std::iter::from_fn(|| cut(&mut input, REMOTE)).collect();
            input.extend_from_slice(&bytes[at..]);
            requests.extend(std::iter::from_fn(|| cut(&mut input, REMOTE)));
            let options_seen: Vec<ResponseOptions> = requests.iter().map(|request| request.options).collect();
            let expected = [(false, AfterResponse::KeepAlive), (true, AfterResponse::Close)];
            let expected = expected.map(|(is_head, then)| ResponseOptions { is_head, then });
            assert_eq!(options_seen, expected, "split at byte {at}");
            assert_eq!(requests[0].page, Ok(HttpRoute::Metrics));
        }
    }

    #[test]
    fn request_head_over_the_size_or_header_limit_is_rejected() {
        let head = |bytes: usize| {
            let begin = "GET /livez HTTP/1.0\r\nX: ";
            format!("{begin}{}\r\n\r\n", "x".repeat(bytes - begin.len() - 4))
        };
        assert_eq!(asked(&head(MAX_HEAD_BYTES)), [(Ok(HttpRoute::Alive), false)]);
        let too_long = rejected("431 Request Header Fields Too Large");
        assert_eq!(asked(&head(MAX_HEAD_BYTES + 1)), too_long);
        assert_eq!(asked(&format!("GET /{}", "x".repeat(MAX_HEAD_BYTES))), too_long);
        let fields = |count| format!("GET /livez HTTP/1.0\r\n{}\r\n", "X: x\r\n".repeat(count));
        assert_eq!(asked(&fields(MAX_FIELDS)), [(Ok(HttpRoute::Alive), false)]);
        assert_eq!(asked(&fields(MAX_FIELDS + 1)), too_long);
    }

    #[test]
    fn invalid_or_unsupported_request_closes_the_connection() {
        let head = |begin: &str| format!("{begin} HTTP/1.1\r\nHost: db1\r\n\r\nGET /livez HTTP/1.0\r\n\r\n");
        for (bytes, status) in [
            (head("POST /livez").as_str(), "405 Method Not Allowed"),
            ("GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc", "400 Bad Request"),
            ("GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "400 Bad Request"),
            ("GET / HTTP/1.1\r\n\r\n", "400 Bad Request"),
            ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", "400 Bad Request"),
            ("GET / HTTP/2.0\r\n\r\n", "400 Bad Request"),
            ("GET\0/", "400 Bad Request"),
        ] {
            let first = asked(bytes).remove(0);
            assert_eq!(first, (Err(status), false), "{bytes:?}");
        }
        assert_eq!(
            asked("GET /livez HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"),
            [(Ok(HttpRoute::Alive), true)]
        );
    }

    #[test]
    fn foreign_host_header_is_rejected_only_on_loopback() {
        let seen = |host: &str, is_loopback| {
            let head = format!("GET /livez HTTP/1.1\r\nHost: {host}\r\n\r\n");
            asked_at(RequestOrigin { is_loopback, ..REMOTE }, head.as_bytes()).remove(0).0
        };
        for host in ["localhost:9001", "LOCALHOST", "127.0.0.1:9001", "127.1.2.3", "[::1]:9001", "[::1]"] {
            assert_eq!(seen(host, true), Ok(HttpRoute::Alive), "{host}");
        }
        for host in ["evil.example:9001", "127.0.0.1.evil.example", "localhost.evil.example", "10.0.0.1", ""]
        {
            assert_eq!(seen(host, true), Err("403 Forbidden"), "{host}");
            assert_eq!(seen(host, false), Ok(HttpRoute::Alive), "{host}");
        }
    }

    #[test]
    fn cors_credentials_are_allowed_only_for_https_origins() {
        for (reader, expected) in [("http://db2:9002", false), ("https://db2:9002", true)] {
            let mut out = Writer::new();
            HttpResponse::events(0, Some(reader.to_owned())).encode(LAST, &mut out);
            let text = String::from_utf8(out.into_bytes().to_vec()).unwrap();
            assert!(text.contains(&format!("Access-Control-Allow-Origin: {reader}\r\n")), "{text}");
            assert_eq!(text.contains("Access-Control-Allow-Credentials: true\r\n"), expected, "{text}");
        }
    }

    #[test]
    fn head_response_has_content_length_but_no_body() {
        let response = HttpResponse::line("200 OK", "ok");
        let text = |options| {
            let mut out = Writer::new();
            response.encode(options, &mut out);
            String::from_utf8(out.into_bytes().to_vec()).unwrap()
        };
        let whole = text(ResponseOptions { is_head: false, then: AfterResponse::KeepAlive });
        let head = text(ResponseOptions { is_head: true, then: AfterResponse::Close });
        assert!(whole.starts_with("HTTP/1.1 200 OK\r\n") && whole.ends_with("\r\n\r\nok\n"), "{whole}");
        assert!(
            head.contains("Content-Length: 3\r\n") && head.ends_with("Connection: close\r\n\r\n"),
            "{head}"
        );
    }
}
