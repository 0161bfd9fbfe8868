//! An index of the images in each node's `status.images`.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::api::core::v1::ContainerImage;

use crate::{cluster::Slot, limits::NODE_IMAGE_NAMES_MAX};

/// The size and locations of one image.
#[derive(Debug)]
pub struct Image {
    /// The most recently reported size.
    pub size_bytes: i64,
    /// The nodes that have the image.
    pub slots: Vec<Slot>,
}

/// The images of all nodes.
#[derive(Debug, Default)]
pub struct Images {
    by_name: HashMap<Arc<str>, Image>,
    /// Each node's sorted image names.
    by_slot: HashMap<Slot, Vec<Arc<str>>>,
}

impl Images {
    /// The image with this name, if any node has it.
    pub fn get(&self, name: &str) -> Option<&Image> {
        self.by_name.get(name)
    }

    /// Replaces a node's images. Pass an empty list for a deleted node.
    pub(crate) fn put(&mut self, slot: Slot, images: &[ContainerImage]) {
        let named = images.iter().flat_map(|image| {
            image.names.iter().flatten().map(move |name| (name.as_str(), image.size_bytes.unwrap_or(0)))
        });
        let now: HashMap<&str, i64> = named.take(NODE_IMAGE_NAMES_MAX).collect();
        let (mut kept, gone): (Vec<_>, Vec<_>) =
            self.by_slot.remove(&slot).into_iter().flatten().partition(|name| now.contains_key(&**name));
        for name in gone {
            let Some(image) = self.by_name.get_mut(&name) else { continue };
            image.slots.retain(|other| *other != slot);
            if image.slots.is_empty() {
                self.by_name.remove(&name);
            }
        }
        let mut added = Vec::new();
        for (name, size_bytes) in now {
            if kept.binary_search_by(|other| (**other).cmp(name)).is_ok() {
                continue;
            }
            // Reuse the stored image name, so that all nodes share one copy of the string.
            let name =
                self.by_name.get_key_value(name).map_or_else(|| name.into(), |(name, _)| Arc::clone(name));
            let image =
                self.by_name.entry(Arc::clone(&name)).or_insert(Image { size_bytes, slots: Vec::new() });
            image.size_bytes = size_bytes;
            image.slots.push(slot);
            added.push(name);
        }
        kept.append(&mut added);
        kept.sort();
        self.by_slot.insert(slot, kept);
    }
}
