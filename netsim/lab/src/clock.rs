//! Per-node clocks.
//!
//! All nodes share the kernel's clocks, so a preloaded library adds offsets to each agent's
//! readings. The offsets affect the whole agent, including certificate validation.

use super::Lab;
use super::process::sh;
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Positions of the two `i64` values in a clock's file. See `Offsets` in the library.
const WALL_SECS_AT: u64 = 0;
const STOPPED_NANOS_AT: u64 = 8;

/// Compiles the preload library in `dir`.
pub fn compile_library(dir: &Path) -> Result<()> {
    fs::write(dir.join("clock.rs"), include_str!("../images/clock.rs"))?;
    sh(&format!(
        "rustc --edition 2024 --crate-type cdylib -o '{dir}/libclock.so' '{dir}/clock.rs'",
        dir = dir.display()
    ))
}

/// The clocks of one agent. Changes take effect immediately.
pub struct NodeClock {
    /// The file that holds the offsets.
    pub file: PathBuf,
}

impl NodeClock {
    /// Creates the file, with offsets of zero.
    pub fn create(&self) -> Result<()> {
        Ok(fs::write(&self.file, [0; 16])?)
    }

    /// Returns the environment variables that make a process use these clocks.
    pub fn env(&self, library_dir: &Path) -> [(&'static str, PathBuf); 2] {
        [
            ("LD_PRELOAD", library_dir.join("libclock.so")),
            ("PEERLAB_CLOCK", self.file.clone()),
        ]
    }

    /// Sets the wall clock ahead of real time. The monotonic clocks are unchanged, just as when an
    /// administrator sets a machine's clock.
    fn set_wall_offset(&self, offset_secs: i64) -> Result<()> {
        // Overwrite in place, because the agent has the file memory-mapped.
        let bytes = offset_secs.to_ne_bytes();
        Ok(self.open()?.write_all_at(&bytes, WALL_SECS_AT)?)
    }

    /// Sets all clocks back by `pause`. The agent must have been stopped for at least that
    /// long. It then resumes like a virtual machine whose clocks did not advance.
    pub fn hide_pause(&self, pause: Duration) -> Result<()> {
        let file = self.open()?;
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, STOPPED_NANOS_AT)?;

        let total = i64::from_ne_bytes(bytes) + i64::try_from(pause.as_nanos())?;
        Ok(file.write_all_at(&total.to_ne_bytes(), STOPPED_NANOS_AT)?)
    }

    fn open(&self) -> Result<File> {
        let file = File::options().read(true).write(true).open(&self.file);
        file.with_context(|| {
            format!(
                "{}: were the agents started with adjustable clocks?",
                self.file.display()
            )
        })
    }
}

impl Lab {
    /// Compiles the preload library and sets every node's offsets to zero.
    pub(super) fn set_up_clocks(&self) -> Result<()> {
        compile_library(&self.config.dir.join("image"))?;

        for node in 1..=self.config.nodes {
            self.clock(node).create()?;
        }
        Ok(())
    }

    /// Returns the environment variables that enable the library in a node's agent.
    pub(super) fn clock_env(&self, node: usize) -> [(&'static str, PathBuf); 2] {
        self.clock(node).env(&self.config.dir.join("image"))
    }

    fn clock(&self, node: usize) -> NodeClock {
        NodeClock {
            file: self.node_dir(node).join("clock"),
        }
    }

    /// Sets an agent's wall clock `offset_secs` ahead of real time, with immediate effect. Requires
    /// [`AgentOptions::adjustable_clocks`](super::AgentOptions::adjustable_clocks).
    pub fn set_clock(&self, node: usize, offset_secs: i64) -> Result<()> {
        self.clock(node).set_wall_offset(offset_secs)
    }
}
