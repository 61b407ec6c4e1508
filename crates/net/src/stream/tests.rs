use super::*;
use crate::test_util::{ScriptedSocket, would_block};

const READABLE: Readiness =
    Readiness { readable: true, writable: false, read_closed: false, write_closed: false };
const WRITABLE: Readiness =
    Readiness { readable: false, writable: true, read_closed: false, write_closed: false };

fn stream(reads: impl IntoIterator<Item = io::Result<Vec<u8>>>) -> Stream<ScriptedSocket> {
    let socket = ScriptedSocket { reads: reads.into_iter().collect(), ..ScriptedSocket::default() };
    Stream::connected(socket)
}

fn read(stream: &mut Stream<ScriptedSocket>) -> io::Result<usize> {
    stream.read(&mut [0; 1 << 10])
}

#[test]
fn read_that_would_block_waits_for_the_next_event() {
    let mut stream = stream([Err(would_block()), Ok(vec![7; 3])]);
    assert_eq!(read(&mut stream).unwrap(), 0);
    assert!(!stream.is_readable());
    stream.on_event(READABLE);
    assert_eq!(read(&mut stream).unwrap(), 3);
    assert_eq!(stream.input[..], [7; 3]);
}

#[test]
fn short_read_proves_the_socket_empty_and_a_full_one_does_not() {
    let mut stream = stream([Ok(vec![7; 1_500])]);
    assert_eq!(read(&mut stream).unwrap(), 1_024);
    assert!(stream.is_readable());
    assert_eq!(read(&mut stream).unwrap(), 476);
    assert!(!stream.is_readable());
}

#[test]
fn short_read_after_the_peer_closed_stays_readable_until_eof() {
    let mut stream = stream([Ok(b"last".to_vec()), Ok(Vec::new())]);
    stream.on_event(Readiness { read_closed: true, ..READABLE });
    assert_eq!(read(&mut stream).unwrap(), 4);
    assert!(stream.is_readable());
    assert_eq!(read(&mut stream).unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn interrupted_read_is_retried() {
    let mut stream = stream([Err(ErrorKind::Interrupted.into()), Ok(b"one".to_vec())]);
    assert_eq!(read(&mut stream).unwrap(), 0);
    assert!(stream.is_readable());
    assert_eq!(read(&mut stream).unwrap(), 3);
}

#[test]
fn write_waits_for_an_event_only_after_it_would_block() {
    let mut stream = stream([]);
    stream.socket.writes = [Ok(5), Err(would_block()), Ok(1 << 20)].into();
    stream.output().put(b"payload");
    stream.flush().unwrap();
    assert_eq!((stream.written(), stream.unsent()), (5, 2));
    stream.output().put(b"second");
    stream.flush().unwrap();
    assert_eq!(stream.written(), 5, "a blocked stream must not write until the next event");
    stream.on_event(WRITABLE);
    stream.flush().unwrap();
    assert_eq!(stream.unsent(), 0);
    assert_eq!(stream.socket.written, b"payloadsecond");
}

#[test]
fn mostly_written_output_buffer_shrinks() {
    let mut stream = stream([]);
    stream.output().put(&[7; 10_000]);
    stream.socket.writes = [Ok(4_000), Ok(4_000), Err(would_block()), Ok(2_000), Ok(100)].into();
    stream.flush().unwrap();
    assert_eq!((stream.output.bytes.capacity(), stream.unsent()), (2_000, 2_000));
    stream.on_event(WRITABLE);
    stream.flush().unwrap();
    assert_eq!(stream.socket.written, [7; 10_000]);
    assert_eq!(stream.unsent(), 0);
}

#[test]
fn fully_written_output_keeps_little_memory() {
    for bytes in [10, 100_000] {
        let mut stream = stream([]);
        stream.output().put(&vec![7; bytes]);
        stream.socket.writes = [Ok(usize::MAX)].into();
        stream.flush().unwrap();
        assert!(stream.output.bytes.capacity() <= KEPT_BYTES && stream.unsent() == 0);
    }
}

#[test]
fn leftover_input_does_not_keep_a_large_buffer_allocated() {
    let mut stream = stream([Ok(vec![7; 100_001])]);
    while stream.input.len() < 100_001 {
        read(&mut stream).unwrap();
        stream.compact();
    }
    let taken = stream.input.split_to(100_000).freeze();
    stream.compact();
    assert_eq!((taken.len(), &stream.input[..]), (100_000, &[7][..]));
    let capacity = stream.input.capacity();
    assert!(capacity < 1 << 10, "one leftover byte keeps a buffer of {capacity} bytes allocated");
}

#[test]
fn write_to_a_closed_socket_fails_and_drops_queued_output() {
    let mut stream = stream([]);
    stream.socket.writes = [Err(ErrorKind::BrokenPipe.into())].into();
    stream.output().put(b"payload");
    assert_eq!(stream.flush().unwrap_err().kind(), ErrorKind::BrokenPipe);
    assert!(stream.is_write_closed() && stream.unsent() == 0);
}

#[test]
fn dialled_stream_keeps_its_output_until_it_is_connected() {
    let socket = ScriptedSocket {
        connects: [Ok(false), Ok(true)].into(),
        writes: [Ok(100)].into(),
        ..ScriptedSocket::default()
    };
    let mut stream = Stream::dialled(socket);
    stream.output().put(b"hello");
    stream.on_event(WRITABLE);
    assert!(!stream.finish_connect().unwrap(), "writable is only a hint");
    stream.flush().unwrap();
    assert_eq!(stream.written(), 0);
    assert!(stream.finish_connect().unwrap());
    stream.flush().unwrap();
    assert_eq!(stream.written(), 5);
}

#[test]
fn refused_dial_is_an_error() {
    let connects = [Err(ErrorKind::ConnectionRefused.into())].into();
    let mut stream = Stream::dialled(ScriptedSocket { connects, ..ScriptedSocket::default() });
    assert_eq!(stream.finish_connect().unwrap_err().kind(), ErrorKind::ConnectionRefused);
}
