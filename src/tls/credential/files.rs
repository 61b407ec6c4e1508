//! Rereads a running node's certificate and revocation list, and decides when a change takes effect.

use std::path::PathBuf;

use super::{Credential, CredentialError, FileContents};
use crate::types::NodeId;
use crate::types::identity::Principal;

/// What a node has on its disk: its credential, and beside it the list of revoked certificates, if there is one. Both may be
/// replaced at any time.
#[derive(Debug)]
pub struct CredentialFiles {
    path: PathBuf,
    node: NodeId,
    /// The name of the node's cluster: that does not change.
    cluster: String,
    /// As they were when they could be used last.
    last: FileContents,
    /// As they were found last.
    found: Option<FileContents>,
}

impl CredentialFiles {
    /// Those of this node, in this file or directory, and what is in them. The certificate's time may be over, or not have
    /// begun: there is none better, and the clock may be wrong.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn open(path: PathBuf, node: NodeId) -> Result<(Self, Credential), CredentialError> {
        let last = FileContents::read(&path)?;
        let credential = last.parse()?;
        let cluster = credential.certificate().identity.cluster().to_owned();
        let this = Self { path, node, cluster, last, found: None };
        this.check_owner(&credential)?;
        Ok((this, credential))
    }

    /// What is new in them; nothing if they are as they were, or in the middle of being copied: what has changed counts once
    /// it is found a second time, or, for the revocation list, has only grown in two reads.
    /// A certificate whose time is not `now`, in seconds since 1970, takes no other one's place.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn read(&mut self, now: i64) -> Result<Option<Credential>, CredentialError> {
        let list = FileContents::read_list(&self.path)?;
        let is_list_gone = list.is_none() && self.last.revoked.is_some();
        let revoked = list.or_else(|| self.last.revoked.clone());
        let pem = FileContents::read_pem(&self.path);
        let found = FileContents { pem: pem.as_ref().unwrap_or(&self.last.pem).clone(), revoked };
        let before = self.found.replace(found.clone());
        if found == self.last {
            pem?;
            let why = "it is gone: copy it anew, or restart the node to let in again whom it named";
            return if is_list_gone { Err(CredentialError::Revoked(why.to_owned())) } else { Ok(None) };
        }
        // A list that keeps growing is never found twice, and must not delay the revocations that it already has.
        let is_growing =
            |before: &FileContents| before.extends_list_of(&self.last) && found.extends_list_of(&self.last);
        let Some(before) = before.filter(|before| before.revoked == found.revoked || is_growing(before))
        else {
            return Ok(None);
        };
        // Both at once, if they can be used: the new list may name the old certificate.
        let both = if before.pem == found.pem { self.take(found.clone(), now).map(Some) } else { Ok(None) };
        if found.revoked == self.last.revoked || matches!(both, Ok(Some(_))) {
            return both;
        }
        // Who is revoked is kept out, whatever has become of the certificate.
        self.take(FileContents { pem: self.last.pem.clone(), revoked: found.revoked }, now)
            .map(Some)
            .map_err(|error| both.err().unwrap_or(error))
    }

    /// Uses these from now on, if they are fit.
    fn take(&mut self, found: FileContents, now: i64) -> Result<Credential, CredentialError> {
        let credential = found.parse()?;
        self.check_owner(&credential)?;
        if self.last.pem != found.pem {
            credential.check_time(now)?;
            // By the new list: an authority that is revoked need not be kept.
            let before = FileContents { pem: self.last.pem.clone(), revoked: found.revoked.clone() }.parse();
            let is_kept = |root| credential.trusted.roots.contains(root);
            if before.as_ref().is_ok_and(|before| !before.trusted.roots.iter().any(is_kept)) {
                return Err(CredentialError::OtherCa);
            }
        }
        self.last = found;
        Ok(credential)
    }

    fn check_owner(&self, credential: &Credential) -> Result<(), CredentialError> {
        let identity = &credential.certificate().identity;
        Err(CredentialError::Owner(match identity.who() {
            Principal::Node(node) if *node != self.node => format!("node {node}"),
            Principal::User { name, .. } => format!("a user, {name:?}"),
            Principal::Node(_) if identity.cluster() != self.cluster => {
                format!("a node of cluster {:?}", identity.cluster())
            }
            Principal::Node(_) => return Ok(()),
        }))
    }
}
