//! Password hashing and verification. Plaintext passwords are never stored.
//!
//! The algorithm is PBKDF2 with HMAC-SHA-512, so each guess against a stolen database costs as much as a
//! login. The record stores the iteration count that was in effect when the password was set.
//!
//! | bytes | record |
//! |---|---|
//! | 1 | algorithm, 1: PBKDF2 |
//! | 4 | iteration count, little endian |
//! | 16 | salt |
//! | 32 | hash |
//!
//! Users imported from etcd keep their bcrypt hashes until their passwords change:
//!
//! | bytes | record |
//! |---|---|
//! | 1 | algorithm, 2: bcrypt |
//! | 60 | `$2a$`, cost, `$`, salt and hash, as stored by etcd |
//!
//! Hashing deliberately takes about 100 ms of CPU time. It therefore runs on the member that receives the
//! request, never in the apply path. It uses blocking threads with limited concurrency and a bounded queue,
//! so a login flood slows down only logins.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_lc_rs::pbkdf2;
use bytes::Bytes;
use raft::Work;
use rand::RngCore;
use store_client::{Error, Outage};
use tokio::sync::Semaphore;

use crate::limits::{PASSWORD_STEPS_AT_COST_10, PASSWORDS_WAITING_MAX};

/// Marks non-bcrypt hashes in an etcd snapshot. No bcrypt hash starts with this prefix.
const NON_BCRYPT_PREFIX: &[u8] = b"kontiki:";

const PBKDF2: u8 = 1;
const BCRYPT: u8 = 2;
const SALT_BYTES: usize = 16;
const RESULT_BYTES: usize = 32;
const RECORD_BYTES: usize = 1 + 4 + SALT_BYTES + RESULT_BYTES;

/// Minimum cost, on the scale of etcd's `--bcrypt-cost` flag.
pub const COST_MIN: u8 = 4;
/// Maximum cost.
pub const COST_MAX: u8 = 24;
/// Default cost, as in etcd.
pub const COST_DEFAULT: u8 = 10;

/// Returns the PBKDF2 iteration count for a cost. Each cost increment doubles it.
pub fn steps(cost: u8) -> NonZeroU32 {
    let cost = u32::from(cost.clamp(COST_MIN, COST_MAX));
    let at_min = PASSWORD_STEPS_AT_COST_10 >> (u32::from(COST_DEFAULT) - u32::from(COST_MIN));
    let steps = at_min.saturating_mul(1 << (cost - u32::from(COST_MIN)));
    NonZeroU32::new(steps).unwrap_or(NonZeroU32::MIN)
}

/// A password hash.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash(Box<[u8]>);

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

impl PasswordHash {
    /// Hashes a password with a fresh salt. CPU-intensive; see [`Hasher`].
    pub fn of(password: &str, steps: NonZeroU32) -> Self {
        let mut record = [0; RECORD_BYTES];
        record[0] = PBKDF2;
        record[1..5].copy_from_slice(&steps.get().to_le_bytes());
        let (head, result) = record.split_at_mut(5 + SALT_BYTES);
        let salt = &mut head[5..];
        rand::rng().fill_bytes(salt);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, steps, salt, password.as_bytes(), result);
        Self(record.into())
    }

    /// Parses the password field of an etcd snapshot: a bcrypt hash, or another hash encoded by
    /// [`for_etcd`](Self::for_etcd).
    pub fn from_etcd(hash: &[u8]) -> Option<Self> {
        match hash.strip_prefix(NON_BCRYPT_PREFIX) {
            Some(record) => Self::decode(record),
            None => Self::decode(&[&[BCRYPT], hash].concat()),
        }
    }

    /// Encodes the hash for an etcd snapshot. etcd can verify only the bcrypt hashes that were originally
    /// imported from etcd. Users with any other hash need a password reset before they can log in to etcd.
    pub fn for_etcd(&self) -> Bytes {
        match self.bcrypt() {
            Some(hash) => Bytes::copy_from_slice(hash.as_bytes()),
            None => [NON_BCRYPT_PREFIX, &self.0].concat().into(),
        }
    }

    /// Whether this is a bcrypt hash, which etcd can verify.
    pub fn is_bcrypt(&self) -> bool {
        self.bcrypt().is_some()
    }

    /// Verifies a password against this hash. CPU-intensive; see [`Hasher`].
    pub fn is_of(&self, password: &str) -> bool {
        if let Some(hash) = self.bcrypt() {
            return bcrypt::verify(password, hash).unwrap_or(false);
        }
        let (salt, result) = self.0[5..].split_at(SALT_BYTES);
        let steps = self.steps().unwrap_or(NonZeroU32::MIN);
        pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, steps, salt, password.as_bytes(), result).is_ok()
    }

    fn bcrypt(&self) -> Option<&str> {
        let hash = self.0.strip_prefix(&[BCRYPT])?;
        std::str::from_utf8(hash).ok()
    }

    fn steps(&self) -> Option<NonZeroU32> {
        let field: [u8; 4] = self.0.get(1..5)?.try_into().ok()?;
        NonZeroU32::new(u32::from_le_bytes(field))
    }

    /// Returns the encoded record.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes a record. Returns `None` if it is invalid.
    pub fn decode(record: &[u8]) -> Option<Self> {
        let hashed = Self(record.into());
        let known = match record.first() {
            Some(&PBKDF2) => {
                record.len() == RECORD_BYTES && hashed.steps().is_some_and(|n| n <= steps(COST_MAX))
            }
            Some(&BCRYPT) => {
                let parts = hashed.bcrypt().and_then(|hash| hash.parse::<bcrypt::HashParts>().ok());
                let costs = u32::from(COST_MIN)..=u32::from(COST_MAX);
                parts.is_some_and(|parts| costs.contains(&parts.get_cost()))
            }
            Some(_) | None => false,
        };
        known.then_some(hashed)
    }
}

/// Hashes and verifies passwords with limited concurrency.
#[derive(Clone, Debug)]
pub struct Hasher {
    steps: NonZeroU32,
    permits: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
    work: Work,
}

/// A guard that counts one queued or running hash operation.
struct PendingGuard(Arc<AtomicUsize>);

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Hasher {
    /// Creates a hasher with the given cost. It uses at most half of the machine's cores.
    pub fn new(cost: u8, work: Work) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            steps: steps(cost),
            permits: Arc::new(Semaphore::new((cores / 2).max(1))),
            waiting: Arc::default(),
            work,
        }
    }

    /// Hashes a password.
    pub async fn hash(&self, password: String) -> Result<PasswordHash, Error> {
        let steps = self.steps;
        self.run(move || PasswordHash::of(&password, steps)).await
    }

    /// Verifies a password. Takes equally long for an unknown user (`hashed` is `None`), so that timing does
    /// not reveal which users exist. However, if the hashing queue is at least half full, unknown users are
    /// rejected immediately.
    pub async fn compare(&self, hashed: Option<PasswordHash>, password: String) -> Result<bool, Error> {
        // Reject unknown users early. Otherwise logins with made-up names could fill the queue and lock out
        // real users.
        if hashed.is_none() && self.waiting.load(Ordering::Relaxed) >= PASSWORDS_WAITING_MAX / 2 {
            return Ok(false);
        }
        let steps = self.steps;
        self.run(move || match hashed {
            Some(hashed) => hashed.is_of(&password),
            None => {
                let mut result = [0; RESULT_BYTES];
                let dummy_salt = [0; SALT_BYTES];
                pbkdf2::derive(
                    pbkdf2::PBKDF2_HMAC_SHA512,
                    steps,
                    &dummy_salt,
                    password.as_bytes(),
                    &mut result,
                );
                false
            }
        })
        .await
    }

    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        let before = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = PendingGuard(self.waiting.clone());
        if before >= PASSWORDS_WAITING_MAX {
            return Err(Error::Outage(Outage::Busy));
        }
        let stopped = || Error::Outage(Outage::Stopped);
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| stopped())?;
        // Hold the permit until hashing finishes, even if the caller is canceled.
        let work = move || {
            let _turn = permit;
            work()
        };
        self.work.run(work).await.map_err(|_| stopped())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_verified_against_its_hash() {
        let hashed = PasswordHash::of("secret", steps(COST_MIN));
        assert!(hashed.is_of("secret"));
        assert!(!hashed.is_of("Secret") && !hashed.is_of(""));
        assert_ne!(hashed, PasswordHash::of("secret", steps(COST_MIN)), "the salt differs");
        assert_eq!(PasswordHash::decode(hashed.as_bytes()), Some(hashed.clone()));
        assert_eq!(format!("{hashed:?}"), "***");
        let mut other = hashed.as_bytes().to_vec();
        other[0] = 2;
        assert_eq!(PasswordHash::decode(&other), None);
        assert_eq!(PasswordHash::decode(&hashed.as_bytes()[1..]), None);
        other[..5].copy_from_slice(&[PBKDF2, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(
            PasswordHash::decode(&other),
            None,
            "a record must not be able to hold up a core for minutes"
        );
    }

    #[test]
    fn passwords_of_etcd_are_recognized() {
        // A test vector from golang.org/x/crypto/bcrypt, which etcd uses.
        let hash = b"$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";
        let hashed = PasswordHash::from_etcd(hash).unwrap();
        assert!(hashed.is_of("allmine"));
        assert!(!hashed.is_of("allmin") && !hashed.is_of(""));
        assert!(hashed.is_bcrypt() && hashed.for_etcd() == hash[..]);
        assert_eq!(PasswordHash::decode(hashed.as_bytes()), Some(hashed));
        let own = PasswordHash::of("secret", steps(COST_MIN));
        assert!(!own.is_bcrypt());
        assert_eq!(PasswordHash::from_etcd(&own.for_etcd()), Some(own), "it comes back");
        let costly = [b"$2a$31", &hash[6..]].concat();
        for broken in [&b""[..], &hash[1..], &hash[..59], b"secret", &costly] {
            assert_eq!(PasswordHash::from_etcd(broken), None);
        }
    }

    #[test]
    fn each_cost_doubles_the_work() {
        assert_eq!(steps(COST_DEFAULT).get(), PASSWORD_STEPS_AT_COST_10);
        for cost in COST_MIN..COST_MAX {
            assert_eq!(steps(cost + 1).get(), 2 * steps(cost).get());
        }
    }

    #[tokio::test]
    async fn a_full_queue_rejects_requests_immediately() {
        let hasher = Hasher::new(COST_MIN, Work::default());
        let all = hasher.permits.clone().acquire_many_owned(hasher.permits.available_permits() as u32);
        let permits = all.await.unwrap();
        let known = PasswordHash::of("p", steps(COST_MIN));
        let waiting: Vec<_> = (0..PASSWORDS_WAITING_MAX)
            .map(|_| {
                let (hasher, known) = (hasher.clone(), known.clone());
                tokio::spawn(async move { hasher.compare(Some(known), String::new()).await })
            })
            .collect();
        while hasher.waiting.load(Ordering::Relaxed) < PASSWORDS_WAITING_MAX {
            tokio::task::yield_now().await;
        }
        assert!(!hasher.compare(None, String::new()).await.unwrap(), "the user is unknown");
        let refused = hasher.compare(Some(known), String::new()).await;
        assert!(matches!(refused, Err(Error::Outage(Outage::Busy))));
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
        while hasher.waiting.load(Ordering::Relaxed) > 0 {
            tokio::task::yield_now().await;
        }
        drop(permits);
        let hashed = hasher.hash("p".to_owned()).await.unwrap();
        assert!(hasher.compare(Some(hashed), "p".to_owned()).await.unwrap(), "the queue has drained");
    }
}
