//! Just enough HTTP/2 and gRPC to call etcd, without any I/O.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_HEADER: usize = 9;
/// The initial HTTP/2 flow-control window, in bytes.
const WINDOW: i64 = 65_535;
/// The flow-control credit granted to the server. It is large because the driver reads all input immediately.
const CREDIT: u32 = 1 << 30;
/// The id of the setting for the initial window of each stream.
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The error code with which a client abandons a stream.
const CANCEL: u32 = 8;
/// The length of the compression flag and the size that precede each gRPC message.
const MESSAGE_HEADER: usize = 5;

/// Something that the server has sent for a call.
pub(super) enum Received<'a> {
    Message(&'a [u8]),
    /// The call is complete.
    End,
}

/// One HTTP/2 connection. The caller numbers the calls in ascending order, and call `n` is stream `2n + 1`.
pub(super) struct Channel {
    /// The bytes that the client may still send.
    window: i64,
    /// The bytes that the server may still send.
    credit: i64,
    calls: BTreeMap<u64, Call>,
}

/// A call that has neither ended nor been cancelled.
#[derive(Default)]
struct Call {
    /// The start of a message that continues in a later frame.
    partial: Vec<u8>,
    has_response: bool,
}

impl Default for Channel {
    fn default() -> Self {
        Self { window: WINDOW, credit: WINDOW, calls: BTreeMap::new() }
    }
}

impl Channel {
    /// Appends the connection preface. Each stream gets [`CREDIT`] once, which is more than any run uses.
    pub(super) fn greet(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        frame(SETTINGS, 0, 0, &[&INITIAL_WINDOW_SIZE[..], &CREDIT.to_be_bytes()].concat(), out);
        self.give_credit(out);
    }

    /// Appends a unary call.
    pub(super) fn call(&mut self, number: u64, path: &str, request: &[u8], out: &mut Vec<u8>) {
        self.begin(number, path, request, END_STREAM, out);
    }

    /// Appends a streaming call with its first request. It stays open until it is cancelled.
    pub(super) fn open(&mut self, number: u64, path: &str, request: &[u8], out: &mut Vec<u8>) {
        self.begin(number, path, request, 0, out);
    }

    /// Abandons a call. Responses that are already in flight are discarded.
    pub(super) fn cancel(&mut self, number: u64, out: &mut Vec<u8>) {
        self.calls.remove(&number);
        frame(RESET, 0, stream_of(number), &CANCEL.to_be_bytes(), out);
    }

    /// Parses the frames at the start of `input`, and returns how many bytes it consumed. Passes what they
    /// contain to `deliver` with the number of the call, and appends any protocol replies to `out`.
    pub(super) fn take(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        mut deliver: impl FnMut(u64, Received<'_>),
    ) -> Result<usize> {
        ensure!(self.window > 0, "the requests in flight exceed the connection's HTTP/2 window");
        let mut taken = 0;
        while let Some((header, rest)) = input[taken..].split_first_chunk::<FRAME_HEADER>() {
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            let Some(payload) = rest.get(..length) else { break };
            self.on_frame(header, payload, out, &mut deliver)?;
            taken += FRAME_HEADER + length;
        }
        if self.credit < i64::from(CREDIT / 2) {
            self.give_credit(out);
        }
        Ok(taken)
    }

    fn begin(&mut self, number: u64, path: &str, request: &[u8], flags: u8, out: &mut Vec<u8>) {
        self.calls.insert(number, Call::default());
        frame(HEADERS, END_HEADERS, stream_of(number), &headers(path), out);
        let data = [&[0][..], &(request.len() as u32).to_be_bytes(), request].concat();
        self.window -= data.len() as i64;
        frame(DATA, flags, stream_of(number), &data, out);
    }

    fn on_frame(
        &mut self,
        header: &[u8; FRAME_HEADER],
        payload: &[u8],
        out: &mut Vec<u8>,
        deliver: &mut impl FnMut(u64, Received<'_>),
    ) -> Result<()> {
        let [_, _, _, kind, flags, stream @ ..] = *header;
        let stream = u32::from_be_bytes(stream);
        let number = u64::from(stream / 2);
        match kind {
            SETTINGS if flags & ACK == 0 => frame(SETTINGS, ACK, 0, &[], out),
            PING if flags & ACK == 0 => frame(PING, ACK, 0, payload, out),
            WINDOW_UPDATE if stream == 0 => {
                let more: [u8; 4] = payload.try_into().context("a window update is not 4 bytes long")?;
                self.window += i64::from(u32::from_be_bytes(more));
            }
            DATA => {
                self.credit -= payload.len() as i64;
                if let Some(call) = self.calls.get_mut(&number) {
                    call.on_data(payload, |message| deliver(number, Received::Message(message)));
                }
            }
            HEADERS if flags & END_STREAM != 0 => {
                if let Some(call) = self.calls.remove(&number) {
                    // A call that failed ends without any message.
                    ensure!(call.has_response, "the node rejected a call");
                    deliver(number, Received::End);
                }
            }
            // The server may reset a stream after its complete response (RFC 9113, 8.1).
            RESET if !self.calls.contains_key(&number) => {}
            RESET | GO_AWAY => bail!("the node aborted a call or the connection: {payload:?}"),
            _ => {}
        }
        Ok(())
    }

    fn give_credit(&mut self, out: &mut Vec<u8>) {
        frame(WINDOW_UPDATE, 0, 0, &CREDIT.to_be_bytes(), out);
        self.credit += i64::from(CREDIT);
    }
}

impl Call {
    /// Passes each message that `payload` completes to `deliver`.
    fn on_data(&mut self, payload: &[u8], mut deliver: impl FnMut(&[u8])) {
        self.partial.extend_from_slice(payload);
        let mut taken = 0;
        while let Some((&[_, length @ ..], rest)) =
            self.partial[taken..].split_first_chunk::<MESSAGE_HEADER>()
            && let Some(message) = rest.get(..u32::from_be_bytes(length) as usize)
        {
            deliver(message);
            self.has_response = true;
            taken += MESSAGE_HEADER + message.len();
        }
        self.partial.drain(..taken);
    }
}

fn stream_of(call: u64) -> u32 {
    u32::try_from(call * 2 + 1).expect("fewer calls than streams")
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Encodes the request headers in HPACK, using only the static table and literal values.
fn headers(path: &str) -> Vec<u8> {
    const POST: u8 = 0x80 | 3;
    const HTTP: u8 = 0x80 | 6;
    const PATH: &[u8] = &[4];
    const AUTHORITY: &[u8] = &[1];
    const CONTENT_TYPE: &[u8] = &[0x0F, 31 - 15];
    const TE: &[u8] = &[0, 2, b't', b'e'];
    let mut block = vec![POST, HTTP];
    let pairs: [(&[u8], &[u8]); 4] = [
        (PATH, path.as_bytes()),
        (AUTHORITY, b"127.0.0.1"),
        (CONTENT_TYPE, b"application/grpc"),
        (TE, b"trailers"),
    ];
    for (name, value) in pairs {
        block.extend_from_slice(name);
        block.push(value.len() as u8);
        block.extend_from_slice(value);
    }
    block
}
