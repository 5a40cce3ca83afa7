//! Returns the free memory of glibc's allocator to the system.
//!
//! glibc keeps free memory separately for each thread, and keeps more of it once it has freed a
//! large block. An agent would thus hold the buffers of a finished transfer several times over.
//! See mallopt(3) and malloc_trim(3).

#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(clippy::disallowed_methods, reason = "this crate starts a thread")]

use std::ffi::c_int;
use std::thread;
use std::time::Duration;

/// The free memory that stays at the end of each thread's heap.
const TRIM_THRESHOLD_BYTES: c_int = 512 << 10;
/// The size from which a block gets a mapping of its own. It exceeds the frames of a transfer,
/// because a mapping for each of them nearly doubles the CPU time.
const MMAP_THRESHOLD_BYTES: c_int = 2 << 20;
/// How often the free pages inside the heaps are returned.
const TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// Starts to return free memory regularly. Call it once, before the program starts other threads.
pub fn start_trimming() {
    // SAFETY: `mallopt` takes no pointer, and refuses a value that is out of range.
    unsafe {
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
    }

    thread::spawn(|| {
        loop {
            thread::sleep(TRIM_INTERVAL);

            // SAFETY: `malloc_trim` takes no pointer, is thread-safe, and affects only free blocks.
            unsafe { libc::malloc_trim(0) };
        }
    });
}
