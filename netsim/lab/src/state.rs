//! The lab's state file, `lab.json`.
//!
//! Other processes read the file to use the lab. It also shows that a directory belongs to a lab,
//! and may be deleted.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};

const VERSION: u64 = 1;
const FILE: &str = "lab.json";

/// The contents of the state file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabState {
    /// Number of nodes.
    pub nodes: usize,
    /// Path of the `peer` binary, if the lab has agents.
    pub peer: Option<PathBuf>,
}

impl LabState {
    /// Reads the state file in `dir`. Fails if it is missing, invalid or of another version.
    pub fn load(dir: &Path) -> Result<Self> {
        let file = dir.join(FILE);
        let text =
            fs::read_to_string(&file).with_context(|| format!("no lab in {}", dir.display()))?;
        Self::parse(&text).with_context(|| format!("{} is damaged", file.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let value: Value = serde_json::from_str(text)?;
        let version = value["version"].as_u64().context("no version")?;
        ensure!(
            version == VERSION,
            "unsupported version {version}; this program supports {VERSION}"
        );

        let nodes = value["nodes"].as_u64().context("no nodes")?.try_into()?;

        Ok(Self {
            nodes,
            peer: value["peer"].as_str().map(PathBuf::from),
        })
    }

    fn to_json(&self) -> String {
        let value = json!({
            "version": VERSION,
            "nodes": self.nodes,
            "peer": self.peer,
        });
        format!("{value:#}\n")
    }

    /// Writes the state file atomically. A crash leaves the previous file intact.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let temp_file = dir.join("lab.json.new");
        fs::write(&temp_file, self.to_json())
            .and_then(|()| fs::rename(&temp_file, dir.join(FILE)))
            .context("writing the lab's state")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_invalid_files_are_rejected() {
        let state = LabState {
            nodes: 2,
            peer: Some("/bin/peer".into()),
        };
        assert_eq!(LabState::parse(&state.to_json()).unwrap(), state);
        let without_agents = LabState {
            peer: None,
            ..state
        };
        assert_eq!(
            LabState::parse(&without_agents.to_json()).unwrap(),
            without_agents
        );
        for bad in [
            "",
            "4 /bin/peer",
            "{}",
            r#"{"version": 2, "nodes": 1}"#,
            r#"{"version":1}"#,
        ] {
            assert!(LabState::parse(bad).is_err(), "{bad}");
        }
    }
}
