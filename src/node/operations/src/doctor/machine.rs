//! The checks of one machine: its engine, kernel, firewall and disks.
//!
//! An agent runs them for its own node. Without an agent, the `peer doctor` process runs them.

#[cfg(target_os = "linux")]
mod kernel;

use super::engine::{ENGINE_TIMEOUT, get};
use crate::engine_proxy::{ApiVersion, EngineProxy, FALLBACK_API_VERSION};
use peer_api_types::{Check, Finding, SystemVersion};
use peer_engine::DockerEngine;
use peer_mesh::DataPlane;
use peer_model::nodes::disk::DiskSpace;
use peer_model::units::format_size;
use rustix::fs::StatVfsMountFlags;
use serde::Deserialize;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;

/// The agent's options that determine what it needs from its machine.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The agent's data directory. It may not exist yet.
    pub data_dir: PathBuf,
    /// The socket of the Docker Engine, or `None` for the built-in engine.
    pub engine: Option<PathBuf>,
    /// The UDP address for traffic from other nodes. Only its port and its kind of address matter.
    pub addr: SocketAddr,
    /// Whether the agent uses the kernel data plane if the machine supports it.
    pub wants_kernel_mesh: bool,
}

/// The fields of the engine's `/info` that the checks use.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineInfo {
    memory_limit: Option<bool>,
}

impl Machine {
    /// Runs all checks, and returns the findings with errors first.
    pub async fn check(&self) -> Vec<Finding> {
        let engine = async {
            let Some(socket) = &self.engine else {
                return Vec::new();
            };

            let (result, note) = tokio::join!(check_engine(socket), super::systems::check(socket));
            let mut findings = result.unwrap_or_else(|finding| vec![finding]);
            findings.extend(note);
            findings
        };

        let (engine, network, units, disk) = tokio::join!(
            engine,
            self.check_network(),
            self.check_units(),
            check_data_disk(&self.data_dir)
        );
        let findings = engine.into_iter().chain(network).chain(units).chain(disk);
        super::group(findings.collect())
    }

    #[cfg(target_os = "linux")]
    async fn check_units(&self) -> Vec<Finding> {
        super::units::check(&self.data_dir, self.engine.as_deref()).await
    }

    #[cfg(not(target_os = "linux"))]
    async fn check_units(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Returns whether the node is meant to take part in the cluster network.
    pub(super) fn uses_network(&self) -> bool {
        self.engine.is_some() && !self.addr.ip().is_loopback()
    }

    #[cfg(target_os = "linux")]
    async fn check_network(&self) -> Vec<Finding> {
        if !self.uses_network() {
            return Vec::new();
        }

        let (features, firewall) = tokio::join!(
            kernel::check_features(self),
            super::firewall::read(self.addr.ip())
        );

        [
            features,
            kernel::check_tunnel(),
            kernel::check_conntrack(),
            super::firewall::check_agent_port(&firewall, self.addr.port()),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    #[cfg(not(target_os = "linux"))]
    async fn check_network(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Checks the firewall for `edge_ports` and the ports that `mesh` publishes. They listen on the
    /// address `publish_on`.
    #[cfg(target_os = "linux")]
    pub(super) async fn check_published_ports(
        &self,
        mesh: &dyn DataPlane,
        edge_ports: &[u16],
        publish_on: IpAddr,
    ) -> Vec<Finding> {
        // A node with the built-in engine is a demo, which needs no clients from other machines.
        if self.engine.is_none() {
            return Vec::new();
        }

        let view = mesh.view();
        super::published_ports::check(&view, edge_ports, publish_on).await
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) async fn check_published_ports(
        &self,
        _: &dyn DataPlane,
        _: &[u16],
        _: IpAddr,
    ) -> Vec<Finding> {
        Vec::new()
    }
}

/// Checks the engine and its disk. Fails if the engine cannot be used at all.
async fn check_engine(socket: &Path) -> Result<Vec<Finding>, Finding> {
    if peer_io_util::engine_socket::check(socket).is_err() {
        return Err(Finding::error(
            Check::Engine,
            "the Docker Engine is stopped".to_owned(),
            "run `systemctl start docker`",
        ));
    }
    if let Err(error) = tokio::net::UnixStream::connect(socket).await {
        return Err(connection_finding(socket, &error));
    }

    let engine = EngineProxy::new(socket.to_owned(), CancellationToken::new());
    let responses = tokio::try_join!(
        get::<SystemVersion>(&engine, "/version"),
        get::<EngineInfo>(&engine, "/info")
    );
    let (version, info) = responses.map_err(|error| {
        Finding::error(
            Check::Engine,
            format!("the Docker Engine does not work: {error}"),
            "read its log with `journalctl -u docker`, and then run `systemctl restart docker`",
        )
    })?;

    let mut findings = Vec::new();
    if let Some(version) = version.api_version.as_deref().and_then(ApiVersion::parse)
        && version < FALLBACK_API_VERSION
    {
        findings.push(Finding::error(
            Check::Engine,
            format!(
                "the Docker Engine has API version {version}, but peer needs {FALLBACK_API_VERSION}"
            ),
            "upgrade Docker to version 20.10 or later",
        ));
    }

    if info.memory_limit == Some(false) {
        findings.push(Finding::warning(
            Check::Kernel,
            "the engine cannot use the memory cgroup, so it ignores the memory limits of services",
            "add `cgroup_enable=memory` to the kernel's command line, and reboot",
        ));
    }

    // An engine in a virtual machine has a disk that cannot be measured.
    // The argument `false` means that no earlier measurement has found disk pressure.
    if let Ok(Ok(space)) =
        tokio::time::timeout(ENGINE_TIMEOUT, DockerEngine::new(socket).disk_space()).await
        && space.is_under_pressure(false)
    {
        findings.push(Finding::error(
            Check::Disk,
            format!("the node is {}", space.describe_pressure()),
            "see what uses the space with `docker system df -v`; `docker builder prune -a` frees \
             the build cache",
        ));
    }

    Ok(findings)
}

/// Explains why the engine's socket refuses a connection.
fn connection_finding(socket: &Path, error: &std::io::Error) -> Finding {
    let reason = match error.kind() {
        ErrorKind::NotFound => "no such socket".to_owned(),
        _ => error.to_string(),
    };
    let fix = match error.kind() {
        ErrorKind::PermissionDenied => "run peer as root, or as a member of the group docker",
        _ => {
            "install Docker and run `systemctl enable --now docker`, or select another socket with \
             `peer start --engine unix:///PATH`"
        }
    };

    let path = socket.display();
    let problem = format!("cannot connect to the Docker Engine at {path}: {reason}");
    Finding::error(Check::Engine, problem, fix)
}

/// Checks the file system of the data directory, or of its closest ancestor that exists.
async fn check_data_disk(data_dir: &Path) -> Option<Finding> {
    let path = data_dir.to_owned();
    let measuring = tokio::task::spawn_blocking(move || {
        path.ancestors()
            .find_map(|dir| rustix::fs::statvfs(dir).ok())
    });
    let stats = measuring.await.ok()??;
    let path = data_dir.display();

    if stats.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let fix = "look for disk errors with `dmesg` and remount it, or choose another `peer start \
            --data-dir`";
        return Some(Finding::error(
            Check::Disk,
            format!("the file system of {path} is read-only"),
            fix,
        ));
    }

    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    let space = DiskSpace {
        available_bytes: bytes(stats.f_bavail),
        total_bytes: bytes(stats.f_blocks),
    };
    let space = space.limited_by_inodes(stats.f_favail, stats.f_files);
    // The argument `false` means that no earlier measurement has found disk pressure.
    if !space.is_under_pressure(false) {
        return None;
    }

    let required = format_size(space.required_bytes());
    Some(Finding::warning(
        Check::Disk,
        format!(
            "the file system of {path} is nearly full, and an agent that cannot write starts no \
             tasks"
        ),
        format!("delete files until `df -h {path}` shows {required} free"),
    ))
}
