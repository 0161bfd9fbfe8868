//! Image garbage collection.
//!
//! Unused images are removed when the image filesystem fills up, least recently used first, and optionally
//! when they have been unused for too long.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use client::{error::chain, events::EventType};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    ImageGc,
    cri::{self, Selector, labels, v1},
    limits, measurements,
    shared::Shared,
    sys::facts,
};

/// Tracks when each image was last used and first seen. Performs no I/O.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    seen: BTreeMap<String, (Option<Instant>, Instant)>,
}

/// Why a collection did not reach its goal.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Runtime(#[from] cri::Error),
    #[error("invalid capacity 0 on image filesystem")]
    NoCapacity,
    #[error(
        "Insufficient free disk space on the node's image filesystem. Removing unused images freed {freed} of \
         {wanted} bytes. Check the space used by logs, volumes and the images of running containers."
    )]
    Insufficient { freed: u64, wanted: u64 },
}

/// An image that is not pinned and that no container uses.
#[derive(Debug)]
struct Unused {
    id: String,
    bytes: u64,
    /// The time since the image was first seen.
    age: Duration,
    /// The time since the image was last used, or else first seen.
    idle: Duration,
}

/// The result of removing several images.
#[derive(Default)]
struct Removal {
    count: usize,
    bytes: u64,
    error: Option<cri::Error>,
}

impl Ledger {
    /// Records which images are present and which are in use. Returns the others in the order of their
    /// removal: first those that were never used, then the least recently used.
    fn note(&mut self, present: &[v1::Image], used: &BTreeSet<String>, now: Instant) -> Vec<Unused> {
        self.seen.retain(|id, _| present.iter().any(|image| image.id == *id));
        let mut unused = Vec::new();
        for image in present {
            let (last, first) = self.seen.entry(image.id.clone()).or_insert((None, now));
            if is_used(image, used) {
                *last = Some(now);
            } else if !image.pinned {
                let (age, idle) = (now - *first, now - last.unwrap_or(*first));
                unused.push(Unused { id: image.id.clone(), bytes: image.size, age, idle });
            }
        }
        unused.sort_by_key(|image| self.seen.get(&image.id).copied());
        unused
    }
}

/// Periodically garbage collects unused images until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let work = async {
        let mut has_failed = false;
        loop {
            let outcome = Box::pin(collect(&shared, &shared.options.image_gc)).await;
            if let Err(error) = &outcome {
                let message = chain(error);
                warn!(error = message, "image garbage collection failed");
                let reason = match error {
                    Error::Runtime(_) => None,
                    Error::NoCapacity => Some("InvalidDiskCapacity"),
                    Error::Insufficient { .. } => Some("FreeDiskSpaceFailed"),
                };
                for reason in reason.into_iter().chain(has_failed.then_some("ImageGCFailed")) {
                    shared.node_event(EventType::Warning, reason, message.clone());
                }
            }
            has_failed = outcome.is_err();
            tokio::time::sleep(limits::IMAGE_GC).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Runs one collection.
pub(crate) async fn collect(shared: &Shared, options: &ImageGc) -> Result<(), Error> {
    let unused = unused(shared).await?;
    if options.high_percent == 100 && options.age_max.is_none() {
        return Ok(());
    }
    let (expired, mut others): (Vec<_>, Vec<_>) =
        unused.into_iter().partition(|image| options.age_max.is_some_and(|max| image.idle > max));
    let for_age = remove(shared, &expired, u64::MAX, "age").await;
    let (total, available) = facts::disk(&mountpoint(shared).await?).unwrap_or_default();
    let wanted = excess(options, total, available).ok_or(Error::NoCapacity)?;
    others.retain(|image| image.age >= options.age_min.unwrap_or(limits::IMAGE_AGE_MIN));
    let for_space = remove(shared, &others, wanted, "space").await;
    match for_age.error.or(for_space.error) {
        Some(error) => Err(error.into()),
        None if for_space.bytes < wanted => Err(Error::Insufficient { freed: for_space.bytes, wanted }),
        None => Ok(()),
    }
}

/// Removes unused images to relieve disk pressure. Returns the number removed. New images are exempt only if
/// a minimum age is configured, because the alternative is to evict a pod.
pub async fn remove_unused(shared: &Shared) -> usize {
    let mut images = unused(shared).await.unwrap_or_default();
    images.retain(|image| image.age >= shared.options.image_gc.age_min.unwrap_or_default());
    remove(shared, &images, u64::MAX, "space").await.count
}

/// Removes images in order until `wanted` bytes are freed. An image that cannot be removed is skipped.
async fn remove(shared: &Shared, images: &[Unused], wanted: u64, reason: &'static str) -> Removal {
    let mut removal = Removal::default();
    for image in images {
        if removal.bytes >= wanted {
            break;
        }
        info!(image = image.id, reason, "removing an unused image");
        if let Err(error) = shared.runtime.remove_image(&image.id).await {
            warn!(image = image.id, %error, "an image could not be removed");
            removal.error = Some(error);
            continue;
        }
        shared.measurements.count(&measurements::IMAGES_COLLECTED, &[reason], 1);
        removal.count += 1;
        removal.bytes = removal.bytes.saturating_add(image.bytes);
    }
    removal
}

/// Updates the ledger and the pull records from the runtime, and returns the unused images.
async fn unused(shared: &Shared) -> cri::Result<Vec<Unused>> {
    let version = shared.pull_records.version();
    let present = shared.runtime.list_images().await?;
    shared.pull_records.prune(version, &present).await;
    let used = in_use(shared).await?;
    Ok(shared.image_ledger.lock().note(&present, &used, Instant::now()))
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

/// Returns a path on the image filesystem.
async fn mountpoint(shared: &Shared) -> cri::Result<PathBuf> {
    let info = shared.runtime.image_fs().await?;
    let path = info.image_filesystems.into_iter().find_map(|fs| fs.fs_id).map(|id| id.mountpoint);
    Ok(path.filter(|path| !path.is_empty()).map_or_else(|| shared.options.root_dir.clone(), PathBuf::from))
}

/// Returns the bytes to free, which are 0 below the high threshold, or `None` if the capacity is unknown. As
/// in the kubelet, the usage is rounded up.
fn excess(options: &ImageGc, total: u64, available: u64) -> Option<u64> {
    let free_percent = available.saturating_mul(100).checked_div(total)?;
    let goal = total.saturating_mul(100_u8.saturating_sub(options.low_percent).into()) / 100;
    let is_full = free_percent <= u64::from(100_u8.saturating_sub(options.high_percent));
    Some(if is_full { goal.saturating_sub(available) } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn images_that_were_never_used_precede_the_least_recently_used() {
        let image = |id: &str| v1::Image { id: id.into(), size: 10, ..v1::Image::default() };
        let present =
            [image("a"), image("b"), image("c"), v1::Image { pinned: true, ..image("d") }, image("e")];
        let (start, mut ledger) = (Instant::now(), Ledger::default());
        let mut note = |count: usize, used: &[&str], minutes: u64| {
            let used = used.iter().map(|id| (*id).to_owned()).collect();
            let unused = ledger.note(&present[..count], &used, start + Duration::from_secs(minutes * 60));
            unused
                .iter()
                .map(|image| format!("{}{}", image.id, image.idle.as_secs() / 60))
                .collect::<Vec<_>>()
        };
        assert!(note(4, &["a", "b", "c"], 0).is_empty());
        assert_eq!(note(4, &["a", "b"], 5), ["c5"]);
        assert_eq!(note(5, &["b"], 10), ["e0", "c10", "a5"]);
    }

    #[test]
    fn usage_is_rounded_up_and_reduced_to_the_low_threshold() {
        for (total, available, expected) in [(1_000, 160, Some(0)), (1_000, 159, Some(41)), (0, 0, None)] {
            assert_eq!(excess(&ImageGc::default(), total, available), expected, "{available}");
        }
    }
}
