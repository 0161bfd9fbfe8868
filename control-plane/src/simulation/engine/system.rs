//! Replacements for the C library's clocks, randomness and sockets. Only a binary that invokes
//! [`install!`](crate::simulation::install) uses them.

#![expect(unsafe_code, reason = "replaces functions of the C library, and forks")]

use std::ffi::c_void;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};

use nix::libc;
use nix::unistd::ForkResult;
use parking_lot::Mutex;

use super::ambient;

/// Lets simulations control time and randomness in this binary. Invoke this macro once in each test binary
/// that runs a simulation.
///
/// The macro defines the C functions `clock_gettime`, `getrandom`, `socket` and `syscall`. Outside a
/// simulation, they forward to the kernel, so other tests are unaffected.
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

            #[unsafe(no_mangle)]
            extern "C" fn socket(domain: i32, kind: i32, protocol: i32) -> i32 {
                $crate::simulation::engine::system::socket(domain, kind, protocol)
            }

            // On Linux, variadic integer arguments are passed like fixed ones.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn syscall(
                number: isize,
                a: usize,
                b: usize,
                c: usize,
                d: usize,
                e: usize,
                f: usize,
            ) -> isize {
                // SAFETY: This wrapper has the same safety requirements as the `syscall` replacement that it
                // calls.
                unsafe { $crate::simulation::engine::system::syscall(number, [a, b, c, d, e, f]) }
            }
        };
    };
}

/// SplitMix64 state, or zero to use the kernel's randomness.
static RANDOM: AtomicU64 = AtomicU64::new(0);
/// Like [`RANDOM`], for callers of syscall(2), such as rand 0.8. It is zero until [`confine`] is called.
static SYSCALL_RANDOM: AtomicU64 = AtomicU64::new(0);
static HAS_REFUSED_SOCKET: AtomicBool = AtomicBool::new(false);

/// Prepares a forked process for user code: seeds direct `getrandom` system calls, and refuses TCP sockets.
pub(crate) fn confine(seed: u64) {
    SYSCALL_RANDOM.store(mix(!seed) | 1, Ordering::SeqCst);
}

pub(crate) fn has_refused_socket() -> bool {
    HAS_REFUSED_SOCKET.load(Ordering::SeqCst)
}

/// Calls `handler` if this process calls `std::process::exit`.
pub(super) fn on_exit(handler: Box<dyn FnOnce() + Send>) {
    static HANDLER: Mutex<Option<Box<dyn FnOnce() + Send>>> = Mutex::new(None);
    extern "C" fn call() {
        if let Some(handler) = HANDLER.lock().take() {
            handler();
        }
    }
    *HANDLER.lock() = Some(handler);
    // SAFETY: `call` is valid until the process exits.
    unsafe { libc::atexit(call) };
}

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
    // SAFETY: the caller guarantees that `buffer` is valid for `length` bytes.
    unsafe { fill(&RANDOM, buffer, length) }
}

/// Implements socket(2).
pub fn socket(domain: libc::c_int, kind: libc::c_int, protocol: libc::c_int) -> libc::c_int {
    let is_tcp = matches!(domain, libc::AF_INET | libc::AF_INET6)
        && kind & !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC) == libc::SOCK_STREAM;
    if is_tcp && SYSCALL_RANDOM.load(Ordering::SeqCst) != 0 {
        HAS_REFUSED_SOCKET.store(true, Ordering::SeqCst);
        nix::errno::Errno::EACCES.set();
        return -1;
    }
    // SAFETY: The call takes no pointers.
    unsafe { libc::syscall(libc::SYS_socket, domain, kind, protocol) as libc::c_int }
}

/// Implements syscall(2).
///
/// # Safety
///
/// The arguments must be valid for the system call.
pub unsafe fn syscall(number: isize, [a, b, c, d, e, f]: [usize; 6]) -> isize {
    type Syscall = unsafe extern "C" fn(isize, ...) -> isize;
    // A `OnceLock` would call this function when it waits.
    static NEXT: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    if number == libc::SYS_getrandom as isize && SYSCALL_RANDOM.load(Ordering::SeqCst) != 0 {
        // SAFETY: the caller guarantees that the buffer is valid.
        return unsafe { fill(&SYSCALL_RANDOM, a as *mut u8, b) };
    }
    // SAFETY: glibc defines `syscall` with this signature, and the caller guarantees valid arguments.
    unsafe {
        if NEXT.load(Ordering::Relaxed).is_null() {
            NEXT.store(libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()), Ordering::Relaxed);
        }
        std::mem::transmute::<*mut c_void, Syscall>(NEXT.load(Ordering::Relaxed))(number, a, b, c, d, e, f)
    }
}

unsafe fn fill(state: &AtomicU64, buffer: *mut u8, length: usize) -> isize {
    for at in 0..length {
        let byte = mix(state.fetch_add(0x9e37_79b9_7f4a_7c16, Ordering::SeqCst)) as u8;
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
