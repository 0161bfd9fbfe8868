//! Decides whether a large cache stores an object as a delta against a similar one, or in full as a new base.
//!
//! A delta base is about as large as each object that is compressed against it. Even if every object keeps a
//! separate base alive, the cache therefore uses less than twice the objects' total size.

use std::{collections::VecDeque, ops::Bound, sync::Arc};

use super::objects::Objects;
use crate::{Json, catalog::StorageLocation, contract::Encoded, delta, json::Base, limits};

/// Compresses the objects of one resource.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    /// Recently used delta bases, most recent first.
    recent: VecDeque<Arc<Base>>,
    is_off: bool,
}

impl Compressor {
    /// Creates a compressor. Compression is disabled for Secrets: a Secret used as a delta base would stay in
    /// memory after its deletion, and the time taken to encode a delta would leak information about that
    /// Secret.
    pub(super) fn new(location: &StorageLocation) -> Self {
        Self { recent: VecDeque::new(), is_off: location.is_secret() }
    }

    /// Inserts an object in compressed form, and returns its previous version.
    pub(super) fn insert(
        &mut self,
        objects: &mut Objects,
        key: Arc<str>,
        object: &Arc<Encoded>,
    ) -> Option<Arc<Encoded>> {
        let compressed = self.compress(objects, &key, object);
        objects.insert(key, compressed)
    }

    /// Returns the object in compressed form, for insertion into `objects` at `key`.
    pub(super) fn compress(&mut self, objects: &Objects, key: &str, object: &Arc<Encoded>) -> Arc<Encoded> {
        if self.is_off
            || objects.by_key.len() < limits::DELTA_OBJECTS_MIN
            || !limits::DELTA_OBJECT_BYTES.contains(&object.json.len())
        {
            return Arc::clone(object);
        }
        let text = object.json.bytes();
        // The preceding object's delta base is a good candidate, because pods of the same workload are
        // adjacent in name order.
        let mut preceding = objects.by_key.range::<_, str>((Bound::Unbounded, Bound::Excluded(key)));
        let sibling = preceding.next_back().map(|(_, sibling)| sibling);
        let mut neighbours = objects.by_key.get(key).into_iter().chain(sibling);
        let bases = neighbours.clone().filter_map(|neighbour| neighbour.json.base()).chain(&self.recent);
        let json = find_delta(bases, &text)
            .filter(|json| !sibling.is_some_and(|sibling| needs_own_base(json, &text, &sibling.json)))
            .unwrap_or_else(|| Json::new_base(text));
        if let Some(base) = json.base() {
            self.recent.retain(|other| !Arc::ptr_eq(other, base));
            self.recent.truncate(limits::DELTA_BASES_MAX - 1);
            self.recent.push_front(Arc::clone(base));
        }
        let mut compressed = object.with_json(json);
        if let Some(neighbour) = neighbours.find(|neighbour| neighbour.labels == object.labels) {
            compressed.labels = Arc::clone(&neighbour.labels);
        }
        Arc::new(compressed)
    }
}

/// Delta-compresses the final state of a deleted object, reusing the delta base that its previous version,
/// `before`, was compressed against.
pub(super) fn compress_deleted(object: &Arc<Encoded>, before: &Encoded) -> Arc<Encoded> {
    find_delta(before.json.base().into_iter(), &object.json.bytes())
        .map_or_else(|| Arc::clone(object), |json| Arc::new(object.with_json(json)))
}

/// Encodes `text` as a delta against one of `bases`. Tries the bases closest in size, and always tries the
/// first candidate, which belongs to the most closely related object.
fn find_delta<'a>(bases: impl Iterator<Item = &'a Arc<Base>>, text: &[u8]) -> Option<Json> {
    let distance = |base: &Base| base.len().abs_diff(text.len());
    let mut bases: Vec<_> =
        bases.filter(|base| distance(base) <= text.len() / limits::DELTA_BASE_SIZE_DIVISOR).collect();
    let first = *bases.first()?;
    bases.sort_by_key(|base| distance(base) / limits::DELTA_SIZE_TOLERANCE_BYTES);
    bases.dedup_by(|a, b| Arc::ptr_eq(a, b));
    bases.truncate(limits::DELTA_ATTEMPTS_MAX - 1);
    if !bases.iter().any(|base| Arc::ptr_eq(base, first)) {
        bases.push(first);
    }
    let mut best: Option<Json> = None;
    for base in bases {
        let bytes_max = best.as_ref().map_or(text.len() * limits::DELTA_PERCENT_MAX / 100, Json::own_len);
        best = Json::delta(base, text, bytes_max).or(best);
        if best.as_ref().is_some_and(|json| json.own_len() <= limits::DELTA_REBASE_BYTES) {
            break;
        }
    }
    best
}

/// Whether an object should become a new delta base, because it is much more similar to the neighboring
/// object `sibling` than to its current base. Otherwise every further replica would repeat the same large
/// delta.
fn needs_own_base(json: &Json, text: &[u8], sibling: &Json) -> bool {
    json.own_len() > limits::DELTA_REBASE_BYTES
        && limits::DELTA_OBJECT_BYTES.contains(&sibling.len())
        && delta::encode(&sibling.bytes(), text, json.own_len() / 3).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;

    #[test]
    fn similar_objects_take_a_fraction_of_their_bytes_and_read_the_same() {
        let (mut compressor, mut objects, mut texts) =
            (Compressor::default(), Objects::default(), Vec::new());
        for at in 0..4 * limits::DELTA_OBJECTS_MIN {
            // Interleave the pods of two workloads.
            let variables: Vec<_> =
                (0..40).map(|n| json!({"name": format!("V{}", n * 7919 + at % 2 * 31)})).collect();
            let name = format!("app{}-{at}", at % 2);
            let pod =
                json!({"metadata": {"name": name, "uid": crate::clock::uid()}, "spec": {"env": variables}});
            let object = codec::decode(&codec::encode(&pod).unwrap(), 1 + at as i64, &[].into()).unwrap();
            compressor.insert(&mut objects, name.as_str().into(), &object);
            texts.push((name, object.json.bytes()));
        }
        let (mut whole, mut own) = (0, 0);
        for (name, text) in &texts[limits::DELTA_OBJECTS_MIN..] {
            let json = &objects.by_key.get(name.as_str()).unwrap().json;
            assert_eq!((&json.bytes(), json.len()), (text, text.len()));
            (whole, own) = (whole + text.len(), own + json.own_len());
        }
        assert!(own * 5 < whole, "{own} of {whole}");
    }

    #[test]
    fn replicas_do_not_keep_the_base_of_a_related_workload() {
        let uids = |count: usize| (0..count).map(|_| crate::clock::uid()).collect::<Vec<_>>();
        let (mut compressor, mut objects, common) = (Compressor::default(), Objects::default(), uids(200));
        for workload in ["a", "b"] {
            let spec = json!({"common": common, "own": uids(50)});
            for replica in 0..limits::DELTA_OBJECTS_MIN + 2 {
                let name = format!("{workload}-{replica:03}");
                let pod = json!({"metadata": {"name": name}, "spec": spec});
                let object = codec::decode(&codec::encode(&pod).unwrap(), 1, &[].into()).unwrap();
                compressor.insert(&mut objects, name.into(), &object);
            }
        }
        let own_len = |name: &str| objects.by_key.get(name).unwrap().json.own_len();
        assert!((1_500..4_000).contains(&own_len("b-000")), "a single pod shares the base");
        assert!(own_len("b-009") < 100);
    }
}
