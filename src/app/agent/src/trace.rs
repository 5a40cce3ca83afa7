//! Trace file of an agent's record changes, lease promises and actions.
//!
//! `lab chaos` checks the invariants against these files after a run. Each line is one JSON
//! trace entry. Tracing is off by default, the file size is bounded, and a write error does not
//! stop the agent.

use anyhow::Context;
use peer_core::Core;
use peer_core::io::Effect;
use peer_core::trace::{TraceEntry, TraceEvent, TraceRecorder};
use peer_model::record::Term;
use peer_model::time::Now;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Maximum file size, across all restarts of the agent.
const MAX_BYTES: u64 = 256 * 1024 * 1024;

/// Appends trace entries to a file.
pub struct TraceWriter {
    recorder: TraceRecorder,
    /// `None` after the size limit was reached or a write failed.
    file: Option<File>,
    remaining_bytes: u64,
}

impl TraceWriter {
    /// Opens the file for appending, and creates it if needed.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let context = || format!("--trace-file {}", path.display());

        // The file is private because it contains service specs.
        let file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)
            .with_context(context)?;
        let written = file.metadata().with_context(context)?.len();

        Ok(Self {
            recorder: TraceRecorder::default(),
            file: Some(file),
            remaining_bytes: MAX_BYTES.saturating_sub(written),
        })
    }

    /// Records the core's state at startup. `promised` is the lease promise loaded from disk.
    pub fn record_boot(&mut self, core: &Core, promised: Term, now: Now) {
        let entry = self.recorder.boot(core, promised, now);
        self.write(entry);
    }

    /// Records changes to the core's state. Call it after each event, before executing the effects.
    pub fn record_state(&mut self, core: &Core, now: Now) {
        if let Some(entry) = self.recorder.after_event(core, now) {
            self.write(entry);
        }
    }

    /// Records an effect, if it is relevant to the invariants.
    pub fn record_effect(&mut self, effect: &Effect, now: Now) {
        if let Some(entry) = self.recorder.on_effect(effect, now) {
            self.write(entry);
        }
    }

    fn write(&mut self, entry: TraceEntry) {
        if let Err(error) = self.try_write(entry) {
            tracing::warn!(%error, "cannot write the trace file; tracing is disabled");
            self.file = None;
        }
    }

    /// Appends `entry`. If it does not fit, appends a marker instead and closes the file.
    fn try_write(&mut self, entry: TraceEntry) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return Ok(());
        };

        let line = to_line(&entry)?;
        if let Some(remaining) = self.remaining_bytes.checked_sub(line.len() as u64) {
            self.remaining_bytes = remaining;
            return file.write_all(&line);
        }

        let marker = TraceEntry {
            events: vec![TraceEvent::SizeLimitReached],
            ..entry
        };
        file.write_all(&to_line(&marker)?)?;
        self.file = None;
        Ok(())
    }
}

fn to_line(entry: &TraceEntry) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(entry)?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::Hlc;
    use peer_model::time::WallTime;

    #[test]
    fn full_trace_file_ends_with_marker() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("trace");
        let mut trace = TraceWriter::open(&path).unwrap();
        let entry = || TraceEntry {
            at: 1,
            wall: WallTime(2),
            events: vec![TraceEvent::WriteAccepted { index: Hlc(3) }],
        };
        trace.remaining_bytes = 200;
        for _ in 0..10 {
            trace.write(entry());
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let entries: Vec<TraceEntry> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert!(entries.len() > 1 && text.len() < 300, "{text}");
        assert_eq!(entries[0], entry());
        assert_eq!(
            entries.last().unwrap().events,
            [TraceEvent::SizeLimitReached]
        );
        // A restarted agent appends to the same file.
        TraceWriter::open(&path).unwrap().write(entry());
        assert_eq!(
            std::fs::read_to_string(&path).unwrap().lines().count(),
            entries.len() + 1
        );
    }
}
