//! Step 1 of `docs/learning/small-node.md`: sends two frames in three pieces, and shows what a
//! `Connection` makes of each piece.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};

use kvstore_core::wire::frame::FrameKind;
use kvstore_core::wire::layout::take_whole;
use mio::{Events, Poll, Token};
use small_node::connection::{Connection, encode};
use small_node::members::address;
use small_node::protocol::Request;

fn main() -> io::Result<()> {
    // The program connects to itself, on a port that the kernel chooses.
    let listener = TcpListener::bind(address(0))?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (socket, _) = listener.accept()?;
    socket.set_nonblocking(true)?;
    let mut poll = Poll::new()?;
    let socket = mio::net::TcpStream::from_std(socket);
    let mut connection = Connection::new(socket, poll.registry(), Token(1))?;

    let get = |key: &str| encode(FrameKind::Request, &Request::Get(key.to_owned()));
    let bytes = [get("a"), get("b")].concat();
    for piece in bytes.chunks(12) {
        sender.write_all(piece)?;
        println!("sent     {piece:02x?}");

        let mut events = Events::with_capacity(1);
        while !events.iter().any(|event| event.is_readable()) {
            poll.poll(&mut events, None)?;
        }
        connection.mark_ready();
        while connection.may_read() {
            for frame in connection.receive()? {
                println!("received {:?}", take_whole::<Request>(frame.payload)?);
            }
        }
    }
    Ok(())
}
