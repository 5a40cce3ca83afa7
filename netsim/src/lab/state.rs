//! The lab's state file, `lab.json`.
//!
//! It is written before any resource is created. Other processes read it to use the lab or to tear
//! it down. After a crash, it identifies the resources that belong to the lab.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const VERSION: u64 = 1;
const FILE: &str = "lab.json";

/// The contents of the state file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    /// Number of nodes.
    pub nodes: usize,
    /// Path of the `peer` binary, if the lab has agents.
    pub peer: Option<PathBuf>,
    /// Names of the lab's namespaces and links. Some may not have been created yet.
    pub made: BTreeSet<String>,
}

impl State {
    /// Reads the state file in `dir`. Fails if it is missing, invalid or of another version.
    pub fn load(dir: &Path) -> Result<Self> {
        let file = dir.join(FILE);
        let text = fs::read_to_string(&file).with_context(|| format!("no lab in {}", dir.display()))?;
        Self::parse(&text).with_context(|| format!("{} is damaged", file.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let value: Value = serde_json::from_str(text)?;
        let version = value["version"].as_u64().context("no version")?;
        ensure!(version == VERSION, "unsupported version {version}; this program supports {VERSION}");
        let nodes = value["nodes"].as_u64().context("no nodes")?.try_into()?;
        let made = value["resources"].as_array().context("no list of resources")?.iter();
        let made: Result<_> =
            made.map(|name| name.as_str().map(str::to_owned).context("a resource name is not a string")).collect();
        Ok(Self { nodes, peer: value["peer"].as_str().map(PathBuf::from), made: made? })
    }

    fn text(&self) -> String {
        format!("{:#}\n", json!({"version": VERSION, "nodes": self.nodes, "peer": self.peer, "resources": self.made}))
    }

    /// Writes the state file atomically. A crash leaves the previous file intact.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let new = dir.join("lab.json.new");
        fs::write(&new, self.text()).and_then(|()| fs::rename(&new, dir.join(FILE))).context("writing the lab's state")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        let made = ["peerlab1", "br-peerlab"].map(str::to_owned).into();
        let state = State { nodes: 2, peer: Some("/bin/peer".into()), made };
        assert_eq!(State::parse(&state.text()).unwrap(), state);
        let alone = State { peer: None, ..state };
        assert_eq!(State::parse(&alone.text()).unwrap(), alone);
        for bad in
            ["", "4 /bin/peer", "{}", r#"{"version": 2, "nodes": 1, "resources": []}"#, r#"{"version":1,"nodes":1}"#]
        {
            assert!(State::parse(bad).is_err(), "{bad}");
        }
    }
}
