//! HTTP/2 callers that flood, stall or never read, and the real clients that resemble them.

use kv_gateway::api::{Event, PutRequest, Status, WatchResponse};
use kv_gateway::api::{
    KeyValue, LeaseResponse, Method, PutResponse, RangeRequest, RangeResponse, RangeStreamRequest,
    Response,
};
use kv_gateway::call::Input;
use kv_gateway::server::limits::*;
use kvstore_core::time::{Duration, Instant};
use prost::Message;

use super::frames::*;
use super::wire::Wire;

const MIB: usize = 1 << 20;
const ENHANCE_YOUR_CALM: u8 = 11;
/// The payload of the pings with which grpc-go estimates bandwidth.
const GO_PING_PAYLOAD: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];

fn pair(value_bytes: usize) -> KeyValue {
    KeyValue { value: vec![0; value_bytes].into(), ..KeyValue::default() }
}

fn range_response(value_bytes: usize) -> Response {
    RangeResponse { kvs: vec![pair(value_bytes)], ..RangeResponse::default() }.into()
}

fn gets(ids: impl Iterator<Item = u32>) -> Vec<u8> {
    ids.flat_map(|stream| call(stream, &RangeRequest::default())).collect()
}

/// Responds to requests until no more are delivered, and returns their number.
fn respond_to_all(wire: &mut Wire, response: &Response) -> usize {
    let mut count = 0;
    while let requests @ [_, ..] = &wire.take_requests()[..] {
        for (call, _) in requests {
            wire.protocol.send(*call, response.clone());
            wire.protocol.finish(*call, Ok(()));
        }
        count += requests.len();
        wire.read();
    }
    count
}

#[test]
fn pings_and_settings_whose_replies_are_not_read_stop_the_reading() {
    for flood in [
        frame(PING, 0, 0, &[0; 8]),
        frame(PING, 0, 0, &GO_PING_PAYLOAD),
        frame(SETTINGS, 0, 0, &[]),
    ] {
        let mut wire = Wire::http2();
        assert!(wire.write(&flood.repeat(200_000)) < MIB / 4);
        assert!(wire.protocol.held_bytes() < MIB / 4);
        wire.read();
        assert!(wire.protocol.wants_input(), "reading resumes with the caller's");
    }
}

#[test]
fn a_bandwidth_ping_is_acknowledged_after_100_ms_or_a_large_response_and_others_immediately() {
    let ping = frame(PING, 0, 0, &GO_PING_PAYLOAD);
    let acknowledgements =
        |wire: &mut Wire| parse(&wire.read()).iter().filter(|(kind, ..)| *kind == PING).count();
    let respond = |wire: &mut Wire, stream, value_bytes| {
        wire.write(&call(stream, &RangeRequest::default()));
        let (number, _) = wire.take_requests().remove(0);
        wire.protocol.send(number, range_response(value_bytes));
        acknowledgements(wire)
    };
    let wire = &mut Wire::http2();
    wire.write(&ping);
    assert_eq!(respond(wire, 1, 100), 0);
    wire.write(&frame(PING, 0, 0, &[0; 8]));
    assert_eq!(acknowledgements(wire), 1);
    assert_eq!(respond(wire, 3, 20_000), 1);

    // The ping becomes due while another frame is incomplete, and must not be inserted into that.
    let update = window_update(0, 1);
    wire.write(&[&ping, &update[..10]].concat());
    wire.wait(Duration::from_millis(100));
    assert_eq!((acknowledgements(wire), wire.protocol.deadline()), (0, Instant::MAX));
    wire.write(&update[10..]);
    assert_eq!(acknowledgements(wire), 1);
    assert!(!wire.protocol.is_closed());
}

#[test]
fn endless_headers_and_empty_frames_close_the_connection() {
    let unfinished = frame(HEADERS, 0, 1, &header_block(Method::Put));
    let filler = [&[0, 1, b'x', 100][..], &[b'y'; 100]].concat().repeat(100);
    // One header of 3,967 bytes enters the HPACK table, and each further byte repeats it.
    let bomb = [&[0x40, 1, b'x', 0x7f, 0x80, 0x1e][..], &[b'y'; 3967], &[0xbe; 12_000]].concat();
    for (name, start, repeated) in [
        ("CONTINUATION", unfinished.clone(), frame(CONTINUATION, 0, 1, &filler).repeat(100)),
        ("empty CONTINUATION", unfinished.clone(), frame(CONTINUATION, 0, 1, &[]).repeat(50_000)),
        ("HPACK bomb", unfinished, frame(CONTINUATION, 0, 1, &bomb).repeat(100)),
        ("empty DATA", open(1, Method::Put), frame(DATA, 0, 1, &[]).repeat(50_000)),
    ] {
        let mut wire = Wire::http2();
        wire.write(&[start, repeated].concat());
        wire.read();
        assert!(wire.protocol.is_closed(), "{name}");
    }
}

#[test]
fn provoking_resets_closes_the_connection() {
    let mut wire = Wire::http2();
    for stream in streams(2_000) {
        // The stream's window overflows, which the server must answer with a reset.
        wire.write(&[open(stream, Method::Watch), window_update(stream, i32::MAX as u32)].concat());
        wire.read();
    }
    assert!(wire.protocol.is_closed());
}

/// Opens and resets more calls than are allowed in a second, 500 at a time. Returns the server's
/// output.
fn cancel_many(wire: &mut Wire, pause: Duration) -> Vec<u8> {
    let mut output = Vec::new();
    for batch in streams(MAX_RESETS_PER_SECOND + 1_000).collect::<Vec<_>>().chunks(500) {
        wire.write(
            &batch
                .iter()
                .flat_map(|id| [open(*id, Method::Watch), reset(*id)])
                .flatten()
                .collect::<Vec<_>>(),
        );
        output.extend(wire.read());
        wire.wait(pause);
    }
    output
}

#[test]
fn rapid_resets_close_the_connection_but_bursts_of_cancellations_do_not() {
    let mut wire = Wire::http2();
    let output = cancel_many(&mut wire, Duration::ZERO);
    assert!(wire.protocol.is_closed());
    assert!(matches!(parse(&output).last(), Some((GOAWAY, 0, [.., ENHANCE_YOUR_CALM]))));

    let mut wire = Wire::http2();
    cancel_many(&mut wire, Duration::from_millis(100));
    assert!(!wire.protocol.is_closed());
    assert_eq!(wire.protocol.held_bytes(), 0);
}

#[test]
fn streams_above_the_limit_are_rejected() {
    let mut wire = Wire::http2();
    wire.write(
        &streams(MAX_STREAMS + 10).flat_map(|id| open(id, Method::Watch)).collect::<Vec<_>>(),
    );
    assert_eq!(parse(&wire.read()).iter().filter(|frame| frame.0 == RST_STREAM).count(), 10);
    assert_eq!(wire.inputs.len(), MAX_STREAMS as usize);
}

#[test]
fn a_burst_of_small_messages_waits_while_the_call_is_paused() {
    let mut wire = Wire::http2();
    wire.write(&open(1, Method::LeaseKeepAlive));
    wire.protocol.pause_requests(0, true);
    wire.write(&frame(DATA, 0, 1, &prefixed(&[8, 1])).repeat(9_000));
    assert_eq!(parse(&wire.read()), [], "the window stays closed");
    assert_eq!(wire.take_requests().len(), 0);
    wire.protocol.pause_requests(0, false);
    assert!(matches!(parse(&wire.read())[..], [(WINDOW_UPDATE, 1, _)]));
    assert_eq!(wire.take_requests().len(), 9_000);
}

#[test]
fn unread_responses_hold_back_other_calls_but_not_keep_alives() {
    let mut wire = Wire::http2();
    wire.write(&gets(streams(2_000)));
    assert_eq!(wire.take_requests().len(), MAX_CALLS_IN_FLIGHT);
    let response = range_response(3 * MIB / 2);
    for call in 0..10 {
        assert_eq!(wire.protocol.has_capacity(call), call < 6);
        if call < 6 {
            wire.protocol.send(call, response.clone());
            wire.protocol.finish(call, Ok(()));
        }
    }
    wire.read();
    assert!(wire.inputs.is_empty());

    wire.write(
        &[open(4_001, Method::LeaseKeepAlive), frame(DATA, 0, 4_001, &prefixed(&[8, 1]))].concat(),
    );
    assert_eq!(wire.take_requests().len(), 1);
    wire.protocol.send(2_000, LeaseResponse::default().into());
    assert!(wire.protocol.has_capacity(2_000));

    wire.write(&streams(6).flat_map(reset).collect::<Vec<_>>());
    wire.read();
    assert_eq!(wire.count(|input| matches!(input, Input::Writable)), 4);
    (6..MAX_CALLS_IN_FLIGHT as u64)
        .for_each(|call| wire.protocol.finish(call, Err(Status::TIMED_OUT)));
    wire.read();
    assert_eq!(respond_to_all(&mut wire, &range_response(0)), 2_000 - MAX_CALLS_IN_FLIGHT);
}

#[test]
fn a_watch_that_is_not_read_has_no_capacity_until_it_is() {
    let mut wire = Wire::http2();
    wire.write(&[open(1, Method::Watch), frame(DATA, END_STREAM, 1, &[])].concat());
    let events = vec![Event { kv: Some(pair(10_000)), ..Event::default() }];
    let response = WatchResponse { events, ..WatchResponse::default() };
    while wire.protocol.has_capacity(0) {
        wire.protocol.send(0, response.clone().into());
        wire.read();
        assert!(wire.protocol.held_bytes() < 2 * CALL_UNSENT_BYTES);
    }
    assert!(matches!(wire.inputs[..], [(0, Input::Opened(_)), (0, Input::RequestsEnded)]));
    wire.write(&[window_update(0, 1 << 20), window_update(1, 1 << 20)].concat());
    wire.read();
    assert!(matches!(wire.inputs[2..], [(0, Input::Writable)]));
    wire.write(&reset(1));
    assert!(matches!(wire.inputs[3..], [(0, Input::Cancelled)]));
}

#[test]
fn watches_that_wait_for_their_connection_are_all_resumed() {
    let mut wire = Wire::http2();
    wire.write(&[gets(streams(1)), open(3, Method::Watch), open(5, Method::Watch)].concat());
    respond_to_all(&mut wire, &range_response(CONNECTION_UNSENT_BYTES));
    assert!(!wire.protocol.has_capacity(1) && !wire.protocol.has_capacity(2));
    wire.write(&reset(1));
    wire.read();
    assert!(matches!(wire.inputs[..], [(1, Input::Writable), (2, Input::Writable)]));
}

#[test]
fn unread_range_streams_leave_capacity_for_the_other_calls_of_their_connection() {
    let mut wire = Wire::http2();
    wire.write(
        &streams(10).flat_map(|id| call(id, &RangeStreamRequest::default())).collect::<Vec<_>>(),
    );
    for (number, _) in wire.take_requests() {
        if wire.protocol.has_capacity(number) {
            wire.protocol.send(number, range_response(MIB));
        }
        assert_eq!(wire.protocol.is_full(number), number < 4);
    }
    wire.read();
    wire.write(&call(21, &RangeRequest::default()));
    assert_eq!(wire.take_requests().len(), 1);
    assert!(wire.protocol.has_capacity(10) && !wire.protocol.has_work());

    wire.write(&reset(1));
    wire.read();
    assert_eq!(wire.count(|input| matches!(input, Input::Writable)), 6);
}

#[test]
fn many_large_puts_take_turns_and_all_arrive() {
    let put = PutRequest { value: vec![0; MIB].into(), ..PutRequest::default() };
    let message = prefixed(&put.encode_to_vec());
    let mut wire = Wire::http2();
    wire.write(&streams(32).flat_map(|id| open(id, Method::Put)).collect::<Vec<_>>());
    // The unsent bytes and the window of each stream.
    let mut uploads = vec![(&message[..], 64 << 10); 32];
    let mut arrived = 0;
    while arrived < 32 {
        let mut sent = 0;
        for (id, (rest, window)) in streams(32).zip(&mut uploads) {
            let count = rest.len().min(*window).min(16 << 10);
            if let Some(piece @ [_, ..]) = rest.split_off(..count) {
                sent += wire.write(&frame(DATA, 0, id, piece));
                *window -= count;
            }
        }
        assert!(sent > 0, "the uploads are deadlocked");
        assert!(wire.protocol.held_bytes() < CONNECTION_UPLOAD_BYTES + 4 * MIB);
        for (call, _) in wire.take_requests() {
            wire.protocol.send(call, PutResponse::default().into());
            wire.protocol.finish(call, Ok(()));
            arrived += 1;
        }
        for (kind, id, payload) in parse(&wire.read()) {
            if kind == WINDOW_UPDATE && id != 0 {
                uploads[id as usize / 2].1 +=
                    u32::from_be_bytes(payload.try_into().unwrap()) as usize;
            }
        }
    }
}

#[test]
fn incomplete_requests_time_out_but_idle_streams_do_not() {
    let mut wire = Wire::http2();
    wire.write(
        &[
            open(1, Method::Put),
            open(3, Method::Put),
            open(5, Method::Watch),
            open(7, Method::Watch),
        ]
        .concat(),
    );
    wire.write(&[frame(DATA, 0, 3, &prefix(MIB)), frame(DATA, 0, 5, &prefix(10))].concat());
    wire.wait(REQUEST_TIMEOUT - Duration::from_secs(1));
    wire.write(&frame(DATA, 0, 3, b"a byte does not renew the timeout"));
    assert_eq!(wire.count(|input| matches!(input, Input::Cancelled)), 0);
    wire.wait(Duration::from_secs(1));
    assert_eq!(wire.count(|input| matches!(input, Input::Cancelled)), 3);
    assert_eq!(wire.protocol.abort(), [3]);
}

#[test]
fn a_shutdown_sends_goaway_and_waits_for_the_open_calls() {
    let mut wire = Wire::http2();
    wire.write(&gets(streams(1)));
    wire.protocol.shut_down(wire.now);
    assert!(matches!(parse(&wire.read())[0], (GOAWAY, 0, [.., 0])));
    wire.wait(Duration::from_secs(2));
    wire.read();
    assert!(!wire.protocol.is_closed());
    assert_eq!(respond_to_all(&mut wire, &range_response(0)), 1);
    wire.wait(Duration::from_secs(2));
    wire.read();
    assert!(wire.protocol.is_closed(), "a caller that ignores the GOAWAY is not waited for");
}
