//! Image garbage collection.
//!
//! When the image filesystem fills up, unused images are removed, least recently used first.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    cri::{self, Selector, labels, v1},
    limits,
    shared::Shared,
    sys::{clock::after, facts},
};

/// Tracks when each image was first seen and last used. Performs no I/O.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    seen: BTreeMap<String, (Timestamp, Timestamp)>,
}

impl Ledger {
    /// Records which images are present and which are in use.
    pub fn note(&mut self, present: &[v1::Image], used: &BTreeSet<String>, now: Timestamp) {
        self.seen.retain(|id, _| present.iter().any(|image| image.id == *id));
        for image in present {
            let entry = self.seen.entry(image.id.clone()).or_insert((now, now));
            if is_used(image, used) {
                entry.1 = now;
            }
        }
    }

    /// Selects unused images above the minimum age to free `bytes`, least recently used first.
    pub fn choose(&self, present: &[v1::Image], bytes: u64, now: Timestamp) -> Vec<String> {
        let mut free: Vec<(Timestamp, &v1::Image)> = Vec::new();
        for image in present.iter().filter(|image| !image.pinned) {
            let Some((first, used)) = self.seen.get(&image.id) else { continue };
            if *used < now && after(*first, limits::IMAGE_AGE_MIN) <= now {
                free.push((*used, image));
            }
        }
        free.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.id.cmp(&b.1.id)));
        let mut freed = 0u64;
        let mut chosen = Vec::new();
        for (_, image) in free {
            if freed >= bytes {
                break;
            }
            freed = freed.saturating_add(image.size);
            chosen.push(image.id.clone());
        }
        chosen
    }
}

/// Periodically garbage collects unused images until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let work = async {
        let (mut ledger, clock) = (Ledger::default(), shared.clock.monotonic());
        loop {
            tokio::time::sleep(limits::IMAGE_GC).await;
            if let Err(e) = collect(&shared, &mut ledger, clock.now()).await {
                warn!(error = %e, "image garbage collection failed");
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

async fn collect(shared: &Shared, ledger: &mut Ledger, now: Timestamp) -> cri::Result<()> {
    let version = shared.pull_records.version();
    let present = shared.runtime.list_images().await?;
    shared.pull_records.prune(version, &present).await;
    let used = in_use(shared).await?;
    ledger.note(&present, &used, now);
    for id in ledger.choose(&present, excess(shared).await?, now) {
        info!(image = id, "removing an unused image to free disk space");
        shared.runtime.remove_image(&id).await?;
    }
    Ok(())
}

/// Removes all unused images to relieve disk pressure. Returns the number removed.
pub async fn remove_unused(shared: &Shared) -> usize {
    let (Ok(present), Ok(used)) = (shared.runtime.list_images().await, in_use(shared).await) else {
        return 0;
    };
    let mut removed = 0;
    for image in present.iter().filter(|image| !image.pinned && !is_used(image, &used)) {
        info!(image = image.id, "removing an unused image because of disk pressure");
        match shared.runtime.remove_image(&image.id).await {
            Ok(()) => removed += 1,
            Err(e) => warn!(image = image.id, error = %e, "an image could not be removed"),
        }
    }
    removed
}

/// Returns the names and IDs of the images used by containers.
async fn in_use(shared: &Shared) -> cri::Result<BTreeSet<String>> {
    let containers = shared.runtime.list_containers(Selector::new()).await?;
    let names = |c: v1::Container| {
        let volumes = c.annotations.get(labels::VOLUME_IMAGES).map_or("", String::as_str);
        let volumes: Vec<String> = volumes.split(',').map(str::to_owned).collect();
        [vec![c.image_ref, c.image_id, c.image.map(|i| i.image).unwrap_or_default()], volumes].concat()
    };
    Ok(containers.into_iter().flat_map(names).collect())
}

fn is_used(image: &v1::Image, used: &BTreeSet<String>) -> bool {
    let in_use = |name: &String| used.contains(name);
    in_use(&image.id) || image.repo_tags.iter().any(in_use) || image.repo_digests.iter().any(in_use)
}

/// Returns the bytes to free on the image filesystem, or 0 if usage is below the high threshold.
async fn excess(shared: &Shared) -> cri::Result<u64> {
    let info = shared.runtime.image_fs().await?;
    let mountpoint = info.image_filesystems.into_iter().find_map(|fs| fs.fs_id).map(|id| id.mountpoint);
    let path = mountpoint.filter(|p| !p.is_empty());
    let root = shared.options.root_dir.clone();
    let path = path.map_or(root, |p| Path::new(&p).to_owned());
    let Some((total, available)) = facts::disk(&path) else { return Ok(0) };
    let used = total.saturating_sub(available);
    if total == 0 || used.saturating_mul(100) / total < limits::IMAGE_DISK_PERCENT_HIGH {
        return Ok(0);
    }
    Ok(used.saturating_sub(total / 100 * limits::IMAGE_DISK_PERCENT_LOW))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use super::{Ledger, Timestamp, after, v1};

    #[test]
    fn unused_images_are_removed_in_lru_order() {
        let image = |id: &str| v1::Image { id: id.into(), size: 10, ..v1::Image::default() };
        let present = [image("a"), image("b"), image("c"), v1::Image { pinned: true, ..image("d") }];
        let at = |minutes: u64| after(Timestamp::UNIX_EPOCH, Duration::from_secs(minutes * 60));
        let used = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<BTreeSet<_>>();
        let mut ledger = Ledger::default();
        ledger.note(&present, &used(&["a", "b"]), at(0));
        ledger.note(&present, &used(&["b"]), at(5));
        ledger.note(&present, &used(&["b"]), at(10));
        assert_eq!(ledger.choose(&present, 15, at(10)), ["a", "c"]);
        assert_eq!(ledger.choose(&present, 1, at(10)), ["a"]);
        assert!(ledger.choose(&present, 0, at(10)).is_empty());
    }
}
