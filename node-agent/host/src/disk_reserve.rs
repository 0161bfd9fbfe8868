//! A file that holds space on a server's disk, and is deleted when something else has filled the disk.
//!
//! The store refuses writes on a full disk, and to delete a pod or a namespace is a write. With the reserve the API goes on for long enough
//! to remove the cause, and a server can start.

use std::{convert::Infallible, fs, io, path::Path, time::Duration};

use operations::files::free_bytes;
use rustix::fs::{FallocateFlags, fallocate};
use tracing::{debug, info, warn};

/// The file, in the data directory.
const FILE: &str = "disk-reserve";
/// With fewer free bytes the store refuses writes, by default.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Size of the reserve: on a disk that was full, the store has 128 MiB to write.
const BYTES: u64 = FREE_BYTES_MIN + (128 << 20);
/// With fewer free bytes no reserve is taken: the rest would be too little to work with.
const TAKE_BYTES_MIN: u64 = 1 << 30;
/// A disk that loses more than this many bytes between two checks is still being filled, and the reserve would go the same way.
const FILLING_BYTES: u64 = 1 << 20;
/// Time between two checks.
const CHECK: Duration = Duration::from_secs(2);

/// What to do with the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Take,
    Release,
}

/// Decides by the free bytes at the last check and now.
fn plan(is_held: bool, before: u64, free: u64) -> Option<Step> {
    if is_held {
        (free < FREE_BYTES_MIN && before.saturating_sub(free) <= FILLING_BYTES).then_some(Step::Release)
    } else {
        (free >= TAKE_BYTES_MIN).then_some(Step::Take)
    }
}

/// Releases the reserve of a server if its disk is full. For before it starts, which takes space.
pub fn release_if_full(data_dir: &Path) {
    if let Ok(free) = free_bytes(data_dir)
        && plan(data_dir.join(FILE).exists(), free, free) == Some(Step::Release)
    {
        apply(data_dir, Step::Release);
    }
}

/// Holds the reserve while there is room for it, until `work` ends.
pub async fn hold_during<T>(data_dir: &Path, work: impl Future<Output = T>) -> T {
    tokio::select! {
        done = work => done,
        never = keep(data_dir) => match never {},
    }
}

async fn keep(data_dir: &Path) -> Infallible {
    let mut before = u64::MAX;
    loop {
        let data_dir = data_dir.to_owned();
        let check = move || {
            let free = free_bytes(&data_dir).ok()?;
            if let Some(step) = plan(data_dir.join(FILE).exists(), before, free) {
                apply(&data_dir, step);
            }
            Some(free)
        };
        before = tokio::task::spawn_blocking(check).await.ok().flatten().unwrap_or(u64::MAX);
        tokio::time::sleep(CHECK).await;
    }
}

fn apply(data_dir: &Path, step: Step) {
    let path = data_dir.join(FILE);
    match step {
        Step::Take => match take(&path) {
            Ok(()) => info!(bytes = BYTES, "disk space is held in reserve"),
            // Not every file system can allocate ahead.
            Err(error) => debug!(%error, "no disk space could be held in reserve"),
        },
        Step::Release => match fs::remove_file(path) {
            Ok(()) => warn!(bytes = BYTES, "the disk is full: the reserve is in use, make space soon"),
            Err(error) => warn!(%error, "the disk is full, and the reserve could not be released"),
        },
    }
}

/// The file gets its name when it has its space.
fn take(path: &Path) -> io::Result<()> {
    let writer = durable_file::Options::new().no_sync().create(path)?;
    fallocate(writer.file(), FallocateFlags::empty(), 0, BYTES)?;
    writer.commit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_released_once_the_disk_has_stopped_filling() {
        for (is_held, before_mib, free_mib, expected) in [
            (false, 1024, 1024, Some(Step::Take)),
            (true, 640, 640, None),
            (true, 200, 100, None),
            (true, 0, 0, Some(Step::Release)),
            (false, 0, 384, None),
            (false, 255, 639, None),
        ] {
            assert_eq!(plan(is_held, before_mib << 20, free_mib << 20), expected, "{before_mib} {free_mib}");
        }
    }

    #[test]
    fn the_reserve_covers_what_the_store_wants_free() {
        assert_eq!(kontiki::store::Options::single("/data").free_bytes_min, FREE_BYTES_MIN);
    }
}
