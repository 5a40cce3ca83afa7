//! Engine check before a first start, and cleanup after a failed one.
//!
//! A failed first start leaves no files behind, so the next attempt does not inherit its settings.

use super::options::SETTINGS_FILE;
use super::{AgentConfig, EngineChoice, StartError};
use peer_engine::{DockerEngine, Engine};
use peer_identity::DataDir;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait for the engine's ping response.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the data directory before a start modified it.
pub struct DataDirBaseline {
    data_dir: PathBuf,
    /// The directories that did not exist, innermost first.
    missing: Vec<PathBuf>,
    had_settings: bool,
}

impl DataDirBaseline {
    /// Records the current state of `data_dir`.
    pub fn record(data_dir: &Path) -> Self {
        let missing = data_dir
            .ancestors()
            .take_while(|dir| std::fs::symlink_metadata(dir).is_err());

        Self {
            data_dir: data_dir.to_owned(),
            missing: missing.map(Path::to_owned).collect(),
            had_settings: data_dir.join(SETTINGS_FILE).exists(),
        }
    }

    /// Checks that the Docker Engine responds, if this start requires it.
    ///
    /// An existing member, or a node that was on standby before, may start while its engine is
    /// down. A new node may not: it would create or join a cluster from a machine that cannot run
    /// containers.
    pub async fn check_engine(&self, config: &AgentConfig) -> anyhow::Result<()> {
        let EngineChoice::Docker(socket) = &config.engine else {
            return Ok(());
        };

        // On *standby*, a node has no cluster, and waits for `docker swarm init` or `join`.
        let resumes_standby = self.had_settings && config.standby && config.join.is_none();
        if resumes_standby || DataDir::open(&config.data_dir)?.is_member() {
            return Ok(());
        }

        Ok(ping_engine(socket).await?)
    }

    /// Removes what a failed start created. Does nothing if the directory belongs to a node or
    /// another agent has locked it.
    pub fn undo(&self) {
        if !self.data_dir.exists() {
            return;
        }
        let Ok(dir) = DataDir::open(&self.data_dir) else {
            return;
        };
        if dir.is_member() || dir.state_path().exists() {
            return;
        }

        if !self.had_settings
            && let Err(error) = remove_settings_and_lock(dir)
        {
            tracing::warn!("cannot clean up after the failed first start: {error:#}");
        }

        for created in &self.missing {
            // `remove_dir` fails on a directory that contains other files, which keeps them safe.
            if std::fs::remove_dir(created).is_err() {
                break;
            }
        }
    }
}

fn remove_settings_and_lock(dir: DataDir) -> anyhow::Result<()> {
    dir.remove_private(SETTINGS_FILE)?;
    dir.remove_lock()?;
    Ok(())
}

/// Checks that a Docker Engine responds on `socket`. The error names the `--engine` flag.
pub async fn ping_engine(socket: &Path) -> Result<(), StartError> {
    let reason = match tokio::time::timeout(PING_TIMEOUT, DockerEngine::new(socket).ping()).await {
        Ok(Ok(())) => return Ok(()),
        _ if std::fs::symlink_metadata(socket).is_err() => "the socket does not exist".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {} s", PING_TIMEOUT.as_secs()),
    };

    Err(StartError {
        reason: format!(
            "--engine unix://{}: cannot connect to the Docker Engine: {reason}",
            socket.display()
        ),
        hint: "start Docker, set its socket with --engine unix:///PATH, or use --engine demo to \
               simulate containers",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StartOptions;
    use crate::options::tests::options;
    use peer_identity::Identity;
    use peer_io_util::clock::wall;

    /// An existing node must be able to start while its engine is restarting.
    #[tokio::test]
    async fn engine_is_required_only_at_first_start() {
        let root = tempfile::tempdir().unwrap();
        let missing = Some(EngineChoice::Docker(root.path().join("nowhere.sock")));
        let start = async |name: &str, standby: bool| {
            let path = root.path().join(name);
            let baseline = DataDirBaseline::record(&path);
            let start_options = StartOptions {
                engine: missing.clone(),
                standby: Some(standby),
                ..options(&path)
            };
            baseline
                .check_engine(&start_options.resolve().unwrap())
                .await
        };
        let error = start("standby", true).await.unwrap_err().to_string();
        assert!(
            error.starts_with("--engine unix:///") && error.contains("the socket does not exist"),
            "{error}"
        );
        start("standby", true)
            .await
            .expect("a node that was on standby before needs no engine");
        start("standby", false)
            .await
            .expect_err("creating a cluster needs an engine");
        DataDir::open(root.path().join("standby"))
            .unwrap()
            .save(
                &Identity::new_cluster(peer_identity::random::cluster_id().unwrap(), wall())
                    .unwrap(),
            )
            .unwrap();
        start("standby", false)
            .await
            .expect("an existing member needs no engine");
    }

    #[test]
    fn undo_removes_only_files_created_by_failed_start() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("deep/data");
        let baseline = DataDirBaseline::record(&path);
        DataDir::open(&path)
            .unwrap()
            .write_private(SETTINGS_FILE, b"{}")
            .unwrap();
        baseline.undo();
        assert!(root.path().exists() && !root.path().join("deep").exists());

        // An existing directory and its files are kept.
        std::fs::create_dir_all(&path).unwrap();
        std::fs::write(path.join("theirs"), b"x").unwrap();
        let baseline = DataDirBaseline::record(&path);
        DataDir::open(&path)
            .unwrap()
            .write_private(SETTINGS_FILE, b"{}")
            .unwrap();
        baseline.undo();
        let remaining: Vec<_> = std::fs::read_dir(&path)
            .unwrap()
            .map(|file| file.unwrap().file_name())
            .collect();
        assert_eq!(remaining, ["theirs"]);

        // The directory of a running agent is not touched.
        let running = DataDir::open(&path).unwrap();
        running.write_private(SETTINGS_FILE, b"{}").unwrap();
        baseline.undo();
        assert!(path.join(SETTINGS_FILE).exists());
    }
}
