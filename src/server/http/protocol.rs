//! HTTP, as much of it as probes, collectors and browsers need: GET and HEAD, one request after the other.
//!
//! Bytes in, bytes out: which connection they belong to is the business of `connections`, and what a page shows is that of
//! `pages`. No page shows a key, a value or a client's name, and none changes anything.

use std::net::IpAddr;

use bytes::{Buf, Bytes, BytesMut};
use httparse::{EMPTY_HEADER, Error, Status};

use crate::net::ListenerKind;
use crate::types::BootNumber;
use crate::wire::Writer;

/// The longest head of a request.
pub(crate) const MAX_HEAD_BYTES: usize = 8 << 10;
/// The most fields in it.
const MAX_FIELDS: usize = 32;
/// By this a browser asks again half a second after its stream has broken.
const RECONNECT: &[u8] = b"retry: 500\n\n";

/// Something to look at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpRoute {
    /// The live view of the whole cluster, for a browser.
    View,
    /// Whether the loop turns.
    Alive,
    /// Whether this node serves clients.
    Ready,
    /// Whether it leads.
    Leading,
    /// Figures for Prometheus.
    Metrics,
    /// What `kv_client status` tells of this node.
    Status,
    /// Its state and the steps of elections, as they come.
    Events(Viewer),
}

/// Who wants to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Viewer {
    /// Where the page came from that asks, if that is another place than this node.
    pub origin: Option<String>,
    /// The last step that it has seen.
    pub seen: Option<(BootNumber, u64)>,
}

/// A request, and how its answer must look.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// What is asked for; or why nothing is shown.
    pub page: Result<HttpRoute, HttpResponse>,
    /// How to answer.
    pub options: ResponseOptions,
}

/// How an answer must look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseOptions {
    /// Only its head is wanted.
    pub is_head: bool,
    /// What follows it.
    pub then: AfterResponse,
}

/// That of an answer to what cannot be understood.
pub(crate) const LAST: ResponseOptions = ResponseOptions { is_head: false, then: AfterResponse::Reject };

/// What becomes of a connection after an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterResponse {
    /// The next request may follow.
    KeepAlive,
    /// It is closed.
    Close,
    /// The same, once the other end had time to read the answer: more may still arrive from it, and closing with that
    /// unread would take the answer back.
    Reject,
}

/// Where a request came in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOrigin<'a> {
    /// The door.
    pub listener: ListenerKind,
    /// Only programs on this machine come in so, and one of them may be a browser with a page of a stranger.
    pub is_loopback: bool,
    /// Why whoever asks may only probe. Who speaks plain text where that is allowed, has shown a good certificate, or came in
    /// where none is asked for, may see all.
    pub unauthenticated: Option<&'a str>,
}

/// An answer, but for the manner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    status: &'static str,
    content_type: &'static str,
    body: Body,
    /// The page that may read it, if it comes from elsewhere.
    reader: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Body {
    Whole(Bytes),
    /// Events follow until the connection ends, from this step on.
    Events(u64),
}

impl HttpResponse {
    /// Something that is there.
    pub(super) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status: "200 OK", content_type, body: Body::Whole(body.into()), reader: None }
    }

    /// The beginning of a stream of events, with all steps from this one on.
    pub(crate) fn events(from: u64, reader: Option<String>) -> Self {
        Self { status: "200 OK", content_type: "text/event-stream", body: Body::Events(from), reader }
    }

    /// One line of text.
    pub(crate) fn line(status: &'static str, line: &str) -> Self {
        let body = Body::Whole(format!("{line}\n").into());
        Self { status, content_type: "text/plain; charset=utf-8", body, reader: None }
    }

    /// Returns the response to a plain-text request on a port that requires TLS.
    pub(crate) fn tls_only() -> Self {
        Self::line("400 Bad Request", "this node speaks TLS only: ask https://")
    }

    /// The step from which on events follow, if they do.
    pub(super) fn first_step(&self) -> Option<u64> {
        match self.body {
            Body::Events(from) => Some(from),
            Body::Whole(_) => None,
        }
    }

    /// Appends the answer as it leaves.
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
            // A page in plain text may be anybody's: it gets nothing by the certificate of whoever looks at it.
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

/// Whether a connection that begins with this byte speaks HTTP. Frames begin with a `K`, as no method does.
pub(crate) fn is_first_byte(byte: u8) -> bool {
    byte.is_ascii_uppercase() && byte != b'K'
}

/// Takes a request from the front of `input`, if all of its head is there. What is no request gets a last answer.
pub fn cut(input: &mut BytesMut, entrance: RequestOrigin<'_>) -> Option<HttpRequest> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    let mut head = httparse::Request::new(&mut fields);
    let is_too_long = input.len() >= MAX_HEAD_BYTES;
    let (request, taken) = match head.parse(&input[..input.len().min(MAX_HEAD_BYTES)]) {
        Ok(Status::Complete(taken)) => (request(&head, entrance), taken),
        Ok(Status::Partial) if !is_too_long => return None,
        Ok(Status::Partial) | Err(Error::TooManyHeaders) => {
            let most = format!("a head may have {MAX_HEAD_BYTES} bytes and {MAX_FIELDS} fields");
            (HttpRequest::rejected("431 Request Header Fields Too Large", &most), input.len())
        }
        Err(error) => (HttpRequest::rejected("400 Bad Request", &error.to_string()), input.len()),
    };
    input.advance(taken);
    Some(request)
}

impl HttpRequest {
    /// Whatever follows on the connection cannot be understood, or is not wanted.
    fn rejected(status: &'static str, why: &str) -> Self {
        Self { page: Err(HttpResponse::line(status, why)), options: LAST }
    }
}

fn request(head: &httparse::Request<'_, '_>, entrance: RequestOrigin<'_>) -> HttpRequest {
    let values = |name: &'static str| {
        let fields = head.headers.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        fields.map(|field| field.value.trim_ascii())
    };
    let is_head = head.method == Some("HEAD");
    if !is_head && head.method != Some("GET") {
        return HttpRequest::rejected(
            "405 Method Not Allowed",
            "nothing can be changed here: GET and HEAD only",
        );
    }
    if values("transfer-encoding").next().is_some() || values("content-length").any(|length| length != b"0") {
        return HttpRequest::rejected("400 Bad Request", "a request has no body here");
    }
    let is_old = head.version == Some(0);
    let hosts = values("host").count();
    if hosts > 1 || hosts == 0 && !is_old {
        return HttpRequest::rejected("400 Bad Request", "a request names one Host");
    }
    if entrance.is_loopback && !values("host").all(is_this_machine) {
        let why = "at a loopback address this node answers to localhost and to loopback addresses only";
        return HttpRequest::rejected("403 Forbidden", why);
    }
    let is_close = |option: &[u8]| option.trim_ascii().eq_ignore_ascii_case(b"close");
    let is_last = is_old || values("connection").any(|value| value.split(|sign| *sign == b',').any(is_close));
    let text = |name| values(name).next().and_then(|value| str::from_utf8(value).ok());
    let watcher = || Viewer {
        origin: text("origin").map(str::to_owned),
        seen: text("last-event-id").and_then(|id| {
            let (boot, number) = id.split_once('-')?;
            Some((BootNumber(boot.parse().ok()?), number.parse().ok()?))
        }),
    };
    let page = page(head.path.unwrap_or_default(), entrance.listener, watcher);
    let page = page.and_then(|page| match (&page, entrance.unauthenticated) {
        (HttpRoute::Alive | HttpRoute::Ready | HttpRoute::Leading, _) | (_, None) => Ok(page),
        (_, Some(why)) => Err(HttpResponse::line(
            "403 Forbidden",
            &format!("only /livez and /readyz are shown to you: {why}"),
        )),
    });
    let then = if is_last { AfterResponse::Close } else { AfterResponse::KeepAlive };
    HttpRequest { page, options: ResponseOptions { is_head, then } }
}

/// A page of a stranger can point a name of its own at this machine, and would be allowed to read what it finds there:
/// its browser takes that for the stranger's. But it says the name.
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
    watcher: impl Fn() -> Viewer,
) -> Result<HttpRoute, HttpResponse> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // Some balancers cannot ask without a value.
    let is_leader = |field: &str| field.split('=').next() == Some("leader");
    match (path, listener) {
        ("/", ListenerKind::Main) => Ok(HttpRoute::View),
        ("/livez", _) => Ok(HttpRoute::Alive),
        ("/readyz", _) if query.split('&').any(is_leader) => Ok(HttpRoute::Leading),
        ("/readyz", _) => Ok(HttpRoute::Ready),
        ("/metrics", _) => Ok(HttpRoute::Metrics),
        ("/status", ListenerKind::Main) => Ok(HttpRoute::Status),
        ("/events", ListenerKind::Main) => Ok(HttpRoute::Events(watcher())),
        (_, ListenerKind::Main) => {
            let known = "here are /, /livez, /readyz, /readyz?leader, /metrics, /status and /events";
            Err(HttpResponse::line("404 Not Found", known))
        }
        (_, ListenerKind::Http) => {
            Err(HttpResponse::line("404 Not Found", "here are /livez, /readyz, /readyz?leader and /metrics"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE: RequestOrigin<'_> =
        RequestOrigin { listener: ListenerKind::Main, is_loopback: false, unauthenticated: None };

    /// What comes of these bytes: for each request its page or status, and whether the connection goes on.
    fn asked_at(entrance: RequestOrigin<'_>, bytes: &[u8]) -> Vec<(Result<HttpRoute, &'static str>, bool)> {
        let mut input = BytesMut::from(bytes);
        let requests = std::iter::from_fn(|| cut(&mut input, entrance));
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
    fn each_page_is_found_and_a_query_that_means_nothing_is_ignored() {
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
    fn who_watches_says_where_its_page_is_from_and_what_it_has_seen() {
        let seen = |id: &str| {
            let head = format!("GET /events HTTP/1.0\r\nOrigin: http://b:2\r\nLast-Event-ID: {id}\r\n\r\n");
            let Ok(HttpRoute::Events(watcher)) = asked(&head).remove(0).0 else { panic!("no events") };
            assert_eq!(watcher.origin.as_deref(), Some("http://b:2"));
            watcher.seen
        };
        assert_eq!(seen("9-412"), Some((BootNumber(9), 412)));
        for none in ["", "9", "9-", "-1", "9-x", "9-18446744073709551616"] {
            assert_eq!(seen(none), None);
        }
    }

    #[test]
    fn request_cut_anywhere_is_the_same_request() {
        let bytes =
            b"GET /metrics HTTP/1.1\r\nHost: db1\r\n\r\nHEAD /livez HTTP/1.1\r\nhost: db1\r\nConnection: Close\r\n\r\n";
        for at in 0..bytes.len() {
            let mut input = BytesMut::from(&bytes[..at]);
            let mut requests: Vec<HttpRequest> = std::iter::from_fn(|| cut(&mut input, REMOTE)).collect();
            input.extend_from_slice(&bytes[at..]);
            requests.extend(std::iter::from_fn(|| cut(&mut input, REMOTE)));
            let manners: Vec<ResponseOptions> = requests.iter().map(|request| request.options).collect();
            let expected = [(false, AfterResponse::KeepAlive), (true, AfterResponse::Close)];
            let expected = expected.map(|(is_head, then)| ResponseOptions { is_head, then });
            assert_eq!(manners, expected, "cut at {at}");
            assert_eq!(requests[0].page, Ok(HttpRoute::Metrics));
        }
    }

    #[test]
    fn head_of_8_kib_is_taken_and_one_byte_more_is_not() {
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
    fn what_is_no_get_or_has_a_body_gets_a_last_answer() {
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
    fn name_that_points_at_this_machine_is_refused_at_a_loopback_address_only() {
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
    fn page_in_plain_text_gets_nothing_by_the_certificate_of_who_looks_at_it() {
        for (reader, expected) in [("http://db2:9002", false), ("https://db2:9002", true)] {
            let mut out = Writer::new();
            HttpResponse::events(0, Some(reader.to_owned())).encode(LAST, &mut out);
            let text = String::from_utf8(out.into_bytes().to_vec()).unwrap();
            assert!(text.contains(&format!("Access-Control-Allow-Origin: {reader}\r\n")), "{text}");
            assert_eq!(text.contains("Access-Control-Allow-Credentials: true\r\n"), expected, "{text}");
        }
    }

    #[test]
    fn answer_to_head_has_the_length_and_no_body() {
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
