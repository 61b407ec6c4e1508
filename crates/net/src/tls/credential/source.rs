//! Keeps a client's credential up to date with its files.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::thread;
use std::time::Duration;

use log::warn;

use super::{Credential, CredentialError, FileContents};
use crate::tls::unix_now;

/// How often a running node, gateway or client reads its credential files.
pub const RELOAD_PERIOD: Duration = Duration::from_secs(2);

/// A client's credential files. All clones of the credential share them.
#[derive(Debug)]
pub(super) struct CredentialSource {
    path: PathBuf,
    /// It is never locked while a file is read, so that a slow disk does not delay [`Credential::latest`].
    loaded: Mutex<Loaded>,
    thread: Once,
}

/// Invariant: `credential` was parsed from `texts`, the last usable contents of the files.
#[derive(Debug)]
pub(super) struct Loaded {
    texts: FileContents,
    pub(super) credential: Credential,
    /// Why the current contents of the files cannot be used, or `None` if they are in use.
    pub(super) error: Option<Arc<str>>,
}

impl CredentialSource {
    pub(super) fn new(path: PathBuf, texts: FileContents, credential: Credential) -> Self {
        Self { path, loaded: Mutex::new(Loaded { texts, credential, error: None }), thread: Once::new() }
    }

    pub(super) fn loaded(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reloads the certificate files and the revocation list separately, so that damage to one does not block
    /// an update of the other.
    pub(super) fn reload(&self) -> MutexGuard<'_, Loaded> {
        let (pem, list) = (FileContents::read_pem(&self.path), FileContents::read_list(&self.path));
        let mut loaded = self.loaded();
        let revoked = loaded.texts.revoked.clone();
        let pem = pem.and_then(|pem| loaded.replace(FileContents { pem, revoked: revoked.clone() }));
        let list = list.and_then(|list| {
            // Keep the previous revocation list if the file was deleted, so that revoked nodes do not become
            // trusted again.
            let texts = FileContents { pem: loaded.texts.pem.clone(), revoked: list.or(revoked) };
            loaded.replace(texts)
        });
        let error =
            pem.and(list).err().map(|error| format!("cannot reload {}: {error}", self.path.display()));
        if let Some(error) = error.as_deref().filter(|error| loaded.error.as_deref() != Some(error)) {
            warn!("{error}");
        }
        loaded.error = error.map(Arc::from);
        loaded
    }

    /// Starts the thread that reloads the files until the last clone of the credential is dropped, unless it is
    /// running already.
    #[expect(clippy::disallowed_methods, reason = "a credential that follows files is never simulated")]
    pub(super) fn keep_reloading(self: &Arc<Self>) {
        self.thread.call_once(|| {
            let source = Arc::downgrade(self);
            let started = thread::Builder::new().name("kv-client-tls".to_owned()).spawn(move || {
                loop {
                    thread::sleep(RELOAD_PERIOD);
                    let Some(source) = source.upgrade() else { return };
                    drop(source.reload());
                }
            });
            if let Err(error) = started {
                warn!("cannot start a thread, so revocations apply only to new connections: {error}");
            }
        });
    }
}

impl Loaded {
    fn replace(&mut self, texts: FileContents) -> Result<(), CredentialError> {
        if texts != self.texts {
            let credential = texts.parse()?;
            if texts.pem != self.texts.pem {
                credential.check_time(unix_now())?;
            }
            (self.texts, self.credential) = (texts, credential);
        }
        Ok(())
    }
}
