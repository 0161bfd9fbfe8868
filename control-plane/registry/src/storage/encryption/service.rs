//! Keys that a KMS plugin wraps: KMS v2, seen from here.
//!
//! The service never sees a value. Each server makes a random key, lets the service wrap it, and derives the keys of
//! values from it; the wrapped key is stored with each value. So the service is asked when a server starts, when its key
//! changes, and once for each key of another server.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    configuration::Kms,
    envelope::{Id, Secret},
};
use crate::{clock, limits};

/// What a key service says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyServiceStatus {
    /// Version of the protocol: `v2` or `v2beta1`.
    pub version: String,
    /// `ok`, or what is wrong.
    pub healthz: String,
    /// The key that wraps now.
    pub key_id: String,
}

/// A key as the service returned it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WrappedKey {
    /// The service's key that wrapped it.
    pub key_id: String,
    /// The wrapped key.
    pub ciphertext: Bytes,
    /// What the service wants to be given back with it.
    pub annotations: BTreeMap<String, Bytes>,
}

/// Why a key service cannot be used or did not answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyServiceError(pub String);

/// A key service, as `kms.proto` version 2 has it.
#[async_trait]
pub trait KeyService: Send + Sync + 'static {
    /// How it is, and which key it uses.
    async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError>;

    /// Wraps a key. `uid` names the request in the logs of both sides.
    async fn encrypt(&self, uid: &str, plain: &[u8]) -> Result<WrappedKey, KeyServiceError>;

    /// Unwraps a key.
    async fn decrypt(&self, uid: &str, wrapped: &WrappedKey) -> Result<Vec<u8>, KeyServiceError>;
}

/// A wrapped key as it is stored with each value.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Stored {
    /// Name of the service in the configuration.
    pub(super) service: String,
    pub(super) key_id: String,
    ciphertext: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl Stored {
    fn of(service: &str, wrapped: &WrappedKey) -> Bytes {
        let encoded = |(name, value): (&String, &Bytes)| (name.clone(), STANDARD.encode(value));
        let stored = Self {
            service: service.to_owned(),
            key_id: wrapped.key_id.clone(),
            ciphertext: STANDARD.encode(&wrapped.ciphertext),
            annotations: wrapped.annotations.iter().map(encoded).collect(),
        };
        serde_json::to_vec(&stored).expect("strings can be written").into()
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    fn wrapped(&self) -> Option<WrappedKey> {
        let decoded = |(name, value): (&String, &String)| {
            Some((name.clone(), Bytes::from(STANDARD.decode(value).ok()?)))
        };
        Some(WrappedKey {
            key_id: self.key_id.clone(),
            ciphertext: STANDARD.decode(&self.ciphertext).ok()?.into(),
            annotations: self.annotations.iter().map(decoded).collect::<Option<_>>()?,
        })
    }
}

/// A key that this server writes with.
pub(super) struct Current {
    pub(super) secret: Arc<Secret>,
    /// What is stored with each value.
    pub(super) wrapped: Bytes,
    pub(super) key_id: String,
}

/// One key service of the configuration.
pub(super) struct Service {
    kms: Kms,
    timeout: Duration,
    client: Arc<dyn KeyService>,
    state: Mutex<State>,
    /// Held while the service is asked for a new key, so that it is asked once.
    renewing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<Current>>,
    /// When the service last said that `current` is of its present key.
    confirmed: Option<Instant>,
    /// When it was last asked how it is, and what was wrong.
    checked: Option<(Instant, Result<(), String>)>,
    /// Unwrapped keys, each with when it was last needed.
    known: HashMap<Id, (Arc<Secret>, Instant)>,
    /// When the service last did not answer.
    silent: Option<Instant>,
    /// Keys that it just now would not unwrap. It may well know the others.
    refused: HashMap<Id, Instant>,
}

impl Service {
    pub(super) fn new(kms: &Kms, client: Arc<dyn KeyService>) -> Result<Self, String> {
        let timeout = kms.timeout()?;
        let (state, renewing) = (Mutex::default(), tokio::sync::Mutex::default());
        Ok(Self { kms: kms.clone(), timeout, client, state, renewing })
    }

    pub(super) fn name(&self) -> &str {
        &self.kms.name
    }

    pub(super) fn is(&self, kms: &Kms) -> bool {
        self.kms == *kms
    }

    /// What was wrong when it was last asked.
    pub(super) fn health(&self) -> Result<(), String> {
        match &self.state.lock().checked {
            Some((_, found)) => found.clone(),
            None => Err("it was not asked yet".to_owned()),
        }
    }

    /// Whether it is time to ask how it is.
    pub(super) fn is_due(&self) -> bool {
        let interval = |found: &Result<(), String>| match found {
            Ok(()) => limits::KEY_SERVICE_INTERVAL,
            Err(_) => limits::KEY_SERVICE_RETRY,
        };
        self.state.lock().checked.as_ref().is_none_or(|(at, found)| at.elapsed() >= interval(found))
    }

    /// Asks how it is, and for a new key when its own has changed; unless somebody has just done so.
    pub(super) async fn check(&self) {
        let _only = self.renewing.lock().await;
        let is_recent = |(at, _): &(Instant, Result<(), String>)| at.elapsed() < limits::KEY_SERVICE_REST;
        if self.state.lock().checked.as_ref().is_some_and(is_recent) {
            return;
        }
        let found = self.renew().await;
        let mut state = self.state.lock();
        let was_well = !matches!(&state.checked, Some((_, Err(_))));
        match &found {
            Err(why) if was_well => {
                tracing::error!(service = self.kms.name, %why, "the KMS plugin is unhealthy");
            }
            Ok(()) if !was_well => tracing::info!(service = self.kms.name, "the KMS plugin is healthy again"),
            _ => {}
        }
        state.checked = Some((Instant::now(), found));
    }

    async fn renew(&self) -> Result<(), String> {
        let status = self.ask(self.client.status()).await?;
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            return Err(format!("expected KMSv2 API version v2, got {}", status.version));
        }
        if status.healthz != "ok" {
            return Err(format!("got unexpected healthz status: {}", status.healthz));
        }
        check_key_id(&status.key_id)?;
        let is_present = |current: &Arc<Current>| current.key_id == status.key_id;
        if !self.state.lock().current.as_ref().is_some_and(is_present) {
            let current = self.new_key().await?;
            tracing::info!(service = self.kms.name, key_id = current.key_id, "a new KMS key is in use");
            let mut state = self.state.lock();
            remember(&mut state, &current.secret);
            state.current = Some(Arc::new(current));
        }
        self.state.lock().confirmed = Some(Instant::now());
        Ok(())
    }

    async fn new_key(&self) -> Result<Current, String> {
        let key = clock::random_bytes::<32>();
        let wrapped = self.ask(self.client.encrypt(&clock::uid(), &key)).await?;
        check_key_id(&wrapped.key_id)?;
        if wrapped.ciphertext.is_empty() || wrapped.ciphertext.len() > limits::WRAPPED_KEY_BYTES_MAX {
            return Err("the wrapped key must have between 1 byte and 1 kB".to_owned());
        }
        let annotations: usize =
            wrapped.annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        if annotations > limits::KEY_ANNOTATION_BYTES_MAX {
            return Err(format!("total size of annotations is {annotations} bytes, which is too much"));
        }
        let secret = Arc::new(Secret::new(&key));
        Ok(Current { secret, wrapped: Stored::of(&self.kms.name, &wrapped), key_id: wrapped.key_id })
    }

    /// The service's key that values are written with now.
    pub(super) fn key_id(&self) -> Option<String> {
        self.state.lock().current.as_ref().map(|current| current.key_id.clone())
    }

    /// The key to write with. It is used for a while when the service is silent, as upstream does.
    pub(super) async fn current(&self) -> Result<Arc<Current>, String> {
        let usable = || {
            let state = self.state.lock();
            let is_fresh = state.confirmed.is_some_and(|at| at.elapsed() < limits::KEY_SERVICE_PATIENCE);
            state.current.clone().filter(|_| is_fresh)
        };
        if let Some(current) = usable() {
            return Ok(current);
        }
        self.check().await;
        usable().ok_or_else(|| {
            let why = self.health().err().unwrap_or_default();
            format!("the key service {} is not available: {why}", self.kms.name)
        })
    }

    /// The key that was wrapped with a value.
    pub(super) async fn unwrap(
        &self,
        id: &Id,
        stored: &Stored,
        patience: Duration,
    ) -> Result<Arc<Secret>, String> {
        let name = &self.kms.name;
        {
            let mut state = self.state.lock();
            if let Some((secret, used)) = state.known.get_mut(id) {
                *used = Instant::now();
                return Ok(Arc::clone(secret));
            }
            let is_recent = |at: &Instant| at.elapsed() < limits::KEY_SERVICE_REST;
            if state.silent.as_ref().is_some_and(is_recent) {
                return Err(format!("the key service {name} did not answer a moment ago"));
            }
            if state.refused.get(id).is_some_and(is_recent) {
                return Err(format!("the key service {name} did not unwrap this key a moment ago"));
            }
        }
        let wrapped = stored.wrapped().ok_or("the wrapped key of a value is damaged")?;
        let uid = clock::uid();
        let patience = patience.min(self.timeout);
        let plain = match tokio::time::timeout(patience, self.client.decrypt(&uid, &wrapped)).await {
            Ok(Ok(plain)) => plain,
            Ok(Err(why)) => {
                self.state.lock().refuse(*id);
                return Err(format!("the key service {name} did not unwrap a key: {why}"));
            }
            Err(_) => {
                self.state.lock().silent = Some(Instant::now());
                return Err(format!("the key service {name} did not unwrap a key within {patience:?}"));
            }
        };
        let secret = Arc::new(Secret::new(&plain));
        if secret.id != *id {
            return Err(format!("the key service {name} returned another key than it was given"));
        }
        remember(&mut self.state.lock(), &secret);
        Ok(secret)
    }

    async fn ask<T>(&self, question: impl Future<Output = Result<T, KeyServiceError>>) -> Result<T, String> {
        let answer = tokio::time::timeout(self.timeout, question).await;
        answer.map_err(|_| format!("no answer within {:?}", self.timeout))?.map_err(|why| why.0)
    }
}

impl State {
    /// Remembers for a moment that a key cannot be had.
    fn refuse(&mut self, id: Id) {
        self.refused.retain(|_, at| at.elapsed() < limits::KEY_SERVICE_REST);
        if self.refused.len() < limits::UNWRAPPED_KEYS_MAX {
            self.refused.insert(id, Instant::now());
        }
    }
}

/// Keeps an unwrapped key; when there are too many, the half that was not needed for longest goes.
fn remember(state: &mut State, secret: &Arc<Secret>) {
    if state.known.len() >= limits::UNWRAPPED_KEYS_MAX {
        let mut uses: Vec<Instant> = state.known.values().map(|(_, used)| *used).collect();
        uses.sort_unstable();
        let median = uses[uses.len() / 2];
        state.known.retain(|_, (_, used)| *used > median);
    }
    state.known.insert(secret.id, (Arc::clone(secret), Instant::now()));
}

fn check_key_id(key_id: &str) -> Result<(), String> {
    match key_id.len() {
        0 => Err("keyID is empty".to_owned()),
        length if length > limits::KEY_ID_BYTES_MAX => Err(format!(
            "keyID is {length} bytes, which exceeds the max size of {}",
            limits::KEY_ID_BYTES_MAX
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Knows all keys but those that the service's key `lost` has wrapped.
    struct Fake;

    #[async_trait]
    impl KeyService for Fake {
        async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError> {
            Err(KeyServiceError("nobody asks".to_owned()))
        }

        async fn encrypt(&self, _: &str, _: &[u8]) -> Result<WrappedKey, KeyServiceError> {
            Err(KeyServiceError("nobody asks".to_owned()))
        }

        async fn decrypt(&self, _: &str, wrapped: &WrappedKey) -> Result<Vec<u8>, KeyServiceError> {
            match wrapped.key_id.as_str() {
                "lost" => Err(KeyServiceError("no such key".to_owned())),
                _ => Ok(wrapped.ciphertext.to_vec()),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_is_lost_does_not_hide_the_others() {
        let kms = serde_json::from_str(r#"{"name": "vault"}"#).unwrap();
        let service = Service::new(&kms, Arc::new(Fake)).unwrap();
        let unwrap = async |key_id: &str, key: [u8; 32]| {
            let wrapped = WrappedKey {
                key_id: key_id.to_owned(),
                ciphertext: Bytes::copy_from_slice(&key),
                annotations: BTreeMap::new(),
            };
            let stored = Stored::parse(&Stored::of("vault", &wrapped)).unwrap();
            let found = service.unwrap(&Secret::new(&key).id, &stored, Duration::from_secs(1)).await;
            found.map(drop)
        };
        assert!(unwrap("lost", [1; 32]).await.unwrap_err().ends_with("no such key"));
        assert!(unwrap("lost", [1; 32]).await.unwrap_err().ends_with("a moment ago"));
        unwrap("present", [2; 32]).await.unwrap();
    }
}
