//! Monitors free disk space. Puts are rejected before the disk fills up and accepted again when space is
//! available. For an in-memory member, its quota takes the place of the disk.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft::disk::{Disk as _, RealDisk};
use store_client::Error;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::super::{Handle, Maintenance, alarms};
use crate::data_dir::set_aside;
use crate::limits::{
    DISK_HEADROOM_BYTES, IN_MEMORY_NEAR_DIVISOR, SPACE_CHECK_INTERVAL, SPACE_CHECK_INTERVAL_NEAR,
    SPACE_NEAR_FACTOR,
};

/// The result of the last disk space check.
#[derive(Debug, Default)]
pub struct DiskSpace {
    is_full: AtomicBool,
    /// The disk is full, or will be soon.
    is_low_on_space: AtomicBool,
    /// Bytes that must be free for puts to be accepted.
    needed_bytes: AtomicU64,
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
    check_soon: Notify,
}

impl DiskSpace {
    /// Triggers an early check, after the log ran out of space for a command.
    pub fn check_soon(&self) {
        self.check_soon.notify_one();
    }

    /// Whether the disk is so full that puts are refused.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether the disk is full, or will be soon.
    pub fn is_low_on_space(&self) -> bool {
        self.is_low_on_space.load(Ordering::Relaxed)
    }

    /// The size of the disk; 0 if it was not checked.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    /// Returns how many more bytes can be written before puts are rejected, or `None` if the disk has not
    /// been checked.
    pub fn spare_bytes(&self) -> Option<u64> {
        let free_bytes = self.free_bytes.load(Ordering::Relaxed);
        (free_bytes > 0 || self.is_full())
            .then(|| free_bytes.saturating_sub(self.needed_bytes.load(Ordering::Relaxed)))
    }
}

impl Maintenance<'_> {
    /// Returns the database size at which puts are rejected. This corresponds to etcd's quota.
    pub(crate) fn quota_bytes(self) -> u64 {
        let DiskSpace { needed_bytes, free_bytes, .. } = &self.member.shared.disk_space;
        let spare = free_bytes.load(Ordering::Relaxed).saturating_sub(needed_bytes.load(Ordering::Relaxed));
        self.member.machine().engine().size_bytes() + spare
    }
}

impl Handle {
    /// Fails if `writes` is set and disk space is too low.
    pub(in crate::member) fn check_disk_space(&self, writes: bool) -> Result<(), Error> {
        let space = &self.shared.disk_space;
        // Memory fills too quickly to rely on the periodic check.
        if writes && free_memory_bytes(self).is_some_and(|free| free == 0 || space.is_full()) {
            let (id, quota) = (self.member_id(), self.options().in_memory_quota_bytes);
            return Err(Error::NoSpace(format!("{id} has reached its memory quota of {quota} bytes")));
        }
        if !writes || !self.maintenance().no_space() {
            return Ok(());
        }
        Err(Error::NoSpace(match space.is_full() {
            true => {
                let needed = space.needed_bytes.load(Ordering::Relaxed);
                format!("fewer than {needed} bytes or too few inodes are free for {}", self.member_id())
            }
            false => "an alarm was raised manually".to_owned(),
        }))
    }
}

/// Polls free disk space until the member stops. Polls more often when space is low.
pub async fn watch(member: Handle) -> Result<(), crate::Error> {
    let near = match member.options().in_memory {
        true => member.options().in_memory_quota_bytes / IN_MEMORY_NEAR_DIVISOR,
        false => member.options().free_bytes_min.saturating_mul(SPACE_NEAR_FACTOR),
    };
    loop {
        let looking = member.clone();
        let measure = move || {
            if let Some(free_bytes) = free_memory_bytes(&looking) {
                // Removing data from memory needs no spare space.
                return Ok((free_bytes, 1));
            }
            let directory = looking.options().data_dir.as_path();
            let (disk, free_bytes) = (rustix::fs::statvfs(directory)?, RealDisk.free_bytes(directory)?);
            let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
            looking.shared.disk_space.total_bytes.store(total_bytes, Ordering::Relaxed);
            Ok::<_, std::io::Error>((free_bytes, needed_bytes(&looking)))
        };
        let mut is_near = false;
        if let Ok(Ok((free_bytes, needed_bytes))) = member.machine().work().run(measure).await {
            let is_low_on_space = free_bytes < needed_bytes.saturating_add(near);
            handle_free_space(&member, free_bytes, needed_bytes, is_low_on_space).await;
            is_near = is_low_on_space && free_bytes >= needed_bytes;
        }
        sleep(SPACE_CHECK_INTERVAL_NEAR).await;
        if !is_near {
            tokio::select! {
                () = sleep(SPACE_CHECK_INTERVAL) => {}
                () = member.shared.disk_space.check_soon.notified() => {}
            }
        }
    }
}

/// Returns the unused part of an in-memory member's quota.
fn free_memory_bytes(member: &Handle) -> Option<u64> {
    let options = member.options();
    options
        .in_memory
        .then(|| options.in_memory_quota_bytes.saturating_sub(member.machine().engine().size_bytes()))
}

/// Returns the free space required to accept puts: the configured minimum or the space that the engine needs
/// to reclaim compacted revisions, whichever is larger. With less free space, the engine could not delete old
/// revisions, and the disk would stay full. Blocks.
fn needed_bytes(member: &Handle) -> u64 {
    match member.options().free_bytes_min {
        0 => 0,
        min => min.max(member.machine().engine().compaction_space_bytes() + DISK_HEADROOM_BYTES),
    }
}

async fn handle_free_space(member: &Handle, free_bytes: u64, needed_bytes: u64, is_low_on_space: bool) {
    let is_full = free_bytes < needed_bytes;
    let (machine, space) = (member.machine(), &member.shared.disk_space);
    let was_scarce = space.is_low_on_space.swap(is_low_on_space, Ordering::Relaxed);
    if is_low_on_space && !was_scarce {
        // Wake the garbage collector, which now frees space by removing compacted revisions even within the
        // history window.
        machine.gc().notify();
        let directory = member.options().data_dir.clone();
        if let Ok(Err(error)) = machine.work().run(move || set_aside::delete(&directory)).await {
            tracing::warn!(%error, "failed to delete the set-aside data of a damaged member");
        }
    }
    space.needed_bytes.store(needed_bytes, Ordering::Relaxed);
    space.free_bytes.store(free_bytes, Ordering::Relaxed);
    let was_full = space.is_full.swap(is_full, Ordering::Relaxed);
    match (was_full, is_full) {
        (false, true) if member.options().in_memory => {
            tracing::error!("the memory quota is reached: writes are refused");
        }
        (false, true) => {
            tracing::error!(free_bytes, needed = needed_bytes, "the disk is nearly full: writes are refused");
        }
        (true, false) => tracing::info!(free_bytes, "disk space recovered: writes are accepted"),
        (false, false) | (true, true) => {}
    }
    if was_full || is_full {
        member.raft().set_low_disk_space(is_full);
    }
    alarms::report_space(member, is_full).await;
    if is_full {
        alarms::hand_over_leadership(member).await;
    }
}
