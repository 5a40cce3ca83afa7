//! Per-node wall clocks.
//!
//! All nodes share the kernel's clock, so a preloaded library adds an offset to each agent's wall
//! clock. The offset affects the whole agent, including certificate validation. The monotonic clock
//! is unchanged, just as when an administrator sets a machine's clock.

use super::Lab;
use anyhow::{Context, Result};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

impl Lab {
    /// Compiles the preload library and sets every node's offset to zero.
    pub(super) fn set_up_clocks(&self) -> Result<()> {
        let build = self.config.dir.join("image");
        fs::write(build.join("clock.rs"), include_str!("../images/clock.rs"))?;
        self.sh(&format!(
            "cd {} && rustc --edition 2024 -O --crate-type cdylib -o libclock.so clock.rs",
            build.display()
        ))?;

        for node in 1..=self.config.nodes {
            fs::write(self.clock_file(node), 0_i64.to_ne_bytes())?;
        }
        Ok(())
    }

    /// Returns the environment variables that enable the library in a node's agent.
    pub(super) fn clock_env(&self, node: usize) -> [(&'static str, PathBuf); 2] {
        [
            ("LD_PRELOAD", self.config.dir.join("image/libclock.so")),
            ("PEERLAB_CLOCK", self.clock_file(node)),
        ]
    }

    fn clock_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("clock")
    }

    /// Sets an agent's wall clock `offset_secs` ahead of real time, with immediate effect. Requires
    /// [`AgentOptions::adjustable_clocks`](super::AgentOptions::adjustable_clocks).
    pub fn set_clock(&self, node: usize, offset_secs: i64) -> Result<()> {
        let file = self.clock_file(node);
        let handle = File::options().write(true).open(&file);
        let handle = handle.with_context(|| {
            format!(
                "{}: were the agents started with adjustable clocks?",
                file.display()
            )
        })?;

        // Overwrite in place, because the agent has the file memory-mapped.
        Ok(handle.write_all_at(&offset_secs.to_ne_bytes(), 0)?)
    }
}
