//! A reserve of file descriptors that the clients of published ports cannot use up.
//!
//! An agent without descriptors cannot reach its engine, so the leader would replace its tasks. The
//! kernel always assigns the lowest free number. The reserve is therefore the highest numbers below
//! the limit, and needs no counting.

use rustix::process::{Resource, getrlimit};
use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// The size of the reserve, unless that is more than a quarter of the limit.
const MAX_RESERVE: u64 = 1_024;

/// Returns this process's limit on open files, if it has one.
pub fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Checks that a new descriptor is outside the reserve.
///
/// # Errors
/// Fails like a process that has too many open files. The caller must then close the descriptor.
pub fn check(descriptor: impl AsFd) -> io::Result<()> {
    let Some(limit) = limit() else {
        return Ok(());
    };

    let reserve = MAX_RESERVE.min(limit / 4);
    let number = u64::from(descriptor.as_fd().as_raw_fd().unsigned_abs());
    if number >= limit - reserve {
        return Err(rustix::io::Errno::MFILE.into());
    }
    Ok(())
}
