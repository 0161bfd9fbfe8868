//! Replacements for the C library's clocks and randomness. Only a binary that invokes
//! [`install!`](crate::simulation::install) uses them.

#![expect(unsafe_code, reason = "replaces functions of the C library, and forks")]

use std::ffi::c_void;
use std::sync::atomic::{AtomicU64, Ordering};

use nix::libc;
use nix::unistd::ForkResult;

use super::ambient;

/// Lets simulations control time and randomness in this binary. Invoke this macro once in each test binary
/// that runs a simulation.
///
/// The macro defines the C functions `clock_gettime` and `getrandom`. Outside a simulation, they forward to
/// the kernel, so other tests are unaffected.
#[doc(hidden)]
#[macro_export]
macro_rules! __install_simulation {
    () => {
        const _: () = {
            #[unsafe(no_mangle)]
            unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
                // SAFETY: This wrapper has the same safety requirements as the `getrandom` replacement that
                // it calls.
                unsafe { $crate::simulation::engine::system::getrandom(buffer, length, flags) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn clock_gettime(clock: i32, into: *mut ::std::ffi::c_void) -> i32 {
                // SAFETY: This wrapper has the same safety requirements as the `clock_gettime` replacement
                // that it calls.
                unsafe { $crate::simulation::engine::system::clock_gettime(clock, into) }
            }
        };
    };
}

/// SplitMix64 state, or zero to use the kernel's randomness.
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// Derives all subsequent randomness from `seed`: `HashMap` order, UIDs, jitter and `select!` choices.
/// Existing thread-local random state is unaffected, so make the first call before starting the simulation
/// thread.
pub fn seed(seed: u64) {
    RANDOM.store(mix(seed) | 1, Ordering::SeqCst);
}

/// Forks this process. Only the simulation thread is active, and no other thread holds a lock.
pub(super) fn fork() -> nix::Result<ForkResult> {
    // SAFETY: The other threads are only waiting for this one, and the allocators register fork handlers.
    unsafe { nix::unistd::fork() }
}

/// Exits a forked process without running its parent's exit handlers.
pub(super) fn exit() -> ! {
    // SAFETY: `_exit` takes no pointers and does not return.
    unsafe { libc::_exit(0) }
}

fn mix(state: u64) -> u64 {
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

/// Implements getrandom(2).
///
/// # Safety
///
/// `buffer` must be valid for writing `length` bytes.
pub unsafe fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    if RANDOM.load(Ordering::SeqCst) == 0 || length == 0 {
        // SAFETY: the caller guarantees that the arguments are valid.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        let byte = mix(RANDOM.fetch_add(0x9e37_79b9_7f4a_7c16, Ordering::SeqCst)) as u8;
        // SAFETY: the caller guarantees that `buffer` is valid for `length` bytes.
        unsafe { buffer.add(at).write(byte) };
    }
    length as isize
}

/// Implements clock_gettime(2).
///
/// # Safety
///
/// `into` must be valid for writing a `timespec`.
pub unsafe fn clock_gettime(clock: libc::clockid_t, into: *mut c_void) -> libc::c_int {
    let into = into.cast::<libc::timespec>();
    let simulated = match clock {
        libc::CLOCK_REALTIME => ambient::wall(),
        libc::CLOCK_MONOTONIC => ambient::monotonic(),
        _ => None,
    };
    let Some(time) = simulated else {
        // SAFETY: the caller guarantees that the arguments are valid.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, into) } as libc::c_int;
    };
    // SAFETY: the caller guarantees that `into` is valid for writes.
    unsafe { into.write(libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos() as _ }) };
    0
}
