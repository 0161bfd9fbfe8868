//! Encryption at rest.
//!
//! Values of the configured resources are encrypted between the codec and the store.
//!
//! ```text
//!   codec --plain--> kv::Encrypted --sealed--> Kv
//!                        |
//!                        '-- ring: each resource's encryption key, and all decryption keys
//!                              '-- configuration: upstream's EncryptionConfiguration, reloaded at run time
//!                              '-- service: keys that a KMS wraps
//! ```
//!
//! `envelope` defines the stored format. Each value has its own data key, derived from the encryption key
//! identified in the value's header, so no nonce is reused with a key. The store key is authenticated with
//! the value, so a value moved to another store key cannot be read.
//!
//! Unencrypted values are always readable, so encryption can be enabled and disabled. `report` lists key
//! usage and re-encrypts values that do not match the configuration.
//!
//! A value whose encryption key is unknown is not treated as absent, because clients would then recreate or
//! overlook the Secret. Reads of its resource fail until the key is available.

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

/// Creates a KMS plugin client for an endpoint such as `unix:///run/kms.sock`.
pub type Connect = dyn Fn(&str) -> Result<Arc<dyn KeyService>, KeyServiceError> + Send + Sync;

/// An error loading the encryption configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("reading {path}", path = path.display())]
    Read {
        /// The path of the configuration file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The configuration is invalid. The message never contains a secret.
    #[error("{path}: {why}", path = path.display())]
    Invalid {
        /// The path of the configuration file.
        path: PathBuf,
        /// The validation error.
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

/// Encrypts and decrypts a registry's stored values. Cheap to clone.
#[derive(Clone)]
pub struct Encryption(Arc<Shared>);

struct Shared {
    /// The configuration file to reload, if any.
    path: Option<PathBuf>,
    connect: Box<Connect>,
    ring: ArcSwap<Ring>,
    file: Mutex<File>,
}

/// The reload state of the configuration file.
#[derive(Default)]
struct File {
    /// The last contents read, valid or not, so that each version is parsed and logged only once.
    text: String,
    /// When an unknown key last triggered a reload.
    searched: Option<Instant>,
    /// Missing keys that have already been logged.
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
    /// Loads an `EncryptionConfiguration`. `connect` is called for each KMS provider.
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

    /// Decrypts a value that was read directly from the store or a snapshot. Returns its JSON, or `None` if
    /// it is not an object.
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

    /// Returns the name and health of each configured KMS plugin.
    pub fn key_services(&self) -> Vec<(String, Result<(), KeyServiceError>)> {
        self.ring()
            .services()
            .map(|service| (service.name().to_owned(), service.health().map_err(KeyServiceError)))
            .collect()
    }

    /// Periodically reloads the file and checks the KMS plugins, until shutdown.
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

    /// Reloads the file if it changed. An invalid file is logged once, and the previous keys stay in use.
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

    /// Returns the key for a value. An unknown key triggers a reload, because another server may already be
    /// using a newly added key.
    async fn secret(&self, id: &Id, wrapped: &[u8], max_wait: Duration) -> Result<Arc<Secret>, String> {
        if !wrapped.is_empty() {
            return self.ring().unwrap(id, wrapped, max_wait).await;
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
            format!("the key {id} is not in the encryption configuration")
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

/// Returns the file's contents, or an error message that will fail to parse as a configuration.
fn text_of(path: &Path) -> String {
    read(path).unwrap_or_else(|why| format!("cannot be read: {why}"))
}

fn read(path: &Path) -> Result<String, Error> {
    std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source })
}
