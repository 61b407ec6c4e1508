//! The tokens that `Authenticate` returns.
//!
//! A token is `NAME.TIME.TAG`: the user's name in base64, the Unix time of the login in seconds, and an HMAC of that
//! time. The key is the user's whole entry, whose secret part is the password hash. So every gateway with the same
//! entry accepts the token, and any change to the entry ends it.
//!
//! As in etcd, a token expires only if it is not used, because some libraries never log in again. Each gateway
//! remembers when it last saw each token. A gateway that has not seen a token counts from the login.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvstore_core::time::Instant;
use ring::hmac;

use super::users::Entry;
use crate::server::limits::MAX_TOKEN_BYTES;

/// The most tokens of one user whose last use is remembered. At the limit, the oldest is forgotten. All logins of
/// a user in one second share a token.
const MAX_REMEMBERED: usize = 16_384;

/// Copies a token from a header. One that is too long or not UTF-8 becomes the empty token, which is invalid. It must
/// not count as absent, because the caller would then be the user of its certificate.
pub(in crate::server) fn read_token(header: &[u8]) -> String {
    str::from_utf8(header).ok().filter(|text| text.len() <= MAX_TOKEN_BYTES).unwrap_or_default().to_owned()
}

/// The parts of a token that has not been verified.
pub(super) struct Token {
    pub(super) name: String,
    login: u64,
    tag: Vec<u8>,
}

impl Token {
    /// Splits the value of a header, which may begin with `Bearer `. Returns `None` if it is not a token.
    pub(super) fn parse(header: &str) -> Option<Self> {
        let bearer = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let (name, rest) = bearer.map_or(header, |(_, token)| token).split_once('.')?;
        let (login, tag) = rest.split_once('.')?;
        Some(Self {
            name: String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?,
            login: login.parse().ok().filter(|number: &u64| number.to_string() == login)?,
            tag: URL_SAFE_NO_PAD.decode(tag).ok()?,
        })
    }
}

/// Why a token is not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TokenError {
    /// The token was not issued for the user's current entry.
    Invalid,
    Expired,
}

/// Issues and verifies the tokens of one user.
pub(super) struct Tokens {
    key: hmac::Key,
    /// When each token was last accepted, by the time of its login.
    last_use: BTreeMap<u64, Instant>,
}

impl Tokens {
    /// Returns `None` if the user has no password.
    pub(super) fn new(Entry { name, hash, identity }: &Entry) -> Option<Self> {
        // A hash has a fixed length and an identity has no spaces, so different entries give different texts.
        let entry = format!("{} {identity} {name}", hash.as_ref()?.as_str());
        Some(Self { key: hmac::Key::new(hmac::HMAC_SHA256, entry.as_bytes()), last_use: BTreeMap::new() })
    }

    /// Returns the token for a login of the user `name` at `unix_seconds`.
    pub(super) fn issue(&self, name: &str, unix_seconds: u64) -> String {
        let tag = hmac::sign(&self.key, &unix_seconds.to_be_bytes());
        format!("{}.{unix_seconds}.{}", URL_SAFE_NO_PAD.encode(name), URL_SAFE_NO_PAD.encode(tag))
    }

    /// Accepts a token of this user that was issued or last used at most `ttl` ago, and records the use.
    pub(super) fn accept(
        &mut self,
        token: &Token,
        now: Instant,
        unix_seconds: u64,
        ttl: Duration,
    ) -> Result<(), TokenError> {
        hmac::verify(&self.key, &token.login.to_be_bytes(), &token.tag).map_err(|_| TokenError::Invalid)?;
        let is_recent = |last_use: &Instant| now.since(*last_use) <= ttl;
        if let Some(last_use) = self.last_use.get_mut(&token.login).filter(|last_use| is_recent(last_use)) {
            *last_use = now;
            return Ok(());
        }
        // The login can be in the future, if the clock of another gateway is ahead.
        if unix_seconds.abs_diff(token.login) > ttl.as_secs() {
            return Err(TokenError::Expired);
        }
        self.last_use.retain(|_, last_use| is_recent(last_use));
        if self.last_use.len() == MAX_REMEMBERED {
            self.last_use.pop_first();
        }
        self.last_use.insert(token.login, now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::users;
    use super::*;

    const TTL: Duration = Duration::from_secs(300);
    const LOGIN: u64 = 1_800_000_000;
    const USER: &str = "[[user]]\nname = 'a.b'\nread = ['r']
        password_hash = '$2y$04$abcdefghijklmnopqrstuuABCDEFGHIJKLMNOPQRSTUVWXYZ0123u'";

    fn tokens(file: &str) -> Tokens {
        Tokens::new(&users::parse(file, "prod").unwrap()[0]).unwrap()
    }

    /// Uses `token` this many seconds after [`LOGIN`].
    fn accept(tokens: &mut Tokens, token: &str, seconds: u64) -> Result<(), TokenError> {
        let token = Token::parse(token).filter(|token| token.name == "a.b").ok_or(TokenError::Invalid)?;
        tokens.accept(&token, Instant::ZERO + Duration::from_secs(seconds), LOGIN + seconds, TTL)
    }

    #[test]
    fn token_expires_only_at_a_gateway_that_has_not_seen_it_for_its_ttl() {
        let [mut busy, mut idle] = [USER; 2].map(tokens);
        let token = busy.issue("a.b", LOGIN);
        assert_eq!(accept(&mut idle, &format!("Bearer {token}"), 300), Ok(()));
        for seconds in (0..=3_000).step_by(300) {
            assert_eq!(accept(&mut busy, &token, seconds), Ok(()));
        }
        assert_eq!(accept(&mut idle, &token, 601), Err(TokenError::Expired));
        assert_eq!(accept(&mut tokens(USER), &token, 301), Err(TokenError::Expired));
        assert_eq!(accept(&mut busy, &token, 3_301), Err(TokenError::Expired));

        let next = busy.issue("a.b", LOGIN + 3_301);
        assert_eq!(accept(&mut idle, &next, 1), Err(TokenError::Expired), "it is far in the future");
        assert_eq!((accept(&mut busy, &next, 3_301), busy.last_use.len()), (Ok(()), 1));
    }

    #[test]
    fn new_login_does_not_expire_a_token_that_is_in_use() {
        let mut tokens = tokens(USER);
        let [old, new] = [0, 300].map(|seconds| tokens.issue("a.b", LOGIN + seconds));
        for (token, seconds) in [(&old, 200), (&new, 300), (&old, 400)] {
            assert_eq!(accept(&mut tokens, token, seconds), Ok(()));
        }
    }

    #[test]
    fn only_a_header_that_cannot_be_a_token_is_discarded() {
        let name = "n".repeat(users::MAX_NAME_BYTES);
        let longest = format!("Bearer {}", tokens(USER).issue(&name, u64::MAX));
        assert_eq!(read_token(longest.as_bytes()), longest);
        assert_eq!([read_token(&[b'a'; MAX_TOKEN_BYTES + 1]), read_token(&[0xFF; 9])], ["", ""]);
    }

    #[test]
    fn any_change_to_a_token_or_its_user_makes_it_invalid() {
        let mut original = tokens(USER);
        let token = original.issue("a.b", LOGIN);
        assert_eq!(accept(&mut original, &token, 0), Ok(()));
        for index in 0..token.len() {
            let (before, after) = (&token[..index], &token[index + 1..]);
            let other = if token[index..].starts_with('1') { '2' } else { '1' };
            for forged in [before.to_owned(), format!("{before}{other}{after}")] {
                assert_eq!(accept(&mut original, &forged, 0), Err(TokenError::Invalid), "{forged}");
            }
        }
        for (old, new) in [("a.b", "a.c"), ("read", "write"), ("'r'", "'s'"), ("ABC", "ABD")] {
            assert_eq!(accept(&mut tokens(&USER.replace(old, new)), &token, 0), Err(TokenError::Invalid));
        }
    }
}
