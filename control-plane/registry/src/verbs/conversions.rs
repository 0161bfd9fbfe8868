//! The cache of conversion webhook results.
//!
//! Each change is converted once per served version, regardless of the number of watchers.
//!
//! Entries are keyed by the object's JSON and the CRD revision, so a change to either causes a new
//! conversion.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use api::Status;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{Resource, contract::Encoded, limits};

/// An object and its target version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ConversionKey {
    /// The target API version, such as `example.com/v2`.
    pub(super) version: Arc<str>,
    /// The revision of the CRD.
    pub(super) declared_at: i64,
    pub(super) json: Bytes,
}

impl ConversionKey {
    /// Returns the key for converting an object to the version of `row`.
    pub(super) fn new(row: &Resource, object: &Encoded) -> Self {
        let declared_at = row.location.as_ref().map_or(0, |location| location.declared_at);
        Self { version: row.api_version().into(), declared_at, json: object.json.bytes() }
    }
}

type ConversionResult = Result<Arc<Encoded>, Status>;

/// Caches and deduplicates webhook conversions.
#[derive(Default)]
pub(super) struct Conversions {
    cache: Mutex<Cache>,
    /// In-flight conversions. Concurrent callers with the same key share the result, including errors.
    running: Mutex<HashMap<ConversionKey, Arc<OnceCell<ConversionResult>>>>,
}

#[derive(Default)]
struct Cache {
    objects: HashMap<ConversionKey, Arc<Encoded>>,
    /// Keys in insertion order, oldest first.
    order: VecDeque<ConversionKey>,
    bytes: usize,
}

impl Conversions {
    /// Returns a cached conversion.
    pub(super) fn get(&self, key: &ConversionKey) -> Option<Arc<Encoded>> {
        self.cache.lock().objects.get(key).cloned()
    }

    /// Caches a converted object, evicting the oldest entries if over capacity.
    pub(super) fn insert(&self, key: ConversionKey, object: Arc<Encoded>) {
        let size = |key: &ConversionKey, object: &Encoded| key.json.len() + object.json.len();
        let mut cache = self.cache.lock();
        cache.bytes += size(&key, &object);
        if let Some(before) = cache.objects.insert(key.clone(), object) {
            cache.bytes -= size(&key, &before);
        } else {
            cache.order.push_back(key);
        }
        while cache.bytes > limits::CONVERTED_BYTES_MAX {
            let Some(oldest) = cache.order.pop_front() else { return };
            if let Some(object) = cache.objects.remove(&oldest) {
                cache.bytes -= size(&oldest, &object);
            }
        }
    }

    /// Converts one object. Concurrent callers with the same key share one conversion.
    pub(super) async fn convert_once(
        &self,
        key: &ConversionKey,
        convert: impl Future<Output = ConversionResult>,
    ) -> ConversionResult {
        let cell = Arc::clone(self.running.lock().entry(key.clone()).or_default());
        let run = Run { of: self, key, cell };
        let convert = async {
            let result = convert.await;
            if let Ok(object) = &result {
                self.insert(key.clone(), Arc::clone(object));
            }
            result
        };
        run.cell.get_or_init(|| convert).await.clone()
    }
}

/// A guard for a caller that waits on a conversion. The last one dropped removes the in-flight entry, even on
/// cancellation.
struct Run<'a> {
    of: &'a Conversions,
    key: &'a ConversionKey,
    cell: Arc<OnceCell<ConversionResult>>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        let mut running = self.of.running.lock();
        let is_ours = running.get(self.key).is_some_and(|cell| Arc::ptr_eq(cell, &self.cell));
        // The map of in-flight conversions holds one reference, so a count of two means that no other caller
        // is waiting.
        let is_last = Arc::strong_count(&self.cell) <= 2;
        if is_ours && (is_last || self.cell.initialized()) {
            running.remove(self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::storage::codec;

    fn object(name: &str, bytes: usize) -> Arc<Encoded> {
        let json = format!(r#"{{"metadata":{{"name":"{name}"}},"x":"{}"}}"#, "x".repeat(bytes));
        codec::with_facts(json.into(), 1, &[].into()).unwrap()
    }

    fn key(name: &str) -> ConversionKey {
        ConversionKey {
            version: "x.io/v2".into(),
            declared_at: 1,
            json: Bytes::copy_from_slice(name.as_bytes()),
        }
    }

    #[test]
    fn a_full_cache_evicts_the_oldest_entries() {
        let (conversions, half) = (Conversions::default(), limits::CONVERTED_BYTES_MAX / 2 - 1000);
        for name in ["a", "b", "a", "c"] {
            conversions.insert(key(name), object(name, half));
        }
        let has = |name: &str| conversions.get(&key(name)).is_some();
        assert!(!has("a") && has("b") && has("c"));
        assert!(conversions.cache.lock().bytes <= limits::CONVERTED_BYTES_MAX);
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_conversion() {
        let (conversions, calls) = (Conversions::default(), AtomicUsize::new(0));
        let fail = || async {
            calls.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Err(Status::internal("no"))
        };
        let key = key("a");
        let (a, b) =
            tokio::join!(conversions.convert_once(&key, fail()), conversions.convert_once(&key, fail()));
        assert!(a.is_err() && b.is_err());
        assert_eq!(calls.load(Ordering::Relaxed), 1);
        // Failures are not cached.
        conversions.convert_once(&key, async { Ok(object("a", 1)) }).await.unwrap();
        assert!(conversions.get(&key).is_some());
        assert!(conversions.running.lock().is_empty());
    }
}
