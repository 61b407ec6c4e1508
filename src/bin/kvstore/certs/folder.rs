//! Reads and writes the directory that holds a cluster's certificates and keys.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use kvstore_net::tls::{Certificate, Revoked, unix_now};
use tempfile::{Builder, NamedTempFile};

use super::ca::{ClusterCa, NewCertificate};
use super::issued::{self, IssuedCertificate};

/// The file that holds the CA's private key and certificate.
pub(super) const CA_FILE_NAME: &str = "authority.pem";
/// The file that holds only the CA's certificate. etcd's clients reject a CA file that also contains a key.
pub(super) const PUBLIC_CA_FILE_NAME: &str = "ca.crt";
/// The file that records every issued certificate, without its key. This allows revoking a certificate whose
/// file was moved away.
const ISSUED: &str = "issued.pem";
/// The line that is put at the top of [`ISSUED`] on the first revocation, so that a missing revocation list
/// can be detected. PEM parsers skip this line.
const HAS_LIST: &str = "Some of these are revoked: the file \"revoked\" names them.\n";
/// The name prefix of temporary files.
const DRAFT: &str = ".kvstore-draft-";

/// The certificate directory, locked against concurrent `kvstore certs` commands.
pub(super) struct CertsDirectory {
    path: PathBuf,
    _lock: File,
}

impl CertsDirectory {
    /// Opens the directory for a new cluster, and creates it if it does not exist.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.with_context(|| format!("cannot create the directory {}", path.display()))?;
        Self::lock(path)
    }

    /// Opens a directory that already contains a CA.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        // Report only a missing CA file here. A permission error is reported below, when locking the
        // directory fails.
        if path.join(CA_FILE_NAME).metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied)
        {
            let dir = path.display();
            bail!(
                "there is no {CA_FILE_NAME} in {dir}: give its directory with --dir, or run `kvstore \
                 certs init` first"
            );
        }
        Self::lock(path)
    }

    fn lock(path: &Path) -> anyhow::Result<Self> {
        let lock = File::open(path).and_then(|lock| lock.lock().map(|()| lock));
        let lock = lock.with_context(|| format!("cannot use the directory {}", path.display()))?;
        // Remove temporary files left by a command that was killed. They may contain private keys.
        for left in fs::read_dir(path)?.flatten() {
            if left.file_name().as_encoded_bytes().starts_with(DRAFT.as_bytes()) {
                _ = fs::remove_file(left.path());
            }
        }
        Ok(Self { path: path.to_owned(), _lock: lock })
    }

    pub(super) fn ca(&self) -> anyhow::Result<ClusterCa> {
        ClusterCa::read(&self.read(CA_FILE_NAME)?)
            .with_context(|| format!("cannot use {}", self.path.join(CA_FILE_NAME).display()))
    }

    /// Returns all issued certificates, oldest first.
    pub(super) fn issued(&self) -> anyhow::Result<Vec<IssuedCertificate>> {
        issued::read(&self.read(ISSUED)?)
            .with_context(|| format!("cannot use {}", self.path.join(ISSUED).display()))
    }

    /// Returns the certificates named `name` that are neither expired nor revoked.
    pub(super) fn valid(&self, name: &str) -> anyhow::Result<Vec<IssuedCertificate>> {
        let (mut issued, revoked) = (self.issued()?, self.revoked()?);
        issued.retain(|issued| {
            let Certificate { expires, serial, .. } = &issued.certificate;
            issued.name() == name && *expires > unix_now() && !revoked.has(serial)
        });
        Ok(issued)
    }

    /// Returns the first of `stem`, `stem-2`, `stem-3` and so on that has neither a file nor a valid certificate.
    /// A file may have been moved to its owner, and revoking a shared name would lock out both owners.
    pub(super) fn unused_name(&self, stem: &str) -> anyhow::Result<String> {
        let (mut name, mut number) = (stem.to_owned(), 1);
        while self.path.join(format!("{name}.pem")).exists() || !self.valid(&name)?.is_empty() {
            number += 1;
            name = format!("{stem}-{number}");
        }
        Ok(name)
    }

    /// Reads the revocation list with the same parser as the nodes. A damaged list is an error, so that no
    /// entry is silently dropped.
    pub(super) fn revoked(&self) -> anyhow::Result<Revoked> {
        let list = self.path.join(Revoked::FILE);
        if !list.exists() {
            // If certificates were revoked before, a missing list is an error. A new list would lack the
            // earlier revocations, so nodes would accept those certificates again.
            ensure!(
                !self.read(ISSUED)?.contains(HAS_LIST),
                "{} is missing, but certificates were revoked: copy it back from a node. If no node \
                 has it, delete the first line of {ISSUED} and revoke them all again",
                list.display()
            );
            return Ok(Revoked::default());
        }
        Revoked::parse(&self.read(Revoked::FILE)?).with_context(|| format!("cannot use {}", list.display()))
    }

    /// Writes the initial files of a new cluster. `files` must start with the CA. Fails if any of them
    /// already exists.
    pub(super) fn begin(&self, files: &[(String, String)], issued: &str) -> anyhow::Result<()> {
        let issued = (ISSUED.to_owned(), issued.to_owned());
        // Write the CA and the record of issued certificates first. If the command then crashes, the operator
        // can still issue the missing credentials and revoke the existing ones.
        let (ca, others) = files.split_at(1);
        let files = ca.iter().chain([&issued]).chain(others);
        // Sync all temporary files before renaming any, so that a full disk leaves nothing behind.
        let drafts = files.map(|(name, text)| Ok((name, self.draft(name, text)?)));
        let drafts = drafts.collect::<anyhow::Result<Vec<_>>>()?;
        if let Some((name, _)) = drafts.iter().find(|(name, _)| self.path.join(name).exists()) {
            bail!(self.exists(name, "choose another directory with --dir"));
        }
        for (name, draft) in drafts {
            self.finish(name, draft, false)?;
        }
        Ok(())
    }

    /// Writes the credential file `name.pem`. Returns an error if that file already exists.
    pub(super) fn add(&self, name: &str, made: &NewCertificate) -> anyhow::Result<()> {
        let file = format!("{name}.pem");
        if self.path.join(&file).exists() {
            let hint = format!(
                "choose another name or id for another owner. For the same owner, run `kvstore certs renew {name}`, \
                 or revoke it first to change its contents"
            );
            bail!(self.exists(&file, &hint));
        }
        self.write(&file, made, false)
    }

    /// Writes a credential file, replacing any existing one for `name`.
    pub(super) fn replace(&self, name: &str, made: &NewCertificate) -> anyhow::Result<()> {
        self.write(&format!("{name}.pem"), made, true)
    }

    pub(super) fn replace_ca(&self, ca: &ClusterCa) -> anyhow::Result<()> {
        self.finish(CA_FILE_NAME, self.draft(CA_FILE_NAME, &ca.pem())?, true)?;
        if self.path.join(PUBLIC_CA_FILE_NAME).exists() { self.publish_ca(ca) } else { Ok(()) }
    }

    /// Writes the CA's certificate to [`PUBLIC_CA_FILE_NAME`], which everyone may read.
    pub(super) fn publish_ca(&self, ca: &ClusterCa) -> anyhow::Result<()> {
        let draft = self.draft(PUBLIC_CA_FILE_NAME, ca.certificate())?;
        draft.as_file().set_permissions(Permissions::from_mode(0o644))?;
        self.finish(PUBLIC_CA_FILE_NAME, draft, true)
    }

    /// Adds the certificates to the revocation list, and deletes the credential files that contain them.
    pub(super) fn revoke(&self, meant: &[IssuedCertificate]) -> anyhow::Result<()> {
        let (known, revoked) = (self.issued()?, self.revoked()?);
        let mut lines: Vec<String> = self.read(Revoked::FILE)?.lines().map(str::to_owned).collect();
        let new = meant.iter().filter(|issued| !revoked.has(&issued.certificate.serial));
        lines.extend(new.map(|issued| Revoked::line(&issued.certificate.serial, &issued.name())));
        // Drop expired certificates from the revocation list only when it is full. An expired certificate
        // cannot open new connections, but it may still have open ones that revocation must close.
        let expired =
            known.iter().map(|issued| &issued.certificate).filter(|known| known.expires < unix_now());
        let is_over = |line: &String| expired.clone().any(|known| line.starts_with(&known.serial));
        while lines.len() > Revoked::MAX {
            let oldest = lines.iter().position(is_over).with_context(|| {
                format!(
                    "{} certificates are revoked, which is the most that nodes accept: create a new CA",
                    Revoked::MAX
                )
            })?;
            lines.remove(oldest);
        }
        let text = lines.iter().map(|line| format!("{line}\n")).collect::<String>();
        let draft = self.draft(Revoked::FILE, &text)?;
        // The list is not secret. It is often copied by a different user than the one the node runs as, so
        // make it world-readable.
        draft.as_file().set_permissions(Permissions::from_mode(0o644))?;
        self.finish(Revoked::FILE, draft, true)?;
        let issued = self.read(ISSUED)?;
        if !issued.contains(HAS_LIST) {
            self.finish(ISSUED, self.draft(ISSUED, &format!("{HAS_LIST}{issued}"))?, true)?;
        }
        for issued in meant {
            let file = self.path.join(format!("{}.pem", issued.name()));
            // Delete the credential file only if it contains the revoked certificate. After a renewal it
            // holds a newer one.
            let found = fs::read_to_string(&file).map_or_else(|_| Ok(Vec::new()), |pem| issued::read(&pem));
            if found.is_ok_and(|found| {
                found.iter().any(|found| found.certificate.serial == issued.certificate.serial)
            }) {
                fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            }
        }
        Ok(())
    }

    /// Copies the credential file `name.pem` into `destination`, and returns the path of the copy.
    pub(super) fn export(&self, name: &str, destination: &Path) -> anyhow::Result<PathBuf> {
        self.copy(&format!("{name}.pem"), destination)
    }

    /// Copies the revocation list into `destination`, and returns the path of the copy. Returns `None` if no
    /// certificate was ever revoked.
    pub(super) fn export_revoked(&self, destination: &Path) -> anyhow::Result<Option<PathBuf>> {
        // A damaged or lost list is an error.
        self.revoked()?;
        self.path.join(Revoked::FILE).exists().then(|| self.copy(Revoked::FILE, destination)).transpose()
    }

    /// Copies a file with its permissions. The copy appears atomically, because a node may be reading it.
    fn copy(&self, file: &str, destination: &Path) -> anyhow::Result<PathBuf> {
        // This protects the files of another CA, and avoids waiting for the lock that `self` holds.
        ensure!(
            !destination.join(CA_FILE_NAME).exists(),
            "{} contains the key of a CA: export to another directory",
            destination.display()
        );
        let source = self.path.join(file);
        let read = fs::read_to_string(&source).and_then(|text| Ok((text, source.metadata()?.permissions())));
        let (text, permissions) = read.with_context(|| format!("cannot read {}", source.display()))?;
        let destination = Self::create(destination)?;
        let draft = destination.draft(file, &text)?;
        draft.as_file().set_permissions(permissions)?;
        destination.finish(file, draft, true)?;
        Ok(destination.path.join(file))
    }

    /// Records the certificate as issued before writing its file, so that every usable certificate can be
    /// revoked.
    fn write(&self, file: &str, made: &NewCertificate, may_replace: bool) -> anyhow::Result<()> {
        let draft = self.draft(file, &made.file)?;
        // Ensure a newline before the appended certificate. An editor may have removed the file's final
        // newline, and the PEM parser would then skip the new certificate.
        let issued = format!("{}\n{}", self.read(ISSUED)?.trim_end(), made.certificate);
        self.finish(ISSUED, self.draft(ISSUED, &issued)?, true)?;
        self.finish(file, draft, may_replace)
    }

    /// Returns the contents of a file, or an empty string if it does not exist.
    fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.path.join(name);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            read => read.with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Writes `text` to a temporary file that only its owner can read, and syncs it.
    fn draft(&self, name: &str, text: &str) -> anyhow::Result<NamedTempFile> {
        let written = Builder::new().prefix(DRAFT).tempfile_in(&self.path).and_then(|mut draft| {
            draft.write_all(text.as_bytes())?;
            draft.as_file().sync_all()?;
            Ok(draft)
        });
        written.with_context(|| format!("cannot write {}", self.path.join(name).display()))
    }

    fn finish(&self, name: &str, draft: NamedTempFile, may_replace: bool) -> anyhow::Result<()> {
        let path = self.path.join(name);
        let named = if may_replace { draft.persist(&path) } else { draft.persist_noclobber(&path) };
        let named = named.map_err(|error| error.error).and_then(|_| File::open(&self.path)?.sync_all());
        named.with_context(|| format!("cannot write {}", path.display()))
    }

    fn exists(&self, name: &str, hint: &str) -> String {
        format!("{} already exists and was not overwritten: {hint}", self.path.join(name).display())
    }
}
