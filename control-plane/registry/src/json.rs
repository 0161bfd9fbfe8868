//! In-memory object JSON, stored either in full or as a delta against a shared base.
//!
//! A compressed JSON value also caches the other encodings that are derived from it for list responses. The
//! JSON is immutable, so these encodings never need to be invalidated.

use std::{
    any::Any,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use crate::delta;

/// The JSON text of an object.
#[derive(Clone, Debug)]
pub struct Json {
    text: Packed,
    derived: OnceLock<Arc<Derived>>,
}

/// Bytes that may be delta-compressed.
#[derive(Clone, Debug)]
pub struct Packed(Form);

/// An encoding that can be cached with a [`Json`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedEncoding {
    /// The object as an item of a protobuf list.
    Protobuf,
    /// The object's `PartialObjectMetadata` as an item of a protobuf list.
    ProtobufMetadata,
}

/// The bytes that deltas refer to.
#[derive(Debug)]
pub(crate) struct Base {
    bytes: Bytes,
    /// The delta base for each [`CachedEncoding`]. Objects that share a JSON delta base also share these,
    /// because their other encodings are similar too.
    encodings: [OnceLock<Arc<Base>>; 2],
}

#[derive(Clone, Debug)]
enum Form {
    Whole(Bytes),
    Base(Arc<Base>),
    Delta { base: Arc<Base>, delta: Box<[u8]> },
}

#[derive(Debug, Default)]
struct Derived {
    encodings: [OnceLock<Packed>; 2],
    summary: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Json {
    /// Returns the JSON bytes. A delta is decoded on every call, which costs about as much as a copy.
    pub fn bytes(&self) -> Bytes {
        match &self.text.0 {
            Form::Whole(text) => text.clone(),
            Form::Base(base) => base.bytes.clone(),
            Form::Delta { base, delta } => delta::decode(&base.bytes, delta).into(),
        }
    }

    /// The length of the text.
    #[expect(clippy::len_without_is_empty, reason = "an object's JSON is never empty")]
    pub fn len(&self) -> usize {
        self.text.len()
    }

    /// Appends the part of the text that lies in `range`.
    pub fn append_to(&self, out: &mut Vec<u8>, range: Range<usize>) {
        self.text.append_to(out, range);
    }

    /// Returns an ID for the object's family: the group of similar objects that share one delta base. Returns
    /// `None` if the object is not delta-compressed.
    pub fn family(&self) -> Option<usize> {
        self.base().map(|base| Arc::as_ptr(base).addr())
    }

    /// Returns the encoding that [`Json::cache_encoding`] has stored.
    pub fn encoding(&self, encoding: CachedEncoding) -> Option<&Packed> {
        self.derived.get()?.encodings[encoding as usize].get()
    }

    /// Caches an encoding of the object, compressed against its [family](Self::family) of similar objects.
    /// Returns `false` and caches nothing if the object has no family, as with Secrets and large objects.
    pub fn cache_encoding(&self, encoding: CachedEncoding, bytes: &[u8]) -> bool {
        let Some(family) = self.base() else { return false };
        let copy = || Bytes::copy_from_slice(bytes);
        let base = family.encodings[encoding as usize].get_or_init(|| Base::new(copy()));
        self.derived.get_or_init(Arc::default).encodings[encoding as usize].get_or_init(|| {
            Packed::delta(base, bytes, bytes.len()).unwrap_or_else(|| Packed(Form::Whole(copy())))
        });
        true
    }

    /// Returns a small value derived from the JSON text, computing and caching it on first use. Returns
    /// `None` if a value of another type is already cached.
    pub fn summary<T: Any + Send + Sync>(&self, compute: impl FnOnce(&[u8]) -> T) -> Option<&T> {
        let derived = self.derived.get_or_init(Arc::default);
        derived.summary.get_or_init(|| Box::new(compute(&self.bytes()))).downcast_ref()
    }

    /// Encodes `text` against `base`. Returns `None` if the delta exceeds `bytes_max`.
    pub(crate) fn delta(base: &Arc<Base>, text: &[u8], bytes_max: usize) -> Option<Self> {
        Packed::delta(base, text, bytes_max).map(Self::new)
    }

    /// Stores `text` as a new base for similar objects.
    pub(crate) fn new_base(text: Bytes) -> Self {
        Self::new(Packed(Form::Base(Base::new(text))))
    }

    /// Returns the shared delta base, if any.
    pub(crate) fn base(&self) -> Option<&Arc<Base>> {
        match &self.text.0 {
            Form::Whole(_) => None,
            Form::Base(base) | Form::Delta { base, .. } => Some(base),
        }
    }

    /// Returns the memory in bytes that this object's JSON uses, excluding a delta base that belongs to
    /// another object.
    pub(crate) fn own_len(&self) -> usize {
        self.text.own_len()
    }

    fn new(text: Packed) -> Self {
        Self { text, derived: OnceLock::new() }
    }
}

impl<T: Into<Bytes>> From<T> for Json {
    fn from(text: T) -> Self {
        Self::new(Packed(Form::Whole(text.into())))
    }
}

impl Packed {
    /// The uncompressed length.
    #[expect(clippy::len_without_is_empty, reason = "an encoded object is never empty")]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Whole(bytes) => bytes.len(),
            Form::Base(base) => base.len(),
            Form::Delta { delta, .. } => delta::text_len(delta),
        }
    }

    /// Appends the uncompressed bytes that lie in `range`.
    pub fn append_to(&self, out: &mut Vec<u8>, range: Range<usize>) {
        match &self.0 {
            Form::Whole(bytes) => out.extend_from_slice(delta::clip(bytes, &range)),
            Form::Base(base) => out.extend_from_slice(delta::clip(&base.bytes, &range)),
            Form::Delta { base, delta } => delta::append(out, &base.bytes, delta, range),
        }
    }

    fn delta(base: &Arc<Base>, bytes: &[u8], bytes_max: usize) -> Option<Self> {
        let delta = delta::encode(&base.bytes, bytes, bytes_max)?;
        Some(Self(Form::Delta { base: Arc::clone(base), delta }))
    }

    fn own_len(&self) -> usize {
        match &self.0 {
            Form::Whole(_) | Form::Base(_) => self.len(),
            Form::Delta { delta, .. } => delta.len(),
        }
    }
}

impl Base {
    fn new(bytes: Bytes) -> Arc<Self> {
        Arc::new(Self { bytes, encodings: Default::default() })
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_encodings_are_compressed_within_a_family() {
        let text = |name: &str| format!("{name}{:?}", (0..300).collect::<Vec<_>>()).into_bytes();
        let first = Json::new_base(text("a").into());
        let second = Json::delta(first.base().unwrap(), &text("b"), 100).unwrap();
        for (json, encoded) in [(&first, text("first")), (&second, text("second"))] {
            assert!(json.encoding(CachedEncoding::Protobuf).is_none());
            assert!(json.cache_encoding(CachedEncoding::Protobuf, &encoded));
            let (cached, mut out) = (json.encoding(CachedEncoding::Protobuf).unwrap(), Vec::new());
            cached.append_to(&mut out, 0..cached.len());
            assert_eq!(out, encoded);
            assert!(cached.own_len() < 50);
            assert!(json.encoding(CachedEncoding::ProtobufMetadata).is_none());
        }
        assert!(!Json::from(text("secret")).cache_encoding(CachedEncoding::Protobuf, b"secret"));
    }
}
