//! Keeps the plan of a revert with several transactions in a private file, until all are applied.
//!
//! The restored keys can push their own source out of the history. After an interruption, that file
//! is then the only copy of the remaining values.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use kvstore_client::{Bytes, KeyChange};
use kvstore_core::types::ClusterId;
use kvstore_core::types::account::Account;
use tempfile::NamedTempFile;

use crate::export_file::{Writer, decode};

/// The place of one revert's plan. The file is an export, with `null` for each key to delete.
pub(crate) struct SavedRevert {
    pub(crate) path: PathBuf,
}

impl SavedRevert {
    /// Returns the place for the revert that `arguments` describe in `cluster`.
    pub(crate) fn of(cluster: ClusterId, arguments: &str) -> Self {
        let state =
            env::var_os("XDG_STATE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
        let state =
            state.unwrap_or_else(|| env::home_dir().unwrap_or_default().join(".local/state"));
        let hash = Account::named(arguments).0;
        Self { path: state.join(format!("kvstore/revert-{cluster}-{hash:016x}.json")) }
    }

    /// Stores `changes` durably, in place of an earlier plan.
    pub(crate) fn save(&self, changes: &[KeyChange]) -> io::Result<()> {
        let directory = self.path.parent().expect("the path has a directory");
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let (mut writer, mut out) =
            (Writer::default(), BufWriter::new(NamedTempFile::new_in(directory)?));
        changes.iter().try_for_each(|it| writer.entry(&mut out, &it.key, it.new.as_deref()))?;
        writer.finish(&mut out)?;
        let file = out.into_inner()?;
        file.as_file().sync_all()?;
        file.persist(&self.path)?;
        File::open(directory)?.sync_all()
    }

    /// Returns the value that each key of the plan must get, in the order of the keys.
    pub(crate) fn load(&self) -> io::Result<Vec<(Bytes, Option<Bytes>)>> {
        let file = BufReader::new(File::open(&self.path)?);
        let entries: BTreeMap<String, Option<String>> = serde_json::from_reader(file)?;
        let decode = |text: String| decode(&text).map(|bytes| Bytes::from(bytes.into_owned()));
        let decoded = entries
            .into_iter()
            .map(|(key, value)| Ok((decode(key)?, value.map(decode).transpose()?)));
        let sorted: Result<BTreeMap<_, _>, &str> = decoded.collect();
        Ok(sorted.map_err(io::Error::other)?.into_iter().collect())
    }

    /// Removes the file, if there is one. A failure leaves only a private file behind.
    pub(crate) fn remove(&self) {
        _ = fs::remove_file(&self.path);
    }
}
