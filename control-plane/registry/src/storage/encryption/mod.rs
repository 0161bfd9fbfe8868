//! Encryption at rest.
//!
//! Values of chosen resources are encrypted between the codec and the store.
//!
//! ```text
//!   codec --plain--> kv::Encrypted --sealed--> Kv
//!                        |
//!                        '-- ring: which key writes a resource, and all keys that read
//!                              '-- configuration: upstream's EncryptionConfiguration, read again while running
//!                              '-- service: keys that a KMS wraps
//! ```
//!
//! `envelope` has the stored form. Every value has a data key of its own, derived from the key that its header names, so
//! no nonce is ever used twice. The store's key is authenticated with the value: a value that is moved to another name
//! cannot be read.
//!
//! Plain values are always readable, so encryption can be switched on and off; `report` says what is encrypted with
//! what, and writes anew what is not as the configuration says.
//!
//! A value whose key is not known is not the same as no value. Reads of its resource fail until the key is there, because
//! an absent Secret would be made anew, or be missed, by whoever looks for it.

mod configuration;
mod envelope;
mod kv;
mod report;
mod ring;
mod rotation;
mod service;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use envelope::is_sealed;
pub(crate) use kv::Encrypted;
pub use report::{KeyUse, Overview, ResourceUse, Rewritten};
pub use rotation::{KeyChange, RotationError, new_configuration, with_keys_changed};
pub use service::{KeyService, KeyServiceError, KeyServiceStatus, WrappedKey};

use self::{
    configuration::Configuration,
    envelope::{Id, Sealed, Secret},
    ring::Ring,
};
use crate::limits;

/// Makes the client of a key service from its endpoint, `unix:///run/kms.sock`.
pub type Connect = dyn Fn(&str) -> Result<Arc<dyn KeyService>, KeyServiceError> + Send + Sync;

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("reading {path}", path = path.display())]
    Read {
        /// Which.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// It says something that cannot be meant. Never has a secret in it.
    #[error("{path}: {why}", path = path.display())]
    Invalid {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
}

/// A stored value cannot be decrypted.
#[derive(Debug, thiserror::Error)]
#[error("{key} cannot be decrypted: {why}")]
pub struct Undecryptable {
    key: String,
    why: String,
}

/// What encrypts and decrypts the values of a registry. Cheap to clone.
#[derive(Clone)]
pub struct Encryption(Arc<Shared>);

struct Shared {
    /// Where the configuration is; nowhere when nothing is encrypted.
    path: Option<PathBuf>,
    connect: Box<Connect>,
    ring: ArcSwap<Ring>,
    file: Mutex<File>,
}

/// What is known about the file.
#[derive(Default)]
struct File {
    /// Its text when it was last looked at, right or wrong, so that each is judged and logged once.
    text: String,
    /// When it was looked at because of a key that is not known.
    searched: Option<Instant>,
    /// Keys that were looked for in vain, each logged once.
    missing: BTreeSet<Id>,
}

impl Default for Encryption {
    /// Encrypts nothing.
    fn default() -> Self {
        let connect = |_: &str| Err(KeyServiceError("there is no configuration".to_owned()));
        Self(Arc::new(Shared {
            path: None,
            connect: Box::new(connect),
            ring: ArcSwap::default(),
            file: Mutex::default(),
        }))
    }
}

impl Encryption {
    /// Reads an `EncryptionConfiguration`. `connect` is asked for each key service that it names.
    pub fn open(path: &Path, connect: Box<Connect>) -> Result<Self, Error> {
        Self::new(path, read(path)?, connect, true)
    }

    /// Uses a copy of the configuration at `path`, such as the one in a backup. The file is never read.
    pub fn from_copy(path: &Path, text: String, connect: Box<Connect>) -> Result<Self, Error> {
        Self::new(path, text, connect, false)
    }

    fn new(path: &Path, text: String, connect: Box<Connect>, reloads: bool) -> Result<Self, Error> {
        let invalid = |why| Error::Invalid { path: path.to_owned(), why };
        let configuration = Configuration::parse(&text).map_err(invalid)?;
        let ring = Ring::new(&configuration, &*connect, &Ring::default()).map_err(invalid)?;
        let file = Mutex::new(File { text, ..File::default() });
        let path = reloads.then(|| path.to_owned());
        Ok(Self(Arc::new(Shared { path, connect, ring: ArcSwap::from_pointee(ring), file })))
    }

    /// Decrypts a value that was read directly from the store or a snapshot. Returns its JSON, or `None` if it is not an object.
    #[boxed]
    pub async fn decode(&self, key: &[u8], stored: &[u8]) -> Result<Option<Bytes>, Undecryptable> {
        let json = |plain: &[u8]| super::codec::wire(plain, 0).ok();
        if !is_sealed(stored) {
            return Ok(json(stored));
        }
        let failed = |why: String| Undecryptable { key: String::from_utf8_lossy(key).into_owned(), why };
        let altered = || failed("the value was altered".to_owned());
        let sealed = Sealed::parse(stored).ok_or_else(altered)?;
        let secret =
            self.secret(&sealed.id, sealed.wrapped, limits::READ_KEY_WAIT_MAX).await.map_err(failed)?;
        Ok(json(&sealed.open(&secret, key).ok_or_else(altered)?))
    }

    /// The key services that are asked, and what is wrong with each.
    pub fn key_services(&self) -> Vec<(String, Result<(), KeyServiceError>)> {
        self.ring()
            .services()
            .map(|service| (service.name().to_owned(), service.health().map_err(KeyServiceError)))
            .collect()
    }

    /// Looks at the file and at the key services now and then, until shutdown.
    pub(crate) async fn follow(self, shutdown: CancellationToken) {
        if self.0.path.is_none() {
            return;
        }
        loop {
            let ring = self.ring();
            let checks = ring.services().filter(|service| service.is_due()).map(|service| service.check());
            if shutdown.run_until_cancelled(futures::future::join_all(checks)).await.is_none() {
                return;
            }
            let pause = tokio::time::sleep(limits::ENCRYPTION_FILE_INTERVAL);
            if shutdown.run_until_cancelled(pause).await.is_none() {
                return;
            }
            self.reload();
        }
    }

    fn ring(&self) -> Arc<Ring> {
        self.0.ring.load_full()
    }

    /// Takes the file into use if it has changed. One that is wrong is logged once, and the keys before stay.
    fn reload(&self) {
        let Some(path) = &self.0.path else { return };
        let mut file = self.0.file.lock();
        let text = text_of(path);
        if text == file.text {
            return;
        }
        let ring = Configuration::parse(&text)
            .and_then(|configuration| Ring::new(&configuration, &*self.0.connect, &self.ring()));
        match ring {
            Ok(ring) => {
                tracing::info!(path = %path.display(), "the encryption configuration has changed");
                self.0.ring.store(Arc::new(ring));
                file.missing.clear();
            }
            Err(why) => {
                tracing::error!(path = %path.display(), %why, "the encryption configuration cannot be used; keeping the previous one");
            }
        }
        file.text = text;
    }

    /// The key of a value. One that another server has begun to use may be in the file already.
    async fn secret(&self, id: &Id, wrapped: &[u8], patience: Duration) -> Result<Arc<Secret>, String> {
        if !wrapped.is_empty() {
            return self.ring().unwrap(id, wrapped, patience).await;
        }
        if let Some(secret) = self.ring().secret(id) {
            return Ok(secret);
        }
        if self.may_search() {
            self.reload();
        }
        let found = self.ring().secret(id);
        found.ok_or_else(|| {
            let mut file = self.0.file.lock();
            if file.missing.len() < limits::MISSING_KEYS_LOGGED_MAX && file.missing.insert(*id) {
                tracing::error!(key = %id, "objects are encrypted with a key that is not in the configuration; their resource cannot be read until it is");
            }
            format!("the key {id} is not in the configuration of encryption")
        })
    }

    fn may_search(&self) -> bool {
        let mut file = self.0.file.lock();
        let now = Instant::now();
        let is_early = |at: Instant| now.duration_since(at) < limits::ENCRYPTION_SEARCH_INTERVAL;
        if file.searched.is_some_and(is_early) {
            return false;
        }
        file.searched = Some(now);
        true
    }
}

/// What a file says. One that cannot be read says so, which is no valid configuration.
fn text_of(path: &Path) -> String {
    read(path).unwrap_or_else(|why| format!("cannot be read: {why}"))
}

fn read(path: &Path) -> Result<String, Error> {
    use std::io::Read as _;
    let failed = |source| Error::Read { path: path.to_owned(), source };
    let mut text = String::new();
    let file = std::fs::File::open(path).map_err(failed)?;
    file.take(limits::ENCRYPTION_FILE_BYTES_MAX).read_to_string(&mut text).map_err(failed)?;
    Ok(text)
}
