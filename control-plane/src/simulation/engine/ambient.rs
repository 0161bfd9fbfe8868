//! Ambient state of a simulated host: its clocks and memory accounting.
//!
//! All state is thread-local and needs no allocation or destructor, so that an allocator can call these
//! functions.

use std::cell::Cell;
use std::time::Duration;

/// Wall-clock time at the start of a simulation, in microseconds since the Unix epoch.
const EPOCH_US: u64 = 1_800_000_000_000_000;

thread_local! {
    static NOW_MS: Cell<Option<u64>> = const { Cell::new(None) };
    static WALL_US: Cell<Option<u64>> = const { Cell::new(None) };
    static ALLOCATED: Cell<i64> = const { Cell::new(0) };
}

/// Returns the time since the simulation started, or `None` if this thread is not running a simulation.
pub fn monotonic() -> Option<Duration> {
    NOW_MS.get().map(Duration::from_millis)
}

/// Returns the running host's time since the Unix epoch, or `None` on a thread outside the simulation. Each
/// call advances it by a microsecond, so that busy-wait loops terminate.
pub fn wall() -> Option<Duration> {
    let now_us = WALL_US.get()?;
    WALL_US.set(Some(now_us + 1));
    Some(Duration::from_micros(now_us))
}

/// Records an allocation by the running host, or a deallocation if `bytes` is negative.
#[inline]
pub fn allocated(bytes: i64) {
    ALLOCATED.set(ALLOCATED.get().wrapping_add(bytes));
}

/// Runs `work` and returns its net allocation in bytes, which is not charged to the running host.
pub fn measured<T>(work: impl FnOnce() -> T) -> (T, i64) {
    let before = ALLOCATED.replace(0);
    let result = work();
    (result, ALLOCATED.replace(before))
}

pub(crate) fn set_time(now_ms: u64, ahead_ms: i64) {
    NOW_MS.set(Some(now_ms));
    WALL_US.set(Some((EPOCH_US + now_ms * 1000).saturating_add_signed(ahead_ms * 1000)));
}

/// Sets the wall clock of a host's helper thread. Its monotonic clock stays real, because kernel timeouts
/// depend on it.
pub(crate) fn set_wall(wall: Option<Duration>) {
    WALL_US.set(wall.and_then(|wall| wall.as_micros().try_into().ok()));
}

pub(crate) fn take_allocated() -> i64 {
    ALLOCATED.take()
}
