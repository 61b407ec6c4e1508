//! `kvstore probe`: a health check for containers that have neither a shell nor curl.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use kvstore_cli::{DialFlags, Scheme};
use kvstore_net as net;
use kvstore_process::stdout;
use kvstore_tls::{BlockingTls, Credential};

use crate::{after_printing, fail};

/// The most bytes that are read. The response to a health check has a few hundred.
const MAX_RESPONSE_BYTES: u64 = 4096;

/// The arguments of `kvstore probe`.
#[derive(Debug, Args)]
pub(crate) struct ProbeFlags {
    /// The page to request, such as 127.0.0.1:9101/readyz. The options for TLS apply only to an
    /// https:// URL
    #[arg(value_name = "URL", value_parser = parse_page)]
    page: Page,
    /// How long to wait for the connection, and then for each part of the response
    #[arg(long, value_name = "T", default_value_t = 5000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    timeout_ms: u64,
    #[command(flatten)]
    tls: DialFlags,
}

#[derive(Clone, Debug)]
struct Page {
    scheme: Option<Scheme>,
    /// The server's `HOST:PORT`.
    address: String,
    /// The path, without its leading slash.
    path: String,
}

fn parse_page(text: &str) -> Result<Page, &'static str> {
    let (scheme, rest) = Scheme::split(text);
    match rest.split_once('/') {
        _ if rest.contains('@') => Err("a probe needs no user: remove it from the URL"),
        Some((address, path))
            if address.contains(':') && text.bytes().all(|byte| byte.is_ascii_graphic()) =>
        {
            Ok(Page { scheme, address: address.to_owned(), path: path.to_owned() })
        }
        _ => Err("give an address and a path, such as 127.0.0.1:9101/readyz"),
    }
}

/// Requests the page. Succeeds if its status is 200, and otherwise prints the reason.
pub(crate) fn run(flags: &ProbeFlags) -> ExitCode {
    match check(flags) {
        Ok(()) => after_printing(writeln!(stdout(), "ok"), ExitCode::SUCCESS),
        Err(error) => fail(format_args!("{}/{}: {error:#}", flags.page.address, flags.page.path)),
    }
}

fn check(flags: &ProbeFlags) -> anyhow::Result<()> {
    let page = &flags.page;
    let timeout = Duration::from_millis(flags.timeout_ms);
    // Use TLS only for an https:// URL. A container may have the TLS variables for `kv_client`, and
    // still serve its health checks in plain text.
    let files = match page.scheme {
        Some(Scheme::Https) => flags.tls.files(page.scheme).map_err(anyhow::Error::msg)?,
        _ => None,
    };
    let credential = files.as_ref().map(Credential::read).transpose()?;
    let stream = connect(&page.address, timeout).context("cannot connect")?;
    stream.set_read_timeout(Some(timeout))?;
    let result = match credential {
        Some(credential) => {
            BlockingTls::new(stream, credential.dial(&page.address)?).and_then(|tls| get(tls, page))
        }
        None => get(stream, page),
    };
    let bytes = match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            bail!("no response within {timeout:?}")
        }
        result => result.context("no response")?,
    };
    let (status, body) = kvstore_http::split_response(&bytes)
        .context("the response is not HTTP: if the server uses TLS, give an https:// URL")?;
    let body = String::from_utf8_lossy(body);
    ensure!(
        status == 200,
        "status {status}: {}",
        body.lines().next().unwrap_or_default().escape_debug()
    );
    Ok(())
}

/// Requests `page`, and returns the response.
fn get(mut stream: impl Read + Write, page: &Page) -> io::Result<Vec<u8>> {
    stream
        .write_all(kvstore_http::get(&page.address, &format!("/{}", page.path), &[]).as_bytes())?;
    let mut bytes = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Connects to the first of the addresses of `name` that accepts.
fn connect(name: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in net::resolve(name)? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    result
}
