//! Checks that the different spellings of a value in JSON have the same meaning as in etcd.

use anyhow::Result;
use kv_gateway::api::{Method, PutRequest};
use kvstore_testkit::setup;
use serde_json::Value;

use super::server::Server;
use crate::harness::{Etcd, Gateway};

#[test]
fn other_spellings_of_a_value_select_the_same_keys_as_in_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let (cluster, _) = setup::running(1)?;
    let (gateway, etcd) = (Gateway::start(&cluster)?, Etcd::start(1)?);
    for (name, port) in [("etcd", etcd.port(0)), ("the gateway", gateway.port())] {
        let mut server = Server::connect(port)?;
        for key in ["a", "abc"] {
            server.call(&PutRequest { key: key.into(), ..PutRequest::default() }, false)?;
        }
        let all = |rest: &str| format!(r#""key":"AA==","range_end":"AA==",{rest}"#);
        for (fields, expected) in [
            (r#""key":"YWJj\n""#.to_owned(), Some("YWJj")),
            (r#""key":"Y\r\nQ=\r\n=""#.to_owned(), Some("YQ==")),
            (r#""key":"YR==""#.to_owned(), Some("YQ==")),
            (r#""key":"Y Q==""#.to_owned(), None),
            (all(r#""limit":1.0"#), Some("YQ==")),
            (all(r#""limit":10e-1"#), Some("YQ==")),
            (all(r#""limit":"1e0""#), Some("YQ==")),
            (all(r#""limit":1,"sort_order":2.0,"revision":-0"#), Some("YWJj")),
            (all(r#""limit":1.5"#), None),
            (all(r#""limit":"NaN""#), None),
        ] {
            let (status, body) = server.post("kv/range", &format!("{{{fields}}}"))?;
            let body: Value = serde_json::from_slice(&body)?;
            assert_eq!(status, if expected.is_some() { 200 } else { 400 }, "{name}: {fields}");
            let keys = body["kvs"].as_array().into_iter().flatten().map(|pair| &pair["key"]);
            assert_eq!(Vec::from_iter(keys), Vec::from_iter(expected), "{name}: {fields}");
        }
    }
    Ok(())
}

/// Debian's build of etcd accepts line breaks only for some lengths, so it is no control here.
#[test]
fn base64_may_have_line_breaks_anywhere() -> Result<()> {
    let decode = |key| Method::Range.decode_json(format!(r#"{{"key":"{key}"}}"#).as_bytes());
    for key in [r"YWJjYQ==\n", r"YWJj\nYQ==\n", r"YWJjYQ=\r\n=", r"\nYWJjYQ"] {
        assert_eq!(decode(key)?, decode("YWJjYQ==")?, "{key}");
    }
    Ok(())
}

#[test]
fn value_that_would_have_to_be_guessed_is_rejected() {
    for fields in [
        r#""sort_order":"descend""#,
        r#""revision":7587900042295726111.0"#,
        r#""revision":"9007199254740993.0""#,
        r#""revision":18446744073709551616"#,
    ] {
        assert!(Method::Range.decode_json(format!("{{{fields}}}").as_bytes()).is_err(), "{fields}");
    }
}
