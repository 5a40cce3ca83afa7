//! Disk faults: a full disk for an agent or an engine, and the restore of an agent's snapshot.

use super::Lab;
use super::process::sh_ok;
use anyhow::{Result, ensure};
use std::path::PathBuf;

/// Size of the small file system. Much larger than the data of a lab cluster.
const SMALL_DISK_MIB: u64 = 48;

impl Lab {
    /// Moves the agent's data to its own small tmpfs. Fails if the agent is running.
    pub fn shrink_disk(&self, node: usize) -> Result<()> {
        self.check_agent_stopped(node)?;

        let data = self.agent_data_dir(node).display().to_string();
        self.sh(&format!(
            "mv {data} {data}.was && mkdir -m 700 {data} \
             && mount -t tmpfs -o size={SMALL_DISK_MIB}m,mode=700 peerlab {data} \
             && cp -a {data}.was/. {data} && rm -r {data}.was"
        ))
    }

    /// Moves the engine's data to a tmpfs of `size_mib`, and returns its path. Fails if the engine
    /// is running.
    pub fn shrink_engine_disk(&self, node: usize, size_mib: u64) -> Result<PathBuf> {
        ensure!(
            !self.is_engine_running(node),
            "the engine of node {node} is running: stop it before changing its disk"
        );

        let path = self.engine_data_dir(node);
        let data = path.display();
        self.sh(&format!(
            "mv {data} {data}.was && mkdir {data} \
             && mount -t tmpfs -o size={size_mib}m peerlab {data} \
             && cp -a {data}.was/. {data} && rm -r {data}.was"
        ))?;
        Ok(path)
    }

    /// Fills the file system that [`Lab::shrink_disk`] created.
    pub fn fill_disk(&self, node: usize) -> Result<()> {
        let filler_file = self.filler_file(node).display().to_string();

        // `dd` writes until the disk is full, and then fails. Use page-sized blocks, because larger
        // blocks could leave space for the agent's next write.
        let dd_succeeded = sh_ok(&format!("dd if=/dev/zero of={filler_file} bs=4k"));
        ensure!(!dd_succeeded, "{filler_file}: the disk does not fill up");
        Ok(())
    }

    /// Reverts [`Lab::fill_disk`].
    pub fn free_disk(&self, node: usize) -> Result<()> {
        Ok(std::fs::remove_file(self.filler_file(node))?)
    }

    fn filler_file(&self, node: usize) -> PathBuf {
        self.agent_data_dir(node).join("ballast")
    }

    /// Saves a snapshot of the data directory. Fails if the agent is running.
    pub fn snapshot_disk(&self, node: usize) -> Result<()> {
        self.check_agent_stopped(node)?;

        let data = self.agent_data_dir(node).display().to_string();
        self.sh(&format!("rm -rf {data}.copy && cp -a {data} {data}.copy"))
    }

    /// Replaces the data directory with its snapshot. Fails if the agent is running.
    pub fn restore_disk(&self, node: usize) -> Result<()> {
        self.check_agent_stopped(node)?;

        let data = self.agent_data_dir(node).display().to_string();
        self.sh(&format!(
            "test -d {data}.copy && rm -rf {data} && cp -a {data}.copy {data}"
        ))
    }

    /// Deletes the data directory, so that the agent can join as a new node. Fails if the agent is
    /// running.
    pub fn wipe_disk(&self, node: usize) -> Result<()> {
        self.check_agent_stopped(node)?;
        Ok(std::fs::remove_dir_all(self.agent_data_dir(node))?)
    }

    fn check_agent_stopped(&self, node: usize) -> Result<()> {
        ensure!(
            !self.is_agent_running(node),
            "the agent of node {node} is running: stop it before changing its disk"
        );
        Ok(())
    }

    /// Returns the total size of the files in the data directory, in KiB.
    pub fn disk_kib(&self, node: usize) -> Result<u64> {
        let mut bytes = 0;
        for entry in std::fs::read_dir(self.agent_data_dir(node))? {
            bytes += entry?.metadata()?.len();
        }
        Ok(bytes / 1024)
    }
}
