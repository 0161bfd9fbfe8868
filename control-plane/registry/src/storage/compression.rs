//! Chooses how a large cache keeps an object: as a delta from a similar one, or whole and as a base for others.
//!
//! A base has about the size of the objects that refer to it. So even where each object keeps a base of its own alive, a cache takes
//! less than twice the bytes of its objects.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use super::objects::Objects;
use crate::{Json, catalog::StorageLocation, contract::Encoded, limits};

/// Compresses the objects of one resource.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    /// The bases that were used last, the newest first.
    recent: VecDeque<Arc<Bytes>>,
    is_off: bool,
}

impl Compressor {
    /// Secrets stay whole: as a base, one would stay in memory after its deletion, and the time that a delta takes tells of its base.
    pub(super) fn new(location: &StorageLocation) -> Self {
        Self { recent: VecDeque::new(), is_off: location.is_secret() }
    }

    /// Puts an object among the others, and answers what was there before.
    pub(super) fn insert(
        &mut self,
        objects: &mut Objects,
        key: Arc<str>,
        object: &Arc<Encoded>,
    ) -> Option<Arc<Encoded>> {
        let kept = match self.is_off || objects.by_key.len() < limits::DELTA_OBJECTS_MIN {
            true => Arc::clone(object),
            false => self.compress(object, objects.by_key.get_prev(&*key).map(|(_, before)| &**before)),
        };
        objects.insert(key, kept)
    }

    /// The same object in less memory. `neighbour` is its earlier version, or else the object before it by name.
    fn compress(&mut self, object: &Arc<Encoded>, neighbour: Option<&Encoded>) -> Arc<Encoded> {
        if !limits::DELTA_OBJECT_BYTES.contains(&object.json.len()) {
            return Arc::clone(object);
        }
        let text = object.json.bytes();
        let distance = |base: &Arc<Bytes>| base.len().abs_diff(text.len());
        let mut bases: Vec<_> = self.recent.iter().cloned().collect();
        bases.sort_by_key(distance);
        if let Some(base) = neighbour.map(|neighbour| neighbour.json.base()) {
            bases.retain(|other| other.as_ptr() != base.as_ptr());
            bases.insert(0, base);
        }
        let bytes_max = text.len() * limits::DELTA_PERCENT_MAX / 100;
        let similar =
            bases.iter().filter(|base| distance(base) <= text.len() / limits::DELTA_BASE_SIZE_DIVISOR);
        let delta =
            similar.take(limits::DELTA_ATTEMPTS_MAX).find_map(|base| Json::delta(base, &text, bytes_max));
        let base = delta.as_ref().unwrap_or(&object.json).base();
        self.recent.retain(|other| other.as_ptr() != base.as_ptr());
        self.recent.truncate(limits::DELTA_BASES_MAX - 1);
        self.recent.push_front(base);
        let Some(json) = delta else { return Arc::clone(object) };
        let mut compressed = object.with_json(json);
        if let Some(neighbour) = neighbour.filter(|neighbour| neighbour.labels == object.labels) {
            compressed.labels = Arc::clone(&neighbour.labels);
        }
        Arc::new(compressed)
    }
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
            // Two workloads, whose pods come in turns.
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
}
