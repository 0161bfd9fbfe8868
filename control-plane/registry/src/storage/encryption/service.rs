//! The client side of KMS v2 envelope encryption.
//!
//! The KMS plugin never sees stored values. Each server generates a random key, has the plugin wrap (encrypt)
//! it, and derives data keys from it. The wrapped key is stored with each value. A server therefore calls the
//! plugin to wrap a key only at startup and on KMS key rotation, and to unwrap each of another server's keys
//! only once.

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

/// A KMS plugin's status response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyServiceStatus {
    /// Version of the protocol: `v2` or `v2beta1`.
    pub version: String,
    /// `ok`, or a description of the problem.
    pub healthz: String,
    /// The ID of the current key encryption key.
    pub key_id: String,
}

/// A key wrapped by the KMS plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WrappedKey {
    /// The ID of the key encryption key that wrapped it.
    pub key_id: String,
    /// The wrapped key.
    pub ciphertext: Bytes,
    /// Plugin metadata that must be passed back for decryption.
    pub annotations: BTreeMap<String, Bytes>,
}

/// An error from connecting to or calling a KMS plugin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyServiceError(pub String);

/// The KMS v2 plugin interface, as defined by `kms.proto`.
#[async_trait]
pub trait KeyService: Send + Sync + 'static {
    /// Returns the plugin's health and current key ID.
    async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError>;

    /// Wraps a key. `uid` identifies the request in the server and plugin logs.
    async fn encrypt(&self, uid: &str, plain: &[u8]) -> Result<WrappedKey, KeyServiceError>;

    /// Unwraps a key.
    async fn decrypt(&self, uid: &str, wrapped: &WrappedKey) -> Result<Vec<u8>, KeyServiceError>;
}

/// A wrapped key as it is stored with each value.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredKey {
    /// The KMS provider's name in the configuration.
    pub(super) service: String,
    pub(super) key_id: String,
    ciphertext: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl StoredKey {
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
        api::json::from_slice(bytes).ok()
    }

    fn wrapped_key(&self) -> Option<WrappedKey> {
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

/// The key that this server currently encrypts with.
pub(super) struct CurrentKey {
    pub(super) secret: Arc<Secret>,
    /// The wrapped key, stored with each value.
    pub(super) wrapped: Bytes,
    pub(super) key_id: String,
}

/// One configured KMS plugin.
pub(super) struct Service {
    kms: Kms,
    timeout: Duration,
    client: Arc<dyn KeyService>,
    state: Mutex<State>,
    /// Held during key renewal, so that concurrent callers cause only one request.
    renewing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<CurrentKey>>,
    /// When the KMS plugin last confirmed that the key in `current` is wrapped with the plugin's latest key
    /// encryption key.
    confirmed: Option<Instant>,
    /// The time and result of the last health check.
    checked: Option<(Instant, Result<(), String>)>,
    /// Cached unwrapped keys, with their last use.
    known: HashMap<Id, (Arc<Secret>, Instant)>,
    /// When a call to the plugin last timed out.
    silent: Option<Instant>,
    /// Keys that recently failed to unwrap. Tracked per key, because other keys may still work.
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

    /// Returns the result of the last health check.
    pub(super) fn health(&self) -> Result<(), String> {
        match &self.state.lock().checked {
            Some((_, found)) => found.clone(),
            None => Err("not checked yet".to_owned()),
        }
    }

    /// Whether a health check is due.
    pub(super) fn is_due(&self) -> bool {
        let interval = |found: &Result<(), String>| match found {
            Ok(()) => limits::KEY_SERVICE_INTERVAL,
            Err(_) => limits::KEY_SERVICE_RETRY,
        };
        self.state.lock().checked.as_ref().is_none_or(|(at, found)| at.elapsed() >= interval(found))
    }

    /// Checks the plugin's health and generates a new key if its key ID changed. Skipped if a check just ran.
    pub(super) async fn check(&self) {
        let _only = self.renewing.lock().await;
        let is_recent = |(at, _): &(Instant, Result<(), String>)| at.elapsed() < limits::KEY_SERVICE_COOLDOWN;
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
        let status = self.with_timeout(self.client.status()).await?;
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            return Err(format!("expected KMSv2 API version v2, got {}", status.version));
        }
        if status.healthz != "ok" {
            return Err(format!("got unexpected healthz status: {}", status.healthz));
        }
        check_key_id(&status.key_id)?;
        let is_present = |current: &Arc<CurrentKey>| current.key_id == status.key_id;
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

    async fn new_key(&self) -> Result<CurrentKey, String> {
        let key = clock::random_bytes::<32>();
        let wrapped = self.with_timeout(self.client.encrypt(&clock::uid(), &key)).await?;
        check_key_id(&wrapped.key_id)?;
        if wrapped.ciphertext.is_empty() || wrapped.ciphertext.len() > limits::WRAPPED_KEY_BYTES_MAX {
            return Err("the wrapped key must have between 1 byte and 1 kB".to_owned());
        }
        let annotations: usize =
            wrapped.annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        if annotations > limits::KEY_ANNOTATION_BYTES_MAX {
            return Err(format!("total size of annotations is {annotations} bytes, over the limit"));
        }
        let secret = Arc::new(Secret::new(&key));
        Ok(CurrentKey { secret, wrapped: StoredKey::of(&self.kms.name, &wrapped), key_id: wrapped.key_id })
    }

    /// Returns the KMS key ID used for new writes.
    pub(super) fn key_id(&self) -> Option<String> {
        self.state.lock().current.as_ref().map(|current| current.key_id.clone())
    }

    /// Returns the key for new writes. As upstream, it stays usable for a grace period while the plugin is
    /// unresponsive.
    pub(super) async fn current(&self) -> Result<Arc<CurrentKey>, String> {
        let usable = || {
            let state = self.state.lock();
            let is_fresh = state.confirmed.is_some_and(|at| at.elapsed() < limits::KEY_SERVICE_GRACE_PERIOD);
            state.current.clone().filter(|_| is_fresh)
        };
        if let Some(current) = usable() {
            return Ok(current);
        }
        self.check().await;
        usable().ok_or_else(|| {
            let why = self.health().err().unwrap_or_default();
            format!("the KMS plugin {} is not available: {why}", self.kms.name)
        })
    }

    /// Unwraps the key stored with a value, using the cache if possible.
    pub(super) async fn unwrap(
        &self,
        id: &Id,
        stored: &StoredKey,
        max_wait: Duration,
    ) -> Result<Arc<Secret>, String> {
        let name = &self.kms.name;
        {
            let mut state = self.state.lock();
            if let Some((secret, used)) = state.known.get_mut(id) {
                *used = Instant::now();
                return Ok(Arc::clone(secret));
            }
            let is_recent = |at: &Instant| at.elapsed() < limits::KEY_SERVICE_COOLDOWN;
            if state.silent.as_ref().is_some_and(is_recent) {
                return Err(format!("the KMS plugin {name} timed out recently"));
            }
            if state.refused.get(id).is_some_and(is_recent) {
                return Err(format!("the KMS plugin {name} failed to unwrap this key recently"));
            }
        }
        let wrapped = stored.wrapped_key().ok_or("the wrapped key of a value is damaged")?;
        let uid = clock::uid();
        let max_wait = max_wait.min(self.timeout);
        let plain = match tokio::time::timeout(max_wait, self.client.decrypt(&uid, &wrapped)).await {
            Ok(Ok(plain)) => plain,
            Ok(Err(why)) => {
                self.state.lock().refuse(*id);
                return Err(format!("the KMS plugin {name} failed to unwrap a key: {why}"));
            }
            Err(_) => {
                self.state.lock().silent = Some(Instant::now());
                return Err(format!("the KMS plugin {name} did not unwrap a key within {max_wait:?}"));
            }
        };
        let secret = Arc::new(Secret::new(&plain));
        if secret.id != *id {
            return Err(format!("the KMS plugin {name} returned a different key than the one it wrapped"));
        }
        remember(&mut self.state.lock(), &secret);
        Ok(secret)
    }

    async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, KeyServiceError>>,
    ) -> Result<T, String> {
        let response = tokio::time::timeout(self.timeout, call).await;
        response.map_err(|_| format!("no response within {:?}", self.timeout))?.map_err(|why| why.0)
    }
}

impl State {
    /// Briefly caches a failure to unwrap a key.
    fn refuse(&mut self, id: Id) {
        self.refused.retain(|_, at| at.elapsed() < limits::KEY_SERVICE_COOLDOWN);
        if self.refused.len() < limits::UNWRAPPED_KEYS_MAX {
            self.refused.insert(id, Instant::now());
        }
    }
}

/// Caches an unwrapped key. When the cache is full, evicts the least recently used half.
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

    /// A fake plugin that unwraps every key except those with the key ID `lost`.
    struct Fake;

    #[async_trait]
    impl KeyService for Fake {
        async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError> {
            Err(KeyServiceError("unexpected call".to_owned()))
        }

        async fn encrypt(&self, _: &str, _: &[u8]) -> Result<WrappedKey, KeyServiceError> {
            Err(KeyServiceError("unexpected call".to_owned()))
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
            let stored = StoredKey::parse(&StoredKey::of("vault", &wrapped)).unwrap();
            let found = service.unwrap(&Secret::new(&key).id, &stored, Duration::from_secs(1)).await;
            found.map(drop)
        };
        assert!(unwrap("lost", [1; 32]).await.unwrap_err().ends_with("no such key"));
        assert!(unwrap("lost", [1; 32]).await.unwrap_err().ends_with("recently"));
        unwrap("present", [2; 32]).await.unwrap();
    }
}
