//! `kvstore certs`: issues, lists, renews, revokes and exports the TLS certificates of nodes, gateways and users.

mod ca;
mod folder;
mod issued;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ca::{ClusterCa, LONG_LIFE, NODE_NAME};
use clap::{Args, Subcommand};
use folder::{CA_FILE_NAME, CertsDirectory, PUBLIC_CA_FILE_NAME};
use issued::{IssuedCertificate, name_of};
use kvstore_core::types::NodeId;
use kvstore_core::types::identity::{Identity, IdentityError, Permission, Principal};
use kvstore_core::wire::address;
use kvstore_net::tls::{Certificate, NOTICE_SECONDS, Revoked, day, unix_now};
use kvstore_support::terminal::{Part, part_of_list, print_error, stdout, write_table};

use crate::{after_printing, wrong_usage};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// File names that are reserved and cannot be used as user names.
const TAKEN: [&str; 2] = ["authority", "issued"];

const AFTER_HELP: &str = "\
Each file NAME.pem is one credential: a private key, its certificate and the CA's certificate. Give it only to its
owner. authority.pem holds the CA's key, which signs all certificates: keep it off the nodes.

Permissions:
  observe         see the cluster's status, but no keys or values; every certificate allows this
  read[:PREFIX]   get and scan the keys that start with PREFIX, or all keys
  write[:PREFIX]  as read, plus put, delete and cas
  admin           everything, including backups and membership changes
In a PREFIX, write any byte other than letters, digits and - . _ ~ / : @ as %HH. For example, a space is %20.";

/// The arguments of `kvstore certs`.
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP, arg_required_else_help = false)]
pub(crate) struct CertsFlags {
    /// The directory that holds the certificates
    #[arg(long, value_name = "DIR", default_value = "certs", global = true)]
    dir: PathBuf,
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create a CA for a new cluster, a certificate for each node, and an admin certificate for you
    Init {
        /// The cluster's name, such as `prod`. Nodes accept only certificates with this name
        cluster: String,
        /// The IP address or host name of node 1, node 2 and so on, as browsers and curl will use it
        #[arg(value_name = "HOST", value_parser = |hosts: &str| part_of_list(hosts, host))]
        hosts: Vec<Part<String>>,
    },
    /// Issue a certificate for an additional node
    Node {
        /// The node's --id
        id: u64,
        /// The node's IP addresses and host names
        #[arg(value_name = "HOST", value_parser = |hosts: &str| part_of_list(hosts, host))]
        hosts: Vec<Part<String>>,
    },
    /// Issue a certificate for a person or a program
    User {
        /// The user name, made of letters, digits and . _ - @
        name: String,
        /// A permission to grant; may be repeated [default: observe]
        #[arg(long, value_name = "RIGHT", value_delimiter = ',', value_parser = |permission: &str| permission.trim_start().parse::<Permission>())]
        can: Vec<Permission<'static>>,
        /// The number of days for which the certificate is valid, 1 to 3650
        #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..=3650))]
        days: u16,
    },
    /// Issue a certificate for `kv_gateway`, for both its --listen-tls and its --tls
    Gateway {
        /// The IP addresses and host names by which etcd's clients reach the gateway
        #[arg(value_name = "HOST", required = true, value_parser = |hosts: &str| part_of_list(hosts, gateway_host))]
        hosts: Vec<Part<String>>,
        /// The gateway's user name; give each gateway its own [default: the first unused of gateway, gateway-2, ...]
        #[arg(long)]
        name: Option<String>,
        /// A permission that the gateway's callers can use if they have it too; may be repeated. `etcdctl snapshot
        /// save` needs admin
        #[arg(long, value_name = "RIGHT", default_value = "write", value_delimiter = ',', value_parser = |permission: &str| permission.trim_start().parse::<Permission>())]
        can: Vec<Permission<'static>>,
    },
    /// List the issued certificates
    List,
    /// Replace a credential file with a new one that has the same owner and lifetime
    Renew {
        /// The name as `list` shows it: a user name, node-N, or authority
        name: String,
    },
    /// Revoke a certificate
    Revoke {
        /// A name, to revoke all of its certificates, or the serial number of one certificate, as `list`
        /// shows them
        #[arg(value_name = "NAME|SERIAL")]
        which: String,
    },
    /// Copy credentials and the revocation list to the directories from which they are used, such as volumes
    Export {
        /// A name as `list` shows it, and the directory in which to create or replace NAME.pem
        #[arg(value_name = "NAME=DIR", required = true, value_parser = destination)]
        destinations: Vec<(String, PathBuf)>,
    },
}

/// Parses `NAME=DIR`.
fn destination(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((name, dir)) if !name.is_empty() && !dir.is_empty() => Ok((name.to_owned(), dir.into())),
        _ => Err("expected NAME=DIR, such as node-1=/etc/kvstore".to_owned()),
    }
}

/// Parses a host name or IP address into the form used in a certificate.
fn host(text: &str) -> Result<String, String> {
    match address::join(text, 1) {
        Some(_) if !address::is_wildcard(text) => Ok(text.trim_matches(['[', ']']).to_owned()),
        _ => Err("not a reachable host: give a host name or IP address, without a port".to_owned()),
    }
}

/// Parses a gateway's host, which must not be the name by which clients recognise a node.
fn gateway_host(text: &str) -> Result<String, String> {
    if text.trim_end_matches('.').eq_ignore_ascii_case(NODE_NAME) {
        return Err("this name is reserved for nodes: give the gateway's own host name".to_owned());
    }
    host(text)
}

/// Returns a user with these permissions, unless another file in the directory needs its name.
fn user(name: &str, permissions: &[Permission<'static>]) -> anyhow::Result<Principal> {
    if TAKEN.contains(&name) || name.starts_with("node-") {
        bail!("the name {name:?} is reserved for another file in the directory: choose another name");
    }
    Ok(Principal::User { name: name.to_owned(), permissions: permissions.to_vec() })
}

/// Runs a `kvstore certs` command, prints its result, and returns the exit status.
pub(crate) fn run(flags: &CertsFlags) -> ExitCode {
    let mut reported = Vec::new();
    match flags.run(&mut reported) {
        Ok(()) => after_printing(stdout().write_all(&reported), ExitCode::SUCCESS),
        Err(error) if error.is::<IdentityError>() => wrong_usage(&error.to_string()),
        Err(error) => {
            print_error(format_args!("kvstore: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

impl CertsFlags {
    fn run(&self, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let open = || CertsDirectory::open(&self.dir);
        match &self.command {
            CertsCommand::Init { cluster, hosts } => self.init(cluster, &hosts.concat(), out),
            CertsCommand::Node { id, hosts } => {
                self.add(&open()?, Principal::Node(NodeId(*id)), &hosts.concat(), LONG_LIFE, out)
            }
            CertsCommand::User { name, can, days } => {
                self.add(&open()?, user(name, can)?, &[], DAY * u32::from(*days), out)
            }
            CertsCommand::Gateway { hosts, name, can } => {
                let folder = open()?;
                let name = name.clone().map_or_else(|| folder.unused_name("gateway"), Ok)?;
                self.add(&folder, user(&name, can)?, &hosts.concat(), LONG_LIFE, out)
            }
            CertsCommand::List => self.list(out),
            CertsCommand::Renew { name } if name == "authority" => self.renew_ca(out),
            CertsCommand::Renew { name } => self.renew(name, out),
            CertsCommand::Revoke { which } if which == "authority" => bail!(
                "the CA cannot revoke itself: create a new one with `kvstore certs --dir NEW init`, \
                 and switch to it as described in docs/operating/operations.md"
            ),
            CertsCommand::Revoke { which } => self.revoke(which, out),
            CertsCommand::Export { destinations } => self.export(destinations, out),
        }
    }

    fn init(&self, cluster: &str, hosts: &[String], out: &mut Vec<u8>) -> anyhow::Result<()> {
        let nodes =
            (1..).zip(hosts).map(|(id, host)| (Principal::Node(NodeId(id)), std::slice::from_ref(host)));
        let admin = Principal::User { name: "admin".to_owned(), permissions: vec![Permission::Admin] };
        // Validate all names before writing anything.
        let owners = nodes.chain([(admin, &[][..])]);
        let owners = owners.map(|(who, hosts)| Ok((Identity::new(cluster, who)?, hosts)));
        let owners = owners.collect::<Result<Vec<_>, IdentityError>>()?;
        let folder = CertsDirectory::create(&self.dir)?;
        let ca = ClusterCa::new(cluster)?;
        let (mut files, mut issued) = (vec![(CA_FILE_NAME.to_owned(), ca.pem())], String::new());
        for (identity, hosts) in &owners {
            let life = if matches!(identity.who(), Principal::Node(_)) { LONG_LIFE } else { DAY * 365 };
            let made = ca.issue(identity, hosts, life)?;
            issued += &made.certificate;
            files.push((format!("{}.pem", name_of(identity)), made.file));
        }
        folder.begin(&files, &issued)?;
        let purposes = owners.iter().map(|(identity, hosts)| match identity.who() {
            Principal::Node(id) => {
                format!("for node {id} at {}: copy it there and pass it to --tls", hosts.join(", "))
            }
            Principal::User { .. } => format!(
                "for you, with all permissions: export KVSTORE_TLS={}",
                self.dir.join("admin.pem").display()
            ),
        });
        let purposes = ["the CA, which signs all certificates: keep it off the nodes".to_owned()]
            .into_iter()
            .chain(purposes);
        let row = |((name, _), purpose): (&(String, String), String)| {
            vec![self.dir.join(name).display().to_string(), purpose]
        };
        Ok(write_table(out, &[], files.iter().zip(purposes).map(row))?)
    }

    /// Issues a certificate and writes it to a new credential file.
    fn add(
        &self,
        folder: &CertsDirectory,
        who: Principal,
        hosts: &[String],
        life: Duration,
        out: &mut Vec<u8>,
    ) -> anyhow::Result<()> {
        let ca = folder.ca()?;
        let identity = Identity::new(ca.cluster(), who)?;
        let before = folder.valid(&name_of(&identity))?;
        let made = ca.issue(&identity, hosts, life)?;
        folder.add(&name_of(&identity), &made)?;
        self.report(&made.certificate, &before, "made", out)?;
        let server = match identity.who() {
            Principal::Node(_) => "node",
            Principal::User { .. } if hosts.is_empty() => return warn_of_end(&ca, out),
            Principal::User { .. } => {
                folder.publish_ca(&ca)?;
                let file = self.dir.join(PUBLIC_CA_FILE_NAME);
                writeln!(out, "Pass it to kvstore-setup, or to kv_gateway as --listen-tls and --tls.")?;
                writeln!(out, "Give etcd's clients {} as their CA file.", file.display())?;
                "gateway"
            }
        };
        let list = self.dir.join(Revoked::FILE);
        if list.exists() {
            let list = list.display();
            writeln!(
                out,
                "Copy {list} into the same directory, or the {server} will accept revoked certificates."
            )?;
        }
        warn_of_end(&ca, out)
    }

    fn renew(&self, name: &str, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let folder = CertsDirectory::open(&self.dir)?;
        let before = folder.issued()?.into_iter().rfind(|issued| issued.name() == name);
        let before = before.with_context(|| self.unknown(name))?;
        if folder.revoked()?.has(&before.certificate.serial) {
            bail!(
                "the certificate of {name:?} was revoked: issue a new one with `kvstore certs node` \
                 or `user`"
            );
        }
        let still_valid = folder.valid(name)?;
        let ca = folder.ca()?;
        let made = ca.issue(&before.certificate.identity, &before.hosts, before.life())?;
        folder.replace(name, &made)?;
        self.report(&made.certificate, &still_valid, "renewed", out)?;
        let takes = match before.certificate.identity.who() {
            Principal::Node(_) => "a node reloads it within seconds, without a restart",
            Principal::User { .. } if !before.hosts.is_empty() => {
                "a gateway reloads it within seconds, without a restart"
            }
            Principal::User { .. } => "a client uses it from its next start",
        };
        writeln!(out, "Copy it over the old file: {takes}.")?;
        warn_of_end(&ca, out)
    }

    /// Renews the CA's certificate. The key stays the same, so all issued certificates are valid under both
    /// the old and the new CA certificate.
    fn renew_ca(&self, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let folder = CertsDirectory::open(&self.dir)?;
        let ca = folder.ca()?.renewed()?;
        folder.replace_ca(&ca)?;
        writeln!(
            out,
            "{} is renewed, valid until {}: now renew the certificates of the nodes and users",
            self.dir.join(CA_FILE_NAME).display(),
            day(ca.expires())
        )?;
        Ok(())
    }

    /// Prints the new certificate's details, and any earlier certificates with the same name that are still
    /// valid.
    fn report(
        &self,
        made: &str,
        before: &[IssuedCertificate],
        done: &str,
        out: &mut Vec<u8>,
    ) -> anyhow::Result<()> {
        let made = issued::read(made)?.remove(0);
        let file = self.dir.join(format!("{}.pem", made.name()));
        let (expires, permissions) = (day(made.certificate.expires), made.permissions());
        writeln!(out, "{} is {done}, valid until {expires} ({permissions})", file.display())?;
        for old in before {
            let (permissions, Certificate { expires, serial, .. }) = (old.permissions(), &old.certificate);
            let expires = day(*expires);
            writeln!(
                out,
                "An earlier certificate stays valid until {expires} ({permissions}); to revoke it: \
                 kvstore certs revoke {serial}"
            )?;
        }
        Ok(())
    }

    fn list(&self, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let folder = CertsDirectory::open(&self.dir)?;
        let (ca, revoked) = (folder.ca()?, folder.revoked()?);
        let state = |expires: i64, serial: &str| match () {
            () if revoked.has(serial) => "revoked".to_owned(),
            () if expires < unix_now() => format!("{}, expired", day(expires)),
            () => day(expires),
        };
        let (expires, serial) = (state(ca.expires(), ca.serial()), ca.serial().to_owned());
        let mut rows = vec![vec!["authority".to_owned(), "signs certificates".to_owned(), expires, serial]];
        for issued in folder.issued()? {
            let Certificate { expires, serial, .. } = &issued.certificate;
            rows.push(vec![issued.name(), issued.permissions(), state(*expires, serial), serial.clone()]);
        }
        Ok(write_table(out, &["NAME", "RIGHTS", "EXPIRES", "SERIAL"], rows)?)
    }

    fn revoke(&self, which: &str, out: &mut Vec<u8>) -> anyhow::Result<()> {
        let folder = CertsDirectory::open(&self.dir)?;
        let mut meant = folder.issued()?;
        let serial = Revoked::parse(&format!("{which}\n")).unwrap_or_default();
        meant.retain(|issued| issued.name() == which || serial.has(&issued.certificate.serial));
        if meant.is_empty() {
            bail!(self.unknown(which));
        }
        folder.revoke(&meant)?;
        for Certificate { serial, .. } in meant.iter().map(|issued| &issued.certificate) {
            writeln!(out, "The certificate {serial} of {} is revoked.", meant[0].name())?;
        }
        let list = self.dir.join(Revoked::FILE);
        writeln!(
            out,
            "Copy {} to each node, next to the node's certificate. It takes effect within seconds.",
            list.display()
        )?;
        let is_gateway = |issued: &IssuedCertificate| {
            matches!(issued.certificate.identity.who(), Principal::User { .. }) && !issued.hosts.is_empty()
        };
        if folder.issued()?.iter().any(is_gateway) {
            writeln!(out, "Copy it to each gateway too, next to its --listen-tls file.")?;
        }
        Ok(())
    }

    fn export(&self, destinations: &[(String, PathBuf)], out: &mut Vec<u8>) -> anyhow::Result<()> {
        let folder = CertsDirectory::open(&self.dir)?;
        // Copy the list first, so that a revocation takes effect even if it deleted one of the credentials.
        for dir in destinations.iter().map(|(_, dir)| dir).collect::<BTreeSet<_>>() {
            if let Some(list) = folder.export_revoked(dir)? {
                writeln!(out, "{} is up to date", list.display())?;
            }
        }
        for (name, dir) in destinations {
            // The CA is not among the issued certificates, so its key cannot be exported.
            ensure!(
                !folder.valid(name)?.is_empty(),
                "{name:?} has no valid certificate to export: issue one with `kvstore certs node`, `gateway` \
                 or `user`, or renew it"
            );
            writeln!(out, "{} is up to date", folder.export(name, dir)?.display())?;
        }
        Ok(())
    }

    fn unknown(&self, name: &str) -> String {
        let dir = self.dir.display();
        format!("no certificate of {name:?} was issued in {dir}: run `kvstore certs list` to see all names")
    }
}

/// Warns if the CA's certificate expires soon. Nodes and `kv_client` check only the CA's key, but browsers,
/// curl and metrics collectors also check its expiry.
fn warn_of_end(ca: &ClusterCa, out: &mut Vec<u8>) -> anyhow::Result<()> {
    if ca.expires() - unix_now() < NOTICE_SECONDS {
        let day = day(ca.expires());
        writeln!(
            out,
            "The CA is valid only until {day}: run `kvstore certs renew authority`, then renew this \
             certificate again."
        )?;
    }
    Ok(())
}
