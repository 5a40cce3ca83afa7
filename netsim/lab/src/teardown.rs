//! Lab teardown. Works from any process, and also for a lab that was only partly created.

use super::process::{kill_marked, sh_ok};
use super::wait_until;
use super::{CGROUP, Lab};
use anyhow::Result;
use std::path::Path;
use std::time::Duration;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

impl Lab {
    /// Stops all processes of the lab and removes everything that it created. Continues after a
    /// failed step, and returns an error if anything remains.
    pub fn down(&mut self) -> Result<()> {
        self.owned = false;
        let dir = self.config.dir.display();

        let killed = kill_marked(&self.config.dir);
        let network = self.remove_network();
        sh_ok(&format!("umount -l {dir}/cg"));
        self.unmount_disks();

        // Keep the directory and its state file while any process or network resource remains.
        killed?;
        network?;

        // A cgroup is busy until its last killed process has exited.
        wait_until(
            "the lab's cgroups are gone",
            REMOVAL_TIMEOUT,
            try_remove_cgroups,
        )?;
        wait_until(&format!("{dir} is gone"), REMOVAL_TIMEOUT, || {
            try_remove_dir(&self.config.dir)
        })?;

        if let Some(mut watchdog) = self.watchdog.take() {
            watchdog.dismiss();
        }
        Ok(())
    }
}

/// Removes the lab's cgroups. Returns true if none remains.
fn try_remove_cgroups() -> bool {
    let find = format!(
        "find /sys/fs/cgroup/*/{CGROUP} /sys/fs/cgroup/{CGROUP} -depth -type d 2>/dev/null"
    );
    sh_ok(&format!("{find} -exec rmdir {{}} +; ! {find} | grep -q ."))
}

/// Removes the lab's directory, unless the host's cgroups are still mounted in it. Returns true if
/// the directory is gone.
fn try_remove_dir(dir: &Path) -> bool {
    let dir = dir.display();
    sh_ok(&format!(
        "! mountpoint -q {dir}/cg && rm -rf --one-file-system {dir} && test ! -e {dir}"
    ))
}
