//! The lab's state file, `lab.json`.
//!
//! The file is written before any resource is created. Other processes read the file to use or tear
//! down the lab. After a crash, the file identifies the resources that belong to the lab.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeSet;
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
    /// Names of the lab's namespaces and links. Some may not have been created yet.
    pub resources: BTreeSet<String>,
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
        let names = value["resources"]
            .as_array()
            .context("no list of resources")?;
        let mut resources = BTreeSet::new();
        for name in names {
            let name = name.as_str().context("a resource name is not a string")?;
            resources.insert(name.to_owned());
        }

        Ok(Self {
            nodes,
            peer: value["peer"].as_str().map(PathBuf::from),
            resources,
        })
    }

    fn to_json(&self) -> String {
        let value = json!({
            "version": VERSION,
            "nodes": self.nodes,
            "peer": self.peer,
            "resources": self.resources,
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
        let resources = ["peerlab1", "br-peerlab"].map(str::to_owned).into();
        let state = LabState {
            nodes: 2,
            peer: Some("/bin/peer".into()),
            resources,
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
            r#"{"version": 2, "nodes": 1, "resources": []}"#,
            r#"{"version":1,"nodes":1}"#,
        ] {
            assert!(LabState::parse(bad).is_err(), "{bad}");
        }
    }
}
