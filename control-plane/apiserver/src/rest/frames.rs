//! A cache of encoded watch events, shared by all watchers that use the same expensive representation.
//!
//! When a thousand clients watch in protobuf, they all receive the same change at once. The first watch
//! encodes the event, and the others reuse the bytes. Entries are short-lived and evicted in FIFO order.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use registry::Encoded;

use super::negotiate::{Encoding, Shape};
use crate::{limits, tables::IncludeObject};

/// The representation of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FrameFormat {
    pub(super) encoding: Encoding,
    pub(super) shape: Shape,
    pub(super) meta_version: &'static str,
    pub(super) include: IncludeObject,
    pub(super) with_columns: bool,
}

/// A cache key that identifies an object by its memory address. The address cannot be reused while the cached
/// frame holds a reference to the object.
type Key = (usize, &'static str, FrameFormat);

struct Frame {
    object: Arc<Encoded>,
    bytes: OnceLock<Bytes>,
}

#[derive(Default)]
struct FrameCache {
    frames: HashMap<Key, Arc<Frame>>,
    order: VecDeque<Key>,
    object_bytes: usize,
}

/// The encoded frames of recent watch events.
#[derive(Default)]
pub struct Frames(Mutex<FrameCache>);

impl Frames {
    /// Returns the encoded event for `object`, calling `build` on a cache miss.
    pub(super) fn get(
        &self,
        object: &Arc<Encoded>,
        kind: &'static str,
        frame_format: FrameFormat,
        build: impl FnOnce() -> Bytes,
    ) -> Bytes {
        let key = (Arc::as_ptr(object) as usize, kind, frame_format);
        let frame = self.0.lock().frame(key, object);
        frame.bytes.get_or_init(build).clone()
    }
}

impl FrameCache {
    fn frame(&mut self, key: Key, object: &Arc<Encoded>) -> Arc<Frame> {
        if let Some(frame) = self.frames.get(&key) {
            return Arc::clone(frame);
        }
        let frame = Arc::new(Frame { object: Arc::clone(object), bytes: OnceLock::new() });
        self.frames.insert(key, Arc::clone(&frame));
        self.order.push_back(key);
        self.object_bytes += object.json.len();
        while self.order.len() > limits::WATCH_FRAMES_MAX
            || (self.object_bytes > limits::WATCH_FRAMES_BYTES_MAX && self.order.len() > 1)
        {
            let Some(oldest) = self.order.pop_front().and_then(|key| self.frames.remove(&key)) else { break };
            self.object_bytes -= oldest.object.json.len();
        }
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(json: &'static str) -> Arc<Encoded> {
        Arc::new(Encoded { revision: 1, ..Encoded::unstored(json) })
    }

    const FORMAT: FrameFormat = FrameFormat {
        encoding: Encoding::Protobuf,
        shape: Shape::Object,
        meta_version: "v1",
        include: IncludeObject::Metadata,
        with_columns: false,
    };

    #[test]
    fn an_event_is_encoded_once_per_format() {
        let frames = Frames::default();
        let (pod, mut created) = (object("{}"), 0);
        for frame_format in [FORMAT, FORMAT, FrameFormat { shape: Shape::Table, ..FORMAT }] {
            frames.get(&pod, "ADDED", frame_format, || {
                created += 1;
                Bytes::new()
            });
        }
        assert_eq!(created, 2);
    }

    #[test]
    fn old_frames_are_evicted() {
        let frames = Frames::default();
        let first = object("{}");
        frames.get(&first, "ADDED", FORMAT, Bytes::new);
        for _ in 0..limits::WATCH_FRAMES_MAX {
            frames.get(&object("{}"), "ADDED", FORMAT, Bytes::new);
        }
        assert_eq!(frames.0.lock().order.len(), limits::WATCH_FRAMES_MAX);
        assert_eq!(Arc::strong_count(&first), 1);
    }
}
