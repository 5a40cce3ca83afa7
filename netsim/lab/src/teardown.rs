//! Lab teardown. Works from any process, and also for a lab that was only partly created.
//!
//! The lab's network and mounts end with its processes. Only its cgroups and its directory need a
//! removal.

use super::process::{kill_marked, sh_ok};
use super::state::LabState;
use super::{Lab, cgroup_name, wait_until};
use anyhow::Result;
use std::path::Path;
use std::time::Duration;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

impl Lab {
    /// Moves the calling thread out of the lab, and removes the lab. See [`Lab::remove`].
    pub fn down(&mut self) -> Result<()> {
        self.owned = false;
        self.isolation = None;
        Self::remove(&self.config.dir)?;

        if let Some(mut watchdog) = self.watchdog.take() {
            watchdog.dismiss();
        }
        Ok(())
    }

    /// Stops all processes of the lab in `dir`, and removes everything that it created. Fails if
    /// `dir` is not a lab's directory, or if anything remains.
    pub fn remove(dir: &Path) -> Result<()> {
        LabState::load(dir)?;
        kill_marked(dir)?;

        // A cgroup is busy until its last killed process has exited.
        wait_until("the lab's cgroups are gone", REMOVAL_TIMEOUT, || {
            try_remove_cgroups(&cgroup_name(dir))
        })?;

        // The kernel detaches the loop device of a standby volume some time after its last unmount.
        let dir = dir.display();
        wait_until("the lab's loop devices are gone", REMOVAL_TIMEOUT, || {
            !sh_ok(&format!(
                "grep -qs ^{dir}/ /sys/block/loop*/loop/backing_file"
            ))
        })?;

        wait_until(&format!("{dir} is gone"), REMOVAL_TIMEOUT, || {
            sh_ok(&format!("rm -rf --one-file-system {dir}"))
        })
    }
}

/// Removes the cgroups with this name. Returns true if none remains.
fn try_remove_cgroups(name: &str) -> bool {
    let find =
        format!("find /sys/fs/cgroup/*/{name} /sys/fs/cgroup/{name} -depth -type d 2>/dev/null");
    sh_ok(&format!("{find} -exec rmdir {{}} +; ! {find} | grep -q ."))
}
