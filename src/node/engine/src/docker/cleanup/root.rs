//! The engine's data directory, and the measurement of its free space.

use crate::docker::DockerEngine;
use crate::docker::images::uses_containerd_store;
use bollard::models::SystemInfo;
use peer_model::engine::OpError;
use peer_model::nodes::disk::DiskSpace;
use serde::Deserialize;
use std::cmp::Reverse;
use std::io;
use std::path::{Path, PathBuf};

/// The socket of the system's containerd. It may also be written with the prefix `/var`.
const CONTAINERD_SOCKET: &str = "/run/containerd/containerd.sock";
const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";
const DEFAULT_CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// The directory in which the engine stores its data.
#[derive(Debug, Clone)]
pub struct EngineRoot {
    path: PathBuf,
    engine_id: String,
    /// The directory of the system's containerd, if it holds the images and the writable layers.
    containerd_root: Option<PathBuf>,
}

/// The reason why the engine's file system cannot be measured.
#[derive(Debug, thiserror::Error)]
pub enum DiskSpaceError {
    /// The engine did not report its directory.
    #[error(transparent)]
    Engine(#[from] OpError),
    /// The engine runs in a virtual machine, or the agent in a container without that directory.
    #[error("the agent cannot access the engine's directory {}: {error}", path.display())]
    Inaccessible {
        /// The directory that the engine reported.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
}

impl DockerEngine {
    /// Returns the directory in which the engine stores its data.
    pub async fn root(&self) -> Result<EngineRoot, OpError> {
        let info = self.system_info().await?;

        // The engine reports containerd's socket, but not its directory.
        let containerd_root = if stores_images_in_system_containerd(&info) {
            let config = std::fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
            Some(parse_containerd_root(&config))
        } else {
            None
        };

        Ok(EngineRoot {
            path: info.docker_root_dir.unwrap_or_default().into(),
            engine_id: info.id.unwrap_or_default(),
            containerd_root,
        })
    }

    /// Measures the engine's file system once.
    pub async fn disk_space(&self) -> Result<DiskSpace, DiskSpaceError> {
        self.root().await?.measure().await
    }
}

impl EngineRoot {
    /// Returns the directory of the volumes, which may be on a file system of its own.
    pub(in crate::docker) fn volumes(mut self) -> Self {
        self.path.push("volumes");
        self.containerd_root = None;
        self
    }

    /// Measures the directory's file system, or that of containerd's root if it is fuller.
    pub async fn measure(&self) -> Result<DiskSpace, DiskSpaceError> {
        let root = self.clone();
        let result = tokio::task::spawn_blocking(move || root.measure_blocking())
            .await
            .unwrap_or_else(|error| Err(error.into()));

        result.map_err(|error| DiskSpaceError::Inaccessible {
            path: self.path.clone(),
            error,
        })
    }

    fn measure_blocking(&self) -> io::Result<DiskSpace> {
        // The path may name another directory for the agent. Docker has this file since version 23.
        let id = std::fs::read_to_string(self.path.join("engine-id"));
        if id.is_ok_and(|id| id.trim() != self.engine_id) {
            return Err(io::Error::other("it belongs to another engine"));
        }

        let space = measure_file_system(&self.path)?;
        let Some(containerd_root) = &self.containerd_root else {
            return Ok(space);
        };

        // An agent in a container may have only the engine's directory.
        match measure_file_system(containerd_root) {
            Ok(containerd_space) => Ok(fuller(space, containerd_space)),
            Err(_) => Ok(space),
        }
    }
}

/// Returns the measurement that has passed more thresholds, or else the one with less free space.
/// The thresholds depend on the size of a file system, so the free space alone does not decide.
fn fuller(first: DiskSpace, second: DiskSpace) -> DiskSpace {
    std::cmp::min_by_key(first, second, |space| {
        (Reverse(passed_thresholds(*space)), space.available_bytes)
    })
}

/// Counts the thresholds that the free space is below: cleanup, end and start of disk pressure.
fn passed_thresholds(space: DiskSpace) -> u8 {
    u8::from(space.needs_cleanup())
        + u8::from(space.is_under_pressure(true))
        + u8::from(space.is_under_pressure(false))
}

/// Returns whether the engine stores its images in the system's containerd. A containerd that the
/// engine starts itself has another socket, and stores them in the engine's directory.
fn stores_images_in_system_containerd(info: &SystemInfo) -> bool {
    if !uses_containerd_store(info) {
        return false;
    }

    let Some(containerd) = &info.containerd else {
        return false;
    };
    let socket = containerd.address.as_deref().unwrap_or_default();
    socket.trim_start_matches("/var") == CONTAINERD_SOCKET
}

/// The part of containerd's configuration file that the agent uses.
#[derive(Deserialize)]
struct ContainerdConfig {
    root: String,
}

/// Returns containerd's root directory, given the text of its configuration file. A file that is
/// invalid or sets no root yields the default.
fn parse_containerd_root(text: &str) -> PathBuf {
    match toml::from_str::<ContainerdConfig>(text) {
        Ok(config) if !config.root.is_empty() => PathBuf::from(config.root),
        _ => PathBuf::from(DEFAULT_CONTAINERD_ROOT),
    }
}

/// Measures the file system that contains `path`, including its inodes. This call blocks.
pub fn measure_file_system(path: &Path) -> io::Result<DiskSpace> {
    let stats = rustix::fs::statvfs(path)?;
    let space = DiskSpace {
        available_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
    };
    Ok(space.limited_by_inodes(stats.f_favail, stats.f_files))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bollard::models::ContainerdInfo;

    #[tokio::test]
    async fn missing_or_foreign_directory_is_not_measured() {
        let dir = tempfile::tempdir().unwrap();
        let root = EngineRoot {
            path: dir.path().to_owned(),
            engine_id: "one".to_owned(),
            containerd_root: Some(dir.path().join("missing-containerd")),
        };
        assert!(root.measure().await.unwrap().total_bytes > 0);
        std::fs::write(dir.path().join("engine-id"), "two").unwrap();
        assert!(
            root.measure()
                .await
                .unwrap_err()
                .to_string()
                .ends_with("it belongs to another engine")
        );
        assert!(
            EngineRoot {
                path: dir.path().join("missing"),
                ..root
            }
            .measure()
            .await
            .is_err()
        );
    }

    #[test]
    fn file_system_past_more_thresholds_is_fuller() {
        let mebibytes = |available: u64, total: u64| DiskSpace {
            available_bytes: available << 20,
            total_bytes: total << 20,
        };
        let small_and_empty = mebibytes(800, 1_000);
        let large_and_empty = mebibytes(200_000, 250_000);
        let large_and_full = mebibytes(900, 250_000);

        assert_eq!(fuller(small_and_empty, large_and_full), large_and_full);
        assert_eq!(fuller(large_and_full, small_and_empty), large_and_full);
        assert_eq!(fuller(large_and_empty, small_and_empty), small_and_empty);
    }

    #[test]
    fn containerd_root_counts_only_for_images_in_system_containerd() {
        let counts = |driver: &str, socket: &str| {
            stores_images_in_system_containerd(&SystemInfo {
                driver_status: Some(vec![vec!["driver-type".to_owned(), driver.to_owned()]]),
                containerd: Some(ContainerdInfo {
                    address: Some(socket.to_owned()),
                    ..Default::default()
                }),
                ..Default::default()
            })
        };
        let snapshotter = "io.containerd.snapshotter.v1";
        let own_socket = "/var/run/docker/containerd/containerd.sock";

        assert!(counts(snapshotter, CONTAINERD_SOCKET));
        assert!(!counts(snapshotter, own_socket));
        assert!(!counts("overlay2", CONTAINERD_SOCKET));
    }

    #[test]
    fn containerd_root_comes_from_top_level_key() {
        for (config, expected) in [
            ("", DEFAULT_CONTAINERD_ROOT),
            ("#root = '/data'", DEFAULT_CONTAINERD_ROOT),
            ("[plugins.x]\n  root = '/data'", DEFAULT_CONTAINERD_ROOT),
            ("version = 2\nroot = \"/data\" # moved", "/data"),
            ("root='/data'", "/data"),
            ("'root' = \"/bob's data\"", "/bob's data"),
            ("root = ''", DEFAULT_CONTAINERD_ROOT),
        ] {
            assert_eq!(parse_containerd_root(config), PathBuf::from(expected));
        }
    }
}
