//! The errors for wrong options.

use std::net::TcpListener;
use std::process::Command;

use anyhow::Result;

use crate::harness::GATEWAY;

/// Runs the gateway with these options and environment variables, and returns its exit code and its
/// error.
fn fail(options: &str, variables: &[(&str, &str)]) -> Result<(Option<i32>, String)> {
    let mut command = Command::new(GATEWAY);
    let output = command
        .args(options.split_whitespace())
        .env_clear()
        .envs(variables.iter().copied())
        .output()?;
    let error = String::from_utf8(output.stderr)?;
    assert!(output.stdout.is_empty() && error.lines().count() == 1, "{options}: {error}");
    Ok((output.status.code(), error))
}

#[test]
fn wrong_options_get_one_line_that_says_what_to_do() -> Result<()> {
    for (options, variables, expected) in [
        ("", &[][..], "no node given: use --port, or set KVSTORE_ENDPOINTS"),
        (
            "",
            &[("KVSTORE_ENDPOINTS", "x")],
            "KVSTORE_ENDPOINTS: \"x\" is not PORT, HOST:PORT or a URL",
        ),
        ("--host a", &[("KVSTORE_ENDPOINTS", "1")], "--host a has no port: add --port"),
        ("--port 1", &[("KVSTORE_CACERT", "")], "KVSTORE_CACERT is empty"),
        ("--port 1 --cert x", &[], "--cert and --key must be given together"),
        ("--endpoints http://a:1 --cacert x", &[], "an http:// URL is plain text"),
        ("--port 1", &[("KV_GATEWAY_CERT_FILE", "x")], "rename it to KVSTORE_GATEWAY_CERT_FILE"),
        ("--port 1 --listen x", &[], "--listen: \"x\" is neither PORT nor HOST:PORT"),
        ("--port 1 --listen 0.0.0.0:1", &[], "--insecure"),
        ("--port 1 --listen 0.0.0.0:1 --insecure", &[], "--advertise"),
        ("--port 1 --advertise a:1", &[], "--advertise: \"a:1\" is neither http://HOST:PORT"),
        ("--port 1 --advertise http://0.0.0.0:1", &[], "wildcard address in \"http://0.0.0.0:1\""),
        (
            "--port 1 --advertise http://a:1,http://[::]:1",
            &[],
            "wildcard address in \"http://[::]:1\"",
        ),
        ("--port 1 --cert-file x --key-file x --advertise http://a:1", &[], "use https://"),
        ("--port 1 --cert-file x", &[], "--cert-file requires --key-file"),
        ("--port 1 --key-file x", &[], "--key-file requires --cert-file"),
        ("--port 1 --trusted-ca-file x", &[], "--trusted-ca-file requires --cert-file"),
        ("--port 1 --client-crl-file x", &[], "--client-crl-file requires --trusted-ca-file"),
        (
            "--port 1 --cert-file x --key-file x --client-cert-auth",
            &[],
            "requires --trusted-ca-file",
        ),
        ("--port 1", &[("KVSTORE_GATEWAY_CLIENT_CERT_AUTH", "true")], "requires --trusted-ca-file"),
        ("--port 1 --http 2381", &[], "--http \"2381\" is not ADDR:PORT"),
        ("--port 1 --http 0.0.0.0:2379", &[], "is the port of --listen"),
        // If an unknown security setting were ignored, the gateway would serve every caller.
        ("--port 1", &[("KVSTORE_GATEWAY_ACCESS", "users.toml")], "ACCESS is not a setting"),
        ("--port 1", &[("KVSTORE_GATEWAY_LISTEN_TLS", "x")], "LISTEN_TLS is not a setting"),
        ("--nothing", &[], "unexpected argument '--nothing'"),
    ] {
        let (code, error) = fail(options, variables)?;
        assert!(code == Some(2) && error.contains(expected), "{options}: {code:?} {error}");
    }
    Ok(())
}

/// The systemd unit restarts the gateway after exit code 1, but not after 2.
#[test]
fn missing_certificate_is_not_a_usage_error() -> Result<()> {
    for (options, variables, expected) in [
        ("--port 1", &[("KVSTORE_CACERT", "/missing")][..], "/missing: "),
        ("--port 1 --cert-file /missing --key-file /missing", &[], "/missing: "),
    ] {
        let (code, error) = fail(options, variables)?;
        assert!(code == Some(1) && error.contains(expected), "{options}: {code:?} {error}");
    }
    Ok(())
}

#[test]
fn an_address_that_is_in_use_is_named() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (code, error) = fail(&format!("--port 1 --listen {address}"), &[])?;
    assert!(
        code == Some(1) && error.starts_with(&format!("kv_gateway: cannot listen on {address}: ")),
        "{error}"
    );
    Ok(())
}
