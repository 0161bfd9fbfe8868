//! Basic authentication (RFC 7617) against `htpasswd` hashes.

use std::{collections::HashSet, sync::Arc};

use aws_lc_rs::{
    constant_time::verify_slices_are_equal,
    digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest},
};
use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD},
};
use fair_share::{Budget, Limits, Tenant};
use http::{HeaderMap, header};
use parking_lot::Mutex;
use routes::access::BasicAuthentication;
use tokio::sync::Semaphore;

use super::crypt;
use crate::limits;

/// Checks passwords.
pub struct Passwords {
    /// Cache of successful checks, as digests of the hash and the password.
    known: Mutex<HashSet<Vec<u8>>>,
    /// Lets each namespace have one check running or waiting for `permits`, so that namespaces take turns.
    turns: Budget,
    permits: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            known: Mutex::default(),
            turns: Budget::new(Limits::fixed(usize::MAX, 1)),
            permits: Arc::new(Semaphore::new(limits::PASSWORD_CHECKS_MAX)),
        }
    }
}

impl Passwords {
    /// Whether the request carries a valid user name and password.
    pub async fn check(&self, namespace: &str, of: &BasicAuthentication, headers: &HeaderMap) -> bool {
        let Some((user, password)) = credentials(headers) else { return false };
        let Some(hash) = of.users.get(&user).cloned() else { return false };
        let pair = [&hash.len().to_be_bytes()[..], hash.as_bytes(), &password].concat();
        let pair = digest(&SHA256, &pair).as_ref().to_vec();
        if self.known.lock().contains(&pair) {
            return true;
        }
        let turn = self.turns.acquire(&Tenant::Named(namespace.into())).await;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let check = move || {
            // Move the permits into the blocking task, which keeps running if the client disconnects.
            let _held = (turn, permit);
            fits(&hash, &password)
        };
        let is_right = tokio::task::spawn_blocking(check).await.unwrap_or(false);
        if is_right {
            let mut known = self.known.lock();
            if known.len() >= limits::PASSWORDS_CACHED_MAX {
                known.clear();
            }
            known.insert(pair);
        }
        is_right
    }
}

fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    // Reject multiple `Authorization` headers, because the backend pod might trust one that was not checked.
    let (Some(only), None) = (all.next(), all.next()) else { return None };
    let (_, encoded) =
        only.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let mut user = BASE64_STANDARD_NO_PAD.decode(encoded.trim().trim_end_matches('=')).ok()?;
    let password = user.split_off(user.iter().position(|byte| *byte == b':')?)[1..].to_vec();
    String::from_utf8(user).ok().zip((password.len() <= limits::PASSWORD_BYTES_MAX).then_some(password))
}

/// Verifies a password. An unsupported hash type never matches.
fn fits(hash: &str, password: &[u8]) -> bool {
    let is = |expected: &str, found: String| {
        verify_slices_are_equal(expected.as_bytes(), found.as_bytes()).is_ok()
    };
    if let Some(expected) = hash.strip_prefix("{SHA}") {
        return is(expected, BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)));
    }
    if let Some(encoded) = hash.strip_prefix("{SSHA}") {
        let decoded = BASE64_STANDARD.decode(encoded).unwrap_or_default();
        return decoded.split_at_checked(SHA1_FOR_LEGACY_USE_ONLY.output_len()).is_some_and(
            |(expected, salt)| {
                let found = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[password, salt].concat());
                verify_slices_are_equal(expected, found.as_ref()).is_ok()
            },
        );
    }
    if let Some(expected) = hash.strip_prefix("{PLAIN}") {
        return verify_slices_are_equal(expected.as_bytes(), password).is_ok();
    }
    let sha = |id: &str, salt: &str, rounds: u32, expected: &str| {
        let algorithm = if id == "5" { &SHA256 } else { &SHA512 };
        salt.len() <= 16
            && rounds <= limits::SHA_CRYPT_ROUNDS_MAX
            && is(expected, crypt::sha(algorithm, password, salt.as_bytes(), rounds))
    };
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", id @ ("5" | "6"), salt, expected] => sha(id, salt, 5000, expected),
        ["", id @ ("5" | "6"), rounds, salt, expected] => {
            let rounds = rounds.strip_prefix("rounds=").and_then(|rounds| rounds.parse::<u32>().ok());
            rounds.is_some_and(|rounds| sha(id, salt, rounds, expected))
        }
        ["", prefix @ ("apr1" | "1"), salt, expected] if salt.len() <= 8 => {
            is(expected, crypt::md5(prefix, password, salt.as_bytes()))
        }
        ["", "2a" | "2b" | "2y", cost, _] => {
            cost.parse().is_ok_and(|cost: u32| cost <= limits::BCRYPT_COST_MAX)
                && bcrypt::verify(password, hash).unwrap_or(false)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn htpasswd_hashes_match_only_their_password() {
        let bcrypt = bcrypt::hash("secret", 4).unwrap();
        let long = "a password that is longer than one block of MD5, which has sixty-four bytes";
        for (hash, password) in [
            ("$apr1$Ab3dEf7h$z3MB7zrzuEkVv1kLmv5jJ1", "secret"),
            ("$apr1$xy$ACfHb4RwPGboJZhrDkj0j.", long),
            ("{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=", "secret"),
            ("$1$abc$iCQ2D3nhptRYi27fDYv2s1", "secret"),
            ("{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0", "secret"),
            ("{PLAIN}secret", "secret"),
            ("$5$abc$qsg6EHbUzHQzF1POlD7zUwBINSELQxypPaeDcZe6vH0", "secret"),
            (
                "$6$rounds=1000$abcdefghijklmnop$z6YVMp5NR.QaQ4WRxwQloOXIqy7MIbPAoNwvEnZxzteeBeR.SZymLcliJqzjUY69bh2cOyNfEECnhiiX96f7m0",
                long,
            ),
            (&bcrypt, "secret"),
        ] {
            assert!(fits(hash, password.as_bytes()) && !fits(hash, b"Secret") && !fits(hash, b""), "{hash}");
        }
        for useless in ["", "secret", "$6$salt$hash", &bcrypt.replace("$04$", "$31$")] {
            assert!(!fits(useless, b"secret") && !fits(useless, b""), "{useless}");
        }
    }

    #[test]
    fn the_padding_of_credentials_is_optional() {
        for value in ["Basic YTpiYw==", "Basic YTpiYw"] {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(credentials(&headers), Some(("a".to_owned(), b"bc".to_vec())), "{value}");
        }
    }

    #[tokio::test]
    async fn a_backlog_does_not_delay_other_namespaces() {
        let users = [("u".to_owned(), bcrypt::hash("secret", 6).unwrap())].into();
        let site = BasicAuthentication { challenge: "Basic".parse().unwrap(), users: Arc::new(users) };
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, "Basic dTp5".parse().unwrap())]);
        let passwords = Passwords::default();
        let mut backlog = std::pin::pin!(futures::future::join_all(
            (0..30).map(|_| passwords.check("busy", &site, &headers))
        ));
        assert!(futures::poll!(&mut backlog).is_pending());
        // The backlog is not polled again, so it keeps its place in any queue that it has entered.
        let other = passwords.check("other", &site, &headers);
        assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(60), other).await, Ok(false));
    }
}
