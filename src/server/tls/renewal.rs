//! Periodically reloads the `--tls` files on a worker thread, so that certificates can be renewed or revoked
//! without a restart.

use std::io;
use std::sync::Arc;

use log::{info, warn};

use crate::time::{Duration, Instant};
use crate::tls::{Credential, CredentialError, CredentialFiles, Expiry, NOTICE_SECONDS, RELOAD_PERIOD, day};
use crate::worker::{Wake, Worker};

/// The number of consecutive failed reloads before the error is logged. A single failure may only mean that a
/// file is still being copied.
const TRIES: u32 = 3;

/// How often to repeat a warning about an expiring certificate or unusable files.
const REMINDER_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// The result of reading the `--tls` files: the new credential, or `None` if there is no change to apply.
type ReloadResult = Result<Option<Credential>, CredentialError>;

/// Reloads the credential files of a node or gateway, and warns about certificates that expire soon.
#[derive(Debug)]
pub struct Renewal {
    /// The worker thread that reads the `--tls` files. Its input is the current time, in seconds since 1970,
    /// which a new certificate's validity period must include.
    reader: Worker<i64, ReloadResult>,
    next_read: Instant,
    failures: u32,
    next_reminder: Instant,
    /// The current reload error, or an empty string. `next_error_log` is when it is logged again.
    last_error: String,
    next_error_log: Instant,
}

impl Renewal {
    /// Starts the worker thread that reloads `files`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(mut files: CredentialFiles, wake: &Wake, now: Instant) -> io::Result<Self> {
        let wake = Arc::clone(wake);
        let reader = Worker::start("credential", 1, move |unix_now| files.read(unix_now), move || wake())?;
        let (last_error, next_error_log) = (String::new(), now);
        Ok(Self {
            reader,
            next_read: now + RELOAD_PERIOD,
            failures: 0,
            next_reminder: now,
            last_error,
            next_error_log,
        })
    }

    /// Runs the periodic tasks that are due: reloading the `--tls` files, and warning if `credential` expires
    /// soon. Returns when to call this method again. `unix_now` is in seconds since 1970.
    pub fn on_time(&mut self, now: Instant, unix_now: i64, credential: &Credential) -> Instant {
        if now >= self.next_read {
            if now >= self.next_reminder {
                for warning in expiry_warnings(credential, unix_now) {
                    warn!("{warning}");
                    self.next_reminder = now + REMINDER_PERIOD;
                }
            }
            // If the previous read is still waiting for a slow disk, skip this one.
            _ = self.reader.submit(unix_now);
            self.next_read = now + RELOAD_PERIOD;
        }
        self.next_read
    }

    /// Returns the new credential if the worker has found one. While the files are unusable, the node keeps
    /// its current credential.
    pub fn take_changed(&mut self, now: Instant) -> Option<Credential> {
        match self.reader.next_done()? {
            Ok(found) => {
                self.failures = 0;
                self.last_error.clear();
                found.inspect(|credential| {
                    info!("reloaded the certificate and the revocation list");
                    info!("{}", credential.trust_summary());
                })
            }
            Err(error) => {
                if self.should_log(now, &error) {
                    warn!("{}", self.last_error);
                }
                None
            }
        }
    }

    /// Records a reload error and returns whether to log it. After `TRIES` failures in a row, an error is
    /// logged when it is new and then once a day.
    fn should_log(&mut self, now: Instant, error: &CredentialError) -> bool {
        self.failures += 1;
        if self.failures < TRIES {
            return false;
        }
        let stays = match error {
            CredentialError::Revoked(_) => "new revocations do not take effect until this is fixed",
            _ => "cannot reload the certificate, so the previous one stays in use",
        };
        let last_error = format!("{stays}: {error}");
        let is_due = last_error != self.last_error || now >= self.next_error_log;
        if is_due {
            self.next_error_log = now + REMINDER_PERIOD;
        }
        self.last_error = last_error;
        is_due
    }

    /// Returns why the files cannot be reloaded, or an empty string if they can.
    #[must_use]
    pub fn last_error(&self) -> &str {
        &self.last_error
    }
}

/// Returns a warning if the node's certificate chain has expired or expires soon, and one for each other
/// trusted CA that does.
fn expiry_warnings(credential: &Credential, unix_now: i64) -> Vec<String> {
    let describe = |at: i64| {
        let verb = if at > unix_now { "is valid until" } else { "expired on" };
        (at.saturating_sub(unix_now) < NOTICE_SECONDS).then(|| format!("{verb} {}", day(at)))
    };
    let (Expiry { at, ca }, server) = (credential.expiry(), credential.server_kind());
    let local = describe(at).map(|ends| match ca {
        None => format!("this {server}'s certificate {ends}: renew it with `kvstore certs renew`"),
        Some(ca) => format!("{ca} in this {server}'s chain {ends}: replace it with a renewed one"),
    });
    let others = credential.other_ca_expiries().filter_map(|(ca, at)| {
        Some(format!(
            "{ca}, which this {server} trusts, {}: replace it with a renewed one, or remove it",
            describe(at)?
        ))
    });
    local.into_iter().chain(others).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
    use testkit::ca::TestCa;

    use super::*;
    use crate::tls::Revoked;
    use crate::types::NodeId;

    #[test]
    fn trusted_ca_outside_the_chain_gets_a_warning_until_it_is_renewed() {
        let key = KeyPair::generate().unwrap();
        let users_ca = |year| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, "users");
            params.not_after = date_time_ymd(year, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        let node = TestCa::new().issue("kvstore://prod/node/1");
        let warnings = |cas: &str, month| {
            let credential =
                Credential::from_pem(format!("{node}{cas}").as_bytes(), Revoked::default()).unwrap();
            expiry_warnings(&credential, date_time_ymd(2029, month, 15).unix_timestamp())
        };
        assert_eq!(warnings(&users_ca(2030), 11), [""; 0]);
        let [warning] = warnings(&users_ca(2030), 12).try_into().unwrap();
        assert!(warning.contains("CN=users") && warning.contains("until 2030-01-01"), "{warning}");
        assert_eq!(warnings(&(users_ca(2030) + &users_ca(2040)), 12), [""; 0]);
    }

    #[test]
    fn unusable_revocation_list_is_logged_after_three_tries_and_then_daily() {
        let (directory, ca) = (tempfile::TempDir::new().unwrap(), TestCa::new());
        let path = directory.path().join("node-1.pem");
        std::fs::write(&path, ca.issue("kvstore://prod/node/1")).unwrap();
        let (files, _) = CredentialFiles::open(path, NodeId(1)).unwrap();
        let wake: Wake = Arc::new(|| ());
        let mut renewal = Renewal::start(files, &wake, Instant::ZERO).unwrap();
        let day = |days: u32| Instant::ZERO + REMINDER_PERIOD * days;
        let mut is_reported =
            |days, why: &str| renewal.should_log(day(days), &CredentialError::Revoked(why.to_owned()));
        let reported = [0, 0, 0, 0, 1, 1, 2].map(|days| is_reported(days, "it may not be read"));
        assert_eq!(reported, [false, false, true, false, true, false, true]);
        assert!(is_reported(2, "it is cut short"), "a different error is logged immediately");
        assert!(renewal.last_error().starts_with("new revocations do not take effect until this is fixed: "));
    }
}
