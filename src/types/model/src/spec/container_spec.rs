//! The validated settings of a task's container. `container` has their parser.

use super::{
    DEFAULT_STOP_GRACE, DockerSocket, HardwareAccess, PublishedPort, SecurityOptions, ServiceSpec,
};
use crate::secrets::{FileRef, NetworkRef};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Docker's `ContainerSpec`: the configuration of a task's container.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ContainerSpec {
    /// Image reference.
    pub image: String,
    /// Container labels.
    pub labels: BTreeMap<String, String>,
    /// The entrypoint, which Docker's API calls `Command`.
    pub command: Vec<String>,
    /// Arguments for the entrypoint.
    pub args: Vec<String>,
    /// Hostname. It may contain templates.
    pub hostname: Option<String>,
    /// Environment as `KEY=value` entries. They may contain templates.
    pub env: Vec<String>,
    /// Working directory, as an absolute path.
    pub dir: Option<String>,
    /// User that runs the process.
    pub user: Option<String>,
    /// Supplementary groups of the process.
    pub groups: Vec<String>,
    /// True to allocate a pseudo-terminal.
    pub tty: bool,
    /// True to keep standard input open.
    pub open_stdin: bool,
    /// True to mount the root file system read-only.
    pub read_only: bool,
    /// True to run an init process. `None` uses the engine's default.
    pub init: Option<bool>,
    /// Volumes, bind mounts and tmpfs mounts.
    pub mounts: Vec<Mount>,
    /// Signal that stops the container. `None` uses the image's signal, or SIGTERM.
    pub stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL. `None` means [`DEFAULT_STOP_GRACE`].
    pub stop_grace: Option<Duration>,
    /// Health check. `None` uses the image's health check.
    pub healthcheck: Option<Healthcheck>,
    /// Extra lines for `/etc/hosts`, in the form "IP host [alias...]".
    pub hosts: Vec<String>,
    /// DNS resolver settings.
    pub dns: DnsConfig,
    /// Kernel parameters.
    pub sysctls: BTreeMap<String, String>,
    /// Linux capabilities to add.
    pub cap_add: Vec<String>,
    /// Linux capabilities to drop.
    pub cap_drop: Vec<String>,
    /// No-new-privileges, seccomp, AppArmor and SELinux settings.
    pub security: SecurityOptions,
    /// Process resource limits.
    pub ulimits: Vec<Ulimit>,
    /// Adjustment of the out-of-memory score, from -1000 to 1000.
    pub oom_score_adj: i64,
    /// Secrets and configs that are mounted as files.
    pub files: Vec<FileRef>,
    /// Networks from `TaskTemplate.Networks`. If empty, the container uses the engine's default
    /// network.
    pub networks: Vec<NetworkRef>,
    /// True if the container uses the host network. It then has no other network, and it listens
    /// directly on the node's ports.
    pub host_network: bool,
    /// The node's addresses for each port in host mode that has `listen` in the service's labels.
    /// The engine binds the other ports on all addresses.
    pub host_port_addresses: BTreeMap<PublishedPort, Vec<IpAddr>>,
    /// Devices and privileges, from the service's labels.
    pub hardware: HardwareAccess,
    /// What a mount of the engine's socket provides. It comes from [`super::DOCKER_SOCKET_LABEL`].
    pub docker_socket: DockerSocket,
    /// If set, at most one task runs in each slot. The task stops itself after this long without
    /// contact with the leader. It comes from a service label, or from a volume on a server.
    pub stop_after_disconnect: Option<Duration>,
    /// Whether the volumes have a standby. It comes from [`super::STANDBY_LABEL`].
    pub standby: Option<super::StandbyMode>,
    /// If set, Swarm stores this spec but cannot run it. The executor rejects every task with this
    /// reason, and the other fields may be incomplete.
    pub rejection: Option<String>,
}

impl ContainerSpec {
    /// Returns the time between the stop signal and SIGKILL, with the default applied.
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace.unwrap_or(DEFAULT_STOP_GRACE)
    }

    /// Returns how long an at-most-once task may take to stop after its run permit has expired.
    pub fn fencing_grace(&self) -> Duration {
        let grace = self.stop_grace();

        // A program with a standby must survive a crash anyway, and its failover waits for this.
        if self.standby == Some(super::StandbyMode::Auto) && grace <= DEFAULT_STOP_GRACE {
            return grace.min(crate::limits::AUTO_FAILOVER_GRACE);
        }
        grace
    }
}

/// Settings for a container's `/etc/resolv.conf`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DnsConfig {
    /// IP addresses of the name servers.
    pub servers: Vec<String>,
    /// Search domains.
    pub search: Vec<String>,
    /// Resolver options.
    pub options: Vec<String>,
}

/// A process resource limit, as in `setrlimit(2)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ulimit {
    /// Name of the limit, such as "nofile".
    pub name: String,
    /// Soft limit, or -1 for unlimited.
    pub soft: i64,
    /// Hard limit, or -1 for unlimited.
    pub hard: i64,
}

/// A file system mount in a container.
#[derive(Debug, Clone, PartialEq)]
pub struct Mount {
    /// Mount type.
    pub kind: MountKind,
    /// The host path of a bind mount, or the name of a volume. `None` for an anonymous volume or a
    /// tmpfs.
    pub source: Option<String>,
    /// Path in the container.
    pub target: String,
    /// True for a read-only mount.
    pub read_only: bool,
    /// Docker's `BindOptions`, `VolumeOptions` or `TmpfsOptions`, passed to the engine unchanged.
    pub options: BTreeMap<String, serde_json::Value>,
}

/// The type of a [`Mount`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountKind {
    /// A path on the node.
    Bind,
    /// A Docker volume.
    Volume,
    /// An in-memory file system.
    Tmpfs,
}

/// A container health check. Fields that are empty or zero inherit the image's value.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Healthcheck {
    /// The check, as in Docker: `["NONE"]`, `["CMD", args...]` or `["CMD-SHELL", command]`.
    pub test: Vec<String>,
    /// Time between two checks.
    pub interval: Duration,
    /// A check fails if it takes longer than this.
    pub timeout: Duration,
    /// Time after the start during which failures do not count.
    pub start_period: Duration,
    /// Time between two checks during the start period.
    pub start_interval: Duration,
    /// Number of consecutive failures that make the container unhealthy.
    pub retries: u32,
}

// Docker's defaults for health checks.
const DEFAULT_HEALTH_INTERVAL: Duration = Duration::from_secs(30);
const DEFAULT_HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_HEALTH_RETRIES: u32 = 3;
/// Minimum wait for a health check that the image defines, whose timing is unknown here.
const IMAGE_HEALTHCHECK_TIMEOUT: Duration = Duration::from_secs(10 * 60);

impl ServiceSpec {
    /// Returns the images that the spec names: those of its tasks, and those of its pre-start steps.
    pub fn images(&self) -> Vec<&str> {
        let steps = self.pre_start.iter().flat_map(|hook| &hook.steps);

        let mut images = Vec::from_iter(self.task.container.images());
        images.extend(steps.filter_map(|step| step.image.as_deref()));
        images
    }

    /// Returns how long a task may take to become healthy: the time that the engine needs to
    /// declare the container unhealthy, plus one more check.
    pub fn health_timeout(&self) -> Duration {
        let check = self.task.container.healthcheck.clone().unwrap_or_default();

        let interval = if check.interval.is_zero() {
            DEFAULT_HEALTH_INTERVAL
        } else {
            check.interval
        };
        let timeout = if check.timeout.is_zero() {
            DEFAULT_HEALTH_TIMEOUT
        } else {
            check.timeout
        };
        let retries = if check.retries == 0 {
            DEFAULT_HEALTH_RETRIES
        } else {
            check.retries
        };

        let per_check = interval.saturating_add(timeout);
        let all_checks = per_check.saturating_mul(retries.saturating_add(1));
        let wait = check.start_period.saturating_add(all_checks);

        if check.test.is_empty() {
            wait.max(IMAGE_HEALTHCHECK_TIMEOUT)
        } else {
            wait
        }
    }
}
