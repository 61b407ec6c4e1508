//! A blocking gRPC client for etcd's API, with which tests and benches call both etcd and the
//! gateway.
//!
//! It polls `h2` itself, on one non-blocking socket, so the connection makes progress only while a
//! method runs.

use std::io::{self, ErrorKind, Read, Write};
use std::marker::PhantomData;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{Connection, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Uri};
use kvstore_etcd_api::{Code, Rpc, Status};
use mio::{Events, Interest, Token};
use prost::Message;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How long the client waits for the server in any one step, by default.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The bytes before each message: a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// The unread bytes that the server may send on one stream.
const STREAM_WINDOW: u32 = 1 << 20;
/// The unread bytes that the server may send on all streams, so that a few unread streams do not
/// block the rest.
const CONNECTION_WINDOW: u32 = 128 << 20;

/// The limits of a [`GrpcClient`].
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// How long the client waits for the server in any one step. The default is 60 s.
    pub timeout: Duration,
    /// A larger response fails its call with [`Code::RESOURCE_EXHAUSTED`]. By default, there is no
    /// limit.
    pub response_bytes: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self { timeout: TIMEOUT, response_bytes: usize::MAX }
    }
}

/// The PEM files for a TLS connection, as in etcdctl's `--cacert`, `--cert` and `--key`.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The CA certificates that verify the server.
    pub ca: PathBuf,
    /// The client's certificate chain, if the server requires one.
    pub certificate: Option<PathBuf>,
    /// The key of `certificate`, or `None` if it is in the same file.
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    /// Reads the CA certificates.
    fn roots(&self) -> anyhow::Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_certificates(&self.ca)?);
        anyhow::ensure!(!roots.is_empty(), "{} contains no CA certificate", self.ca.display());
        Ok(roots)
    }

    /// Reads the files.
    fn load(&self) -> anyhow::Result<ClientConfig> {
        #[expect(deprecated, reason = "the nodes also use `ring`, which builds much faster")]
        let builder =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(self.roots()?);
        let mut config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some(certificate) => {
                let path = self.key.as_ref().unwrap_or(certificate);
                let key = PrivateKeyDer::from_pem_file(path).with_context(|| {
                    format!("cannot read a private key from {}", path.display())
                })?;
                builder.with_client_auth_cert(read_certificates(certificate)?, key).with_context(
                    || format!("cannot use the certificate in {}", certificate.display()),
                )?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

fn read_certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read certificates from {}", path.display()))
}

/// One HTTP/2 connection to etcd or to a gateway. It does not reconnect.
pub struct GrpcClient {
    /// The URL's scheme and authority.
    origin: String,
    requests: SendRequest<Bytes>,
    /// `None` once the connection has closed.
    connection: Option<Connection<Socket, Bytes>>,
    executor: Executor,
    /// The limits for all later calls.
    pub limits: ClientLimits,
}

/// An open call whose requests have the type `R`. Dropping it cancels the call.
pub struct Stream<R> {
    requests: SendStream<Bytes>,
    responses: Responses,
    /// Received bytes that have not been returned as a message yet.
    received: BytesMut,
    method: PhantomData<R>,
}

/// The part of a call's response that arrives next.
enum Responses {
    Head(ResponseFuture),
    Body(RecvStream),
    Ended(Result<(), Status>),
}

impl GrpcClient {
    /// Connects to `url`, which is `http://host:port`, or `https://host:port` together with `tls`.
    ///
    /// # Errors
    /// Fails if the URL or a file is invalid, or if the server is unreachable. A failed TLS
    /// handshake may instead fail the first call.
    pub fn connect(url: &str, tls: Option<&TlsFiles>) -> anyhow::Result<Self> {
        Self::connect_with(url, tls, ClientLimits::default())
    }

    /// Like [`connect`](Self::connect), but with other limits.
    ///
    /// # Errors
    /// See [`connect`](Self::connect).
    pub fn connect_with(
        url: &str,
        tls: Option<&TlsFiles>,
        limits: ClientLimits,
    ) -> anyhow::Result<Self> {
        let (scheme, host, port) = split_url(url)?;
        let origin = format!("{scheme}://{host}:{port}");
        let host = host.trim_matches(['[', ']']);
        let session = match (&*scheme, tls) {
            ("http", None) => None,
            ("http", Some(_)) => {
                bail!("{url} does not use TLS, but certificates were given: use https://")
            }
            (_, None) => bail!("{url} uses TLS, but no CA certificate was given"),
            (_, Some(files)) => Some(ClientConnection::new(
                Arc::new(files.load()?),
                ServerName::try_from(host.to_owned())?,
            )?),
        };

        let cannot_connect = || format!("cannot connect to {url}");
        let tcp = dial((host, port), limits.timeout).with_context(cannot_connect)?;
        tcp.set_nodelay(true)?;
        tcp.set_nonblocking(true)?;
        let mut tcp = mio::net::TcpStream::from_std(tcp);
        let mut executor = Executor::new(&mut tcp)?;
        let socket = match session {
            None => Socket(Box::new(tcp)),
            Some(session) => Socket(Box::new(StreamOwned::new(session, tcp))),
        };
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let mut handshake = Box::pin(builder.handshake(socket));
        let (requests, connection) = executor
            .block_on(limits.timeout, |context| {
                handshake.as_mut().poll(context).map_err(unavailable)
            })
            .unwrap_or_else(|| Err(timed_out(limits.timeout)))
            .map_err(|status| anyhow::Error::msg(status.message))
            .with_context(cannot_connect)?;
        Ok(Self { origin, requests, connection: Some(connection), executor, limits })
    }

    /// Makes a call with one request, and returns its first response.
    ///
    /// # Errors
    /// Returns the server's status, or [`Code::UNAVAILABLE`] if the connection fails or times out.
    pub fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Response, Status> {
        self.call_with(request, &[])
    }

    /// Like [`call`](Self::call), but also sends the names and values in `metadata` as headers.
    ///
    /// # Errors
    /// Also fails if `metadata` is not valid in a header.
    pub fn call_with<R: Rpc>(
        &mut self,
        request: &R,
        metadata: &[(&str, &str)],
    ) -> Result<R::Response, Status> {
        let stream = self.start(request, metadata)?;
        self.finish(stream)
    }

    /// Starts a call with one request, without waiting for its response. Many calls can then share
    /// one round trip.
    ///
    /// # Errors
    /// See [`open_with`](Self::open_with).
    pub fn start<R: Rpc>(
        &mut self,
        request: &R,
        metadata: &[(&str, &str)],
    ) -> Result<Stream<R>, Status> {
        let mut stream = self.open_with::<R>(metadata)?;
        stream.requests.send_data(frame(request)?, true).map_err(unavailable)?;
        Ok(stream)
    }

    /// Returns the first response of a call from [`start`](Self::start).
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub fn finish<R: Rpc>(&mut self, mut stream: Stream<R>) -> Result<R::Response, Status> {
        let response = self.receive(&mut stream)?;
        if !R::METHOD.is_streaming() && self.receive(&mut stream)?.is_some() {
            return Err(Status::new(Code::INTERNAL, "a unary call had two responses"));
        }
        response.ok_or(Status::new(Code::INTERNAL, "the call ended without a response"))
    }

    /// Starts a call. The server learns of it with the next [`send`](Self::send) or
    /// [`receive`](Self::receive).
    ///
    /// # Errors
    /// Returns [`Code::UNAVAILABLE`] if the connection has failed.
    pub fn open<R: Rpc>(&mut self) -> Result<Stream<R>, Status> {
        self.open_with(&[])
    }

    /// Like [`open`](Self::open), but also sends the names and values in `metadata` as headers.
    ///
    /// # Errors
    /// Also fails if `metadata` is not valid in a header.
    pub fn open_with<R: Rpc>(&mut self, metadata: &[(&str, &str)]) -> Result<Stream<R>, Status> {
        let mut head = http::Request::post(format!("{}{}", self.origin, R::METHOD.grpc_path()));
        for (name, value) in
            [("content-type", "application/grpc"), ("te", "trailers")].iter().chain(metadata)
        {
            head = head.header(*name, *value);
        }
        let head = head
            .body(())
            .map_err(|error| Status::new(Code::INVALID_ARGUMENT, error.to_string()))?;
        self.drive(|requests, context| requests.poll_ready(context).map_err(unavailable))?;
        let (response, requests) = self.requests.send_request(head, false).map_err(unavailable)?;
        let responses = Responses::Head(response);
        Ok(Stream { requests, responses, received: BytesMut::new(), method: PhantomData })
    }

    /// Sends a request without waiting. What the server does not accept yet is sent during later
    /// method calls.
    ///
    /// # Errors
    /// Returns [`Code::UNAVAILABLE`] if the call or the connection has ended.
    pub fn send<R: Rpc>(&mut self, stream: &mut Stream<R>, request: &R) -> Result<(), Status> {
        stream.requests.send_data(frame(request)?, false).map_err(unavailable)?;
        self.drive(|_, _| Poll::Ready(Ok(())))
    }

    /// Waits for the call's next response. Returns `None` if the call has ended successfully.
    ///
    /// # Errors
    /// Returns the server's status, or [`Code::UNAVAILABLE`] if the connection fails or times out.
    pub fn receive<R: Rpc>(
        &mut self,
        stream: &mut Stream<R>,
    ) -> Result<Option<R::Response>, Status> {
        if !self.wait_for(stream, self.limits.timeout)? {
            return Err(timed_out(self.limits.timeout));
        }
        if let Some(length) = stream.complete_length() {
            stream.received.advance(PREFIX_BYTES);
            let malformed =
                |error| Status::new(Code::INTERNAL, format!("malformed response: {error}"));
            return R::Response::decode(stream.received.split_to(length).freeze())
                .map(Some)
                .map_err(malformed);
        }
        if let Responses::Ended(Err(status)) = &stream.responses {
            return Err(status.clone());
        }
        match stream.received.is_empty() {
            true => Ok(None),
            false => Err(Status::new(Code::INTERNAL, "the call ended inside a response")),
        }
    }

    /// Waits until [`receive`](Self::receive) would not block. Returns `false` if nothing arrives
    /// for `timeout`.
    ///
    /// # Errors
    /// Fails if the connection fails, or if the response is too large.
    pub fn wait_for<R>(
        &mut self,
        stream: &mut Stream<R>,
        timeout: Duration,
    ) -> Result<bool, Status> {
        while stream.complete_length().is_none() && !matches!(stream.responses, Responses::Ended(_))
        {
            if let Some(length) =
                stream.next_length().filter(|length| *length > self.limits.response_bytes)
            {
                return Err(Status::new(
                    Code::RESOURCE_EXHAUSTED,
                    format!("a response has {length} bytes"),
                ));
            }
            match self
                .drive_for(timeout, |_, context| stream.poll_advance(context).map_err(unavailable))
            {
                Some(result) => result?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns `false` once a method has found the connection closed.
    pub fn is_open(&self) -> bool {
        self.connection.is_some()
    }

    /// Runs the connection until `poll` is ready.
    fn drive<T>(
        &mut self,
        poll: impl FnMut(&mut SendRequest<Bytes>, &mut Context<'_>) -> Poll<Result<T, Status>>,
    ) -> Result<T, Status> {
        let timeout = self.limits.timeout;
        self.drive_for(timeout, poll).unwrap_or_else(|| Err(timed_out(timeout)))
    }

    /// Like [`drive`](Self::drive), but returns `None` after `timeout`.
    fn drive_for<T>(
        &mut self,
        timeout: Duration,
        mut poll: impl FnMut(&mut SendRequest<Bytes>, &mut Context<'_>) -> Poll<Result<T, Status>>,
    ) -> Option<Result<T, Status>> {
        self.executor.block_on(timeout, |context| {
            // A closed connection passes its error to every stream, so `poll` reports it.
            self.connection.take_if(|connection| Pin::new(connection).poll(context).is_ready());
            poll(&mut self.requests, context)
        })
    }
}

impl<R> Stream<R> {
    /// Returns the length of the next message, once its prefix has arrived.
    fn next_length(&self) -> Option<usize> {
        Some(self.received.get(1..PREFIX_BYTES)?.get_u32() as usize)
    }

    /// Returns the length of the next message, once all of it has arrived.
    fn complete_length(&self) -> Option<usize> {
        self.next_length().filter(|length| self.received.len() - PREFIX_BYTES >= *length)
    }

    /// Takes the next part of the response from `h2`: the head, some data, or the trailers.
    fn poll_advance(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        match &mut self.responses {
            Responses::Head(future) => {
                let (head, body) = std::task::ready!(Pin::new(future).poll(context))?.into_parts();
                self.responses = match status_in(&head.headers) {
                    Some(result) => Responses::Ended(result),
                    None if head.status.is_success() => Responses::Body(body),
                    None => {
                        Responses::Ended(Err(unavailable(format!("HTTP status {}", head.status))))
                    }
                };
            }
            Responses::Body(body) => {
                if let Some(data) = std::task::ready!(body.poll_data(context)).transpose()? {
                    self.received.extend_from_slice(&data);
                    body.flow_control().release_capacity(data.len())?;
                } else {
                    let trailers = std::task::ready!(body.poll_trailers(context))?;
                    let missing =
                        Err(Status::new(Code::INTERNAL, "the call ended without a status"));
                    self.responses =
                        Responses::Ended(trailers.as_ref().and_then(status_in).unwrap_or(missing));
                }
            }
            Responses::Ended(_) => {}
        }
        Poll::Ready(Ok(()))
    }
}

fn unavailable(error: impl ToString) -> Status {
    Status::new(Code::UNAVAILABLE, error.to_string())
}

fn timed_out(timeout: Duration) -> Status {
    unavailable(format!("no response within {timeout:?}"))
}

/// Returns the scheme, host and port of `url`.
fn split_url(url: &str) -> anyhow::Result<(String, String, u16)> {
    let parts =
        |uri: Uri| Some((uri.scheme_str()?.to_owned(), uri.host()?.to_owned(), uri.port_u16()?));
    let parts = url
        .parse()
        .ok()
        .and_then(parts)
        .filter(|(scheme, ..)| scheme == "http" || scheme == "https");
    parts.with_context(|| {
        format!("{url} is not a valid URL: expected http://HOST:PORT or https://HOST:PORT")
    })
}

/// Connects to the first address of `name` that accepts within `timeout`.
fn dial(name: impl ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let none = Err(io::Error::other("the name has no address"));
    name.to_socket_addrs()?.fold(none, |result, address| {
        result.or_else(|_| TcpStream::connect_timeout(&address, timeout))
    })
}

/// Encodes a message with its gRPC prefix.
fn frame(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).map_err(|_| Status::REQUEST_TOO_LARGE)?);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}

/// Returns the result of a call, or `None` if `headers` do not contain it.
fn status_in(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let code = headers.get("grpc-status")?.to_str().ok().and_then(|code| code.parse().ok());
    let message = headers.get("grpc-message").map(|message| percent_decode(message.as_bytes()));
    Some(match code {
        Some(0) => Ok(()),
        _ => Err(Status::new(code.map_or(Code::UNKNOWN, Code), message.unwrap_or_default())),
    })
}

/// Replaces each `%XX` with its byte. gRPC requires that a malformed escape is kept as it is.
fn percent_decode(mut text: &[u8]) -> String {
    let mut decoded = Vec::new();
    while let Some((&first, rest)) = text.split_first() {
        let digits = rest.get(..2).filter(|_| first == b'%');
        let escaped =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok());
        decoded.push(escaped.unwrap_or(first));
        text = if escaped.is_some() { &rest[2..] } else { rest };
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

/// Polls a future whenever it has woken itself or the socket is ready.
struct Executor {
    poll: mio::Poll,
    events: Events,
    is_woken: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Executor {
    fn new(socket: &mut mio::net::TcpStream) -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        poll.registry().register(socket, Token(0), Interest::READABLE | Interest::WRITABLE)?;
        Ok(Self {
            poll,
            events: Events::with_capacity(1),
            is_woken: Arc::new(WakeFlag(AtomicBool::new(false))),
        })
    }

    /// Calls `poll` until it is ready, or returns `None` after `timeout`.
    fn block_on<T>(
        &mut self,
        timeout: Duration,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<Result<T, Status>>,
    ) -> Option<Result<T, Status>> {
        let deadline = Instant::now() + timeout;
        let waker = Waker::from(Arc::clone(&self.is_woken));
        loop {
            self.is_woken.0.store(false, Ordering::Relaxed);
            if let Poll::Ready(result) = poll(&mut Context::from_waker(&waker)) {
                return Some(result);
            }
            let remaining = deadline.checked_duration_since(Instant::now())?;
            if !self.is_woken.0.load(Ordering::Relaxed)
                && let Err(error) = self.poll.poll(&mut self.events, Some(remaining))
                && error.kind() != ErrorKind::Interrupted
            {
                return Some(Err(unavailable(error)));
            }
        }
    }
}

trait ReadWrite: Read + Write + Send {}

impl<T: Read + Write + Send> ReadWrite for T {}

/// A non-blocking socket, with or without TLS. It ignores wakers, because [`Executor`] waits for
/// its readiness.
struct Socket(Box<dyn ReadWrite>);

fn pending_if_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        pending_if_blocked(self.0.read(buffer.initialize_unfilled()))
            .map_ok(|count| buffer.advance(count))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        pending_if_blocked(self.0.write(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        pending_if_blocked(self.0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
