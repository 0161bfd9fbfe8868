//! The cache of validated tokens.
//!
//! Tokens that were checked a moment ago. A signature takes 150 us to check, and clients send the same token with every
//! request; so it is checked once, and afterwards only whether the token has expired and what it is bound to has changed.

use std::{collections::HashMap, sync::Arc};

use parking_lot::RwLock;

use super::{Claims, bound::BoundRevisions};
use crate::{authn::Identity, limits};

/// SHA-256 of a token.
pub type Digest = [u8; 32];

/// A token that is valid for the API itself.
#[derive(Debug)]
pub struct Checked {
    /// What it says.
    pub claims: Claims,
    /// Whose it is.
    pub who: Identity,
    /// For which audiences of the API it is valid.
    pub audiences: Vec<String>,
    /// The objects it is bound to, as they were.
    pub seen: BoundRevisions,
    /// The generation of the issuer's keys that verified it.
    pub generation: u64,
}

/// The tokens, by their digest: the tokens themselves are not kept.
#[derive(Debug, Default)]
pub struct Tokens(RwLock<HashMap<Digest, Arc<Checked>>>);

impl Tokens {
    /// The token of this digest, unless it has expired.
    pub fn get(&self, digest: &Digest, now: jiff::Timestamp) -> Option<Arc<Checked>> {
        self.0.read().get(digest).filter(|checked| now.as_second() < checked.claims.exp).cloned()
    }

    /// Remembers a token.
    pub fn insert(&self, digest: Digest, checked: Arc<Checked>) {
        let mut tokens = self.0.write();
        if tokens.len() >= limits::CHECKED_TOKENS_MAX {
            // Those that are still in use come back with their next request.
            tokens.clear();
        }
        tokens.insert(digest, checked);
    }

    /// Forgets a token.
    pub fn remove(&self, digest: &Digest) {
        self.0.write().remove(digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(exp: i64) -> Arc<Checked> {
        let claims = Claims { exp, ..Claims::default() };
        Arc::new(Checked {
            claims,
            who: Identity::default(),
            audiences: Vec::new(),
            seen: BoundRevisions::default(),
            generation: 0,
        })
    }

    #[test]
    fn a_token_is_known_until_it_expires() {
        let (tokens, at) = (Tokens::default(), |s| jiff::Timestamp::from_second(s).unwrap());
        tokens.insert([1; 32], checked(100));
        assert!(tokens.get(&[1; 32], at(99)).is_some());
        assert!(tokens.get(&[1; 32], at(100)).is_none());
        assert!(tokens.get(&[2; 32], at(99)).is_none());
    }

    #[test]
    fn there_is_a_bound() {
        let tokens = Tokens::default();
        for number in 0..=limits::CHECKED_TOKENS_MAX {
            let mut digest = [0; 32];
            digest[..8].copy_from_slice(&number.to_le_bytes());
            tokens.insert(digest, checked(100));
        }
        assert_eq!(tokens.0.read().len(), 1);
    }
}
