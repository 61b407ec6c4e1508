//! A blocking client whose errors say what it saw.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use crate::process::Server;
use crate::{Result, settings};

/// Returns `payload` as a frame.
pub(crate) fn frame(payload: &str) -> Vec<u8> {
    [&(payload.len() as u32).to_le_bytes(), payload.as_bytes()].concat()
}

pub(crate) struct Client {
    pub(crate) stream: TcpStream,
}

impl Client {
    pub(crate) fn connect(server: &Server) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&server.address, settings::check_timeout())
            .map_err(|error| format!("The client could not connect: {}.", error.kind()))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(settings::check_timeout()))?;
        stream.set_write_timeout(Some(settings::check_timeout()))?;
        Ok(Self { stream })
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) -> Result {
        let sent = self.stream.write_all(bytes);
        Ok(sent.map_err(|error| format!("The client was sending when {}.", describe(&error)))?)
    }

    /// Receives exactly the bytes in `expected`.
    pub(crate) fn expect(&mut self, expected: &[u8]) -> Result {
        let mut buffer = vec![0; expected.len().min(64 << 10)];
        let mut rest = expected;
        while !rest.is_empty() {
            let (received, total) = (expected.len() - rest.len(), expected.len());
            let limit = rest.len().min(buffer.len());
            let count = self.read(&mut buffer[..limit]).map_err(|error| {
                format!(
                    "The client received {received} of {total} bytes, and then {}.",
                    describe(&error)
                )
            })?;
            if buffer[..count] != rest[..count] {
                let same =
                    buffer.iter().zip(rest).take_while(|(got, wanted)| got == wanted).count();
                let (wanted, got) = (excerpt(&rest[same..]), excerpt(&buffer[same..count]));
                let received = received + same;
                return Err(format!(
                    "At byte {received}, the client expected {wanted} but received {got}."
                )
                .into());
            }
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Sends `request` as a frame, and expects `response` as a frame.
    pub(crate) fn call(&mut self, request: &str, response: &str) -> Result {
        self.send(&frame(request))?;
        self.expect(&frame(response))
    }

    /// Waits until the server closes or resets the connection, without having sent more.
    pub(crate) fn expect_end(&mut self) -> Result {
        let mut buffer = [0; 64];
        let seen = match self.read(&mut buffer) {
            Ok(count) => format!("it received {}", excerpt(&buffer[..count])),
            Err(error) if error.kind() == ErrorKind::WouldBlock => describe(&error),
            Err(_) => return Ok(()),
        };
        Err(format!("The client expected the connection to end, but {seen}.").into())
    }

    /// Returns whether bytes have arrived, without waiting for any.
    pub(crate) fn has_input(&self) -> Result<bool> {
        self.stream.set_nonblocking(true)?;
        let has_input = self.stream.peek(&mut [0]).is_ok_and(|count| count > 0);
        self.stream.set_nonblocking(false)?;
        Ok(has_input)
    }

    /// Reads at least one byte.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.stream.read(buffer) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == ErrorKind::Interrupted => self.read(buffer),
            result => result,
        }
    }
}

/// Returns a clause that says what `error` means for a client.
pub(crate) fn describe(error: &io::Error) -> String {
    match error.kind() {
        // A blocking socket reports its timeout in this way.
        ErrorKind::WouldBlock => format!("nothing happened for {:?}", settings::check_timeout()),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            "the server closed the connection".to_owned()
        }
        _ => format!("the connection failed ({error})"),
    }
}

fn excerpt(bytes: &[u8]) -> String {
    let more = if bytes.len() > 16 { "..." } else { "" };
    format!("\"{}{more}\"", bytes[..bytes.len().min(16)].escape_ascii())
}
