//! The choice of each node's engine programs and image store.
//!
//! By default, environment variables make the choice, so it applies to every command and test that
//! starts a lab. It is saved in the node's directory, so another process restarts the same engine.

use super::process::search_path;
use super::{Lab, http};
use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::json;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A directory with the `dockerd` of all nodes. Its other programs replace the host's too.
const ENGINE_ENV: &str = "PEERLAB_ENGINE_PATH";
/// Like [`ENGINE_ENV`], for the nodes with even numbers only. It takes precedence.
const OTHER_ENGINE_ENV: &str = "PEERLAB_OTHER_ENGINE_PATH";
/// The image store of all nodes: `classic` or `containerd`.
const IMAGE_STORE_ENV: &str = "PEERLAB_IMAGE_STORE";

/// Where an engine keeps its images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageStore {
    /// Docker's own store, with a storage driver such as `overlay2`.
    Classic,
    /// containerd's content store and snapshotter.
    Containerd,
}

impl ImageStore {
    fn parse(name: &str) -> Result<Self> {
        match name {
            "classic" => Ok(Self::Classic),
            "containerd" => Ok(Self::Containerd),
            _ => bail!("{IMAGE_STORE_ENV}={name}: must be classic or containerd"),
        }
    }
}

/// The requested engines of a lab. The default is the host's engine with its default image store.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EngineChoice {
    /// The absolute path of a directory with the `dockerd` of all nodes.
    pub programs: Option<PathBuf>,
    /// The same for the nodes with even numbers. It takes precedence.
    pub programs_of_even_nodes: Option<PathBuf>,
    /// The image store of all nodes.
    pub store: Option<ImageStore>,
}

impl EngineChoice {
    /// Reads the environment. Fails if a store is unknown or a directory has no `dockerd`.
    pub fn from_env() -> Result<Self> {
        let store = match std::env::var_os(IMAGE_STORE_ENV) {
            Some(name) => Some(ImageStore::parse(&name.to_string_lossy())?),
            None => None,
        };

        Ok(Self {
            programs: programs_from_env(ENGINE_ENV)?,
            programs_of_even_nodes: programs_from_env(OTHER_ENGINE_ENV)?,
            store,
        })
    }

    /// Fails if anything was requested. This is for labs whose nodes bring their own engine.
    pub fn check_is_default(&self) -> Result<()> {
        ensure!(
            *self == Self::default(),
            "machines run the engine of their distribution: unset {ENGINE_ENV}, \
             {OTHER_ENGINE_ENV} and {IMAGE_STORE_ENV}"
        );
        Ok(())
    }

    /// Returns the path of a program in the node's requested directory. If it is not there, returns
    /// its name, which finds the host's program.
    pub fn program(&self, node: usize, name: &str) -> PathBuf {
        self.programs_of(node)
            .map(|dir| dir.join(name))
            .filter(|path| path.exists())
            .unwrap_or_else(|| PathBuf::from(name))
    }

    fn programs_of(&self, node: usize) -> Option<&Path> {
        if node.is_multiple_of(2) && self.programs_of_even_nodes.is_some() {
            return self.programs_of_even_nodes.as_deref();
        }

        self.programs.as_deref()
    }

    /// Returns the text of `daemon.json`. Unlike the flag `--feature`, every version accepts it.
    fn daemon_config(&self) -> String {
        let Some(store) = self.store else {
            return "{}".to_owned();
        };

        let uses_containerd = store == ImageStore::Containerd;
        json!({"features": {"containerd-snapshotter": uses_containerd}}).to_string()
    }
}

/// Returns the absolute path of the directory in `variable`, if that is set.
fn programs_from_env(variable: &str) -> Result<Option<PathBuf>> {
    let Some(dir) = std::env::var_os(variable) else {
        return Ok(None);
    };

    let dir = PathBuf::from(dir);
    ensure!(
        dir.join("dockerd").is_file(),
        "{variable}={}: must be a directory that contains dockerd",
        dir.display()
    );
    Ok(Some(fs::canonicalize(dir)?))
}

/// The parts of an engine's `/info` that the choice determines.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineInfo {
    server_version: String,
    /// Pairs of a name and a value.
    driver_status: Option<Vec<Vec<String>>>,
}

impl EngineInfo {
    fn image_store(&self) -> ImageStore {
        let mut texts = self.driver_status.iter().flatten().flatten();
        if texts.any(|text| text.starts_with("io.containerd.snapshotter")) {
            ImageStore::Containerd
        } else {
            ImageStore::Classic
        }
    }

    /// Returns whether the engine has the version in this output of `dockerd --version`.
    fn has_version(&self, version_line: &str) -> bool {
        version_line.contains(&format!("version {},", self.server_version))
    }
}

impl Lab {
    /// Saves the choice in a new node's directory, for every start of its engine.
    pub(super) fn configure_engine(&self, node: usize, choice: &EngineChoice) -> Result<()> {
        fs::create_dir_all(self.node_dir(node))?;
        fs::write(self.engine_config_file(node), choice.daemon_config())?;

        if let Some(dir) = choice.programs_of(node) {
            symlink(dir, self.engine_programs_link(node))?;
        }
        Ok(())
    }

    /// Fails unless a running engine has the requested version and image store. An old engine
    /// ignores the request for a store that it does not have.
    pub(super) fn verify_engine(&self, node: usize, choice: &EngineChoice) -> Result<()> {
        let info = self.engine_info(node)?;
        let version = &info.server_version;

        if let Some(dir) = choice.programs_of(node) {
            let output = Command::new(dir.join("dockerd"))
                .arg("--version")
                .output()
                .with_context(|| format!("running the dockerd in {}", dir.display()))?;
            let requested = String::from_utf8_lossy(&output.stdout);
            ensure!(
                info.has_version(&requested),
                "node {node} runs Docker {version}, but the dockerd in {} reports {:?}",
                dir.display(),
                requested.trim()
            );
        }

        if let Some(requested) = choice.store {
            ensure!(
                info.image_store() == requested,
                "Docker {version} on node {node} does not use the store in {IMAGE_STORE_ENV}; \
                 set {ENGINE_ENV} to an engine that has it"
            );
        }
        Ok(())
    }

    /// Returns the image store that a node's running engine reports.
    pub fn image_store(&self, node: usize) -> Result<ImageStore> {
        Ok(self.engine_info(node)?.image_store())
    }

    fn engine_info(&self, node: usize) -> Result<EngineInfo> {
        let body = http::request(&self.engine_socket(node), "GET", "/info", None)?;
        serde_json::from_str(&body).with_context(|| format!("the engine of node {node}"))
    }

    /// Returns the `PATH` of a node's engine, in which it also finds containerd and runc.
    pub(super) fn engine_search_path(&self, node: usize) -> String {
        let link = self.engine_programs_link(node);
        format!("{}:{}", link.display(), search_path())
    }

    pub(super) fn engine_config_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("daemon.json")
    }

    /// The link exists only if a directory was requested.
    fn engine_programs_link(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("engine-programs")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(version: &str, driver_status: serde_json::Value) -> EngineInfo {
        let body = json!({"ServerVersion": version, "DriverStatus": driver_status});
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn other_engine_applies_only_to_even_nodes() {
        let mut choice = EngineChoice {
            programs: Some(PathBuf::from("/all")),
            ..EngineChoice::default()
        };
        assert_eq!(choice.programs_of(2), Some(Path::new("/all")));
        assert!(choice.check_is_default().is_err());

        choice.programs_of_even_nodes = Some(PathBuf::from("/even"));
        assert_eq!(choice.programs_of(1), Some(Path::new("/all")));
        assert_eq!(choice.programs_of(2), Some(Path::new("/even")));
    }

    #[test]
    fn requested_store_overrides_engine_default() {
        for (name, uses_containerd) in [("classic", false), ("containerd", true)] {
            let choice = EngineChoice {
                store: Some(ImageStore::parse(name).unwrap()),
                ..EngineChoice::default()
            };
            assert_eq!(
                choice.daemon_config(),
                format!(r#"{{"features":{{"containerd-snapshotter":{uses_containerd}}}}}"#)
            );
        }

        assert_eq!(EngineChoice::default().daemon_config(), "{}");
        assert!(ImageStore::parse("overlay2").is_err());
    }

    #[test]
    fn image_store_comes_from_driver_status() {
        let store = |status| info("28.5.2", status).image_store();

        let snapshotter = json!([["driver-type", "io.containerd.snapshotter.v1"]]);
        assert_eq!(store(snapshotter), ImageStore::Containerd);

        let overlay = json!([["Backing Filesystem", "extfs"]]);
        assert_eq!(store(overlay), ImageStore::Classic);
        assert_eq!(store(json!(null)), ImageStore::Classic);
    }

    #[test]
    fn version_must_match_completely() {
        let line = "Docker version 28.5.2+dfsg4, build 3ef3c07\n";

        assert!(info("28.5.2+dfsg4", json!(null)).has_version(line));
        assert!(!info("28.5.2", json!(null)).has_version(line));
        assert!(!info("20.10.24+dfsg1", json!(null)).has_version(line));
    }
}
