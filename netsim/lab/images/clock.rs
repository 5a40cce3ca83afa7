//! Preload library that shifts and stops the clocks of an agent in the lab.
//!
//! The file named by `PEERLAB_CLOCK` holds an [`Offsets`]. A change to the file takes effect at the
//! next clock reading. The library is needed because all nodes share the kernel's wall clock, and
//! the offsets of a time namespace cannot change while it has a process.

use std::ffi::{c_char, c_int, c_long, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering};

const REALTIME: c_int = 0;
const MONOTONIC: c_int = 1;
const REALTIME_COARSE: c_int = 5;
const BOOTTIME: c_int = 7;
const FUTEX_COMMAND_MASK: c_long = 0x7f;
const FUTEX_WAIT_BITSET: c_long = 9;
const PROT_READ: c_int = 1;
const MAP_SHARED: c_int = 1;
const MAP_FAILED: isize = -1;
const RTLD_LAZY: c_int = 1;
/// `RTLD_NEXT`: finds the next definition of a symbol, which is the one in the C library.
const RTLD_NEXT: *mut c_void = -1_isize as *mut c_void;
const NANOS_PER_SEC: i64 = 1_000_000_000;

#[cfg(target_arch = "x86_64")]
mod arch {
    pub const SYS_FUTEX: i64 = 202;
    pub const SYS_CLOCK_GETTIME: i64 = 228;
    pub const VDSO_CLOCK_GETTIME: &std::ffi::CStr = c"__vdso_clock_gettime";

    /// Encodes `movabs rax, target; jmp rax`.
    pub fn jump(target: usize) -> Vec<u8> {
        [&[0x48, 0xb8], &target.to_le_bytes()[..], &[0xff, 0xe0]].concat()
    }
}

#[cfg(target_arch = "aarch64")]
mod arch {
    pub const SYS_FUTEX: i64 = 98;
    pub const SYS_CLOCK_GETTIME: i64 = 113;
    pub const VDSO_CLOCK_GETTIME: &std::ffi::CStr = c"__kernel_clock_gettime";

    /// Encodes `ldr x16, #8; br x16`, followed by the target.
    pub fn jump(target: usize) -> Vec<u8> {
        [
            0xd61f_0200_5800_0050_u64.to_le_bytes(),
            target.to_le_bytes(),
        ]
        .concat()
    }
}

/// The contents of the file, in native byte order.
#[repr(C)]
struct Offsets {
    /// Seconds that are added to the wall clock.
    wall_secs: AtomicI64,
    /// Nanoseconds for which all clocks have been stopped.
    stopped_nanos: AtomicI64,
}

/// C's `struct timespec`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Timespec {
    seconds: i64,
    nanoseconds: c_long,
}

impl Timespec {
    fn plus_nanos(self, nanos: i64) -> Self {
        let nanos = self.nanoseconds + nanos;
        Self {
            seconds: self.seconds.saturating_add(nanos.div_euclid(NANOS_PER_SEC)),
            nanoseconds: nanos.rem_euclid(NANOS_PER_SEC),
        }
    }
}

type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;

unsafe extern "C" {
    fn dlopen(name: *const c_char, flags: c_int) -> *mut c_void;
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

/// The dynamic linker calls this function before `main`, while the process has one thread.
#[used]
#[unsafe(link_section = ".init_array")]
static INSTALL: extern "C" fn() = install;

/// Redirects the vDSO's `clock_gettime` to [`shifted_clock_gettime`]. Replacing the C library's
/// function would not be enough, because the agent also calls the vDSO directly.
extern "C" fn install() {
    libc_syscall();
    offsets();

    let vdso = unsafe { dlopen(c"linux-vdso.so.1".as_ptr(), RTLD_LAZY) };
    let original = unsafe { dlsym(vdso, arch::VDSO_CLOCK_GETTIME.as_ptr()) };
    assert!(!original.is_null(), "the vDSO has no clock_gettime");

    // The vDSO is read-only. A write through this file gives the process a private copy.
    let jump = arch::jump(shifted_clock_gettime as *const () as usize);
    File::options()
        .write(true)
        .open("/proc/self/mem")
        .and_then(|memory| memory.write_all_at(&jump, original as u64))
        .expect("cannot patch the vDSO");
}

/// Returns the C library's `syscall`.
fn libc_syscall() -> Syscall {
    static FUNCTION: OnceLock<Syscall> = OnceLock::new();
    *FUNCTION.get_or_init(|| unsafe {
        let symbol = dlsym(RTLD_NEXT, c"syscall".as_ptr());
        assert!(!symbol.is_null());
        std::mem::transmute::<*mut c_void, Syscall>(symbol)
    })
}

/// Returns the offsets. The file is memory-mapped, so updates are visible immediately.
fn offsets() -> Option<&'static Offsets> {
    static OFFSETS: OnceLock<Option<&Offsets>> = OnceLock::new();
    *OFFSETS.get_or_init(|| {
        let file = File::open(std::env::var_os("PEERLAB_CLOCK")?).ok()?;
        let fd = file.as_raw_fd();

        let len = size_of::<Offsets>();
        let mapped = unsafe { mmap(std::ptr::null_mut(), len, PROT_READ, MAP_SHARED, fd, 0) };
        if mapped as isize == MAP_FAILED {
            return None;
        }

        Some(unsafe { &*mapped.cast::<Offsets>() })
    })
}

fn stopped_nanos() -> i64 {
    offsets().map_or(0, |offsets| offsets.stopped_nanos.load(Ordering::SeqCst))
}

/// Reads a clock and applies the offsets. `time` must be valid for writes.
unsafe extern "C" fn shifted_clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    // If the process is paused in the middle of a reading, the offset does not match the reading.
    let stopped = loop {
        let stopped = stopped_nanos();
        if unsafe { libc_syscall()(arch::SYS_CLOCK_GETTIME, c_long::from(clock), time) } != 0 {
            return -std::io::Error::last_os_error().raw_os_error().unwrap_or(1);
        }
        if stopped == stopped_nanos() {
            break stopped;
        }
    };

    let time = unsafe { &mut *time };
    let is_wall_clock = matches!(clock, REALTIME | REALTIME_COARSE);
    if is_wall_clock || matches!(clock, MONOTONIC | BOOTTIME) {
        *time = time.plus_nanos(-stopped);
    }
    if is_wall_clock && let Some(offsets) = offsets() {
        time.seconds += offsets.wall_secs.load(Ordering::Relaxed);
    }
    0
}

/// Replaces the C library's `syscall`, and converts the deadline of a futex to the kernel's clock.
/// Rust's timed waits use such a deadline, and would otherwise return immediately after a pause.
///
/// # Safety
///
/// The arguments must be valid for the system call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    first: c_long,
    second: c_long,
    third: c_long,
    mut fourth: c_long,
    fifth: c_long,
    sixth: c_long,
) -> c_long {
    let deadline;
    let is_futex_wait =
        number == arch::SYS_FUTEX && second & FUTEX_COMMAND_MASK == FUTEX_WAIT_BITSET;
    if is_futex_wait && fourth != 0 {
        deadline = unsafe { *(fourth as *const Timespec) }.plus_nanos(stopped_nanos());
        fourth = &raw const deadline as c_long;
    }

    unsafe { libc_syscall()(number, first, second, third, fourth, fifth, sixth) }
}
