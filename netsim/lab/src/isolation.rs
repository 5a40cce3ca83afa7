//! The lab's own network and mount namespaces.
//!
//! All labs use the same addresses and the same names for their links. These namespaces keep them
//! apart, and the kernel removes a lab's network and mounts when its last process exits.
//!
//! Namespaces belong to a thread. The threads and processes that it starts inherit them.

use super::process::sh;
use anyhow::{Context, Result};
use std::fs::File;
use std::path::Path;

/// Gives the lab an empty `/run`, which holds the names of its nodes' namespaces and the secrets of
/// its tasks. `/etc/resolv.conf` can be a link into `/run`, and must stay readable.
const SET_UP: &str = r#"set -e
    mount --make-rprivate /
    resolver=$(realpath -m /etc/resolv.conf)
    settings=$(cat "$resolver" || true)
    mount -t tmpfs -o mode=755 lab /run
    case $resolver in /run/*) echo "$settings" | install -D -m 644 /dev/stdin "$resolver" ;; esac
    ip link set lo up"#;

/// Keeps the calling thread in a lab's namespaces. Dropping it moves the thread back.
pub struct Isolation {
    previous: Namespaces,
}

impl Isolation {
    /// Moves the calling thread into new namespaces.
    pub fn create() -> Result<Self> {
        let isolation = Self::from_current_thread()?;
        kernel::unshare().context("creating the lab's namespaces")?;
        sh(SET_UP)?;
        Ok(isolation)
    }

    /// Moves the calling thread into the namespaces of a process.
    pub fn join(pid: u32) -> Result<Self> {
        let isolation = Self::from_current_thread()?;
        Namespaces::of(&pid.to_string())?.enter()?;
        Ok(isolation)
    }

    fn from_current_thread() -> Result<Self> {
        let previous = Namespaces::of("thread-self")?;
        Ok(Self { previous })
    }
}

impl Drop for Isolation {
    fn drop(&mut self) {
        if let Err(error) = self.previous.enter() {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Moves the calling thread into the network namespace at `path`.
pub fn enter_network(path: &Path) -> Result<()> {
    kernel::enter_network(&File::open(path)?)
}

struct Namespaces {
    network: File,
    mount: File,
}

impl Namespaces {
    /// Opens the namespaces of an entry of `/proc`.
    fn of(entry: &str) -> Result<Self> {
        let open = |kind: &str| {
            let path = format!("/proc/{entry}/ns/{kind}");
            File::open(&path).with_context(|| format!("opening {path}"))
        };

        Ok(Self {
            network: open("net")?,
            mount: open("mnt")?,
        })
    }

    fn enter(&self) -> Result<()> {
        // A change of the mount namespace resets the working directory.
        let working_dir = std::env::current_dir()?;

        kernel::enter_network(&self.network).context("changing the network namespace")?;
        kernel::enter_mount(&self.mount).context("changing the mount namespace")?;
        Ok(std::env::set_current_dir(working_dir)?)
    }
}

#[cfg(target_os = "linux")]
mod kernel {
    use anyhow::Result;
    use nix::sched::{self, CloneFlags};
    use std::fs::File;

    pub fn unshare() -> Result<()> {
        let kinds = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS;
        Ok(sched::unshare(kinds)?)
    }

    pub fn enter_network(namespace: &File) -> Result<()> {
        Ok(sched::setns(namespace, CloneFlags::CLONE_NEWNET)?)
    }

    pub fn enter_mount(namespace: &File) -> Result<()> {
        // The kernel refuses this for a thread that shares its root directory with others.
        sched::unshare(CloneFlags::CLONE_FS)?;
        Ok(sched::setns(namespace, CloneFlags::CLONE_NEWNS)?)
    }
}

/// The workspace also compiles on other systems.
#[cfg(not(target_os = "linux"))]
mod kernel {
    use anyhow::{Result, bail};
    use std::fs::File;

    pub fn unshare() -> Result<()> {
        bail!("the lab needs Linux")
    }

    pub fn enter_network(_: &File) -> Result<()> {
        unshare()
    }

    pub fn enter_mount(_: &File) -> Result<()> {
        unshare()
    }
}
