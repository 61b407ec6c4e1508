//! The options for passwords and tokens, which `kvstore` and `kv_etcd` share.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use kvstore_core::time::Duration;

use super::root_password::{PasswordError, read_root_hash, root_hash};
use crate::replica::UserOptions;

/// The options for passwords and tokens, as the operator has given them.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct UserFlags {
    /// Turn authentication on in a cluster that has never had users, with the root password in this
    /// file
    #[arg(long, value_name = "FILE")]
    pub root_password_file: Option<PathBuf>,
    /// Set that password even if the cluster has users. Use it for one start of each node that
    /// has the password
    #[arg(long)]
    pub reset_root_password: bool,
    /// Seconds for which the token of a login stays valid without being used [default: 300]
    #[arg(long, value_name = "S")]
    pub auth_token_ttl: Option<u32>,
    /// The cost of new password hashes, from 4 to 31. Each step doubles the time of a check
    /// [default: 10]
    #[arg(long, value_name = "N")]
    pub bcrypt_cost: Option<u32>,
}

impl UserFlags {
    /// Reads and hashes the root password, and fills in the defaults, for which 0 also stands.
    /// `password` is used if there is no file.
    ///
    /// # Errors
    /// Fails if an option or the password is unusable. No message contains the password.
    pub fn options(&self, password: Option<&str>) -> Result<UserOptions> {
        let mut options =
            UserOptions { resets_root: self.reset_root_password, ..UserOptions::default() };
        if let Some(seconds @ 1..) = self.auth_token_ttl {
            options.token_ttl = Duration::from_secs(seconds.into());
        }
        match self.bcrypt_cost {
            None | Some(0) => {}
            Some(cost @ 4..=31) => options.bcrypt_cost = cost,
            Some(cost) => bail!("invalid --bcrypt-cost {cost}: use 4 to 31"),
        }
        let read = |path: &PathBuf| match read_root_hash(path, options.bcrypt_cost) {
            Err(PasswordError::Unreadable(error)) => {
                bail!("cannot read --root-password-file {}: {error}", path.display())
            }
            result => Ok(result?),
        };
        options.root_hash = match self.root_password_file.as_ref().map(read) {
            Some(hash) => Some(hash?),
            None => password.map(|text| root_hash(text, options.bcrypt_cost)).transpose()?,
        };
        ensure!(
            options.root_hash.is_some() || !options.resets_root,
            "--reset-root-password needs the new password: add --root-password-file"
        );
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_file_may_have_a_byte_order_mark_but_no_invalid_bytes() -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let root_password_file = Some(file.path().to_owned());
        let flags = UserFlags { root_password_file, bcrypt_cost: Some(4), ..UserFlags::default() };
        let text = "\u{feff}s\u{e9}same\r\n";
        let utf16 = |order: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(order));
        for bytes in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            std::fs::write(&file, bytes)?;
            let hash = flags.options(None)?.root_hash.expect("the file has a password");
            assert!(bcrypt::verify("s\u{e9}same", str::from_utf8(hash.expose())?)?);
        }
        std::fs::write(&file, b"s\xe9same")?;
        assert!(flags.options(None).unwrap_err().to_string().contains("not valid UTF-8"));
        Ok(())
    }
}
