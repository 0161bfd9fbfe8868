//! What code on a simulated host gets from its surroundings without being handed it: the time, and an account for its memory.
//!
//! All of it is kept for each thread, without allocation or destructor, so that an allocator may call it.

use std::cell::Cell;
use std::time::Duration;

/// What a correct wall clock shows when a simulation begins, in microseconds since 1970.
const EPOCH_US: u64 = 1_800_000_000_000_000;

thread_local! {
    static NOW_MS: Cell<Option<u64>> = const { Cell::new(None) };
    static WALL_US: Cell<Option<u64>> = const { Cell::new(None) };
    static ALLOCATED: Cell<i64> = const { Cell::new(0) };
}

/// The time since the simulation began; `None` on a thread that does not drive one.
pub fn monotonic() -> Option<Duration> {
    NOW_MS.get().map(Duration::from_millis)
}

/// The wall clock of the running host, since 1970; `None` on a thread outside of the simulation. Each reading takes a microsecond, so that a
/// loop that waits for a moment to pass ends.
pub fn wall() -> Option<Duration> {
    let now_us = WALL_US.get()?;
    WALL_US.set(Some(now_us + 1));
    Some(Duration::from_micros(now_us))
}

/// Notes that the running host has allocated memory, or has freed it.
#[inline]
pub fn allocated(bytes: i64) {
    ALLOCATED.set(ALLOCATED.get().wrapping_add(bytes));
}

/// Runs work, and returns how much more it allocated than it freed. The running host is not charged with that.
pub fn measured<T>(work: impl FnOnce() -> T) -> (T, i64) {
    let before = ALLOCATED.replace(0);
    let result = work();
    (result, ALLOCATED.replace(before))
}

pub(crate) fn set_time(now_ms: u64, ahead_ms: i64) {
    NOW_MS.set(Some(now_ms));
    WALL_US.set(Some((EPOCH_US + now_ms * 1000).saturating_add_signed(ahead_ms * 1000)));
}

/// For a thread that works for a host. Its monotonic clock stays real, for the kernel measures its timeouts by that.
pub(crate) fn set_wall(wall: Option<Duration>) {
    WALL_US.set(wall.and_then(|wall| wall.as_micros().try_into().ok()));
}

pub(crate) fn take_allocated() -> i64 {
    ALLOCATED.take()
}
