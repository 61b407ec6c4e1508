//! Rereads a running server's certificate and revocation list, and decides when a change takes effect.

use std::path::PathBuf;

use kvstore_core::types::NodeId;
use kvstore_core::types::identity::Principal;

use super::{Credential, CredentialError, FileContents};
use crate::tls::certificate::may_serve;

/// A server's credential files and optional revocation list. The operator may replace either at any time.
#[derive(Debug)]
pub struct CredentialFiles {
    path: PathBuf,
    /// The node that the certificate must identify, or `None` for a gateway.
    node: Option<NodeId>,
    /// The cluster name in the certificate loaded at startup. A reloaded certificate must name the same
    /// cluster.
    cluster: String,
    /// The last usable contents of the files, which are in effect now.
    last: FileContents,
    /// The contents seen by the previous read, used to detect files that are still being written.
    found: Option<FileContents>,
}

impl CredentialFiles {
    /// Loads the credential of `node` from a file or directory. An expired or not yet valid certificate is
    /// accepted, because the node has no other and the clock may be wrong.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn open(path: PathBuf, node: NodeId) -> Result<(Self, Credential), CredentialError> {
        Self::load(path, Some(node))
    }

    /// Loads the credential of a gateway, like [`open`](Self::open). It may be any server certificate.
    ///
    /// # Errors
    /// See [`CredentialError`].
    pub fn open_for_gateway(path: PathBuf) -> Result<(Self, Credential), CredentialError> {
        Self::load(path, None)
    }

    fn load(path: PathBuf, node: Option<NodeId>) -> Result<(Self, Credential), CredentialError> {
        let last = FileContents::read(&path)?;
        let credential = last.parse()?;
        let cluster = credential.certificate().identity.cluster().to_owned();
        let this = Self { path, node, cluster, last, found: None };
        this.check_owner(&credential)?;
        Ok((this, credential))
    }

    /// Reads the files again and returns the new credential, or `None` if there is no change to apply yet.
    ///
    /// A read may see files that are only partly written. A change therefore takes effect only when two
    /// consecutive reads agree, or when both reads show that the revocation list has only grown. A new
    /// certificate must be valid at `now`, in seconds since 1970.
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
            let why = "the file has disappeared; restore it, or restart the node to accept the revoked \
                 certificates again";
            return if is_list_gone { Err(CredentialError::Revoked(why.to_owned())) } else { Ok(None) };
        }
        // Normally two consecutive reads must agree. While lines are continuously appended to the revocation
        // list, no two reads agree, and no revocation would take effect. So also accept a list that has only
        // grown.
        let is_growing =
            |before: &FileContents| before.extends_list_of(&self.last) && found.extends_list_of(&self.last);
        let Some(before) = before.filter(|before| before.revoked == found.revoked || is_growing(before))
        else {
            return Ok(None);
        };
        // Apply the new certificate and the new revocation list together if possible, because the list may
        // revoke this node's old certificate.
        let both = if before.pem == found.pem { self.take(found.clone(), now).map(Some) } else { Ok(None) };
        if found.revoked == self.last.revoked || matches!(both, Ok(Some(_))) {
            return both;
        }
        // Apply new revocations even if the new certificate is unusable.
        self.take(FileContents { pem: self.last.pem.clone(), revoked: found.revoked }, now)
            .map(Some)
            .map_err(|error| both.err().unwrap_or(error))
    }

    /// Validates `found` and, if it is usable, makes it the current contents.
    fn take(&mut self, found: FileContents, now: i64) -> Result<Credential, CredentialError> {
        let credential = found.parse()?;
        self.check_owner(&credential)?;
        if self.last.pem != found.pem {
            credential.check_time(now)?;
            // The new files must still trust one of the old CAs, unless all of those are revoked. Parsing the
            // old files with the new revocation list leaves out the revoked CAs.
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
        let Some(local) = self.node else {
            return Err(CredentialError::Rejected(if !may_serve(&credential.chain.leaf().der) {
                "it is not a server's; issue one with `kvstore certs gateway HOST`".to_owned()
            } else if identity.cluster() != self.cluster {
                format!("it is for cluster {:?} instead of {:?}", identity.cluster(), self.cluster)
            } else {
                return Ok(());
            }));
        };
        Err(CredentialError::Owner(match identity.who() {
            Principal::Node(node) if *node != local => format!("node {node}"),
            Principal::User { name, .. } => format!("the user {name:?}"),
            Principal::Node(_) if identity.cluster() != self.cluster => {
                format!("a node of cluster {:?}", identity.cluster())
            }
            Principal::Node(_) => return Ok(()),
        }))
    }
}
