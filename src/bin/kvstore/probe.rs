//! `kvstore probe`: a health check for containers that have neither a shell nor curl.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use kvstore_net as net;
use kvstore_support::http1;
use kvstore_support::terminal::{print_error, stdout};

use crate::after_printing;

/// The most bytes that are read. The response to a health check has a few hundred.
const MAX_RESPONSE_BYTES: u64 = 4096;

/// The arguments of `kvstore probe`.
#[derive(Debug, Args)]
pub(crate) struct ProbeFlags {
    /// The page to request in plain text, such as 127.0.0.1:9101/readyz
    #[arg(value_name = "HOST:PORT/PATH", value_parser = parse_page)]
    page: Page,
    /// How long to wait for the connection, and then for each part of the response
    #[arg(long, value_name = "T", default_value_t = 5000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    timeout_ms: u64,
}

#[derive(Clone, Debug)]
struct Page {
    /// The server's `HOST:PORT`.
    address: String,
    /// The path, without its leading slash.
    path: String,
}

fn parse_page(text: &str) -> Result<Page, &'static str> {
    match text.strip_prefix("http://").unwrap_or(text).split_once('/') {
        Some(("https:", _)) => Err("TLS is not supported: probe the address in the server's --http"),
        Some((address, path))
            if address.contains(':') && text.bytes().all(|byte| byte.is_ascii_graphic()) =>
        {
            Ok(Page { address: address.to_owned(), path: path.to_owned() })
        }
        _ => Err("give an address and a path, such as 127.0.0.1:9101/readyz"),
    }
}

/// Requests the page. Succeeds if its status is 200, and otherwise prints the reason.
pub(crate) fn run(flags: &ProbeFlags) -> ExitCode {
    match check(&flags.page, Duration::from_millis(flags.timeout_ms)) {
        Ok(()) => after_printing(writeln!(stdout(), "ok"), ExitCode::SUCCESS),
        Err(error) => {
            print_error(format_args!("kvstore: {}/{}: {error:#}", flags.page.address, flags.page.path));
            ExitCode::FAILURE
        }
    }
}

fn check(page: &Page, timeout: Duration) -> anyhow::Result<()> {
    let mut stream = connect(&page.address, timeout).context("cannot connect")?;
    stream.set_read_timeout(Some(timeout))?;
    let request = http1::get(&page.address, &format!("/{}", page.path), None);
    let mut bytes = Vec::new();
    match stream
        .write_all(request.as_bytes())
        .and_then(|()| stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut bytes))
    {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!("no response within {timeout:?}"),
        result => result.context("no response")?,
    };
    let (status, body) = http1::split_response(&bytes)
        .context("the response is not plain HTTP: probe the address in the server's --http")?;
    let body = String::from_utf8_lossy(body);
    ensure!(status == 200, "status {status}: {}", body.lines().next().unwrap_or_default().escape_debug());
    Ok(())
}

/// Connects to the first of the addresses of `name` that accepts.
fn connect(name: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in net::resolve(name)? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    result
}
