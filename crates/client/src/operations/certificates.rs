//! Revokes the certificates of clients.

use kvstore_protocol::client::users::{Revocation, UserChange, UserQuery, UserReport};
use kvstore_protocol::client::{RequestBody, ResponseBody};
use kvstore_tls::{Certificate, Revoked};
use kvstore_wire::MAX_ADDRESS_BYTES;

use super::AsyncClient;
use crate::core::{Rejection, Reply, Result};

/// Revoked certificates.
///
/// The cluster stores them beside its users, so new nodes and backups have them too. Every node and
/// gateway closes the connections of a revoked client, and accepts no new one. The calls that change
/// them need cluster version 0.7 and, while authentication is on, the role `root`.
impl AsyncClient {
    /// Revokes the first certificate in the file content `pem`. A repeat changes nothing.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the certificate is unreadable, is a CA's, or is this client's own.
    pub async fn revoke_certificate(&self, pem: impl AsRef<[u8]>) -> Result<Reply<Revocation>> {
        let certificate = read(pem.as_ref())?.swap_remove(0);
        if certificate.is_ca {
            return Err(Rejection::Invalid.error(format!(
                "{certificate} is not a client's: give one that it has signed, or the serial number \
                 of one"
            )));
        }
        let Certificate { issuer_name: issuer, serial, common_name, may_serve, .. } = certificate;
        let name = common_name.as_deref().unwrap_or_default();
        let name = name[..name.floor_char_boundary(MAX_ADDRESS_BYTES)].to_owned();
        let reply = self.revoke(Revocation { issuer, serial, name }).await?;
        if may_serve {
            log::warn!(
                "the certificate is revoked for clients, but a server can still present it. To shut \
                 out a node, remove it from the cluster"
            );
        }
        Ok(reply)
    }

    /// Revokes the certificate to which a CA has given the hexadecimal number `serial`. `issuer` is the
    /// content of a PEM file with that CA's certificate.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if `issuer` is not exactly one CA, if `serial` is no such number, or if
    /// the certificate is this client's own.
    pub async fn revoke_serial(
        &self,
        issuer: impl AsRef<[u8]>,
        serial: &str,
    ) -> Result<Reply<Revocation>> {
        let cas = read(issuer.as_ref())?;
        let issuer = cas[0].subject_name.clone();
        if !cas.iter().all(|ca| ca.is_ca && ca.subject_name == issuer) {
            let message = "the issuer's file must have only the CA that has signed the certificate";
            return Err(Rejection::Invalid.error(message));
        }
        self.revoke(Revocation { issuer, serial: parse_serial(serial)?, name: String::new() }).await
    }

    async fn revoke(&self, revocation: Revocation) -> Result<Reply<Revocation>> {
        let revoked = Revoked::of([(&*revocation.issuer, &*revocation.serial)]);
        if self.shared().lock().driver.presents(&revoked) {
            return Err(Rejection::Invalid.error(
                "revoking this certificate would lock out the client that asks for it: connect with \
                 another one",
            ));
        }
        let reply = self.change_users(UserChange::RevokeCertificate(revocation.clone())).await?;
        Ok(reply.with_value(revocation))
    }

    /// Lists the revoked certificates, oldest revocation first. This needs no user.
    pub async fn revocations(&self) -> Result<Reply<Vec<Revocation>>> {
        let take = part!(ResponseBody::Users(UserReport::Revocations(list)) => list);
        self.call(RequestBody::Users(UserQuery::Revocations), take).await
    }

    /// Accepts the revoked certificate with the hexadecimal number `serial` again. `issuer` is the
    /// name that [`revocations`](Self::revocations) lists, and is needed only if several CAs have
    /// used that number.
    ///
    /// # Errors
    /// [`AuthError::NotRevoked`](crate::AuthError::NotRevoked) if there is no such revocation, and
    /// [`Rejection::Invalid`] if there are several.
    pub async fn lift_revocation(
        &self,
        serial: &str,
        issuer: Option<&str>,
    ) -> Result<Reply<Revocation>> {
        let serial = parse_serial(serial)?;
        let mut found = self.revocations().await?.value;
        found.retain(|it| it.serial == serial && issuer.is_none_or(|issuer| it.issuer == issuer));
        if found.len() > 1 {
            let message = "several CAs have used this serial number: give the issuer's name too";
            return Err(Rejection::Invalid.error(message));
        }
        // The cluster rejects a missing one, so that a user without permission hears of that first.
        let missing = || Revocation { issuer: String::new(), serial, name: String::new() };
        let revocation = found.pop().unwrap_or_else(missing);
        let reply = self.change_users(UserChange::LiftRevocation(revocation.clone())).await?;
        Ok(reply.with_value(revocation))
    }
}

fn read(pem: &[u8]) -> Result<Vec<Certificate>> {
    Certificate::all_in(pem).map_err(|why| {
        Rejection::Invalid.error(format!("cannot use the certificate's file: {why}"))
    })
}

/// Accepts a serial number as this product, OpenSSL or a browser shows it.
fn parse_serial(text: &str) -> Result<String> {
    let digits = text.trim().trim_prefix("serial=").trim_prefix("0x").replace([':', ' '], "");
    if !(1..=MAX_ADDRESS_BYTES).contains(&digits.len())
        || !digits.chars().all(|digit| digit.is_ascii_hexdigit())
    {
        return Err(
            Rejection::Invalid.error(format!("{text:?} is not a hexadecimal serial number"))
        );
    }
    Ok(digits.trim_start_matches('0').to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_number_is_read_as_common_tools_show_it() {
        for text in ["a1f", "serial=0A1F\n", "0a:1f", "0x0A1F", "0A 1F"] {
            assert_eq!(parse_serial(text).unwrap(), "a1f", "{text}");
        }
        for text in ["", "app.crt", "-1"] {
            assert!(parse_serial(text).is_err(), "{text}");
        }
    }
}
