//! Preload library that shifts the wall clock of an agent in the lab.
//!
//! The offset, in seconds, is a native-endian `i64` in the file named by `PEERLAB_CLOCK`. A change
//! to the file takes effect at the next clock reading. The library is needed because all nodes
//! share the kernel's wall clock, and time namespaces shift only the monotonic and boot clocks.

use std::ffi::{c_char, c_int, c_long, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

const REALTIME: c_int = 0;
const REALTIME_COARSE: c_int = 5;
const PROT_READ: c_int = 1;
const MAP_SHARED: c_int = 1;
const MAP_FAILED: isize = -1;
/// `RTLD_NEXT`: finds the next definition of a symbol, which is the one in the C library.
const RTLD_NEXT: *mut c_void = -1_isize as *mut c_void;

/// C's `struct timespec`.
#[repr(C)]
pub struct Timespec {
    seconds: i64,
    nanoseconds: c_long,
}

type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

unsafe extern "C" {
    fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    fn mmap(
        address: *mut c_void,
        len: usize,
        protection: c_int,
        flags: c_int,
        file: c_int,
        offset: c_long,
    ) -> *mut c_void;
}

/// Returns the C library's `clock_gettime`.
fn libc_clock_gettime() -> ClockGettime {
    static FUNCTION: OnceLock<ClockGettime> = OnceLock::new();
    *FUNCTION.get_or_init(|| unsafe {
        let symbol = dlsym(RTLD_NEXT, c"clock_gettime".as_ptr());
        assert!(!symbol.is_null());
        std::mem::transmute::<*mut c_void, ClockGettime>(symbol)
    })
}

/// Returns the offset in seconds. The file is memory-mapped, so updates are visible immediately.
fn offset_secs() -> Option<&'static AtomicI64> {
    static OFFSET: OnceLock<Option<&AtomicI64>> = OnceLock::new();
    *OFFSET.get_or_init(|| {
        let file = File::open(std::env::var_os("PEERLAB_CLOCK")?).ok()?;
        let fd = file.as_raw_fd();

        let mapped = unsafe { mmap(std::ptr::null_mut(), 8, PROT_READ, MAP_SHARED, fd, 0) };
        if mapped as isize == MAP_FAILED {
            return None;
        }

        Some(unsafe { &*mapped.cast::<AtomicI64>() })
    })
}

/// Replaces the C library's `clock_gettime` and adds the offset to the real-time clocks.
///
/// # Safety
///
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    let status = unsafe { libc_clock_gettime()(clock, time) };
    if status != 0 {
        return status;
    }

    let is_wall_clock = matches!(clock, REALTIME | REALTIME_COARSE);
    if is_wall_clock && let Some(offset) = offset_secs() {
        unsafe { (*time).seconds += offset.load(Ordering::Relaxed) };
    }
    status
}
