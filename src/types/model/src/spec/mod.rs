//! Validated types for a service spec.
//!
//! The API stores and returns a spec as a [`CanonicalSpec`]. [`parse()`] converts that JSON to
//! these types. A value of these types is always valid and within its limits. Swarm's defaults
//! (moby/swarmkit, `api/defaults/service.go`) are already applied.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *revision*, *rollout*, *canary
//! release*, *at-most-once*, *executor* and *routing mesh*.

mod at_most_once;
mod backups;
mod canary;
mod canonical;
mod container;
mod defaults;
pub mod devices;
mod docker_socket;
mod edit;
mod error;
mod https;
pub(crate) mod jobs;
mod json_cursor;
mod labels;
mod parse;
mod placement;
pub(crate) mod ports;
mod references;
mod schema;
mod sealed_env;
mod security;
mod size;
pub mod template;
mod volumes;

pub use at_most_once::{
    STOP_AFTER_DISCONNECT_LABEL, StopAfterDisconnectError, parse_stop_after_disconnect,
};
pub use backups::scope::DumpedVolume;
pub use backups::{
    BackupMethod, BackupPolicy, Consistency, DUMP_VOLUME_LABEL, InvalidConsistency,
    RESTORE_COMMAND_LABEL, check_setting_name,
};
pub use canary::{
    BLUE_GREEN_STEPS, CANARY_LABEL, CanaryPolicy, CanaryStep, CanaryStepsError, Thresholds,
    canary_refusal, parse_canary_steps,
};
pub use canonical::CanonicalSpec;
pub use defaults::{
    DEFAULT_MONITOR, DEFAULT_REPLICAS, DEFAULT_STOP_GRACE, default_restart_policy,
    default_update_config,
};
pub use devices::HardwareAccess;
pub use docker_socket::{DOCKER_SOCKET_LABEL, DockerSocket};
pub use edit::{with_image, with_replaced_file_refs, with_replicas};
pub use error::{SpecError, SwarmError};
pub use https::{
    PlainHttp, ProxyRoute, ROUTE_LABEL_PREFIX, Route, RouteAction, RouteAddress, RouteError,
    TlsMode,
};
pub use jobs::one_off::{DumpLoad, ONE_OFF_SLOT, OneOff, is_valid_run_timeout};
pub use jobs::pre_start::{
    DEFAULT_PRE_START_TIMEOUT, PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, PreStart,
};
pub use jobs::schedule::{
    Overlap, SCHEDULE_DEADLINE_LABEL, SCHEDULE_LABEL, SCHEDULE_OVERLAP_LABEL,
    SCHEDULE_SUSPEND_LABEL, SCHEDULE_TIMEOUT_LABEL, SCHEDULE_TIMEZONE_LABEL, Schedule,
};
pub use labels::node_label_warnings;
pub use parse::{parse, parse_with_warnings};
pub use placement::{PlacementError, is_in_network};
pub use ports::access::{PortAccess, PortAccessError, PortLabel};
pub use ports::groups::{PortGroup, group_ports, probed_ports};
pub use ports::options::{AppProtocol, PortOptions, PortOptionsError, ProxyProtocol};
pub use references::{BRIDGE_NETWORK, HOST_NETWORK, target_path};
pub use sealed_env::{env_json, has_env_placeholder, with_env_placeholder, with_restored_env};
pub use security::{Seccomp, SecurityOptions, SelinuxLabel};
pub use volumes::second_writer::SecondWriter;
pub use volumes::{
    RELABEL_PREFIX, SHARED_LABEL, STACK_LABEL, STATELESS_LABEL, VOLUME_GROUP_LABEL, VolumeAccess,
    VolumeClaim,
};

use crate::nodes::generic_resources::GenericResources;
use crate::secrets::{FileRef, NetworkRef};
use peer_api_types as api;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// With a restart delay of at least this, a task that exits with 0 runs periodically on purpose.
const MIN_PERIODIC_DELAY: Duration = Duration::from_secs(30);

/// A validated Docker `ServiceSpec`.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceSpec {
    /// Service name.
    pub name: String,
    /// Service labels.
    pub labels: BTreeMap<String, String>,
    /// Scheduling mode.
    pub mode: Mode,
    /// Template for the service's tasks.
    pub task: TaskSpec,
    /// Policy for rolling updates.
    pub update: UpdateConfig,
    /// Policy for rollbacks.
    pub rollback: UpdateConfig,
    /// Published ports as the operator specified them. A published port of 0 means any free port.
    /// [`crate::services::Service::ports`] has the assigned numbers.
    pub ports: Vec<PublishedPort>,
    /// HTTP routes, from the labels that start with [`ROUTE_LABEL_PREFIX`].
    pub routes: Vec<Route>,
    /// What the service's name resolves to.
    pub endpoint_mode: EndpointMode,
    /// How updates to this spec are released, or `None` for a plain rolling update. It comes from
    /// [`CANARY_LABEL`] and the labels below it.
    pub canary: Option<CanaryPolicy>,
    /// When the job runs, from [`SCHEDULE_LABEL`]. Without a schedule, each update runs a job.
    pub schedule: Option<Schedule>,
    /// What must succeed before tasks with a new template start, from [`PRE_START_LABEL`].
    pub pre_start: Option<PreStart>,
    /// How the bound volumes are backed up, from the labels that start with `peer.backup.`.
    pub backup: Option<BackupPolicy>,
}

/// How clients on a service's networks find its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointMode {
    /// The service's name resolves to a virtual IP, which is balanced over the ready tasks.
    Vip,
    /// The service's name resolves to the addresses of the ready tasks (DNS round robin).
    DnsRr,
}

/// How many tasks a service runs, and whether they run to completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Keeps this number of replicas running.
    Replicated(u32),
    /// Keeps one task running on every eligible node.
    Global,
    /// Runs a number of tasks, each until it succeeds once.
    ReplicatedJob {
        /// Maximum number of tasks that run at the same time.
        concurrent: u32,
        /// Number of tasks that must succeed.
        total: u32,
    },
    /// Runs one task on every eligible node, until it succeeds once.
    GlobalJob,
}

impl Mode {
    /// Returns true if the tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, Mode::ReplicatedJob { .. } | Mode::GlobalJob)
    }

    /// Returns the name that Docker uses in filters and in `--mode`.
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Replicated(_) => "replicated",
            Mode::Global => "global",
            Mode::ReplicatedJob { .. } => "replicated-job",
            Mode::GlobalJob => "global-job",
        }
    }
}

/// Docker's `TaskTemplate`: what a task runs and where. Changing it replaces the tasks. A change of
/// `placement` alone keeps the tasks whose node is still eligible.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskSpec {
    /// The container to run.
    pub container: ContainerSpec,
    /// Resource limits and reservations.
    pub resources: Resources,
    /// When to restart the container after it exits.
    pub restart: RestartPolicy,
    /// Rules for selecting a node.
    pub placement: Placement,
    /// Logging driver. `None` uses the engine's default.
    pub log_driver: Option<LogDriver>,
    /// Counter that `--force` increases to replace tasks whose spec is otherwise unchanged.
    pub force_update: u64,
}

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
    /// What a mount of the engine's socket provides. It comes from [`DOCKER_SOCKET_LABEL`].
    pub docker_socket: DockerSocket,
    /// If set, at most one task runs in each slot. The task stops itself after this long without
    /// contact with the leader. It comes from a service label, or from a volume on a server.
    pub stop_after_disconnect: Option<Duration>,
    /// If set, Swarm stores this spec but cannot run it. The executor rejects every task with this
    /// reason, and the other fields may be incomplete.
    pub rejection: Option<String>,
}

impl ContainerSpec {
    /// Returns the time between the stop signal and SIGKILL, with the default applied.
    pub fn stop_grace(&self) -> Duration {
        self.stop_grace.unwrap_or(DEFAULT_STOP_GRACE)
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

/// The logging driver of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDriver {
    /// Driver name. If empty, the engine's default driver is used.
    pub name: String,
    /// Driver options.
    pub options: BTreeMap<String, String>,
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

/// Resource limits and reservations. The engine enforces limits. Reservations only affect
/// scheduling. Zero means none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Resources {
    /// CPU limit in billionths of a CPU.
    pub limit_nano_cpus: u64,
    /// Memory limit in bytes.
    pub limit_memory: u64,
    /// Maximum number of processes.
    pub limit_pids: u64,
    /// Reserved CPU in billionths of a CPU.
    pub reserve_nano_cpus: u64,
    /// Reserved memory in bytes.
    pub reserve_memory: u64,
    /// Reserved generic resources.
    pub reserve_generic: GenericResources,
}

/// Policy for restarting a container that has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Which exits cause a restart.
    pub condition: RestartCondition,
    /// Time to wait before a restart.
    pub delay: Duration,
    /// Maximum number of restarts. 0 means unlimited.
    pub max_attempts: u64,
    /// Only attempts within this period count for `max_attempts`. Zero means that all attempts
    /// count.
    pub window: Duration,
}

impl RestartPolicy {
    /// Returns true if each slot runs only once for a spec. Its task is neither restarted nor
    /// replaced, unless the service is updated.
    pub fn never_restarts(&self) -> bool {
        self.condition == RestartCondition::None
    }
}

/// The exits that cause a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart only after a failure.
    OnFailure,
    /// Restart after every exit.
    Any,
}

/// Rules for selecting the node of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Placement {
    /// Constraints. A node must satisfy all of them.
    pub constraints: Vec<Constraint>,
    /// Node attributes, such as `node.labels.zone`, over whose values the tasks are spread evenly.
    /// The first has the highest priority.
    pub spread: Vec<NodeAttribute>,
    /// Maximum number of replicas on one node. 0 means unlimited.
    pub max_replicas: u64,
    /// Pairs of operating system and architecture that the image supports. An empty list or an
    /// empty string matches any node.
    pub platforms: Vec<(String, String)>,
}

/// A placement constraint such as `node.labels.zone == east`. As in Swarm, the comparison ignores
/// case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    /// The node attribute to compare.
    pub attribute: NodeAttribute,
    /// True for `==`, false for `!=`.
    pub equal: bool,
    /// The value to compare with.
    pub value: String,
}

/// A node attribute that constraints and spread preferences can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAttribute {
    /// `node.id`
    Id,
    /// `node.hostname`
    Hostname,
    /// `node.ip`
    Ip,
    /// `node.role`
    Role,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`
    Arch,
    /// `node.labels.KEY`
    Label(String),
    /// `engine.labels.KEY`
    EngineLabel(String),
    /// Any other name. As in Swarm, no node satisfies a constraint on it.
    Unknown(String),
}

/// Policy for a rolling update or a rollback.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UpdateConfig {
    /// Number of slots that are replaced at the same time. 0 means all.
    pub parallelism: u32,
    /// How long a replaced slot continues to count against `parallelism`.
    pub delay: Duration,
    /// What happens when the failures exceed `max_failure_ratio`.
    pub failure_action: FailureAction,
    /// A task that fails within this time after it first ran counts as a failure of the rollout.
    pub monitor: Duration,
    /// Fraction of the slots that may fail, from 0 to 1.
    pub max_failure_ratio: f64,
    /// The update order. `None` if the spec omits this whole config. The order is then stop-first,
    /// except that a drain uses start-first if [`ServiceSpec::tolerates_extra_replica`] is true.
    pub order: Option<Order>,
}

/// The reaction to a failing rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureAction {
    /// Stop replacing tasks.
    Pause,
    /// Continue to replace tasks.
    Continue,
    /// Return to the previous revision.
    Rollback,
}

/// The order of the steps that replace a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Stop the old task, then start the new one.
    StopFirst,
    /// Start the new task, and stop the old one when the new one is running.
    StartFirst,
}

/// A port that a service publishes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Optional name of the port.
    pub name: String,
    /// Transport protocol.
    pub protocol: Protocol,
    /// The container's port.
    pub target: u16,
    /// The port on the nodes, or 0 until a number is assigned.
    pub published: u16,
    /// Selects the nodes on which the port is open.
    pub mode: PublishMode,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP. The routing mesh does not support it.
    Sctp,
}

/// How a port is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PublishMode {
    /// Every node accepts connections and balances them over all replicas.
    Ingress,
    /// The port is bound only on the node that runs the task.
    Host,
}

impl Protocol {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static api::Protocol {
        match self {
            Self::Tcp => &api::Protocol::Tcp,
            Self::Udp => &api::Protocol::Udp,
            Self::Sctp => &api::Protocol::Sctp,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}

impl PublishMode {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static api::PublishMode {
        match self {
            Self::Ingress => &api::PublishMode::Ingress,
            Self::Host => &api::PublishMode::Host,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}

/// Returns true if `text` appears to contain a template whose value differs between tasks.
fn has_task_template(text: &str) -> bool {
    text.contains("{{") && text.contains(".Task")
}

impl ServiceSpec {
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

    /// Returns true if tasks created from `old` must be replaced to run `self`.
    ///
    /// Changes to ordinary service labels, the replica count, the update policy or the placement do
    /// not require it. The caller checks separately that each node is still eligible. As in Swarm,
    /// a change of the restart policy does, because a task keeps the policy that it was created
    /// with.
    pub fn needs_replacement(&self, old: &ServiceSpec) -> bool {
        self.task.container != old.task.container
            || self.task.resources != old.task.resources
            || self.task.restart != old.task.restart
            || self.task.log_driver != old.task.log_driver
            || self.task.force_update != old.task.force_update
            || self.host_ports().ne(old.host_ports())
    }

    /// Returns true if a task that exits with 0 has done its work, so that the exit is a success.
    pub fn may_complete(&self) -> bool {
        if self.mode.is_job() {
            return true;
        }

        // A server that has exited serves nothing, whatever its exit code and its restart policy.
        if !self.ports.is_empty() || self.has_route_target() {
            return false;
        }

        let restart = &self.task.restart;
        restart.condition != RestartCondition::Any || restart.delay >= MIN_PERIODIC_DELAY
    }

    /// Returns true if briefly running one extra replica is as safe as scaling up.
    ///
    /// That is the case if all of the following hold:
    ///
    /// - The service has at least two replicas, always restarts them, and is not at-most-once.
    /// - No replica has its own state or identity: a writable mount, or a `.Task` template in its
    ///   environment or hostname.
    /// - The operator set no update or rollback policy, which might have been chosen for its order.
    ///
    /// The caller must check separately for templates in the service's secrets and configs.
    pub fn tolerates_extra_replica(&self) -> bool {
        let container = &self.task.container;
        let restart = &self.task.restart;

        let has_several_replicas = matches!(self.mode, Mode::Replicated(2..));
        let always_restarts =
            restart.condition == RestartCondition::Any && restart.max_attempts == 0;
        let is_at_most_once = container.stop_after_disconnect.is_some();
        if !has_several_replicas || !always_restarts || is_at_most_once {
            return false;
        }

        let has_chosen_order = self.update.order.is_some() || self.rollback.order.is_some();
        if has_chosen_order {
            return false;
        }

        let is_writable_storage =
            |mount: &Mount| mount.kind != MountKind::Tmpfs && !mount.read_only;
        !container.mounts.iter().any(is_writable_storage) && !self.has_task_identity()
    }

    /// Returns true if the environment or the hostname has a `.Task` template.
    fn has_task_identity(&self) -> bool {
        let container = &self.task.container;
        container
            .env
            .iter()
            .chain(&container.hostname)
            .any(|text| has_task_template(text))
    }

    /// Returns the mesh options of `port`, whether or not its number has been assigned.
    pub fn port_options(&self, port: &PublishedPort) -> PortOptions {
        PortOptions::from_labels(&self.labels, port)
    }

    /// Returns the `listen` and `allow` options of `port`, which restrict who can reach it. Its
    /// number need not be assigned yet.
    pub fn port_access(&self, port: &PublishedPort) -> PortAccess {
        PortAccess::from_labels(&self.labels, port.published, port.target)
    }

    /// Groups `ports`, which are this spec's ports with or without their assigned numbers. See
    /// [`group_ports`].
    pub fn port_groups<'a>(&self, ports: &'a [PublishedPort]) -> Vec<PortGroup<'a>> {
        group_ports(ports, |port| {
            self.port_options(port) != PortOptions::default() || self.port_access(port).is_private()
        })
    }

    /// Iterates over the host-mode ports, which the container binds itself. Ingress ports can
    /// change without replacing the task.
    pub fn host_ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter().filter(|p| p.mode == PublishMode::Host)
    }
}
