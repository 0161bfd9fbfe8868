//! The cache of conversion webhook results.
//!
//! What webhooks made of custom resources, kept for whoever asks next: a change is converted once for each served version, however many watch it.
//!
//! An object is known by its text, so that whatever differs is converted anew. When its definition changes, all are.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use api::Status;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{contract::Encoded, limits};

/// An object and the version that is wanted of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ConversionKey {
    /// Such as `example.com/v2`.
    pub(super) version: Arc<str>,
    /// The revision of the definition.
    pub(super) declared_at: i64,
    pub(super) json: Bytes,
}

type Answer = Result<Arc<Encoded>, Status>;

/// See the module.
#[derive(Default)]
pub(super) struct Conversions {
    kept: Mutex<Cache>,
    /// Conversions under way. Whoever wants the same waits for their answer, right or wrong.
    running: Mutex<HashMap<ConversionKey, Arc<OnceCell<Answer>>>>,
}

#[derive(Default)]
struct Cache {
    objects: HashMap<ConversionKey, Arc<Encoded>>,
    /// The oldest first.
    order: VecDeque<ConversionKey>,
    bytes: usize,
}

impl Conversions {
    /// What was converted before.
    pub(super) fn get(&self, wish: &ConversionKey) -> Option<Arc<Encoded>> {
        self.kept.lock().objects.get(wish).cloned()
    }

    /// Keeps a converted object; the oldest ones go when there are too many.
    pub(super) fn keep(&self, wish: ConversionKey, object: Arc<Encoded>) {
        let size = |wish: &ConversionKey, object: &Encoded| wish.json.len() + object.json.len();
        let mut kept = self.kept.lock();
        kept.bytes += size(&wish, &object);
        if let Some(before) = kept.objects.insert(wish.clone(), object) {
            kept.bytes -= size(&wish, &before);
        } else {
            kept.order.push_back(wish);
        }
        while kept.bytes > limits::CONVERTED_BYTES_MAX {
            let Some(oldest) = kept.order.pop_front() else { return };
            if let Some(object) = kept.objects.remove(&oldest) {
                kept.bytes -= size(&oldest, &object);
            }
        }
    }

    /// Converts one object, once for all who want it at the same time.
    pub(super) async fn once(&self, wish: &ConversionKey, convert: impl Future<Output = Answer>) -> Answer {
        let cell = Arc::clone(self.running.lock().entry(wish.clone()).or_default());
        let run = Run { of: self, wish, cell };
        let convert = async {
            let answer = convert.await;
            if let Ok(object) = &answer {
                self.keep(wish.clone(), Arc::clone(object));
            }
            answer
        };
        run.cell.get_or_init(|| convert).await.clone()
    }
}

/// Somebody who waits for a conversion. The last one to leave tidies up, also when he gives up.
struct Run<'a> {
    of: &'a Conversions,
    wish: &'a ConversionKey,
    cell: Arc<OnceCell<Answer>>,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        let mut running = self.of.running.lock();
        let is_ours = running.get(self.wish).is_some_and(|cell| Arc::ptr_eq(cell, &self.cell));
        // One of them is the map's own.
        let is_last = Arc::strong_count(&self.cell) <= 2;
        if is_ours && (is_last || self.cell.initialized()) {
            running.remove(self.wish);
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

    fn wish(name: &str) -> ConversionKey {
        ConversionKey {
            version: "x.io/v2".into(),
            declared_at: 1,
            json: Bytes::copy_from_slice(name.as_bytes()),
        }
    }

    #[test]
    fn the_oldest_go_when_there_are_too_many() {
        let (conversions, half) = (Conversions::default(), limits::CONVERTED_BYTES_MAX / 2 - 1000);
        for name in ["a", "b", "a", "c"] {
            conversions.keep(wish(name), object(name, half));
        }
        let has = |name: &str| conversions.get(&wish(name)).is_some();
        assert!(!has("a") && has("b") && has("c"));
        assert!(conversions.kept.lock().bytes <= limits::CONVERTED_BYTES_MAX);
    }

    #[tokio::test]
    async fn all_who_wait_for_a_conversion_get_its_answer() {
        let (conversions, calls) = (Conversions::default(), AtomicUsize::new(0));
        let fail = || async {
            calls.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Err(Status::internal("no"))
        };
        let wish = wish("a");
        let (a, b) = tokio::join!(conversions.once(&wish, fail()), conversions.once(&wish, fail()));
        assert!(a.is_err() && b.is_err());
        assert_eq!(calls.load(Ordering::Relaxed), 1);
        // A failure is not kept.
        conversions.once(&wish, async { Ok(object("a", 1)) }).await.unwrap();
        assert!(conversions.get(&wish).is_some());
        assert!(conversions.running.lock().is_empty());
    }
}
