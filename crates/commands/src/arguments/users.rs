//! The arguments of the commands for users, roles, authentication and certificates.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The subcommands of `kv_client user`.
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user, who may read and write a prefix
    ///
    /// Asks for the new password. With --prefix, also adds a role of the same name. A repeat then
    /// completes an interrupted run or adds another prefix, and never changes a grant or password.
    Add(NewUser),
    /// List the users
    List,
    /// Print the roles of a user, and what they allow
    Show {
        /// The user's name
        name: String,
    },
    /// Delete a user, but not its roles
    Delete {
        /// The user's name
        name: String,
    },
    /// Change a user's password, and end its logins
    Passwd {
        /// The user's name
        name: String,
        /// Read the new password from standard input, instead of asking for it
        #[arg(long)]
        password_stdin: bool,
    },
    /// Give a role to a user
    Grant {
        /// The user's name
        name: String,
        /// The role; `root` allows everything
        role: String,
    },
    /// Take a role from a user
    Revoke {
        /// The user's name
        name: String,
        /// The role
        role: String,
    },
}

/// The arguments of `user add`.
#[derive(Debug, Args)]
pub(crate) struct NewUser {
    /// The user's name, which is also the common name in its certificate
    pub(crate) name: String,
    /// Let the user read and write the keys that start with PREFIX, which must not end with a letter
    /// or a digit. `role grant` takes any prefix
    #[arg(long)]
    pub(crate) prefix: Option<OsString>,
    /// Let the user only read the prefix
    #[arg(long, requires = "prefix")]
    pub(crate) read_only: bool,
    /// Read the password from standard input, instead of asking for it
    #[arg(long)]
    pub(crate) password_stdin: bool,
    /// Add a user that only a certificate can name, and that can never get a password
    #[arg(long, conflicts_with = "password_stdin")]
    pub(crate) no_password: bool,
}

impl NewUser {
    /// Returns an error message if the arguments are unusable. It never repeats the name, which may
    /// contain a password.
    pub(crate) fn conflict(&self) -> Option<&'static str> {
        if self.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) {
            Some("the prefix is empty: give one, or use `role grant ROLE --all` for every key")
        } else if self.name.contains(':') && !self.no_password {
            Some("the name has a colon: give only the name, and then the password when asked")
        } else {
            None
        }
    }
}

/// The subcommands of `kv_client role`.
#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Add a role without grants
    Add {
        /// The role's name
        role: String,
    },
    /// List the roles
    List,
    /// Print what a role allows
    Show {
        /// The role's name
        role: String,
    },
    /// Delete a role, and take it from all users
    Delete {
        /// The role's name
        role: String,
    },
    /// Let a role read and write some keys
    ///
    /// Replaces the role's earlier grant for the same keys.
    Grant {
        #[command(flatten)]
        keys: RoleKeys,
        /// Allow only reading, comparing and watching
        #[arg(long)]
        read_only: bool,
        /// Allow only putting and deleting
        #[arg(long, conflicts_with = "read_only")]
        write_only: bool,
    },
    /// Remove a role's grant for exactly these keys
    Revoke(RoleKeys),
}

/// A role, and the keys of one of its grants.
#[derive(Debug, Args)]
pub(crate) struct RoleKeys {
    /// The role's name
    pub(crate) role: String,
    /// The key, the prefix, or the start of the range
    #[arg(allow_negative_numbers = true, required_unless_present = "all")]
    pub(crate) key: Option<OsString>,
    /// Select the range from KEY up to, but not including, END
    #[arg(allow_negative_numbers = true)]
    pub(crate) end: Option<OsString>,
    /// Select all keys that start with KEY
    #[arg(long, conflicts_with = "end")]
    pub(crate) prefix: bool,
    /// Select every key in the store
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    all: bool,
}

/// The subcommands of `kv_client auth`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Turn authentication on
    ///
    /// Add the applications' users first, or they are locked out. Sets the password of root to that
    /// from --password-stdin or from `--user root`. Otherwise it asks for one, unless your
    /// certificate is for root. It then refuses unless the nodes have --client-cert-auth.
    Enable {
        /// Read the new password of root from standard input
        #[arg(long)]
        password_stdin: bool,
    },
    /// Turn authentication off, and keep the users and roles
    ///
    /// Refuses while the leader knows of a node with a root password, because that node would not start again.
    Disable,
    /// Print whether authentication is on
    Status,
}

/// The subcommands of `kv_client certificate`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Reject a client's certificate on every node and gateway, and close its connections
    Revoke {
        /// The certificate, in PEM format
        #[arg(required_unless_present = "serial", conflicts_with_all = ["issuer", "serial"])]
        file: Option<PathBuf>,
        /// The certificate of the CA that has signed it
        #[arg(long, value_name = "FILE", requires = "serial")]
        issuer: Option<PathBuf>,
        /// Its serial number, in hexadecimal
        #[arg(long, value_name = "HEX", requires = "issuer")]
        serial: Option<String>,
    },
    /// List the revoked certificates
    List,
    /// Accept a revoked certificate again
    Lift {
        /// Its serial number, in hexadecimal
        serial: String,
        /// Its issuer as `certificate list` shows it, if several CAs have used that number
        #[arg(long, value_name = "NAME")]
        issuer: Option<String>,
    },
}
