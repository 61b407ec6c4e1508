//! Maps requests to the node's pages, which accept only GET and HEAD.
//!
//! `kvstore_http` parses and encodes the bytes, `connections` has the sockets, and `pages` builds
//! the content. No page reveals a key, a value or a client name, and no request changes any state.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use kvstore_core::types::BootNumber;
use kvstore_http::{Body, Head, Responder, Response};
use kvstore_net::ListenerKind;
use kvstore_protocol::client::users::Secret;
use kvstore_wire::Writer;

/// The headers of every response.
const HEADERS: [(&str, &str); 3] =
    [("Allow", "GET, HEAD"), ("Cache-Control", "no-store"), ("X-Content-Type-Options", "nosniff")];
/// The first bytes of an event stream. They make the browser reconnect 500 ms after the stream
/// breaks.
const RECONNECT: &[u8] = b"retry: 500\n\n";

/// The page that an HTTP request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpRoute {
    /// `/`: the live view of the cluster, for a browser. Holds the name and the password of the
    /// request's Basic login, if it has one.
    View(Option<(String, Secret)>),
    /// `/livez`: whether the event loop is running and the disk responds.
    Alive,
    /// `/readyz`: whether this node is ready to serve clients.
    Ready,
    /// `/readyz?leader`: whether this node is the leader.
    Leading,
    /// `/metrics`: metrics in the Prometheus text format.
    Metrics,
    /// `/status`: this node's part of `kv_client status`, as JSON.
    Status,
    /// `/events`: a stream of this node's state, turns and election steps, for the live view.
    Events(Viewer),
}

/// The parameters of a request for the event stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Viewer {
    /// The `Origin` header, which a browser sends if the page was served from another address.
    pub origin: Option<String>,
    /// The last election step that the browser received, from `Last-Event-ID`: the boot number of
    /// the node's process, and the number of the step.
    pub seen: Option<(BootNumber, u64)>,
    /// The query parameter `ticket`, which the page got from its login.
    pub ticket: Option<String>,
}

/// A parsed HTTP request.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpRequest {
    /// The requested route, or the error response to send instead.
    pub page: Result<HttpRoute, Response>,
    /// The encoder for the response.
    pub responder: Responder,
    /// What to do after sending the response.
    pub then: AfterResponse,
}

/// What happens to a connection after a response has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterResponse {
    /// Keep the connection open for the next request.
    KeepAlive,
    /// Close the connection once the response is written.
    Close,
    /// Close the connection after the peer has had time to read the response. The peer may still be
    /// sending, and closing a socket with unread input resets the connection, which can discard the
    /// response.
    Reject,
}

/// How a request reached this node. This determines which pages it may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestOrigin<'a> {
    /// The listener that accepted the connection.
    pub listener: ListenerKind,
    /// Whether the request arrived in plain text on a loopback address. See [`Head::check_host`].
    pub is_loopback: bool,
    /// Why the client failed authentication, which restricts it to the health probes. `None` gives
    /// access to all pages: the client has a valid certificate, uses plain text where that is
    /// allowed, or connected to the `--http` listener.
    pub unauthenticated: Option<&'a str>,
}

/// The response to a request for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HttpResponse {
    /// A page or an error.
    Whole(Response),
    /// The error that makes a browser ask for a name and a password.
    AskForLogin,
    /// An event stream, which lasts until the connection closes.
    Events {
        /// The number of the first election step to send.
        from: u64,
        /// The origin to send in `Access-Control-Allow-Origin`, or `None` to omit that header.
        reader: Option<String>,
    },
}

impl HttpResponse {
    /// Returns a `200 OK` response with `body`.
    pub(super) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self::Whole(Response { status: 200, content_type, body: body.into() })
    }

    /// Returns a response whose body is one line of plain text.
    pub(crate) fn line(status: u16, line: &str) -> Self {
        Self::Whole(Response::line(status, line))
    }

    /// Returns the response to a plain-text request on a port that requires TLS.
    pub(crate) fn tls_only() -> Self {
        Self::line(400, "this node requires TLS: use https://")
    }

    /// Appends the encoded response to `out`.
    pub(crate) fn encode(&self, responder: Responder, out: &mut Writer) {
        let mut bytes = Vec::new();
        match self {
            Self::Whole(response) => responder.respond(response, &HEADERS, &mut bytes),
            Self::AskForLogin => {
                let challenge = ("WWW-Authenticate", r#"Basic realm="kvstore", charset="UTF-8""#);
                let response = Response::line(401, "authentication is on: log in as any user");
                responder.respond(&response, &[&HEADERS[..], &[challenge]].concat(), &mut bytes);
            }
            Self::Events { reader, .. } => {
                let mut headers = HEADERS.to_vec();
                // Without this header nginx holds events back until its buffer is full.
                headers.push(("X-Accel-Buffering", "no"));
                if let Some(reader) = reader {
                    headers.push(("Access-Control-Allow-Origin", reader));
                    // Allow credentials only for an HTTPS origin. An attacker can forge a page
                    // served over plain HTTP, and could then read this response using the
                    // browser's client certificate.
                    if reader.starts_with("https://") {
                        headers.push(("Access-Control-Allow-Credentials", "true"));
                    }
                }
                let mut stream = Responder::LAST;
                stream.begin_stream(200, "text/event-stream", &headers, &mut bytes);
                if !responder.omits_body {
                    stream.part(RECONNECT, &mut bytes);
                }
            }
        }
        out.put(&bytes);
    }
}

/// Returns whether a connection that starts with `byte` is HTTP. Binary frames start with `K`, and
/// no standard HTTP method does.
pub(crate) fn is_first_byte(byte: u8) -> bool {
    byte.is_ascii_uppercase() && byte != b'K'
}

/// Removes one request from the front of `input`, or returns `None` if its head is incomplete.
/// Invalid input yields an error response that closes the connection.
pub fn cut(input: &mut BytesMut, request_origin: RequestOrigin<'_>) -> Option<HttpRequest> {
    let head = Head::take(input).transpose()?;
    Some(match head.and_then(|head| check(&head, request_origin).map(|()| head)) {
        Ok(head) => {
            let then =
                if head.responder.closes { AfterResponse::Close } else { AfterResponse::KeepAlive };
            let page = route(&head, request_origin.listener)
                .and_then(|page| authorise(page, request_origin));
            HttpRequest { page, responder: head.responder, then }
        }
        Err(error) => HttpRequest {
            page: Err(error),
            responder: Responder::LAST,
            then: AfterResponse::Reject,
        },
    })
}

/// Rejects a request that has a method other than GET or HEAD, has a body, or arrives on loopback
/// for an unexpected host.
fn check(head: &Head, request_origin: RequestOrigin<'_>) -> Result<(), Response> {
    if !["GET", "HEAD"].contains(&head.method.as_str()) {
        return Err(Response::line(
            405,
            "a node serves only GET and HEAD. To read or write keys over HTTP, use the gateway's \
             port: see etcd/docs/other-languages.md",
        ));
    }
    if head.body != Body::Complete {
        return Err(Response::line(400, "requests must not have a body"));
    }
    if request_origin.is_loopback { head.check_host(&[]) } else { Ok(()) }
}

fn authorise(page: HttpRoute, request_origin: RequestOrigin<'_>) -> Result<HttpRoute, Response> {
    match (&page, request_origin.unauthenticated) {
        (HttpRoute::Alive | HttpRoute::Ready | HttpRoute::Leading, _) | (_, None) => Ok(page),
        (_, Some(why)) => Err(Response::line(
            403,
            &format!("only /livez and /readyz are available without a valid certificate: {why}"),
        )),
    }
}

/// Returns the name and the password in the `Authorization` header.
fn basic_login(head: &Head) -> Option<(String, Secret)> {
    let (scheme, encoded) = head.header("authorization")?.split_once(' ')?;
    let login = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    let (name, password) = login.split_once(':')?;
    scheme.eq_ignore_ascii_case("basic").then(|| (name.to_owned(), Secret::new(password)))
}

fn route(head: &Head, listener: ListenerKind) -> Result<HttpRoute, Response> {
    // Also accept `leader=...`, because some load balancers cannot send a query parameter without a
    // value.
    let is_leader = |field: &str| field.split('=').next() == Some("leader");
    let not_found =
        |paths| Err(Response::line(404, &format!("not found; available paths: {paths}")));
    match (head.path.as_str(), listener) {
        ("/", ListenerKind::Main) => Ok(HttpRoute::View(basic_login(head))),
        ("/livez", _) => Ok(HttpRoute::Alive),
        ("/readyz", _) if head.query.split('&').any(is_leader) => Ok(HttpRoute::Leading),
        ("/readyz", _) => Ok(HttpRoute::Ready),
        ("/metrics", _) => Ok(HttpRoute::Metrics),
        ("/status", ListenerKind::Main) => Ok(HttpRoute::Status),
        ("/events", ListenerKind::Main) => Ok(HttpRoute::Events(Viewer {
            origin: head.header("origin").map(str::to_owned),
            ticket: head
                .query
                .split('&')
                .find_map(|field| field.strip_prefix("ticket="))
                .map(str::to_owned),
            seen: head.header("last-event-id").and_then(|id| {
                let (boot, number) = id.split_once('-')?;
                Some((BootNumber(boot.parse().ok()?), number.parse().ok()?))
            }),
        })),
        (_, ListenerKind::Main) => {
            not_found("/, /livez, /readyz, /readyz?leader, /metrics, /status and /events")
        }
        (_, ListenerKind::Http) => not_found("/livez, /readyz, /readyz?leader and /metrics"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOTE: RequestOrigin<'_> =
        RequestOrigin { listener: ListenerKind::Main, is_loopback: false, unauthenticated: None };

    /// Parses `bytes`. Returns each request's route or error status, and whether the connection
    /// stays open after it.
    fn asked_at(
        request_origin: RequestOrigin<'_>,
        bytes: &[u8],
    ) -> Vec<(Result<HttpRoute, u16>, bool)> {
        let mut input = BytesMut::from(bytes);
        std::iter::from_fn(|| cut(&mut input, request_origin))
            .map(|request| {
                (
                    request.page.map_err(|error| error.status),
                    request.then == AfterResponse::KeepAlive,
                )
            })
            .collect()
    }

    fn asked(head: &str) -> Vec<(Result<HttpRoute, u16>, bool)> {
        asked_at(REMOTE, head.as_bytes())
    }

    #[test]
    fn paths_map_to_routes_and_unknown_query_parameters_are_ignored() {
        for (target, page) in [
            ("/", HttpRoute::View(None)),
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
        assert_eq!(asked("GET /livezz HTTP/1.1\r\nHost: db1\r\n\r\n"), [(Err(404), true)]);
        let side = RequestOrigin { listener: ListenerKind::Http, ..REMOTE };
        let seen = asked_at(
            side,
            b"GET /metrics HTTP/1.0\r\n\r\nGET /status HTTP/1.0\r\n\r\nGET / HTTP/1.1\r\nHost: \
              x\r\n\r\n",
        );
        let none = Err(404);
        assert_eq!(seen, [(Ok(HttpRoute::Metrics), false), (none.clone(), false), (none, true)]);
    }

    #[test]
    fn events_request_parses_origin_and_last_event_id() {
        let seen = |id: &str| {
            let head = format!(
                "GET /events HTTP/1.0\r\nOrigin: http://b:2\r\nLast-Event-ID: {id}\r\n\r\n"
            );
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
    fn invalid_or_unsupported_request_closes_the_connection() {
        let head = |begin: &str| {
            format!("{begin} HTTP/1.1\r\nHost: db1\r\n\r\nGET /livez HTTP/1.0\r\n\r\n")
        };
        for (bytes, status) in [
            (head("POST /livez").as_str(), 405),
            ("GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc", 400),
            ("GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
            ("GET\0/", 400),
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
    fn unknown_host_header_is_rejected_only_on_loopback() {
        let head = b"GET /livez HTTP/1.1\r\nHost: evil.example\r\n\r\n";
        assert_eq!(asked_at(REMOTE, head), [(Ok(HttpRoute::Alive), true)]);
        assert_eq!(
            asked_at(RequestOrigin { is_loopback: true, ..REMOTE }, head),
            [(Err(403), false)]
        );
    }

    #[test]
    fn cors_credentials_are_allowed_only_for_https_origins() {
        for (reader, expected) in [("http://db2:9002", false), ("https://db2:9002", true)] {
            let mut out = Writer::new();
            HttpResponse::Events { from: 0, reader: Some(reader.to_owned()) }
                .encode(Responder::LAST, &mut out);
            let text = String::from_utf8(out.into_bytes().to_vec()).unwrap();
            assert!(text.contains(&format!("Access-Control-Allow-Origin: {reader}\r\n")), "{text}");
            assert_eq!(
                text.contains("Access-Control-Allow-Credentials: true\r\n"),
                expected,
                "{text}"
            );
        }
    }
}
