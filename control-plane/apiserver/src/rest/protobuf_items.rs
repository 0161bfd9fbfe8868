//! The items of a protobuf list.
//!
//! The total length must be written before the first item, so encoding takes two passes. The first pass
//! encodes each object and caches the result alongside it, unless it is already cached. The second copies the
//! encoded items into frames as the client reads.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use api::protobuf::{
    EncodeError, Encoder, ItemWriter,
    wire::{Reader, Writer},
};
use bytes::Bytes;
use registry::{CachedEncoding, Encoded, Json, Packed};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::limits;

/// The protobuf field keys for an object's `metadata` and a list's `items`.
const METADATA_KEY: u64 = 0x0a;
const ITEMS_KEY: u8 = 0x12;
/// Maximum encoded size of two field keys and two lengths.
const HEADERS_BYTES: usize = 12;

/// One permit for each byte of a [`Source::Retained`]. Lists share it, because slow clients keep their items.
static RETAINED_BYTES: Semaphore = Semaphore::const_new(limits::LIST_RETAINED_BYTES_MAX);

/// The items that remain to be sent.
pub(super) struct Items {
    encoder: Encoder,
    encoding: CachedEncoding,
    items: VecDeque<(Arc<Encoded>, Source)>,
    bytes: usize,
}

/// Where an item's encoded bytes come from when it is copied into a frame.
enum Source {
    /// The cached encoding.
    Cached,
    /// The metadata field within the cached encoding of the whole object.
    Metadata(Range<usize>),
    /// The bytes that were encoded when the list's length was computed. They are held here because they
    /// cannot be cached with the object.
    Retained(Box<Retained>),
    /// The encoded bytes were discarded because lists reached their memory limit, so the item must be
    /// encoded again.
    Dropped,
}

struct Retained {
    item: Box<[u8]>,
    _permit: SemaphorePermit<'static>,
}

impl Items {
    /// Encodes and caches the items to compute the list's total length. `encoding` must match the output of
    /// `encoder`.
    pub(super) async fn encode(
        encoder: Encoder,
        encoding: CachedEncoding,
        objects: Vec<Arc<Encoded>>,
    ) -> Result<Self, EncodeError> {
        let mut writers = Writers { encoder: &encoder, recent: VecDeque::new() };
        let (mut items, mut scratch) = (VecDeque::with_capacity(objects.len()), Vec::new());
        let (mut bytes, mut unyielded_bytes) = (0, 0);
        for object in objects {
            let json = &object.json;
            let (source, length) = if let Some(cached) = json.encoding(encoding) {
                (Source::Cached, cached.len())
            } else if encoding == CachedEncoding::ProtobufMetadata
                && let Some(whole) = json.encoding(CachedEncoding::Protobuf)
                && let Some(range) = metadata_range(whole, &mut scratch)
            {
                let length = field_bytes(range.len());
                (Source::Metadata(range), length)
            } else {
                let item = writers.item(json)?;
                unyielded_bytes += json.len();
                let source = if json.cache_encoding(encoding, &item) {
                    Source::Cached
                } else if let Ok(length) = u32::try_from(item.len())
                    && let Ok(permit) = RETAINED_BYTES.try_acquire_many(length)
                {
                    Source::Retained(Box::new(Retained { item: item.as_slice().into(), _permit: permit }))
                } else {
                    Source::Dropped
                };
                (source, item.len())
            };
            bytes += length;
            items.push_back((object, source));
            if unyielded_bytes >= limits::LIST_FRAME_BYTES
                || items.len().is_multiple_of(limits::LIST_ITEMS_PER_YIELD)
            {
                unyielded_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        drop(writers);
        Ok(Self { encoder, encoding, items, bytes })
    }

    /// The total length of the remaining frames.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn next_frame(&mut self) -> Result<Option<Bytes>, EncodeError> {
        const CACHED: &str = "a cached encoding lives as long as its object";
        // Create new item writers for each frame, so that a slow client does not keep their caches in memory.
        let mut writers = Writers { encoder: &self.encoder, recent: VecDeque::new() };
        let mut frame = Vec::with_capacity(self.bytes.min(limits::LIST_FRAME_CAPACITY_BYTES));
        while frame.len() < limits::LIST_FRAME_BYTES
            && let Some((object, source)) = self.items.pop_front()
        {
            let json = &object.json;
            match source {
                Source::Cached => {
                    json.encoding(self.encoding).expect(CACHED).append_to(&mut frame, 0..usize::MAX)
                }
                Source::Metadata(range) => {
                    let mut header = Writer::default();
                    header.length_prefix((ITEMS_KEY >> 3).into(), range.len());
                    frame.extend_from_slice(&header.finish());
                    json.encoding(CachedEncoding::Protobuf).expect(CACHED).append_to(&mut frame, range);
                }
                Source::Retained(retained) => frame.extend_from_slice(&retained.item),
                Source::Dropped => frame.extend_from_slice(&writers.item(json)?),
            }
        }
        self.bytes -= frame.len();
        Ok((!frame.is_empty()).then(|| frame.into()))
    }
}

/// Locates the metadata in an encoded item, including its key and length, if it is the first field.
fn metadata_range(item: &Packed, scratch: &mut Vec<u8>) -> Option<Range<usize>> {
    scratch.clear();
    item.append_to(scratch, 0..HEADERS_BYTES);
    let mut headers = Reader::new(scratch.strip_prefix(&[ITEMS_KEY])?);
    let start = item.len().checked_sub(usize::try_from(headers.varint().ok()?).ok()?)?;
    let (key, length) = (headers.varint().ok()?, usize::try_from(headers.varint().ok()?).ok()?);
    (key == METADATA_KEY).then(|| start..start + field_bytes(length))
}

/// Returns the encoded size of a field with a one-byte key, a varint length and `length` bytes of content.
fn field_bytes(length: usize) -> usize {
    2 + length.max(1).ilog2() as usize / 7 + length
}

/// Holds one writer for each recently seen family of similar objects. A writer reuses the encoded values that
/// an item shares with the writer's previous item, so it is fastest when its items are similar.
struct Writers<'a> {
    encoder: &'a Encoder,
    /// The item writers, most recently used first.
    recent: VecDeque<(Option<usize>, ItemWriter<'a>)>,
}

impl Writers<'_> {
    fn item(&mut self, json: &Json) -> Result<Vec<u8>, EncodeError> {
        let family = json.family();
        let at = self.recent.iter().position(|(other, _)| *other == family);
        let reused = self.recent.remove(at.unwrap_or(limits::LIST_WRITERS_MAX - 1));
        let mut writer = reused.map_or_else(|| ItemWriter::new(self.encoder), |(_, writer)| writer);
        let mut item = Writer::with_capacity(json.len());
        writer.item(&mut item, &json.bytes())?;
        self.recent.push_front((family, writer));
        Ok(item.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn items_beyond_the_memory_bound_are_encoded_again() {
        let text =
            format!(r#"{{"metadata":{{"name":"{}"}}}}"#, "a".repeat(limits::LIST_RETAINED_BYTES_MAX / 8));
        let (encoder, mut expected) = (Encoder::partial("v1"), Writer::default());
        encoder.item(&mut expected, text.as_bytes()).unwrap();
        let (expected, object) = (expected.finish(), Arc::new(Encoded::unstored(text)));
        let mut items =
            Items::encode(encoder, CachedEncoding::ProtobufMetadata, vec![object.clone(); 8]).await.unwrap();
        let other = Items::encode(Encoder::partial("v1"), CachedEncoding::ProtobufMetadata, vec![object]);
        assert!(matches!(other.await.unwrap().items[0].1, Source::Dropped), "lists share the bound");
        assert!(matches!((&items.items[6].1, &items.items[7].1), (Source::Retained(_), Source::Dropped)));
        assert_eq!(items.bytes(), 8 * expected.len());
        for _ in 0..8 {
            assert!(items.next_frame().unwrap().unwrap() == expected);
        }
        assert_eq!(items.next_frame(), Ok(None));
    }
}
