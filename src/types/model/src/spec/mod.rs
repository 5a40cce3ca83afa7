//! Validated types for a service spec.
//!
//! The API stores and returns a spec as a [`CanonicalSpec`]. [`parse()`] converts that JSON to
//! these types. A value of these types is always valid and within its limits. Swarm's defaults
//! (moby/swarmkit, `api/defaults/service.go`) are already applied.

mod at_most_once;
mod backups;
mod baseline;
mod canary;
mod canonical;
mod container;
mod container_spec;
mod defaults;
pub mod devices;
mod diff;
mod docker_socket;
mod edit;
mod error;
mod https;
pub(crate) mod jobs;
mod json_cursor;
mod labels;
mod merge;
mod parse;
mod placement;
pub(crate) mod ports;
mod published_port;
mod references;
mod schema;
mod sealed_env;
mod sealed_fields;
mod security;
mod size;
mod task;
pub mod template;
mod update;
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
pub use container_spec::{ContainerSpec, DnsConfig, Healthcheck, Mount, MountKind, Ulimit};
pub use defaults::{
    DEFAULT_MONITOR, DEFAULT_REPLICAS, DEFAULT_STOP_GRACE, default_restart_policy,
    default_update_config,
};
pub use devices::HardwareAccess;
pub use diff::{differences, equal_ignoring_empty, migrate_networks};
pub use docker_socket::{DOCKER_SOCKET_LABEL, DockerSocket};
pub use edit::{with_force_update, with_image, with_replaced_file_refs, with_replicas};
pub use error::{SpecError, SwarmError};
pub use https::{
    AuthService, PlainHttp, Protection, ProxyRoute, ROUTE_LABEL_PREFIX, RULES_SINCE, RateLimit,
    ResponseHeader, Route, RouteAction, RouteAddress, RouteError, RouteFile, RouteRules, TlsMode,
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
pub use merge::{MergeConflict, merge_specs};
pub use parse::{parse, parse_with_warnings, parse_without_files};
pub use placement::{PlacementError, is_in_network};
pub use ports::access::{PortAccess, PortAccessError, PortLabel, admits_more};
pub use ports::groups::{PortGroup, group_ports, probed_ports};
pub use ports::options::{AppProtocol, PortOptions, PortOptionsError, ProxyProtocol};
pub use published_port::{Protocol, PublishMode, PublishedPort};
pub use references::{BRIDGE_NETWORK, HOST_NETWORK, target_path};
pub use sealed_env::{env_json, has_env_placeholder, with_env_placeholder, with_restored_env};
pub use sealed_fields::{
    ListedField, SEALED_LABEL, SealedField, SealedFields, Sealing, ciphertext_in, has_placeholder,
    listed_fields, with_fields, with_kept_sealing,
};
pub use security::{Seccomp, SecurityOptions, SelinuxLabel};
pub use task::{
    Constraint, LogDriver, NodeAttribute, Placement, Resources, RestartCondition, RestartPolicy,
    TaskSpec,
};
pub use update::{FailureAction, Order, UpdateConfig};
pub use volumes::{
    EarlierVolumes, Location, MountedData, OWNER_LABEL, RELABEL_PREFIX, SHARED_LABEL, STACK_LABEL,
    STANDBY_LABEL, STATELESS_LABEL, StandbyMode, Usage, VOLUME_GROUP_LABEL, VolumeAccess,
    VolumeClaim,
};

use std::collections::BTreeMap;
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

impl ServiceSpec {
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
}
