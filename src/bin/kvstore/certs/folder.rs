//! The directory with a cluster's certificates and keys.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use kvstore::tls::{Certificate, Revoked};
use tempfile::{Builder, NamedTempFile};

use super::ca::{ClusterCa, NewCertificate};
use super::issued::{self, IssuedCertificate, now};

/// The key that makes all certificates.
pub(super) const CA_FILE_NAME: &str = "authority.pem";
/// Every certificate that was made, without its key: whoever got a file away from here can still be revoked.
const ISSUED: &str = "issued.pem";
/// The first line of [`ISSUED`] once a certificate was revoked. Readers of PEM skip it.
const HAS_LIST: &str = "Some of these are revoked: the file \"revoked\" names them.\n";
/// What the names of files begin with that are not finished.
const DRAFT: &str = ".kvstore-draft-";

/// The directory. Nobody else changes it meanwhile.
pub(super) struct CertsDirectory {
    path: PathBuf,
    _lock: File,
}

impl CertsDirectory {
    /// A directory for a new cluster, made if it is missing.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.with_context(|| format!("cannot make the directory {}", path.display()))?;
        Self::lock(path)
    }

    /// The directory of a cluster that has an authority.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        // Without the right to look, the lock fails and says so.
        if path.join(CA_FILE_NAME).metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied)
        {
            let dir = path.display();
            bail!(
                "there is no {CA_FILE_NAME} in {dir}: name its directory with --dir, or begin with `kvstore certs init`"
            );
        }
        Self::lock(path)
    }

    fn lock(path: &Path) -> anyhow::Result<Self> {
        let lock = File::open(path).and_then(|lock| lock.lock().map(|()| lock));
        let lock = lock.with_context(|| format!("cannot use the directory {}", path.display()))?;
        // Keys that nobody will ever ask for: a command was killed before their files had names.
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

    /// All certificates that were made, the oldest first.
    pub(super) fn issued(&self) -> anyhow::Result<Vec<IssuedCertificate>> {
        issued::read(&self.read(ISSUED)?)
            .with_context(|| format!("cannot use {}", self.path.join(ISSUED).display()))
    }

    /// Those of this name that are still valid.
    pub(super) fn valid(&self, name: &str) -> anyhow::Result<Vec<IssuedCertificate>> {
        let (mut issued, revoked) = (self.issued()?, self.revoked()?);
        issued.retain(|issued| {
            let Certificate { expires, serial, .. } = &issued.certificate;
            issued.name() == name && *expires > now() && !revoked.has(serial)
        });
        Ok(issued)
    }

    /// Those that are valid no more, as nodes read it: of a damaged list nobody is forgotten.
    pub(super) fn revoked(&self) -> anyhow::Result<Revoked> {
        let list = self.path.join(Revoked::FILE);
        if !list.exists() {
            // A new list would lack the earlier ones, and nodes would let those in again.
            ensure!(
                !self.read(ISSUED)?.contains(HAS_LIST),
                "{} is gone, though certificates were revoked: copy it back from a node. If no copy is left, delete the \
                 first line of {ISSUED}, and revoke them all again",
                list.display()
            );
            return Ok(Revoked::default());
        }
        Revoked::parse(&self.read(Revoked::FILE)?).with_context(|| format!("cannot use {}", list.display()))
    }

    /// Writes the first files, each new.
    pub(super) fn begin(&self, files: &[(String, String)], issued: &str) -> anyhow::Result<()> {
        let issued = (ISSUED.to_owned(), issued.to_owned());
        // If this ends half way, what is missing can be made by other commands, and what is there can be revoked.
        let (ca, others) = files.split_at(1);
        let files = ca.iter().chain([&issued]).chain(others);
        // All are on the disk before the first has its name: a full disk leaves nothing behind.
        let drafts = files.map(|(name, text)| Ok((name, self.draft(name, text)?)));
        let drafts = drafts.collect::<anyhow::Result<Vec<_>>>()?;
        if let Some((name, _)) = drafts.iter().find(|(name, _)| self.path.join(name).exists()) {
            bail!(self.exists(name, "name another directory with --dir"));
        }
        for (name, draft) in drafts {
            self.finish(name, draft, false)?;
        }
        Ok(())
    }

    /// Writes the file of somebody who has none.
    pub(super) fn add(&self, name: &str, made: &NewCertificate) -> anyhow::Result<()> {
        let file = format!("{name}.pem");
        if self.path.join(&file).exists() {
            let hint =
                format!("`kvstore certs renew {name}` replaces it; to change what it says, revoke it first");
            bail!(self.exists(&file, &hint));
        }
        self.write(&file, made, false)
    }

    /// Writes the file of somebody, in place of the one before.
    pub(super) fn replace(&self, name: &str, made: &NewCertificate) -> anyhow::Result<()> {
        self.write(&format!("{name}.pem"), made, true)
    }

    pub(super) fn replace_ca(&self, ca: &ClusterCa) -> anyhow::Result<()> {
        self.finish(CA_FILE_NAME, self.draft(CA_FILE_NAME, &ca.pem())?, true)
    }

    /// Notes that these are valid no more, and removes the files that have them.
    pub(super) fn revoke(&self, meant: &[IssuedCertificate]) -> anyhow::Result<()> {
        let (known, revoked) = (self.issued()?, self.revoked()?);
        let mut lines: Vec<String> = self.read(Revoked::FILE)?.lines().map(str::to_owned).collect();
        let new = meant.iter().filter(|issued| !revoked.has(&issued.certificate.serial));
        lines.extend(new.map(|issued| Revoked::line(&issued.certificate.serial, &issued.name())));
        // Who has expired is let in no more, but may still be connected: so that one stays as long as there is room.
        let expired = known.iter().map(|issued| &issued.certificate).filter(|known| known.expires < now());
        let is_over = |line: &String| expired.clone().any(|known| line.starts_with(&known.serial));
        while lines.len() > Revoked::MAX {
            let oldest = lines.iter().position(is_over).with_context(|| {
                format!(
                    "{} certificates are revoked, and nodes read no more: make a new authority",
                    Revoked::MAX
                )
            })?;
            lines.remove(oldest);
        }
        let text = lines.iter().map(|line| format!("{line}\n")).collect::<String>();
        let draft = self.draft(Revoked::FILE, &text)?;
        // No secret; and a copy is often made by somebody else than the node's user, who must read it.
        draft.as_file().set_permissions(Permissions::from_mode(0o644))?;
        self.finish(Revoked::FILE, draft, true)?;
        let issued = self.read(ISSUED)?;
        if !issued.contains(HAS_LIST) {
            self.finish(ISSUED, self.draft(ISSUED, &format!("{HAS_LIST}{issued}"))?, true)?;
        }
        for issued in meant {
            let file = self.path.join(format!("{}.pem", issued.name()));
            // It may have a newer one.
            let found = fs::read_to_string(&file).map_or_else(|_| Ok(Vec::new()), |pem| issued::read(&pem));
            if found.is_ok_and(|found| {
                found.iter().any(|found| found.certificate.serial == issued.certificate.serial)
            }) {
                fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            }
        }
        Ok(())
    }

    /// Notes the certificate before anybody can have it, and then writes its file.
    fn write(&self, file: &str, made: &NewCertificate, may_replace: bool) -> anyhow::Result<()> {
        let draft = self.draft(file, &made.file)?;
        // An editor may have removed the final newline, and the parser would then skip the new certificate.
        let issued = format!("{}\n{}", self.read(ISSUED)?.trim_end(), made.certificate);
        self.finish(ISSUED, self.draft(ISSUED, &issued)?, true)?;
        self.finish(file, draft, may_replace)
    }

    /// Nothing, if there is no such file.
    fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.path.join(name);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            read => read.with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// A file that is on the disk and has no name yet. Nobody but its owner may read it.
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
        format!("{} exists, and is not overwritten: {hint}", self.path.join(name).display())
    }
}
