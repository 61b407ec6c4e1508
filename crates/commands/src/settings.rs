//! The settings that apply to every command, and how they change the meaning of its arguments.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use kvstore_client::{Credential, Error, Options, Rejection, Secret, WriteId};
use kvstore_core::types::Sequence;
use kvstore_protocol::client::Txn;

use crate::arguments::coordination::TxnArguments;
use crate::arguments::{ClientCommand, parse_client_id, txn};

/// The global options of `kv_client`, resolved from its command line and its environment.
#[derive(Debug, Default)]
pub struct ClientSettings {
    /// The addresses of the nodes, as `HOST:PORT` and without duplicates.
    pub endpoints: Vec<String>,
    /// Whether no option or variable names a node, so that `endpoints` has only the default.
    pub is_default_endpoint: bool,
    /// The trusted CAs and the client's certificate, or `None` for plain TCP.
    pub credential: Option<Credential>,
    /// The user's name and password.
    pub login: Option<(String, Secret)>,
    /// Whether that password was typed at a prompt, where a mistake cannot be seen.
    pub is_password_typed: bool,
    /// The time limit that the user has set, or `None` for the command's default.
    pub timeout: Option<Duration>,
    /// The values of `--client-id` and `--seq`. The command validates the client id.
    pub write_id: Option<(OsString, u64)>,
    /// Whether keys, prefixes, names and session ids are given in hexadecimal.
    pub hex: bool,
    /// Whether results are printed as JSON.
    pub json: bool,
    /// Whether the last argument follows `--`, so that `-` is a literal dash and not a standard
    /// stream.
    pub last_is_literal: bool,
}

impl ClientSettings {
    /// Returns the options of the client that runs `command`.
    pub(crate) fn options(&self, command: &ClientCommand) -> Options {
        let mut options = Options::new(&self.endpoints)
            .with_timeout(self.timeout.unwrap_or(command.default_timeout()))
            .with_tls(self.credential.clone());
        options.user.clone_from(&self.login);
        options
    }

    /// Returns the common name in the client's certificate, if it has one.
    pub(crate) fn certified_name(&self) -> Option<String> {
        Some(self.credential.as_ref()?.certificate()?.common_name?.to_string())
    }

    /// Returns the advice to append to the message of [`Error::Unreachable`], which may be empty.
    pub(crate) fn unreachable_hint(&self) -> &'static str {
        if self.is_default_endpoint {
            ". That address is only the default: name your node, as in --port 9001, or set \
             KVSTORE_ENDPOINTS=HOST:PORT"
        } else {
            ""
        }
    }

    /// Returns the bytes of a key, prefix or session id, decoding hexadecimal if `--hex` is set.
    pub(crate) fn name(&self, argument: &OsString) -> Result<Vec<u8>, Error> {
        self.decode(argument.as_bytes()).map_err(|why| Rejection::Invalid.error(why))
    }

    /// Parses the conditions and operations of `txn`.
    pub(crate) fn transaction(&self, arguments: &TxnArguments) -> Result<Txn, String> {
        txn::parse(arguments, &|key| self.decode(key))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, String> {
        if !self.hex {
            return Ok(bytes.to_vec());
        }
        let digit = |byte: &u8| char::from(*byte).to_digit(16);
        let pair = |pair: &[u8]| Some((digit(&pair[0])? * 16 + digit(pair.get(1)?)?) as u8);
        let name: Option<Vec<u8>> = bytes.chunks(2).map(pair).collect();
        let shown = String::from_utf8_lossy(bytes);
        name.ok_or_else(|| {
            format!("--hex: {shown} does not consist of pairs of hexadecimal digits")
        })
    }

    /// Returns whether the command's last argument, `last`, stands for standard input or output: it
    /// is `-` and does not follow `--`.
    pub(crate) fn is_stream(&self, last: &OsString) -> bool {
        last == "-" && !self.last_is_literal
    }

    /// Returns the write id from `--client-id` and `--seq`, if they were given.
    pub(crate) fn identity(&self) -> Result<Option<WriteId>, Error> {
        let Some((client, sequence)) = &self.write_id else { return Ok(None) };
        let client = parse_client_id(client.as_bytes())?;
        Ok(Some(WriteId { client, sequence: Sequence(*sequence) }))
    }

    /// Returns whether `command` writes a backup to standard output, so that nothing else may be
    /// printed there.
    pub(crate) fn is_backup_to_stdout(&self, command: &ClientCommand) -> bool {
        matches!(command, ClientCommand::Backup { file, .. } if self.is_stream(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dash_means_stdin_unless_it_follows_double_dash() {
        for (last, last_is_literal, expected) in
            [("-", false, true), ("-", true, false), ("v", false, false)]
        {
            let settings = ClientSettings { last_is_literal, ..ClientSettings::default() };
            assert_eq!(settings.is_stream(&last.into()), expected, "{last} {last_is_literal}");
        }
    }

    #[test]
    fn hex_option_decodes_keys_as_json_prints_them() {
        let settings = ClientSettings { hex: true, ..ClientSettings::default() };
        let name = |name: &str| settings.name(&name.into());
        assert_eq!(name("00fF7a"), Ok(vec![0x00, 0xff, 0x7a]));
        for wrong in ["0", "0x12", "+1", "1 ", "zz", "ä"] {
            assert!(name(wrong).is_err(), "{wrong}");
        }
    }
}
