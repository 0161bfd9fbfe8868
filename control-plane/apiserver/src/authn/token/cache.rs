//! The cache of validated tokens.
//!
//! Verifying a signature takes 150 us, and clients send the same token with every request. The signature is
//! therefore verified once; later requests only check for expiry and for changes to the bound objects.

use std::{collections::HashMap, sync::Arc};

use parking_lot::RwLock;

use super::{Claims, bound::BoundRevisions};
use crate::{authn::Identity, limits};

/// SHA-256 of a token.
pub type Digest = [u8; 32];

/// A token validated for the API server's audiences.
#[derive(Debug)]
pub struct ValidatedToken {
    /// The verified claims.
    pub claims: Claims,
    /// The authenticated user.
    pub requester: Identity,
    /// The API server audiences that the token is valid for.
    pub audiences: Vec<String>,
    /// The revisions that the token's service account and bound objects had when the token was validated.
    pub seen: BoundRevisions,
    /// The generation of the issuer's keys that verified the token.
    pub generation: u64,
}

/// Validated tokens, keyed by digest. The tokens themselves are not stored.
#[derive(Debug, Default)]
pub struct Tokens(RwLock<HashMap<Digest, Arc<ValidatedToken>>>);

impl Tokens {
    /// Returns the cached entry for a digest, unless the token has expired.
    pub fn get(&self, digest: &Digest, now: jiff::Timestamp) -> Option<Arc<ValidatedToken>> {
        self.0.read().get(digest).filter(|checked| now.as_second() < checked.claims.exp).cloned()
    }

    /// Caches a token unless it is very large, clearing the cache first if it is full.
    pub fn insert(&self, digest: Digest, checked: Arc<ValidatedToken>) {
        let bytes: usize = checked.claims.aud.iter().map(|name| size_of::<String>() + name.len()).sum();
        if bytes > limits::CHECKED_AUDIENCES_BYTES_MAX {
            return;
        }
        let mut tokens = self.0.write();
        if tokens.len() >= limits::CHECKED_TOKENS_MAX {
            // Clearing the whole cache is safe: tokens that are still in use are validated and cached again
            // on their next request.
            tokens.clear();
        }
        tokens.insert(digest, checked);
    }

    /// Evicts a token.
    pub fn remove(&self, digest: &Digest) {
        self.0.write().remove(digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(exp: i64) -> Arc<ValidatedToken> {
        let claims = Claims { exp, ..Claims::default() };
        Arc::new(ValidatedToken {
            claims,
            requester: Identity::default(),
            audiences: Vec::new(),
            seen: BoundRevisions::default(),
            generation: 0,
        })
    }

    #[test]
    fn a_token_is_cached_until_it_expires() {
        let (tokens, at) = (Tokens::default(), |s| jiff::Timestamp::from_second(s).unwrap());
        tokens.insert([1; 32], checked(100));
        assert!(tokens.get(&[1; 32], at(99)).is_some());
        assert!(tokens.get(&[1; 32], at(100)).is_none());
        assert!(tokens.get(&[2; 32], at(99)).is_none());
    }

    #[test]
    fn a_token_with_large_audiences_is_not_cached() {
        for aud in [vec!["a".repeat(1 << 20)], vec![String::new(); 1000]] {
            let (tokens, mut large) = (Tokens::default(), checked(100));
            Arc::get_mut(&mut large).unwrap().claims.aud = aud;
            tokens.insert([1; 32], large);
            assert!(tokens.0.read().is_empty());
        }
    }

    #[test]
    fn the_cache_is_bounded() {
        let tokens = Tokens::default();
        for number in 0..=limits::CHECKED_TOKENS_MAX {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_le_bytes());
            tokens.insert(digest, checked(100));
        }
        assert_eq!(tokens.0.read().len(), 1);
    }
}
