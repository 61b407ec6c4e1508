//! `kvstore certs`: creates ordinary TLS certificates, for operators who have no CA of their own.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use kvstore::{CertificateError, CertificateRequest};
use kvstore_cli::{Part, part_of_list, shell_word};
use kvstore_process::stdout;

use crate::{after_printing, fail, wrong_usage};

/// The arguments of `kvstore certs`.
#[derive(Debug, Args)]
#[command(
    after_help = "Run the same command again to renew a certificate. ca.key signs them all: keep \
         it off the nodes."
)]
pub(crate) struct CertsFlags {
    /// The directory for NAME.crt and NAME.key. If it has no ca.crt and ca.key, they are created
    directory: PathBuf,
    /// The certificate's common name. With --client-cert-auth, that is the client's user
    name: String,
    /// The IP addresses and host names at which a node or gateway is dialled. Without any, the
    /// certificate is a client's
    #[arg(value_name = "HOST", value_parser = |hosts: &str| part_of_list(hosts, |host| Ok::<_, !>(host.to_owned())))]
    hosts: Vec<Part<String>>,
    /// The number of days for which the certificate is valid, 1 to 3650
    #[arg(long, value_name = "N", default_value_t = CertificateRequest::MAX_DAYS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(CertificateRequest::MAX_DAYS)))]
    days: u16,
}

/// Creates the files, prints their paths, and returns the exit status.
pub(crate) fn run(flags: &CertsFlags) -> ExitCode {
    let request =
        CertificateRequest::new(&flags.directory, &flags.name).with_hosts(flags.hosts.concat());
    let old_serial = request.current_serial();
    match request.with_days(flags.days).issue() {
        Ok(written) => {
            let mut lines: String =
                written.iter().map(|path| format!("wrote {}\n", path.display())).collect();
            // A new CA has not signed the old certificate.
            let ca = flags.directory.join("ca.crt");
            if let Some(serial) = old_serial.filter(|_| !written.contains(&ca)) {
                lines += &format!(
                    "This does not revoke the old certificate. Once nothing uses it, run:\n    \
                     kv_client certificate revoke --issuer {} --serial {serial}\n",
                    shell_word(ca.as_os_str().as_encoded_bytes())
                );
            }
            after_printing(write!(stdout(), "{lines}"), ExitCode::SUCCESS)
        }
        Err(CertificateError::Invalid(message)) => wrong_usage(&message),
        Err(error) => fail(error),
    }
}
