//! Parses the head of a request, and checks its `Host` header.

use bytes::{Buf, BytesMut};
use httparse::{EMPTY_HEADER, Error, Status};
use kvstore_protocol::address;

use super::{Body, MAX_HEAD_BYTES, MAX_HEADERS, Responder, Response};

/// The request line and the headers of a request.
///
/// Invariants: there is exactly one `Host` header, which only HTTP/1.0 may omit. At most one header
/// gives the length of the body.
#[derive(Debug)]
pub struct Head {
    /// The method, such as `GET`.
    pub method: String,
    /// The part of the target before the first `?`, not percent-decoded.
    pub path: String,
    /// The part of the target after the first `?`, or an empty string.
    pub query: String,
    /// Each header's name in lower case and its value, in the order of arrival. Invalid UTF-8 is
    /// replaced.
    pub headers: Vec<(String, String)>,
    /// The decoder for the body that follows.
    pub body: Body,
    /// The encoder for the response that this client expects.
    pub responder: Responder,
    /// Whether the client waits for [`CONTINUE`](super::CONTINUE) before it sends the body.
    pub expects_continue: bool,
}

impl Head {
    /// Removes a head from the start of `input`. Returns `None` if the head is incomplete, in which
    /// case `input` is shorter than [`MAX_HEAD_BYTES`].
    ///
    /// # Errors
    /// Returns the response to a head that is invalid or too large. The start of the next request
    /// is then unknown, so `input` is cleared, and the caller must close the connection.
    pub fn take(input: &mut BytesMut) -> Result<Option<Self>, Response> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let head = match request.parse(&input[..input.len().min(MAX_HEAD_BYTES)]) {
            Ok(Status::Complete(length)) => {
                let head = Self::new(&request);
                input.advance(length);
                head
            }
            Ok(Status::Partial) if input.len() < MAX_HEAD_BYTES => return Ok(None),
            Ok(Status::Partial) | Err(Error::TooManyHeaders) => {
                let why = format!(
                    "the request head exceeds {MAX_HEAD_BYTES} bytes or {MAX_HEADERS} headers"
                );
                Err(Response::line(431, &why))
            }
            Err(error) => Err(Response::line(400, &error.to_string())),
        };
        if head.is_err() {
            input.clear();
        }
        head.map(Some)
    }

    fn new(request: &httparse::Request<'_, '_>) -> Result<Self, Response> {
        let text = |value: &[u8]| String::from_utf8_lossy(value.trim_ascii()).into_owned();
        let headers = request.headers.iter();
        let headers: Vec<_> =
            headers.map(|line| (line.name.to_ascii_lowercase(), text(line.value))).collect();
        let is_1_1 = request.version == Some(1);
        let hosts = values(&headers, "host").count();
        if hosts > 1 || hosts == 0 && is_1_1 {
            return Err(Response::line(400, "a request must have exactly one Host header"));
        }
        let lists = |name, option: &str| {
            let mut options = values(&headers, name).flat_map(|value| value.split(','));
            options.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(option))
        };
        let method = request.method.unwrap_or_default().to_owned();
        let target = request.path.unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Ok(Self {
            path: path.to_owned(),
            query: query.to_owned(),
            body: Body::new(
                values(&headers, "content-length"),
                values(&headers, "transfer-encoding"),
            )?,
            responder: Responder {
                is_chunked: is_1_1,
                omits_body: method == "HEAD",
                closes: !is_1_1 || lists("connection", "close"),
                is_streaming: false,
            },
            expects_continue: is_1_1 && lists("expect", "100-continue"),
            method,
            headers,
        })
    }

    /// Returns the value of the first header called `name`, which must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        values(&self.headers, name).next()
    }

    /// Checks that the `Host` header, if there is one, is [a loopback name](is_loopback) or one of
    /// `names`.
    ///
    /// A server that accepts plain text on a loopback address needs this check against DNS
    /// rebinding. A malicious site can point its domain at 127.0.0.1, and the browser then lets the
    /// site read the responses. Such a request still has that domain in `Host`. With TLS, the
    /// browser verifies the name.
    ///
    /// # Errors
    /// Returns a response with status 403 for any other host.
    pub fn check_host(&self, names: &[String]) -> Result<(), Response> {
        let is_named =
            |host| names.iter().any(|name| name.eq_ignore_ascii_case(without_port(host)));
        if self.header("host").is_none_or(|host| is_loopback(host) || is_named(host)) {
            return Ok(());
        }
        let why = "on a loopback address, the Host header must be localhost or a loopback address";
        Err(Response::line(403, why))
    }
}

fn values<'a>(headers: &'a [(String, String)], name: &str) -> impl Iterator<Item = &'a str> {
    headers.iter().filter(move |header| header.0 == name).map(|(_, value)| value.as_str())
}

/// Returns whether `host` is `localhost` or a loopback address, with or without a port.
pub fn is_loopback(host: &str) -> bool {
    address::is_loopback(without_port(host))
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(host, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the head in `text`, or the status that rejects it.
    fn parse(text: &str) -> Result<Head, u16> {
        let head = Head::take(&mut text.into()).map_err(|response| response.status)?;
        Ok(head.expect("a complete head"))
    }

    #[test]
    fn head_over_the_size_or_header_limit_is_rejected() {
        let sized = |bytes: usize| format!("{:x<1$}\r\n\r\n", "GET / HTTP/1.0\r\nX: ", bytes - 4);
        let counted = |count| format!("GET / HTTP/1.0\r\n{}\r\n", "X: x\r\n".repeat(count));
        assert!(parse(&sized(MAX_HEAD_BYTES)).is_ok() && parse(&counted(MAX_HEADERS)).is_ok());
        for text in
            [sized(MAX_HEAD_BYTES + 1), counted(MAX_HEADERS + 1), "G".repeat(MAX_HEAD_BYTES)]
        {
            assert_eq!(parse(&text).err(), Some(431));
        }
    }

    #[test]
    fn ambiguous_head_is_rejected() {
        for (rest, status) in [
            ("HTTP/2.0\r\nHost: a", 400),
            ("HTTP/1.1", 400),
            ("HTTP/1.0\r\nHost: a\r\nhost: b", 400),
            ("HTTP/1.0\r\nContent-Length: 2\r\nContent-Length: 2", 400),
            ("HTTP/1.0\r\nContent-Length: 2\r\nTransfer-Encoding: chunked", 400),
            ("HTTP/1.0\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked", 400),
            ("HTTP/1.0\r\nContent-Length: -1", 400),
            ("HTTP/1.0\r\nContent-Length: +1", 400),
            ("HTTP/1.0\r\nContent-Length: 1\u{a0}", 400),
            ("HTTP/1.0\r\nTransfer-Encoding: gzip, chunked", 501),
        ] {
            assert_eq!(parse(&format!("POST / {rest}\r\n\r\n")).err(), Some(status), "{rest}");
        }
    }

    #[test]
    fn only_http_1_1_keeps_the_connection_open_unless_the_client_declines() {
        for (rest, closes) in [
            ("HTTP/1.1", false),
            ("HTTP/1.1\r\nConnection: TE, Close", true),
            ("HTTP/1.0\r\nConnection: keep-alive", true),
        ] {
            let head = parse(&format!("GET / {rest}\r\nHost: a\r\n\r\n")).unwrap();
            assert_eq!(head.responder.closes, closes, "{rest}");
        }
    }

    #[test]
    fn only_loopback_and_listed_hosts_are_accepted() {
        let is_accepted = |host| {
            let head = parse(&format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n")).unwrap();
            head.check_host(&["db1".to_owned()]).is_ok()
        };
        for host in
            ["localhost:9001", "LOCALHOST", "127.1.2.3:1", "[::1]:9001", "[::1]", "DB1:2379"]
        {
            assert!(is_accepted(host), "{host}");
        }
        for host in [
            "a:1",
            "127.0.0.1.a",
            "localhost.a",
            "localhost:a",
            "a@localhost",
            "[::1].a",
            "10.0.0.1",
            "",
        ] {
            assert!(!is_accepted(host), "{host}");
        }
    }
}
