//! Files that reserve disk space and are deleted when the disk fills up (invariant D4).
//!
//! | reserve | held by | released | so that |
//! |---|---|---|---|
//! | `start-reserve` | servers and agents | at startup on a full disk | certificates, sockets and state files can be written, and the agent can evict |
//! | `disk-reserve` | servers | also while running | the store accepts writes, such as the deletion of the pod that filled the disk |

use std::{convert::Infallible, fs, io, path::Path, time::Duration};

use operations::files::free_bytes;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tracing::{debug, info, warn};

use crate::config::Role;

/// The name of the reserve file in the data directory.
const FILE: &str = "disk-reserve";
/// The store's default minimum free space. Below it, the store rejects writes.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// Size of the reserve. Releasing it on a full disk lets the store write 128 MiB.
const BYTES: u64 = FREE_BYTES_MIN + (128 << 20);
/// Minimum free space for allocating the reserve. With less, too little usable space would remain.
const TAKE_BYTES_MIN: u64 = 1 << 30;
/// If free space drops by more than this between two checks, the disk is still filling up, and a released
/// reserve would be consumed too.
const FILLING_BYTES: u64 = 1 << 20;
/// Interval between free space checks.
const CHECK: Duration = Duration::from_secs(2);

/// Subdirectory of the data directory that holds the disk space reserved for startup.
const START_DIR: &str = "start-reserve";
/// Number of files in the startup reserve. The reserve is split into many files so that it also reserves
/// inodes.
const START_FILES: u64 = 64;
/// Size of each file that reserves disk space for startup. Together they take 8 MiB.
const START_FILE_BYTES: u64 = 128 << 10;
/// The startup reserve is released when free bytes or free inodes fall below these minimums, and is allocated
/// when both reach twice the minimum.
const START_FREE_BYTES_MIN: u64 = 32 << 20;
const START_FREE_INODES_MIN: u64 = 256;

/// Whether to allocate or release the reserved disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Take,
    Release,
}

/// Decides whether to allocate or release the reserve, given the free bytes at the previous check and now.
fn plan(is_held: bool, before: u64, free: u64) -> Option<Step> {
    if is_held {
        (free < FREE_BYTES_MIN && before.saturating_sub(free) <= FILLING_BYTES).then_some(Step::Release)
    } else {
        (free >= TAKE_BYTES_MIN).then_some(Step::Take)
    }
}

/// Decides whether to allocate or release the startup reserve. `free_inodes` is `None` on file systems that
/// do not count inodes.
fn plan_start(free_bytes: u64, free_inodes: Option<u64>) -> Option<Step> {
    match (free_bytes / START_FREE_BYTES_MIN).min(free_inodes.unwrap_or(u64::MAX) / START_FREE_INODES_MIN) {
        0 => Some(Step::Release),
        1 => None,
        _ => Some(Step::Take),
    }
}

fn start_step(data_dir: &Path) -> Option<Step> {
    let disk = statvfs(data_dir).ok()?;
    plan_start(disk.f_bavail.saturating_mul(disk.f_frsize), (disk.f_files > 0).then_some(disk.f_favail))
}

/// Releases the reserves in a data directory if its disk is full. Call this before a server or an agent
/// starts.
pub fn release_if_full(data_dir: &Path) {
    if start_step(data_dir) == Some(Step::Release) && fs::remove_dir_all(data_dir.join(START_DIR)).is_ok() {
        warn!("the disk is full: starting with reserved space");
    }
    if let Ok(free) = free_bytes(data_dir)
        && plan(data_dir.join(FILE).exists(), free, free) == Some(Step::Release)
    {
        apply(data_dir, Step::Release);
    }
}

/// Keeps disk space reserved for the server or the agent, as free space allows, until `work` completes.
pub async fn hold_during<T>(data_dir: &Path, role: Role, work: impl Future<Output = T>) -> T {
    tokio::select! {
        done = work => done,
        never = maintain(data_dir, role) => match never {},
    }
}

async fn maintain(data_dir: &Path, role: Role) -> Infallible {
    let mut before = u64::MAX;
    loop {
        let data_dir = data_dir.to_owned();
        let check = move || {
            let free = free_bytes(&data_dir).ok()?;
            if role == Role::Server
                && let Some(step) = plan(data_dir.join(FILE).exists(), before, free)
            {
                apply(&data_dir, step);
            }
            if start_step(&data_dir) == Some(Step::Take)
                && let Err(error) = take_start(&data_dir.join(START_DIR))
            {
                debug!(%error, "cannot reserve disk space for the next start");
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
        Step::Take => match take(&path, BYTES) {
            Ok(()) => info!(bytes = BYTES, "reserved disk space"),
            // Not every file system supports preallocation.
            Err(error) => debug!(%error, "cannot reserve disk space"),
        },
        Step::Release => match fs::remove_file(path) {
            Ok(()) => {
                warn!(bytes = BYTES, "the disk is full: released the reserved space, free up disk space soon")
            }
            Err(error) => warn!(%error, "the disk is full, and the reserve could not be released"),
        },
    }
}

fn take_start(dir: &Path) -> io::Result<()> {
    let path = |number: u64| dir.join(number.to_string());
    if path(START_FILES).exists() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    (1..=START_FILES).try_for_each(|number| take(&path(number), START_FILE_BYTES))
}

/// Allocates a reserve file. It appears at `path` only after the allocation has succeeded.
fn take(path: &Path, bytes: u64) -> io::Result<()> {
    let writer = durable_file::Options::new().no_sync().create(path)?;
    fallocate(writer.file(), FallocateFlags::empty(), 0, bytes)?;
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
    fn the_reserve_covers_the_free_space_required_by_the_store() {
        assert_eq!(kontiki::store::Options::single("/data").free_bytes_min, FREE_BYTES_MIN);
    }

    #[test]
    fn the_start_reserve_covers_both_space_and_inodes() {
        for (free_mib, free_inodes, expected) in [
            (0, Some(9999), Some(Step::Release)),
            (9999, Some(0), Some(Step::Release)),
            (40, None, None),
            (9999, Some(300), None),
            (64, None, Some(Step::Take)),
        ] {
            assert_eq!(plan_start(free_mib << 20, free_inodes), expected, "{free_mib} {free_inodes:?}");
        }
    }
}
