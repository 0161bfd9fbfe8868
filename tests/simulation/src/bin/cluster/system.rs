//! Stands in for the C library's clocks and randomness and counts memory, for all code of this program, whatever crate it is in.

#![expect(unsafe_code, reason = "functions of the C library, the allocator and fork cannot be had otherwise")]

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::libc;
use nix::unistd::ForkResult;
use simulation_tests::ambient;
use tikv_jemallocator::Jemalloc;

/// The state of SplitMix64; zero while the kernel is asked.
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// From now on all randomness follows from the seed: the order of a `HashMap`, UIDs, jitter, the choices of `select!`. What a thread has
/// drawn before stays, so the first call comes before the simulation's thread begins.
pub fn seed(seed: u64) {
    RANDOM.store(mix(seed) | 1, Ordering::SeqCst);
}

/// Copies this process. The simulation has one thread at work, and no other holds a lock.
pub fn fork() -> nix::Result<ForkResult> {
    // SAFETY: the main thread only waits for this one, and jemalloc has handlers for fork.
    unsafe { nix::unistd::fork() }
}

/// Ends a forked process without running what its parent has registered for the exit.
pub fn exit() -> ! {
    // SAFETY: it takes no pointer and does not return.
    unsafe { libc::_exit(0) }
}

fn mix(state: u64) -> u64 {
    let state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ (state >> 31)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: libc::c_uint) -> isize {
    if RANDOM.load(Ordering::SeqCst) == 0 || length == 0 {
        // SAFETY: the caller vouches for the arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        let byte = mix(RANDOM.fetch_add(0x9e37_79b9_7f4a_7c16, Ordering::SeqCst)) as u8;
        // SAFETY: the caller vouches for `length` bytes.
        unsafe { buffer.add(at).write(byte) };
    }
    length as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, into: *mut libc::timespec) -> libc::c_int {
    let simulated = match clock {
        libc::CLOCK_REALTIME => ambient::wall(),
        libc::CLOCK_MONOTONIC => ambient::monotonic(),
        _ => None,
    };
    let Some(time) = simulated else {
        // SAFETY: the caller vouches for the arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, into) } as libc::c_int;
    };
    // SAFETY: the caller vouches for the pointer.
    unsafe { into.write(libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos() as _ }) };
    0
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is passed on as it is, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ambient::allocated(layout.size() as i64);
        unsafe { Jemalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ambient::allocated(-(layout.size() as i64));
        unsafe { Jemalloc.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ambient::allocated(size as i64 - layout.size() as i64);
        unsafe { Jemalloc.realloc(pointer, layout, size) }
    }
}
