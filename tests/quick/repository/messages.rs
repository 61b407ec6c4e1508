//! Checks a rule of the layers: the code that several programs share names no flag, variable or
//! command of only one of them.
//!
//! Such a message is wrong for the operator of the other program. Shared code states the fact and
//! the remedy in plain words, and each program adds its own advice where it prints the error.

use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::layers::sources;

/// The folders whose code runs in both `kvstore` and `kv_etcd`, or in both `kv_gateway` and
/// `kv_etcd`.
const SHARED: &str = "crates/store/src src/verdict src/replica src/server crates/core/src crates/protocol/src \
     crates/raft/src crates/timer-wheel/src crates/wire/src crates/files/src \
     crates/tls/src crates/net/src crates/storage/src crates/client/src etcd/api/src \
     etcd/gateway/src";
/// The files in those folders that belong to one program.
const OF_ONE_PROGRAM: &str = "etcd/gateway/src/config.rs etcd/gateway/src/main.rs";
/// The flags that mean the same in each program that can print them.
const COMMON_FLAGS: &str = "--data-dir --cert-file --key-file --trusted-ca-file --client-cert-auth \
     --client-crl-file --cacert --cert --key --root-password-file --reset-root-password \
     --bcrypt-cost --max-request-bytes --max-txn-ops --insecure";
/// The keywords of items and statements, which do not end at a comma as a field or a match arm
/// does.
const ITEM_KEYWORDS: [&str; 9] =
    ["const", "enum", "fn", "impl", "let", "static", "struct", "trait", "type"];

fn is_punctuation(tree: &TokenTree, character: char) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == character)
}

/// If `trees` start with an attribute, returns its text without spaces, and the trees after it.
fn split_attribute(trees: &[TokenTree]) -> Option<(String, &[TokenTree])> {
    match trees {
        [hash, TokenTree::Group(group), after @ ..]
        | [hash, TokenTree::Punct(_), TokenTree::Group(group), after @ ..]
            if is_punctuation(hash, '#') =>
        {
            Some((group.stream().to_string().replace(' ', ""), after))
        }
        _ => None,
    }
}

/// Returns the trees after the first item, statement, field or match arm.
fn skip_item(mut trees: &[TokenTree]) -> &[TokenTree] {
    let mut ends_at_comma = true;
    while let [tree, after @ ..] = trees {
        trees = after;
        let is_last = match tree {
            TokenTree::Ident(word) if ITEM_KEYWORDS.iter().any(|keyword| word == keyword) => {
                ends_at_comma = false;
                false
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => !after
                .first()
                .is_some_and(|next| is_punctuation(next, ';') || is_punctuation(next, ',')),
            _ => is_punctuation(tree, ';') || (ends_at_comma && is_punctuation(tree, ',')),
        };
        if is_last {
            break;
        }
    }
    trees
}

/// Returns the literals in `stream`, except those in doc comments and tests.
fn literals(stream: TokenStream) -> Vec<String> {
    let trees: Vec<TokenTree> = stream.into_iter().collect();
    let mut rest = trees.as_slice();
    let mut found = Vec::new();
    while let [first, after_first @ ..] = rest {
        rest = match (split_attribute(rest), first) {
            (Some((attribute, after)), _) if attribute.starts_with("doc=") => after,
            (Some((attribute, after)), _) if attribute == "cfg(test)" => skip_item(after),
            (_, TokenTree::Group(group)) => {
                found.extend(literals(group.stream()));
                after_first
            }
            (_, TokenTree::Literal(literal)) => {
                found.push(literal.to_string());
                after_first
            }
            _ => after_first,
        };
    }
    found
}

/// Returns whether `message` names a program, a command, or a flag or variable that not all
/// programs have.
fn is_specific(message: &str) -> bool {
    let is_specific_word = |word: &str| {
        let is_flag =
            word.strip_prefix("--").is_some_and(|name| name.starts_with(char::is_lowercase));
        (is_flag && !COMMON_FLAGS.split(' ').any(|flag| flag == word))
            || ["kv_client", "kv_gateway", "kv_etcd"].contains(&word)
            || word.starts_with("KVSTORE_")
    };
    let mut words =
        message.split(|character: char| !character.is_alphanumeric() && !"-_".contains(character));
    message.contains("`kvstore") || words.any(is_specific_word)
}

#[test]
fn shared_code_names_no_flag_or_command_of_one_program() {
    let mut wrong = Vec::new();
    for (path, text) in SHARED.split(' ').flat_map(|folder| sources(Path::new(folder))) {
        if OF_ONE_PROGRAM.split(' ').any(|file| file == path) {
            continue;
        }
        let messages = literals(text.parse().expect("valid Rust tokens"));
        wrong.extend(
            messages
                .iter()
                .filter(|message| is_specific(message))
                .map(|message| format!("{path}: {message}")),
        );
    }
    assert!(
        wrong.is_empty(),
        "move the advice in these messages to the programs:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn advice_is_found_in_messages_but_not_in_comments_tests_or_metric_names() {
    let source = r#"
        /// Set by `--id`.
        #[error("correct --peers")]
        fn a() {
            warn!("kv_gateway: full");
            ["run `kvstore restore`", "set KVSTORE_TLS", "kv_gateway_watches"]
        }
        const B: &str = "kvstore: check --data-dir";
        #[cfg(test)]
        mod tests { const C: &str = "--id"; }"#;
    let mut found = literals(source.parse().unwrap());
    found.retain(|message| is_specific(message));
    assert_eq!(
        found.join(" "),
        r#""correct --peers" "kv_gateway: full" "run `kvstore restore`" "set KVSTORE_TLS""#
    );
}
