//! One libFuzzer program for all targets, because each program takes long to link. `MINFS_FUZZ_TARGET` names the target.
#![no_main]

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::Write;
use std::sync::LazyLock;

use minfs::fuzzing::Target;

/// The largest allocation, in bytes. scripts/checks/fuzz.sh gives the same to libFuzzer.
const MAX_ALLOCATION: usize = 64 << 20;

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let all = [
        minfs::fuzzing::TARGETS.as_slice(),
        &minfs_client::fuzzing::TARGETS,
        &minfs_dataserver::fuzzing::TARGETS,
        &minfs_proto::fuzzing::TARGETS,
        &minfs_s3::fuzzing::TARGETS,
        &minfs_security::fuzzing::TARGETS,
    ];
    let all = all.concat();
    let wanted = std::env::var("MINFS_FUZZ_TARGET").unwrap_or_default();
    let names: Vec<_> = all.iter().map(|(name, _)| name).collect();
    let found = all.iter().find(|(name, _)| *name == wanted);
    found
        .unwrap_or_else(|| panic!("set MINFS_FUZZ_TARGET to one of {names:?}"))
        .1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));

/// Ends the process at a large allocation. libFuzzer's `-malloc_limit_mb` works only with a sanitizer, which stable Rust lacks.
struct Limited;

#[global_allocator]
static ALLOCATOR: Limited = Limited;

fn check(size: usize) {
    if size > MAX_ALLOCATION {
        // An allocator must not panic. libFuzzer saves the input at the signal.
        let _ = writeln!(std::io::stderr(), "an allocation of {size} bytes is too large");
        std::process::abort();
    }
}

// SAFETY: each call goes to the system's allocator with the same arguments.
unsafe impl GlobalAlloc for Limited {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        check(size);
        unsafe { System.realloc(old, layout, size) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        unsafe { System.dealloc(old, layout) }
    }
}
