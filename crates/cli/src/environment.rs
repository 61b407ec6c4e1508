//! Reads the options of a server from environment variables as well as from its command line.
//!
//! Each variable becomes a flag, so clap parses and validates both kinds of setting in the same
//! way. clap's own `env` feature is not enough: it ignores a misspelled variable, so that a node
//! with `KVSTORE_NODE_PEER` would start a cluster of its own, and it cannot skip the variables that
//! Kubernetes injects.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use kvstore_protocol::address::split_list;
use strsim::damerau_levenshtein;
use thiserror::Error;

use super::ENDPOINTS_VARIABLE;

/// The environment variables for `--cacert`, `--cert` and `--key`, which all programs that dial
/// share.
pub(super) const DIAL_VARIABLES: [&str; 3] = ["KVSTORE_CACERT", "KVSTORE_CERT", "KVSTORE_KEY"];

/// The start of the name of every variable that this project reads.
const PROJECT_PREFIX: &str = "KVSTORE";
/// The most edits by which a misspelled prefix may differ from the right one.
const MAX_TYPOS: usize = 2;
/// The least Jaro-Winkler similarity, from 0 to 1, at which an error suggests another name. Without
/// a limit, the suggestion for an unrelated name could be a switch such as `INSECURE`.
const MIN_SIMILARITY: f64 = 0.8;

/// The rules by which one program maps its options to variables.
#[derive(Clone, Copy, Debug)]
pub struct Variables {
    /// The start of each variable's name. With `KVSTORE_NODE`, `--data-dir` is
    /// `KVSTORE_NODE_DATA_DIR`.
    pub prefix: &'static str,
    /// The long names of options that are different ways to give one setting. If any of them is on
    /// the command line, the variables of all of them are ignored.
    pub alternatives: &'static [&'static str],
}

/// A command line that has been completed from the environment.
#[derive(Debug)]
pub struct Invocation {
    /// The program's name, the original arguments, and one flag for each variable that applies.
    pub words: Vec<OsString>,
    /// Maps each flag that is not on the command line to the name of its variable. Empty if no
    /// variable applies.
    variables: BTreeMap<String, String>,
}

/// A variable that would not have the effect that the operator intended.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum VariableError {
    /// The variable looks like a setting, but matches no option.
    #[error("{name} is not a setting: {}, or unset it", match nearest {
        Some(nearest) => format!("rename it to {nearest} if you meant that"),
        None => "correct its name".to_owned(),
    })]
    Unknown {
        /// The name of the variable.
        name: String,
        /// The most similar name that is a setting, if any is similar.
        nearest: Option<String>,
    },
    /// The variable is empty, perhaps because the template that sets it lacks a value.
    #[error("{0} is empty: give it a value, or unset it to use the default")]
    Empty(String),
    /// The value is not UTF-8, is not valid for a switch, or contains shell syntax that no shell
    /// has handled.
    #[error("{name}={value:?} {defect}")]
    Malformed {
        /// The name of the variable.
        name: String,
        /// Its value.
        value: String,
        /// What is wrong with the value, and how to correct it.
        defect: &'static str,
    },
}

impl Variables {
    /// Adds the name of each option's variable to the help text of `command`.
    pub fn document(&self, command: Command) -> Command {
        command.mut_args(|option| match self.name_of(&option) {
            Some(name) => {
                let help =
                    format!("{} [env: {name}]", option.get_help().cloned().unwrap_or_default());
                option.help(help)
            }
            None => option,
        })
    }

    /// Completes the command line `words` from `environment`. Flags take precedence over variables.
    ///
    /// Reads no variables if the command line asks for help, is invalid by itself, or has a
    /// subcommand that lacks any of the program's options.
    ///
    /// # Errors
    /// Returns an error for the first variable that is misspelled, empty or malformed.
    pub fn apply(
        &self,
        command: &Command,
        mut words: Vec<OsString>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Invocation, VariableError> {
        let Some((matches, position)) = self.typed_options(command, &words) else {
            return Ok(Invocation { words, variables: BTreeMap::new() });
        };
        let is_typed = |option: &Arg| {
            matches.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine)
        };
        let is_alternative =
            |option: &Arg| option.get_long().is_some_and(|long| self.alternatives.contains(&long));
        let has_alternative =
            command.get_arguments().any(|option| is_alternative(option) && is_typed(option));

        let mut environment = without_service_links(environment);
        let mut flags = Vec::new();
        let mut variables = BTreeMap::new();
        let mut unset = Vec::new();
        for option in command.get_arguments() {
            let (Some(name), Some(long)) = (self.name_of(option), option.get_long()) else {
                continue;
            };
            let value = environment.remove(&name);
            if is_typed(option) || has_alternative && is_alternative(option) {
                continue;
            }
            match value {
                Some(value) => flags.extend(flag_for(option, long, &name, &value)?),
                None => unset.push(name.clone()),
            }
            variables.insert(format!("--{long}"), name);
        }
        if let Some(error) =
            environment.keys().find_map(|name| self.misspelling(name, command, &unset))
        {
            return Err(error);
        }
        if unset.len() == variables.len() {
            variables.clear();
        }
        // The flags go first, because the command line may end with `--`.
        let position = position.min(words.len());
        words.splice(position..position, flags);
        Ok(Invocation { words, variables })
    }

    /// Returns the program's options that `words` give, and the position at which further ones
    /// belong. Returns `None` if no variable applies.
    fn typed_options(&self, command: &Command, words: &[OsString]) -> Option<(ArgMatches, usize)> {
        let relax = |command: Command| command.mut_args(|option| option.required(false));
        let relaxed = relax(command.clone()).mut_subcommands(relax);
        let mut matches = relaxed.try_get_matches_from(words).ok()?;
        let Some((name, inner)) = matches.remove_subcommand() else { return Some((matches, 1)) };
        let subcommand = command.find_subcommand(name)?;
        let mut options = command.get_arguments().filter(|option| self.name_of(option).is_some());
        let has_all = options.all(|option| subcommand.get_arguments().any(|it| it == option));
        has_all.then_some((inner, 2))
    }

    /// Returns the name of an option's variable. Hidden options have none.
    fn name_of(&self, option: &Arg) -> Option<String> {
        if option.is_hide_set() {
            return None;
        }
        let long = option.get_long()?;
        Some(format!("{}_{}", self.prefix, long.to_uppercase().replace('-', "_")))
    }

    /// Returns an error if `name` looks like a misspelling of an option's variable. `name` itself
    /// must not belong to any option. `unset` lists the variables of the options that have no value
    /// yet.
    fn misspelling(
        &self,
        name: &str,
        command: &Command,
        unset: &[String],
    ) -> Option<VariableError> {
        let normal = name.to_uppercase().replace('-', "_");
        let nearest = if normal.strip_prefix(self.prefix).is_some_and(|rest| rest.starts_with('_'))
        {
            let names = command.get_arguments().filter_map(|option| self.name_of(option));
            let similarity = |known: &String| {
                strsim::jaro_winkler(&normal[self.prefix.len()..], &known[self.prefix.len()..])
            };
            let nearest = names.max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
            nearest.filter(|nearest| similarity(nearest) >= MIN_SIMILARITY)
        } else if name == ENDPOINTS_VARIABLE || DIAL_VARIABLES.contains(&name) {
            return None;
        } else {
            // Other programs may own names such as KVSTORE_PORT, so report a name only if it
            // resembles an option that has no value.
            Some(
                unset.iter().find(|known| self.resembles(name, known, command.get_name()))?.clone(),
            )
        };
        Some(VariableError::Unknown { name: name.escape_debug().to_string(), nearest })
    }

    /// Returns whether `name` is the variable `known` of `program`, apart from case, punctuation, a
    /// wrong prefix and one typo in the option's name.
    fn resembles(&self, name: &str, known: &str, program: &str) -> bool {
        let squeeze =
            |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric(), "").to_uppercase();
        let name = squeeze(name);
        let option = squeeze(&known[self.prefix.len()..]);
        let full_prefix = squeeze(self.prefix);
        let program = squeeze(program);
        let is_prefix = |text: &str| {
            text == PROJECT_PREFIX
                || text == program
                || is_within_edits(text, &full_prefix, MAX_TYPOS)
        };
        // An operator may well give the password itself instead of its file.
        let is_option = |text: &str| {
            is_within_edits(text, &option, 1)
                || option.ends_with("PASSWORDFILE")
                    && is_within_edits(text, option.trim_end_matches("FILE"), 1)
        };
        let mut splits = (0..name.len()).map(|middle| name.split_at(middle));
        splits.any(|(prefix, rest)| is_prefix(prefix) && is_option(rest))
    }
}

/// Returns whether at most `edits` edits turn one ASCII text into the other.
fn is_within_edits(one: &str, other: &str, edits: usize) -> bool {
    // This runs for every prefix of every variable at each start, and the lengths rule out most of
    // them cheaply.
    one.len().abs_diff(other.len()) <= edits && damerau_levenshtein(one, other) <= edits
}

impl Invocation {
    /// Returns `message`, followed by the variables for the flags that it mentions. An operator who
    /// configures a server through its environment can then find the setting to change.
    pub fn explain(&self, message: &str) -> String {
        let mut notes = Vec::new();
        for word in message.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-') {
            let note = self.variables.get(word).map(|name| format!("{word} is {name}"));
            if let Some(note) = note
                && !notes.contains(&note)
            {
                notes.push(note);
            }
        }
        if notes.is_empty() {
            message.to_owned()
        } else {
            format!("{message} ({})", notes.join(", "))
        }
    }
}

/// Returns the flag that has the same effect as the variable `name`, or `None` for a switch that is
/// off.
fn flag_for(
    option: &Arg,
    long: &str,
    name: &str,
    value: &OsStr,
) -> Result<Option<OsString>, VariableError> {
    let text = value.to_string_lossy();
    let malformed = |defect| VariableError::Malformed {
        name: name.to_owned(),
        value: text.to_string(),
        defect,
    };
    // A template such as `$A,$B` leaves only the commas if its values are missing.
    if split_list(&text).next().is_none() {
        return Err(VariableError::Empty(name.to_owned()));
    }
    if value.to_str().is_none() {
        return Err(malformed("is not valid UTF-8: convert it"));
    }
    if let Some(defect) = defect_of(&text) {
        return Err(malformed(defect));
    }
    if option.get_action().takes_values() {
        // With `=`, a value that starts with a dash cannot become another flag.
        return Ok(Some(format!("--{long}={text}").into()));
    }
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" => Ok(Some(format!("--{long}").into())),
        "false" | "0" => Ok(None),
        _ => Err(malformed("is not valid for a switch: use true or false")),
    }
}

/// Returns the mistake in a value that was written for a shell but not read by one. Almost any text
/// is a valid path, so a node would otherwise start in a new, empty data directory.
fn defect_of(value: &str) -> Option<&'static str> {
    if value.trim() != value || value.contains(char::is_control) {
        Some("has a line break, or a space at one end: remove it")
    } else if value.starts_with(['"', '\'']) || value.ends_with(['"', '\'']) {
        Some("includes its quotes: remove them")
    } else if value.contains('$') || value.starts_with('~') {
        Some("has a reference that was not expanded: write out the value")
    } else if value.contains(" #") {
        Some("includes a comment: move it to a line of its own")
    } else {
        None
    }
}

/// Returns `environment` without the variables that Kubernetes injects for each Service in a pod's
/// namespace. A Service named `kvstore-node` yields `KVSTORE_NODE_SERVICE_HOST`,
/// `KVSTORE_NODE_PORT=tcp://10.0.0.1:9001`, `KVSTORE_NODE_PORT_9001_TCP` and more.
fn without_service_links(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> BTreeMap<String, OsString> {
    let mut environment: BTreeMap<String, OsString> = environment
        .into_iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value))
        .collect();
    let services = environment.keys().filter_map(|name| name.strip_suffix("_SERVICE_HOST"));
    let services: Vec<String> = services.map(str::to_owned).collect();
    environment.retain(|name, value| {
        !services.iter().filter_map(|service| name.strip_prefix(service)).any(|rest| match rest {
            // If the value is not a URL, the pod has set this variable itself, so keep it.
            "_PORT" => value.to_string_lossy().contains("://"),
            rest => rest.starts_with("_SERVICE_") || rest.starts_with("_PORT_"),
        })
    });
    environment
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use clap::ArgAction;

    use super::*;

    const NODE: Variables = Variables { prefix: "KVSTORE_NODE", alternatives: &["port", "peers"] };

    fn command() -> Command {
        let option = |name: &'static str| Arg::new(name).long(name);
        Command::new("node")
            .args([
                option("id").required(true),
                option("port"),
                option("peers"),
                option("data-dir"),
            ])
            .args([
                option("cert"),
                option("root-password-file"),
                option("join").action(ArgAction::SetTrue),
                option("secret").hide(true),
            ])
            .subcommand(Command::new("inspect"))
    }

    fn invocation(line: &str, environment: &[&str]) -> Result<Invocation, VariableError> {
        let pairs = environment.iter().map(|pair| pair.split_once('=').unwrap());
        let pairs = pairs.map(|(name, value)| (name.into(), value.into()));
        NODE.apply(&command(), line.split(' ').map(OsString::from).collect(), pairs)
    }

    /// Returns the completed command line, or the error.
    fn apply(line: &str, environment: &[&str]) -> String {
        match invocation(line, environment) {
            Ok(invocation) => invocation.words.join(OsStr::new(" ")).into_string().unwrap(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn variables_become_flags() {
        let environment =
            ["KVSTORE_NODE_ID=1", "KVSTORE_NODE_DATA_DIR=--join", "KVSTORE_NODE_JOIN=True"];
        assert_eq!(
            apply("node --port 1", &environment),
            "node --id=1 --data-dir=--join --join --port 1"
        );
        for off in ["KVSTORE_NODE_JOIN=false", "KVSTORE_NODE_JOIN=0"] {
            assert_eq!(apply("node", &[off]), "node");
        }
    }

    #[test]
    fn flag_overrides_its_variable_and_those_of_its_alternatives() {
        assert_eq!(apply("node --id=2", &["KVSTORE_NODE_ID=1"]), "node --id=2");
        assert_eq!(apply("node --join", &["KVSTORE_NODE_JOIN=false"]), "node --join");
        assert_eq!(apply("node --port 1", &["KVSTORE_NODE_PEERS=2"]), "node --port 1");
    }

    #[test]
    fn subcommands_and_help_read_no_variables() {
        for line in ["node inspect", "node --help", "node --wrong"] {
            assert_eq!(apply(line, &["KVSTORE_NODE_ID=1", "KVSTORE_NODE_PEER=2"]), line);
        }
    }

    #[test]
    fn misspelled_name_is_rejected_with_the_right_one() {
        for (wrong, right) in [
            ("KVSTORE_NODE_PEER", "PEERS"),
            ("KVSTORE_NODE_DATADIR", "DATA_DIR"),
            ("KVSTORE_NODE_DATA-DIR", "DATA_DIR"),
            ("KVSTORE_NODE_CERT_FILE", "CERT"),
            ("kvstore_node_peers", "PEERS"),
            ("KVSTORE_PEERS", "PEERS"),
            ("KVSTORE_NODES_PEERS", "PEERS"),
            ("KV_STORE_NODE_DATA_DIR", "DATA_DIR"),
            ("KVSTORE_PEER", "PEERS"),
            ("KVSTORE_DATADIR", "DATA_DIR"),
            ("KVSTORE_NODEPEERS", "PEERS"),
            ("KVSTORE_NODES_PEER", "PEERS"),
            ("KVSTORE_NODE_ROOT_PASSWORD", "ROOT_PASSWORD_FILE"),
            ("KVSTORE_ROOT_PASSWORD", "ROOT_PASSWORD_FILE"),
        ] {
            let expected = format!("{wrong} is not a setting: rename it to KVSTORE_NODE_{right} ");
            let found = apply("node", &[&format!("{wrong}=1")]);
            assert!(found.starts_with(&expected), "{found}");
        }
        assert_eq!(
            apply("node", &["KVSTORE_NODE_VOLUME=1"]),
            "KVSTORE_NODE_VOLUME is not a setting: correct its name, or unset it"
        );
    }

    #[test]
    fn variables_of_other_programs_are_ignored() {
        let environment = [
            "KVSTORE_CERT=root.crt",
            "KVSTORE_ENDPOINTS=1",
            "KVSTORE_GATEWAY_CERT=gateway.crt",
            "KVSTORE_LOCK_TOKEN=7",
            "KVSTORE_PORT=2",
            "KVSTORE_NODES=3",
            "KVSTORE_BACKUP_KEEP=7",
            "ID=3",
        ];
        assert_eq!(apply("node --port 1", &environment), "node --port 1");
    }

    #[test]
    fn service_links_are_ignored() {
        for service in ["KVSTORE", "KVSTORE_NODE", "KVSTORE_NODE_2"] {
            let links = [
                "SERVICE_HOST=10.0.0.1",
                "SERVICE_PORT=9001",
                "SERVICE_PORT_PEERS=9001",
                "PORT=tcp://10.0.0.1:9001",
                "PORT_9001_TCP=tcp://10.0.0.1:9001",
                "PORT_9001_TCP_PORT=9001",
            ];
            let links = links.map(|link| format!("{service}_{link}"));
            assert_eq!(apply("node", &links.each_ref().map(String::as_str)), "node");
        }
        let environment = ["KVSTORE_NODE_SERVICE_HOST=10.0.0.1", "KVSTORE_NODE_PORT=9001"];
        assert_eq!(apply("node", &environment), "node --port=9001");
    }

    #[test]
    fn empty_or_malformed_value_is_rejected() {
        for (value, expected) in [
            ("", "is empty"),
            (" ", "is empty"),
            (",", "is empty"),
            ("/data\r", "line break"),
            ("/data ", "space at one end"),
            ("\"/data\"", "quotes"),
            ("/data/$(POD_NAME)", "not expanded"),
            ("~/data", "not expanded"),
            ("/data # the fast disk", "comment"),
        ] {
            let found = apply("node", &[&format!("KVSTORE_NODE_DATA_DIR={value}")]);
            assert!(
                found.starts_with("KVSTORE_NODE_DATA_DIR") && found.contains(expected),
                "{found}"
            );
            assert!(!found.contains(char::is_control), "{found:?}");
        }
        assert!(apply("node", &["KVSTORE_NODE_JOIN=no"]).ends_with("use true or false"));

        let latin_1 = [("KVSTORE_NODE_PEERS".into(), OsString::from_vec(b"\xe9:1".to_vec()))];
        let found = NODE.apply(&command(), vec!["node".into()], latin_1).unwrap_err().to_string();
        assert!(found.starts_with("KVSTORE_NODE_PEERS") && found.contains("UTF-8"), "{found}");
    }

    #[test]
    fn message_names_variables_only_if_some_are_used() {
        let message = "--port 0 is wrong: change --port or --id, or add --cert";
        assert_eq!(invocation("node --id 1", &[]).unwrap().explain(message), message);
        assert_eq!(
            invocation("node --id 1", &["KVSTORE_NODE_PORT=0"]).unwrap().explain(message),
            format!("{message} (--port is KVSTORE_NODE_PORT, --cert is KVSTORE_NODE_CERT)")
        );
    }
}
