//! The settings for TLS and users. A setting that would not be enforced is an error, where etcd
//! only warns.

use anyhow::{Result, ensure};
use kvstore::unstable::{UserFlags, UserOptions};
use kvstore_cli::ListenFlags;
use kvstore_tls::CredentialFiles;
use rustls::SupportedCipherSuite;

use super::PeerTlsSettings;
use super::values::Values;

/// Returns the files for client TLS. `has_https` and `has_https_metrics` say whether any listener
/// for clients, or for metrics, uses them.
pub(super) fn client_tls(
    values: &Values,
    has_https: bool,
    has_https_metrics: bool,
) -> Result<ListenFlags> {
    let tls = ListenFlags {
        cert_file: values.path("cert-file"),
        key_file: values.path("key-file"),
        trusted_ca_file: values.path("trusted-ca-file"),
        client_cert_auth: Some(values.is_on("client-cert-auth")),
        client_crl_file: values.path("client-crl-file"),
    };
    let has_certificate = tls.check().map_err(anyhow::Error::msg)? || values.is_on("auto-tls");
    ensure!(
        has_certificate || !has_https,
        "an https URL requires --cert-file and --key-file, or --auto-tls"
    );
    // etcd exports this error as `ErrMissingClientTLSInfoForMetricsURL`, so programs can look for
    // its text.
    ensure!(
        has_certificate || !has_https_metrics,
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
    );
    ensure!(
        has_https || has_https_metrics || !has_certificate,
        "client TLS would not be enforced, because --listen-client-urls has no https URL: change \
         the URLs, or remove the TLS settings"
    );
    ensure!(
        values.text("client-cert-allowed-hostname").is_none() || tls.trusted_ca_file.is_some(),
        "--client-cert-allowed-hostname requires --trusted-ca-file"
    );
    Ok(tls)
}

pub(super) fn peer_tls(values: &Values) -> PeerTlsSettings {
    PeerTlsSettings {
        files: CredentialFiles {
            ca: values.path("peer-trusted-ca-file"),
            cert: values.path("peer-cert-file"),
            key: values.path("peer-key-file"),
            crl: values.path("peer-crl-file"),
        },
        client_cert_file: values.path("peer-client-cert-file"),
        client_key_file: values.path("peer-client-key-file"),
        client_cert_auth: values.is_on("peer-client-cert-auth"),
        auto_tls: values.is_on("peer-auto-tls"),
        allowed_cns: values.list("peer-cert-allowed-cn"),
        allowed_hostnames: values.list("peer-cert-allowed-hostname"),
    }
}

/// Returns the suites that the TLS versions and `--cipher-suites` allow. As in Go, that list
/// restricts only TLS 1.2.
pub(super) fn cipher_suites(values: &Values) -> Result<Vec<SupportedCipherSuite>> {
    let allows_tls12 =
        values.choice("tls-min-version", &[("TLS1.2", true), ("TLS1.3", false)])?.unwrap_or(true);
    let allows_tls13 =
        values.choice("tls-max-version", &[("TLS1.2", false), ("TLS1.3", true)])?.unwrap_or(true);
    let names = values.list("cipher-suites");
    ensure!(
        allows_tls12 || allows_tls13,
        "--tls-min-version is above --tls-max-version: change one of them"
    );
    ensure!(
        allows_tls12 || names.is_empty(),
        "--cipher-suites does not apply to TLS 1.3: remove it"
    );
    let mut suites = kvstore_tls::provider().cipher_suites.clone();
    for name in &names {
        // Do not reject the names of obsolete suites as unknown. rustls omits them as insecure, but
        // an existing list may still contain them.
        let is_obsolete = ["TLS_RSA_", "_CBC_", "_RC4_"].iter().any(|part| name.contains(part));
        let is_known = is_obsolete || suites.iter().any(|suite| has_name(*suite, name));
        ensure!(is_known, "unknown suite {name:?} in --cipher-suites: correct or remove it");
    }
    suites.retain(|suite| match suite.tls13() {
        Some(_) => allows_tls13,
        None => {
            allows_tls12 && (names.is_empty() || names.iter().any(|name| has_name(*suite, name)))
        }
    });
    ensure!(
        !suites.is_empty(),
        "--cipher-suites has no supported suite: add one with ECDHE and AES-GCM"
    );
    Ok(suites)
}

/// Returns whether `name` is Go's name for `suite`. Go's older names for the ChaCha20 suites lack
/// the suffix `_SHA256`.
fn has_name(suite: SupportedCipherSuite, name: &str) -> bool {
    let standard = suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    name == standard || name == standard.replace("POLY1305_SHA256", "POLY1305")
}

/// Returns the settings for passwords and tokens.
pub(super) fn users(values: &mut Values) -> Result<UserOptions> {
    let given = ["root-password", "root-password-file"].map(|name| values.raw(name));
    ensure!(
        given == [None; 2] || given.iter().flatten().any(|text| !text.is_empty()),
        "the root password or its file is set, but empty. Give it a value, or unset it to start \
         without authentication"
    );
    let flags = UserFlags {
        root_password_file: values.path("root-password-file"),
        reset_root_password: values.is_on("reset-root-password"),
        auth_token_ttl: token_ttl(values)?.map(|seconds| seconds.try_into().unwrap_or(u32::MAX)),
        bcrypt_cost: bcrypt_cost(values)?,
    };
    flags.options(values.text("root-password"))
}

/// Returns the TTL of login tokens in seconds, or `None` for the default. For JWTs, etcd takes it
/// from the option `ttl` of `--auth-token` and ignores `--auth-token-ttl`.
fn token_ttl(values: &mut Values) -> Result<Option<u64>> {
    let seconds = values.number("auth-token-ttl")?;
    let options = values.list("auth-token");
    if options.first().is_none_or(|kind| kind == "simple") {
        return Ok(seconds);
    }
    values.warn("--auth-token: kvstore issues its own tokens, and rejects every JWT".to_owned());
    let Some(ttl) = options.iter().find_map(|option| option.strip_prefix("ttl=")) else {
        return Ok(None);
    };
    values.parse("auth-token", "a duration after ttl=, such as 10m or 24h", |_| {
        let ttl = kv_gateway::duration::parse(ttl)?;
        Some(ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0))
    })
}

/// Returns the cost of new password hashes, or `None` for the default. As in etcd, an invalid cost
/// is ignored with a warning.
fn bcrypt_cost(values: &mut Values) -> Result<Option<u32>> {
    let cost = values.number("bcrypt-cost")?;
    if let Some(cost @ (1..4 | 32..)) = cost {
        values.warn(format!("ignoring --bcrypt-cost {cost}: use 4 to 31"));
        return Ok(None);
    }
    Ok(cost)
}
