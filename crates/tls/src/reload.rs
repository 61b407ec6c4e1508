//! Keeps a credential up to date with its files, so that certificates can be renewed or revoked
//! without a restart.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use kvstore_core::worker::ThreadGroup;

use super::credential::{Credential, CredentialError, Loaded, Part, lock};
use super::{Revoked, unix_now};

/// How often the files of a credential are read.
pub const RELOAD_PERIOD: Duration = Duration::from_secs(2);
/// How often to repeat a warning about an expiring certificate or an unusable file: once a day.
const REMINDER_SECONDS: i64 = 24 * 60 * 60;
/// The largest file that is read, in bytes. Without a limit, a mistyped path could exhaust memory.
const MAX_FILE_BYTES: u64 = 16 << 20;

static GENERATION: AtomicU64 = AtomicU64::new(0);

/// Returns a number that changes whenever a credential of this process is reloaded with new
/// contents, or gets new revocations. An event loop must then call [`Tls::recheck`](super::Tls::recheck) for its open
/// connections.
pub fn generation() -> u64 {
    GENERATION.load(Ordering::Acquire)
}

/// The contents of a source's files, or why they cannot be read.
type Contents = Result<Vec<Vec<u8>>, CredentialError>;

/// The files of one part of a credential.
#[derive(Clone)]
pub(super) struct Source {
    part: Part,
    paths: Vec<PathBuf>,
    /// The contents from which the current part was parsed.
    in_force: Contents,
    /// The result of the previous read, if it differed from `in_force`.
    found: Option<Contents>,
}

impl Source {
    /// Reads the files at `paths`, and sets `part` in `loaded`.
    pub(super) fn open(
        part: Part,
        paths: Vec<PathBuf>,
        loaded: &mut Loaded,
    ) -> Result<Self, CredentialError> {
        // Make the paths absolute, because the process may change its working directory before they
        // are read again.
        let paths: Vec<_> =
            paths.into_iter().map(|path| path::absolute(&path).unwrap_or(path)).collect();
        let contents = read_all(&paths)?;
        let result = loaded.set(part, &contents);
        let source = Self { part, paths, in_force: Ok(contents), found: None };
        result.map_err(|why| CredentialError::new(format!("{source:?}: {why}")))?;
        Ok(source)
    }

    /// Reads the files again, and returns a copy of `current` with the new contents if they have
    /// changed. Returns `None` until two consecutive reads agree, because a partly written file can
    /// look valid.
    pub(super) fn reload(&mut self, current: &Loaded) -> Result<Option<Loaded>, String> {
        let before = self.found.take();
        let contents = read_all(&self.paths);
        if contents == self.in_force {
            return Ok(None);
        }
        self.found = Some(contents);
        let Some(contents) = before.filter(|before| self.found.as_ref() == Some(before)) else {
            return Ok(None);
        };
        let contents = contents.map_err(|error| error.to_string())?;
        let mut next = current.clone();
        next.set(self.part, &contents).map_err(|why| format!("{self:?}: {why}"))?;
        // Keep the current certificate until the new one is valid. Each further reload checks
        // again.
        let now = unix_now();
        next.check_validity(self.part, now).map_err(|why| format!("{self:?}: {why}"))?;
        // Reject a change after which the members would not accept this node's own certificate. A
        // wrong file that reaches all members would otherwise stop a healthy cluster.
        if current.check_local(now).is_ok() {
            next.check_local(now).map_err(|why| format!("{self:?}: {why}"))?;
        }
        self.in_force = Ok(contents);
        self.found = None;
        Ok(Some(next))
    }
}

/// Shows only the paths, because the contents may include a private key.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths: Vec<_> = self.paths.iter().map(|path| path.to_string_lossy()).collect();
        f.write_str(&paths.join(" and "))
    }
}

/// Starts the thread that reloads the files of `credential`, until its last clone is dropped.
pub(super) fn start(credential: &Credential, threads: &ThreadGroup) -> Result<(), CredentialError> {
    // Reload only regular files, because a pipe can be read only once.
    lock(&credential.0.sources).retain(|source| source.paths.iter().all(|path| path.is_file()));
    let shared = Arc::downgrade(&credential.0);
    let mut next_reminder = 0;
    let (reloader, dropped) = mpsc::channel();
    credential.0.reloader.get_or_init(|| reloader);
    let started = threads.spawn("tls-reload", move || {
        while dropped.recv_timeout(RELOAD_PERIOD) == Err(RecvTimeoutError::Timeout) {
            let Some(credential) = shared.upgrade().map(Credential) else { return };
            if unix_now() >= next_reminder {
                next_reminder = unix_now() + REMINDER_SECONDS;
                credential.remind();
            }
            credential.reload();
        }
    });
    started.map_err(|error| CredentialError::new(format!("cannot start a thread: {error}")))
}

impl Credential {
    /// Reads the files, and applies each change that the previous read has also found. It blocks,
    /// and the credential's own thread calls it every [`RELOAD_PERIOD`].
    pub fn reload(&self) {
        let mut sources = lock(&self.0.sources);
        let mut errors = Vec::new();
        for source in sources.iter_mut() {
            match source.reload(&self.loaded()) {
                Ok(Some(next)) => {
                    *lock(&self.0.current) = Arc::new(next);
                    GENERATION.fetch_add(1, Ordering::Release);
                    log::info!("reloaded {source:?}");
                    if let Part::Cas = source.part {
                        self.log_cas();
                    }
                }
                Ok(None) => {}
                Err(why) => {
                    errors.push(format!("cannot reload {why}; the previous contents stay in force"))
                }
            }
        }
        let previous = std::mem::replace(&mut *lock(&self.0.last_error), errors.join(". "));
        for error in errors.iter().filter(|error| !previous.contains(*error)) {
            log::warn!("{error}");
        }
    }

    /// Replaces the certificates that the cluster has revoked, which a listener rejects from clients.
    pub fn set_revoked_clients(&self, revoked: Revoked) {
        let loaded = self.loaded();
        let mut current = lock(&loaded.verifier.revoked_clients);
        if *current != revoked {
            *current = revoked;
            GENERATION.fetch_add(1, Ordering::Release);
        }
    }

    /// Logs the certificates in the CA file, if there is one.
    pub fn log_cas(&self) {
        let cas: Vec<String> = self.cas().iter().map(ToString::to_string).collect();
        if !cas.is_empty() {
            log::info!("trusting certificates from {}", cas.join(", or "));
        }
    }

    /// Warns of the certificates that expire soon, and of files that are still unusable.
    fn remind(&self) {
        let mut certificates = self.cas();
        let local = self.first_to_expire().filter(|first| !certificates.contains(first));
        certificates.extend(local);
        let warnings =
            certificates.iter().filter_map(|certificate| certificate.expiry_warning(unix_now()));
        for warning in warnings.chain([self.last_error()]).filter(|warning| !warning.is_empty()) {
            log::warn!("{warning}");
        }
    }
}

fn read_all(paths: &[PathBuf]) -> Contents {
    let read = |path: &PathBuf| read_limited(path).map_err(|error| explain(path, &error));
    paths.iter().map(read).collect()
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("the file is larger than 16 MiB: check the path"));
    }
    Ok(bytes)
}

fn explain(path: &Path, error: &io::Error) -> CredentialError {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => {
            "; correct the path, or put the file there (in Kubernetes, add it to the Secret)"
        }
        io::ErrorKind::PermissionDenied => {
            "; give it to this process's user with chown (in Kubernetes, set fsGroup)"
        }
        _ => "",
    };
    CredentialError::of_read(format!("{}: {error}{hint}", path.display()), error)
}
