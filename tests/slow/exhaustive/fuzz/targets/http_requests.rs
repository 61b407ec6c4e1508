//! Fuzz target: HTTP input parses to the same requests however it is split into reads.

use bytes::BytesMut;
use kvstore::internals::server::http::{self, AfterResponse, HttpRequest, RequestOrigin};
use kvstore_net::ListenerKind;

/// Runs the target. The first byte is the offset at which the rest is split.
pub fn http_requests(data: &[u8]) {
    let Some((at, bytes)) = data.split_first() else { return };
    let (first, second) = bytes.split_at(usize::from(*at).min(bytes.len()));
    for is_loopback in [false, true] {
        let entrance =
            RequestOrigin { listener: ListenerKind::Main, is_loopback, unauthenticated: None };
        assert_eq!(requests(&[first, second], entrance), requests(&[bytes], entrance));
    }
}

fn requests(pieces: &[&[u8]], entrance: RequestOrigin<'_>) -> Vec<HttpRequest> {
    let mut input = BytesMut::new();
    let mut requests = Vec::new();
    for piece in pieces {
        input.extend_from_slice(piece);
        while let Some(request) = http::cut(&mut input, entrance) {
            let is_last = request.then != AfterResponse::KeepAlive;
            requests.push(request);
            if is_last {
                return requests;
            }
        }
    }
    requests
}
