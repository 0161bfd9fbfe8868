//! Charges each allocation to the simulated host that makes it.

#![expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};

use kontiki::simulation::engine::ambient;
use tikv_jemallocator::Jemalloc;

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is forwarded unchanged, and counting does not allocate.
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
