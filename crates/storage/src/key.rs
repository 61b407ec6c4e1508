//! The private key with which a node proves that it runs on this data directory.

use super::{OpenResult, Storage, disk, recovery, wal};

/// The name of the file, which holds only the 32 bytes of the key.
pub(super) const KEY: &str = "key";
/// The temporary name of the key's file until it is durable.
pub(super) const UNFINISHED_KEY: &str = "key.tmp";

impl Storage {
    /// Returns the directory's private key. A directory that has none adopts `random`, which must
    /// be secret and unguessable. On return, the key is durable.
    ///
    /// Releases before 0.5.0 adopted the start of any file with the key's name. The cluster knows
    /// the member by that key, so this still returns it, and logs a warning.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn private_key(&mut self, random: [u8; 32]) -> OpenResult<[u8; 32]> {
        let options = self.wal.options();
        let disk = &mut *self.disk;
        if !recovery::list(disk)?.iter().any(|name| name == KEY) {
            let file = wal::create(disk, UNFINISHED_KEY)?;
            wal::write(disk, UNFINISHED_KEY, &file, 0, &random)?;
            wal::sync(disk, options, UNFINISHED_KEY, &file)?;
            wal::rename(disk, options, UNFINISHED_KEY, KEY)?;
            return Ok(random);
        }
        let (file, size_bytes) = recovery::open(disk, KEY)?;
        let key = disk::read_exact(&file, 0, random.len());
        let key = key.map_err(|cause| recovery::unreadable(disk, KEY, cause))?;
        if size_bytes > random.len() as u64 {
            log::warn!(
                "{} is another program's file, so this member's private key may be easy to guess. \
                 Replace the member: see docs/troubleshooting.md#replace-a-node",
                disk.path_of(KEY)
            );
        }
        Ok(key.try_into().expect("the read has the length of a key"))
    }
}
