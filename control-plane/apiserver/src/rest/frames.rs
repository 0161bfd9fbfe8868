//! Events of watches in the forms that are costly to make: each is made once for all who watch in that form.
//!
//! A thousand agents that watch in protobuf hear of a change at the same time. The first one encodes it; the others take the
//! bytes. What was made is kept only for a moment, in a queue of bounded length.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use registry::Encoded;

use super::negotiate::{Encoding, Shape};
use crate::{limits, tables::IncludeObject};

/// A form in which an event is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Look {
    pub(super) encoding: Encoding,
    pub(super) shape: Shape,
    pub(super) meta_version: &'static str,
    pub(super) include: IncludeObject,
    pub(super) with_columns: bool,
}

/// An object is known by its place in memory: it stays there as long as a frame of it is kept.
type Key = (usize, &'static str, Look);

struct Frame {
    object: Arc<Encoded>,
    bytes: OnceLock<Bytes>,
}

#[derive(Default)]
struct Recent {
    frames: HashMap<Key, Arc<Frame>>,
    order: VecDeque<Key>,
    object_bytes: usize,
}

/// The frames of the last changes.
#[derive(Default)]
pub struct Frames(Mutex<Recent>);

impl Frames {
    /// The event of `object` in a form; `make` is called when nobody has made it yet.
    pub(super) fn get(
        &self,
        object: &Arc<Encoded>,
        kind: &'static str,
        look: Look,
        make: impl FnOnce() -> Bytes,
    ) -> Bytes {
        let key = (Arc::as_ptr(object) as usize, kind, look);
        let frame = self.0.lock().frame(key, object);
        frame.bytes.get_or_init(make).clone()
    }
}

impl Recent {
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

    const LOOK: Look = Look {
        encoding: Encoding::Protobuf,
        shape: Shape::Object,
        meta_version: "v1",
        include: IncludeObject::Metadata,
        with_columns: false,
    };

    #[test]
    fn one_change_is_made_once_in_each_form() {
        let frames = Frames::default();
        let (pod, mut made) = (object("{}"), 0);
        for look in [LOOK, LOOK, Look { shape: Shape::Table, ..LOOK }] {
            frames.get(&pod, "ADDED", look, || {
                made += 1;
                Bytes::new()
            });
        }
        assert_eq!(made, 2);
    }

    #[test]
    fn the_past_is_forgotten() {
        let frames = Frames::default();
        let first = object("{}");
        frames.get(&first, "ADDED", LOOK, Bytes::new);
        for _ in 0..limits::WATCH_FRAMES_MAX {
            frames.get(&object("{}"), "ADDED", LOOK, Bytes::new);
        }
        assert_eq!(frames.0.lock().order.len(), limits::WATCH_FRAMES_MAX);
        assert_eq!(Arc::strong_count(&first), 1);
    }
}
