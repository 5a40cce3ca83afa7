//! Trace file of an agent's observations, promises and actions.
//!
//! `netsim lab chaos` checks the invariants against these files after a run. Each line is one JSON
//! trace entry. Tracing is off by default, the file size is bounded, and a write error does not
//! stop the agent.

use anyhow::Context;
use peer_core::Core;
use peer_core::io::Effect;
use peer_core::inspect::{Look, Seen, Witness};
use peer_model::record::Term;
use peer_model::time::Now;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Maximum file size, across all restarts of the agent.
const MAX_BYTES: u64 = 256 * 1024 * 1024;

/// Appends trace entries to a file.
pub struct Trace {
    witness: Witness,
    /// `None` after the size limit was reached or a write failed.
    file: Option<File>,
    left: u64,
}

impl Trace {
    /// Opens the file for appending, and creates it if needed.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let open = || {
            // The file is private because it contains service specs.
            let file = File::options().create(true).append(true).mode(0o600).open(path)?;
            let written = file.metadata()?.len();
            Ok::<_, std::io::Error>((file, written))
        };
        let (file, written) = open().with_context(|| format!("--trace-file {}", path.display()))?;
        Ok(Self { witness: Witness::default(), file: Some(file), left: MAX_BYTES.saturating_sub(written) })
    }

    /// Records the core's state at startup. `promised` is the lease promise loaded from disk.
    pub fn boot(&mut self, core: &Core, promised: Term, now: Now) {
        let look = self.witness.boot(core, promised, now);
        self.write(look);
    }

    /// Records changes to the core's state. Call it after each event, before executing the effects.
    pub fn look(&mut self, core: &Core, now: Now) {
        if let Some(look) = self.witness.look(core, now) {
            self.write(look);
        }
    }

    /// Records an effect, if it is relevant to the invariants.
    pub fn record_effect(&mut self, effect: &Effect, now: Now) {
        if let Some(look) = self.witness.effect(effect, now) {
            self.write(look);
        }
    }

    fn write(&mut self, look: Look) {
        let Some(file) = self.file.as_mut() else { return };
        let line = |look: &Look| serde_json::to_vec(look).map(|bytes| [bytes.as_slice(), b"\n"].concat());
        let written = line(&look).map_err(std::io::Error::from).and_then(|bytes| {
            let len = bytes.len() as u64;
            let fits = self.left >= len;
            self.left = self.left.saturating_sub(len);
            if fits {
                return file.write_all(&bytes).map(|()| true);
            }
            file.write_all(&line(&Look { seen: vec![Seen::Full], ..look })?).map(|()| false)
        });
        match written {
            Ok(true) => {}
            Ok(false) => self.file = None,
            Err(error) => {
                tracing::warn!(%error, "cannot write the trace file; tracing is disabled");
                self.file = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::Hlc;
    use peer_model::time::Wall;

    #[test]
    fn a_file_is_bounded_and_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("trace");
        let mut trace = Trace::open(&path).unwrap();
        let look = || Look { at: 1, wall: Wall(2), seen: vec![Seen::Accepted { index: Hlc(3), pending: false }] };
        trace.left = 200;
        for _ in 0..10 {
            trace.write(look());
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let read: Vec<Look> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert!(read.len() > 1 && text.len() < 300, "{text}");
        assert_eq!(read[0], look());
        assert_eq!(read.last().unwrap().seen, [Seen::Full]);
        // A restarted agent appends to the same file.
        Trace::open(&path).unwrap().write(look());
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), read.len() + 1);
    }
}
