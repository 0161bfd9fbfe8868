//! Monitors free disk space. Puts are rejected before the disk fills up and accepted again when space is
//! available. The memory engine's quota counts as a second disk, and the one with less room decides.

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
    /// The memory engine has reached its quota.
    is_out_of_memory: AtomicBool,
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

    /// Whether puts are refused because the memory engine has reached its quota.
    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.load(Ordering::Relaxed)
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
    /// Fails if disk space is too low.
    pub(in crate::member) fn check_disk_space(&self) -> Result<(), Error> {
        let space = &self.shared.disk_space;
        // Memory fills too quickly to rely on the periodic check.
        if free_memory_bytes(self).is_some_and(|free| free == 0 || space.is_out_of_memory()) {
            let (id, quota) = (self.member_id(), self.options().in_memory_quota_bytes);
            return Err(Error::NoSpace(format!("{id} has reached its memory quota of {quota} bytes")));
        }
        if !self.maintenance().no_space() {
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

/// A measurement of the disk or of the memory quota.
#[derive(Clone, Copy)]
struct Space {
    free_bytes: u64,
    /// Bytes that must be free for puts to be accepted.
    needed_bytes: u64,
    /// The size of the disk, or 0 for the memory quota, which is not shared with other programs.
    total_bytes: u64,
    /// The margin above `needed_bytes` within which space counts as low.
    near_bytes: u64,
}

impl Space {
    fn is_full(&self) -> bool {
        self.free_bytes < self.needed_bytes
    }

    fn is_low(&self) -> bool {
        self.free_bytes < self.needed_bytes.saturating_add(self.near_bytes)
    }
}

/// Polls free disk space until the member stops. Polls more often when space is low.
pub async fn watch(member: Handle) -> Result<(), crate::Error> {
    let mut was_log_full = false;
    loop {
        let looking = member.clone();
        let disk = member.machine().work().run(move || measure_disk(&looking)).await.ok().flatten();
        let memory = measure_memory(&member);
        let spaces = || disk.into_iter().chain(memory);
        let mut is_near = false;
        if let Some(space) = spaces().min_by_key(|it| i128::from(it.free_bytes) - i128::from(it.needed_bytes))
        {
            let is_low_on_space = spaces().any(|it| it.is_low());
            let is_out_of_memory = memory.is_some_and(|it| it.is_full());
            member.shared.disk_space.is_out_of_memory.store(is_out_of_memory, Ordering::Relaxed);
            // A shorter log frees memory only if the member has no disk.
            let is_log_full = disk.or(memory).is_some_and(|it| it.is_full());
            if std::mem::replace(&mut was_log_full, is_log_full) || is_log_full {
                member.raft().set_low_disk_space(is_log_full);
            }
            handle_free_space(&member, space, is_low_on_space).await;
            is_near = is_low_on_space && !space.is_full();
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

/// Returns `None` if the member has no disk, or if it cannot be measured. Blocks.
fn measure_disk(member: &Handle) -> Option<Space> {
    let options = Some(member.options()).filter(|options| !options.in_memory)?;
    let disk = rustix::fs::statvfs(&options.data_dir).ok()?;
    Some(Space {
        free_bytes: RealDisk.free_bytes(&options.data_dir).ok()?,
        needed_bytes: needed_bytes(member),
        total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        near_bytes: options.free_bytes_min.saturating_mul(SPACE_NEAR_FACTOR),
    })
}

fn measure_memory(member: &Handle) -> Option<Space> {
    let near_bytes = member.options().in_memory_quota_bytes / IN_MEMORY_NEAR_DIVISOR;
    // Removing data from memory needs no spare space.
    Some(Space { free_bytes: free_memory_bytes(member)?, needed_bytes: 1, total_bytes: 0, near_bytes })
}

/// Returns the unused part of the memory engine's quota.
fn free_memory_bytes(member: &Handle) -> Option<u64> {
    let options = member.options();
    options
        .has_memory_engine()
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

async fn handle_free_space(member: &Handle, measured: Space, is_low_on_space: bool) {
    let (Space { free_bytes, needed_bytes, total_bytes, .. }, is_full) = (measured, measured.is_full());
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
    space.total_bytes.store(total_bytes, Ordering::Relaxed);
    let was_full = space.is_full.swap(is_full, Ordering::Relaxed);
    match (was_full, is_full) {
        (false, true) if space.is_out_of_memory() => {
            tracing::error!("the memory quota is reached: writes are refused");
        }
        (false, true) => {
            tracing::error!(free_bytes, needed = needed_bytes, "the disk is nearly full: writes are refused");
        }
        (true, false) => tracing::info!(free_bytes, "disk space recovered: writes are accepted"),
        (false, false) | (true, true) => {}
    }
    alarms::report_space(member, is_full).await;
    if is_full {
        alarms::hand_over_leadership(member).await;
    }
}
