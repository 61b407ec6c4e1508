//! Formats users, roles and their grants.

use std::io::{self, Write};

use kvstore_cli::write_table;
use kvstore_client::{Access, Grant, Reply, Revocation};
use kvstore_protocol::client::users::ROOT;
use serde_json::{Value, json};

use super::{Output, fields, put_bytes, scan_field};

impl Output {
    /// Prints one name on each line. In JSON, it is the value of `field`.
    pub(crate) fn names(&mut self, field: &str, reply: &Reply<Vec<String>>) -> io::Result<()> {
        for name in &reply.value {
            if self.json {
                let mut object = fields(reply);
                object[field] = json!(name);
                self.object(object)?;
            } else {
                writeln!(self.out, "{}", scan_field(name.as_bytes()))?;
            }
        }
        Ok(())
    }

    /// Prints the certificate that has just been revoked, or accepted again.
    pub(crate) fn revocation(&mut self, reply: &Reply<Revocation>) -> io::Result<()> {
        let Revocation { issuer, serial, .. } = &reply.value;
        let words = format!("OK (serial {serial} of {issuer:?})");
        self.print_result(reply, revocation_json(&reply.value), words)
    }

    /// Prints the revoked certificates as a table, or in JSON as one object each.
    pub(crate) fn revocations(&mut self, reply: &Reply<Vec<Revocation>>) -> io::Result<()> {
        if self.json {
            let mut each = reply.value.iter();
            return each.try_for_each(|it| self.print_result(reply, revocation_json(it), ""));
        }
        let rows = reply.value.iter().map(|Revocation { issuer, serial, name }| {
            Vec::from([name, serial, issuer].map(|text| text.replace(char::is_control, " ")))
        });
        write_table(&mut self.out, &["NAME", "SERIAL", "ISSUER"], rows)
    }

    /// Prints `roles` with their grants, and in JSON also the `user` that has them.
    pub(crate) fn grants<T>(
        &mut self,
        reply: &Reply<T>,
        user: Option<&String>,
        roles: &[(String, Vec<Grant>)],
    ) -> io::Result<()> {
        if !self.json {
            let rows = roles.iter().flat_map(|(role, grants)| role_rows(role, grants));
            return write_table(&mut self.out, &["ROLE", "ACCESS", "KEYS"], rows);
        }
        let mut object = fields(reply);
        if let Some(user) = user {
            object["user"] = json!(user);
        }
        object["roles"] = roles.iter().map(|(role, grants)| role_object(role, grants)).collect();
        self.object(object)
    }
}

fn role_rows(role: &str, grants: &[Grant]) -> Vec<Vec<String>> {
    let row = |access: &str, keys: String| vec![role.to_owned(), access.to_owned(), keys];
    if role == ROOT {
        vec![row("everything", "all keys".to_owned())]
    } else if grants.is_empty() {
        vec![row("nothing", String::new())]
    } else {
        grants.iter().map(|grant| row(access_name(grant.access), grant.keys.to_string())).collect()
    }
}

fn role_object(role: &str, grants: &[Grant]) -> Value {
    let grants = grants.iter().map(|grant| {
        let mut object = json!({ "access": access_name(grant.access) });
        put_bytes(&mut object, "key", &grant.keys.start);
        put_bytes(&mut object, "end", &grant.keys.etcd_end());
        object
    });
    json!({ "role": role, "grants": grants.collect::<Value>() })
}

fn access_name(access: Access) -> &'static str {
    match access {
        Access::Read => "read",
        Access::Write => "write",
        Access::ReadWrite => "readwrite",
    }
}

fn revocation_json(Revocation { issuer, serial, name }: &Revocation) -> Value {
    json!({ "name": name, "serial": serial, "issuer": issuer })
}
