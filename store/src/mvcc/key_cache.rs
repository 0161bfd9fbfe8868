//! Caches the current metadata of recently written keys, without their values.
//!
//! Every write needs the current version of its key. Reading that version from the engine takes a tenth of a
//! put's CPU time, or most of the time if on-disk tables hold versions of the key. Most writes are to
//! recently written keys.
//!
//! The cache's size is bounded (invariant S8) by keeping two generations. An accessed key moves to the young
//! generation. When the young generation is full, it replaces the old one. This is cheaper than an LRU list.
//!
//! The cache is local and must always match the engine, so that it never affects a command's result
//! (invariant S5).
//!
//! Each entry is a single allocation, to save memory:
//!
//! | bytes | |
//! |---|---|
//! | u8 | length of the head, 0 for a key that does not exist |
//! | head: varints | revision, revision minus create revision, version, lease, length of the value |
//! | rest | key |

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use hashbrown::HashTable;
use store_client::{Change, ChangeKind, KeyValue, LeaseId, Revision};

use super::layout::{put_varint, take_varint};
use super::write_txn::{Current, value_length};

/// Per-entry overhead in bytes: a slot in a partly filled hash table, plus allocator metadata.
const ENTRY_BYTES: usize = 36;
/// Maximum encoded size of a [`Head`]: five varints.
const HEAD_BYTES_MAX: usize = 5 * 10;

/// The cached metadata of an existing key.
#[derive(Clone, Copy, Debug)]
struct Head {
    create_revision: Revision,
    mod_revision: Revision,
    version: i64,
    lease: LeaseId,
    value_bytes: u32,
}

impl Head {
    fn of(kv: &KeyValue, value_bytes: u32) -> Self {
        let KeyValue { create_revision, mod_revision, version, lease, .. } = *kv;
        Self { create_revision, mod_revision, version, lease, value_bytes }
    }

    fn current(self, key: &Bytes) -> Current {
        let Self { create_revision, mod_revision, version, lease, value_bytes } = self;
        let key = key.clone();
        let kv = KeyValue { key, value: Bytes::new(), create_revision, mod_revision, version, lease };
        Current { kv, value_bytes }
    }

    fn encode(self, mut out: &mut [u8]) -> usize {
        let room = out.len();
        let Self { create_revision, mod_revision, version, lease, value_bytes } = self;
        let age = mod_revision.0 - create_revision.0;
        let fields = [mod_revision.0, age, version, lease.0, value_bytes.into()];
        fields.into_iter().for_each(|field| put_varint(field.cast_unsigned(), &mut out));
        room - out.len()
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let mut field = || take_varint(&mut bytes).expect("it was encoded here").cast_signed();
        let (mod_revision, age, version) = (field(), field(), field());
        let (lease, value_bytes) = (field(), field());
        Self {
            create_revision: Revision(mod_revision - age),
            mod_revision: Revision(mod_revision),
            version,
            lease: LeaseId(lease),
            value_bytes: u32::try_from(value_bytes).expect("it was encoded from a u32"),
        }
    }
}

/// A key with its metadata, or a negative entry for a missing key.
#[derive(Debug)]
struct CacheEntry(Box<[u8]>);

impl CacheEntry {
    fn new(key: &[u8], head: Option<Head>) -> Self {
        let (room, length) = Self::front(head);
        Self([&room[..length], key].concat().into())
    }

    /// Encodes the bytes that precede the key, and returns the buffer and its used length.
    fn front(head: Option<Head>) -> ([u8; 1 + HEAD_BYTES_MAX], usize) {
        let mut room = [0; 1 + HEAD_BYTES_MAX];
        let length = head.map_or(0, |head| head.encode(&mut room[1..]));
        room[0] = u8::try_from(length).expect("HEAD_BYTES_MAX fits in a u8");
        (room, 1 + length)
    }

    fn set(&mut self, head: Option<Head>) {
        let (room, length) = Self::front(head);
        match self.0[0] == room[0] {
            true => self.0[..length].copy_from_slice(&room[..length]),
            false => *self = Self::new(self.key(), head),
        }
    }

    fn head(&self) -> Option<Head> {
        let head = &self.0[1..=usize::from(self.0[0])];
        (!head.is_empty()).then(|| Head::decode(head))
    }

    fn key(&self) -> &[u8] {
        &self.0[1 + usize::from(self.0[0])..]
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.0.len()
    }
}

/// A cache of key metadata. Every write to the engine must [update](Self::update) it.
#[derive(Debug, Default)]
pub struct KeyCache {
    young: HashTable<CacheEntry>,
    old: HashTable<CacheEntry>,
    young_bytes: usize,
    generation_bytes_max: usize,
    /// Randomly seeded, because clients could otherwise choose colliding keys.
    hashes: RandomState,
}

impl KeyCache {
    /// Creates an empty cache limited to `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self { generation_bytes_max: bytes_max / 2, ..Self::default() }
    }

    /// Returns a key's current metadata: `None` on a cache miss, `Some(None)` if the key does not exist.
    pub fn get(&mut self, key: &Bytes) -> Option<Option<Current>> {
        let hash = self.hashes.hash_one(&key[..]);
        let head = match self.young.find(hash, |known| known.key() == key) {
            Some(known) => known.head(),
            None => {
                let (known, _) = self.old.find_entry(hash, |known| known.key() == key).ok()?.remove();
                let head = known.head();
                self.insert_entry(hash, known);
                head
            }
        };
        Some(head.map(|head| head.current(key)))
    }

    /// Caches the result of an engine lookup.
    pub fn insert(&mut self, key: &Bytes, now: Option<&Current>) {
        let head = now.map(|now| Head::of(&now.kv, now.value_bytes));
        let hash = self.hashes.hash_one(&key[..]);
        if self.set_young(hash, key, head) {
            return;
        }
        if let Ok(stale) = self.old.find_entry(hash, |stale| stale.key() == key) {
            stale.remove();
        }
        self.insert_entry(hash, CacheEntry::new(key, head));
    }

    /// Updates a key in the young generation. Returns `false` if the key is not in that generation.
    fn set_young(&mut self, hash: u64, key: &[u8], head: Option<Head>) -> bool {
        let Some(known) = self.young.find_mut(hash, |known| known.key() == key) else { return false };
        self.young_bytes -= known.bytes();
        known.set(head);
        self.young_bytes += known.bytes();
        true
    }

    /// Adds a key that is in neither generation.
    fn insert_entry(&mut self, hash: u64, known: CacheEntry) {
        if self.young_bytes + known.bytes() > self.generation_bytes_max {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += known.bytes();
        self.young.insert_unique(hash, known, |known| self.hashes.hash_one(known.key()));
    }

    /// Updates a cached key after a change has been written to the engine.
    pub fn update(&mut self, change: &Change) {
        let key = &change.kv.key[..];
        let hash = self.hashes.hash_one(key);
        let head = match change.kind {
            ChangeKind::Put => Some(Head::of(&change.kv, value_length(change.kv.value.len()))),
            ChangeKind::Delete => None,
        };
        if self.set_young(hash, key, head) {
            return;
        }
        if let Some(known) = self.old.find_mut(hash, |known| known.key() == key) {
            known.set(head);
        }
    }

    /// Clears the cache after the state has been replaced.
    pub fn clear(&mut self) {
        *self = Self::new(2 * self.generation_bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    fn written(number: u32, revision: i64) -> Current {
        let revision = Revision(revision);
        let kv = KeyValue { key: key(number), mod_revision: revision, version: 1, ..KeyValue::default() };
        Current { kv, value_bytes: 3 }
    }

    fn change(kind: ChangeKind, now: Current) -> Change {
        let value = Bytes::from_static(b"abc");
        Change { kind, kv: KeyValue { value, ..now.kv }, prev_kv: None }
    }

    #[test]
    fn the_cache_tracks_writes() {
        let mut key_cache = KeyCache::new(1 << 20);
        assert_eq!(key_cache.get(&key(1)), None);
        key_cache.insert(&key(1), None);
        assert_eq!(key_cache.get(&key(1)), Some(None));
        key_cache.update(&change(ChangeKind::Put, written(1, 7)));
        assert_eq!(key_cache.get(&key(1)), Some(Some(written(1, 7))));
        key_cache.update(&change(ChangeKind::Delete, written(1, 8)));
        assert_eq!(key_cache.get(&key(1)), Some(None));
        key_cache.update(&change(ChangeKind::Put, written(2, 9)));
        assert_eq!(key_cache.get(&key(2)), None, "changes of other keys are not added");
        let attached = Current { kv: KeyValue { lease: LeaseId(-7), ..written(1, 10).kv }, value_bytes: 3 };
        for known in [&attached, &written(1, i64::MAX)] {
            key_cache.insert(&key(1), Some(known));
            assert_eq!(key_cache.get(&key(1)).as_ref(), Some(&Some(known.clone())));
        }
        key_cache.update(&change(ChangeKind::Delete, written(1, 11)));
        assert_eq!(key_cache.get(&key(1)), Some(None), "a key that was added twice is there once");
        key_cache.clear();
        assert_eq!(key_cache.get(&key(1)), None);
    }

    #[test]
    fn keys_in_use_stay_and_the_rest_is_bounded() {
        let entry = CacheEntry::new(&key(0), None).bytes();
        let mut key_cache = KeyCache::new(20 * entry);
        key_cache.insert(&key(0), Some(&written(0, 1)));
        for number in 1..1000 {
            key_cache.insert(&key(number), None);
            // An update to a key in the old generation survives the key's promotion.
            let now = written(0, i64::from(number));
            key_cache.update(&change(ChangeKind::Put, now.clone()));
            assert_eq!(key_cache.get(&key(0)), Some(Some(now)), "{number}");
            assert!(key_cache.young.len() + key_cache.old.len() <= 20);
        }
        assert_eq!(key_cache.get(&key(1)), None);
        assert_eq!(key_cache.get(&key(999)), Some(None));
    }
}
