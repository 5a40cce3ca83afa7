//! Incremental reader of an agent's trace file.

use crate::Lab;
use anyhow::{Context, Result};
use netsim::invariants::node_state::NodeState;
use peer_core::trace::{TraceEntry, TraceEvent};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

/// Follows the trace of one node while the agent appends to it.
pub struct TraceReader {
    path: PathBuf,
    /// The number of bytes read so far. It is always at the start of a line.
    offset: u64,
    /// The entries read so far.
    pub entries: Vec<TraceEntry>,
    /// The node's state after all entries read so far.
    pub state: NodeState,
}

impl TraceReader {
    /// Creates a reader at the start of a node's trace.
    pub fn new(lab: &Lab, node: usize) -> Self {
        Self {
            path: lab.trace_file(node),
            offset: 0,
            entries: Vec::new(),
            state: NodeState::default(),
        }
    }

    /// Reads the entries appended since the last call. Returns true if any of them changed a
    /// record.
    pub fn read_new(&mut self) -> Result<bool> {
        let path_text = || self.path.display().to_string();
        let mut file = File::open(&self.path).with_context(path_text)?;
        file.seek(SeekFrom::Start(self.offset))?;
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;

        // The last line may be only partly written.
        let complete_len = text
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |end| end + 1);

        let mut changed = false;
        for line in text[..complete_len]
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            let Some(entry) = parse_line(line) else {
                continue;
            };

            for event in &entry.events {
                changed |= matches!(event, TraceEvent::Record { .. });
                self.state.apply(&entry, event);
            }
            self.entries.push(entry);
        }

        self.offset += complete_len as u64;
        Ok(changed)
    }
}

fn parse_line(line: &[u8]) -> Option<TraceEntry> {
    match TraceEntry::from_json(line) {
        Ok(entry) => Some(entry),
        // SIGKILL truncated an entry, and the next generation appended its first entry to the same
        // line.
        Err(_) => parse_after_truncation(line),
    }
}

/// Parses the last entry of a line that starts with a truncated entry.
fn parse_after_truncation(line: &[u8]) -> Option<TraceEntry> {
    const ENTRY_PREFIX: &[u8] = b"{\"at\":";
    let start = line
        .windows(ENTRY_PREFIX.len())
        .rposition(|window| window == ENTRY_PREFIX)?;
    TraceEntry::from_json(&line[start..]).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_after_truncated_entry_is_parsed() {
        let complete = br#"{"at":5,"wall":6,"events":["SizeLimitReached"]}"#;
        let both = [&complete[..20], &complete[..]].concat();
        assert_eq!(parse_after_truncation(&both).map(|entry| entry.at), Some(5));
        assert_eq!(
            parse_after_truncation(&complete[..20]).map(|entry| entry.at),
            None
        );
    }
}
