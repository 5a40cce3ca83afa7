//! The service spec: the desired state of a service.
//!
//! Durations are in nanoseconds. The container's part is in [`crate::container`].
//!
//! `lossless_struct!` gives each struct a further field, `extra`, which keeps unknown JSON keys.
//! A client can therefore read, modify and write a spec without loss.

use serde_json::Number;

use crate::serde_support::{lossless_struct, string_enum};
use crate::{ContainerSpec, Driver, Platform, StringMap};

lossless_struct! {
    /// The body of `POST /services/create` and `POST /services/{id}/update`.
    pub struct ServiceSpec {
        /// The name of the service.
        pub name: Option<String> = "Name",
        /// The labels of the service.
        pub labels: Option<StringMap> = "Labels",
        /// The template for the service's tasks.
        pub task_template: Option<TaskSpec> = "TaskTemplate",
        /// How many tasks run. The default is one replica.
        pub mode: Option<ServiceMode> = "Mode",
        /// How an update replaces tasks.
        pub update_config: Option<UpdateConfig> = "UpdateConfig",
        /// How a rollback replaces tasks.
        pub rollback_config: Option<UpdateConfig> = "RollbackConfig",
        /// Deprecated. These networks apply if [`TaskSpec::networks`] is empty.
        pub networks: Option<Vec<NetworkAttachmentConfig>> = "Networks",
        /// The published ports.
        pub endpoint_spec: Option<EndpointSpec> = "EndpointSpec",
    }
}

impl ServiceSpec {
    /// Returns the name, or `""`.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Returns the value of a service label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns the service labels, inserting an empty map if they are absent.
    pub fn labels_mut(&mut self) -> &mut StringMap {
        self.labels.get_or_insert_default()
    }

    /// Returns the task template, inserting an empty one if it is absent.
    pub fn task_mut(&mut self) -> &mut TaskSpec {
        self.task_template.get_or_insert_default()
    }

    /// Returns the container spec.
    pub fn container(&self) -> Option<&ContainerSpec> {
        self.task_template.as_ref()?.container_spec.as_ref()
    }

    /// Returns the container spec, inserting an empty one if it is absent.
    pub fn container_mut(&mut self) -> &mut ContainerSpec {
        self.task_mut().container_spec.get_or_insert_default()
    }

    /// Returns the image, or `""`.
    pub fn image(&self) -> &str {
        self.task_template.as_ref().map_or("", TaskSpec::image)
    }

    /// Returns the placement rules.
    pub fn placement(&self) -> Option<&Placement> {
        self.task_template.as_ref()?.placement.as_ref()
    }

    /// Returns the requested ports. [`crate::Endpoint::ports`] has the assigned port numbers.
    pub fn ports(&self) -> &[PortConfig] {
        self.endpoint_spec
            .as_ref()
            .and_then(|endpoint| endpoint.ports.as_deref())
            .unwrap_or_default()
    }

    /// Returns which mode the spec selects, if any.
    pub fn mode_kind(&self) -> Option<ModeKind> {
        let mode = self.mode.as_ref()?;

        if mode.global.is_some() {
            Some(ModeKind::Global)
        } else if mode.replicated.is_some() {
            Some(ModeKind::Replicated)
        } else if mode.replicated_job.is_some() {
            Some(ModeKind::ReplicatedJob)
        } else if mode.global_job.is_some() {
            Some(ModeKind::GlobalJob)
        } else {
            None
        }
    }

    /// Returns the replica count of a replicated service, if the spec has one.
    pub fn replicas(&self) -> Option<u64> {
        self.mode.as_ref()?.replicated.as_ref()?.replicas
    }

    /// Returns the settings of a replicated job.
    pub fn replicated_job(&self) -> Option<&ReplicatedJob> {
        self.mode.as_ref()?.replicated_job.as_ref()
    }
}

lossless_struct! {
    /// The template for a service's tasks (`TaskTemplate` in a service spec).
    pub struct TaskSpec {
        /// The container to run.
        pub container_spec: Option<ContainerSpec> = "ContainerSpec",
        /// Resource limits and reservations.
        pub resources: Option<ResourceRequirements> = "Resources",
        /// When a container that exits is restarted.
        pub restart_policy: Option<RestartPolicy> = "RestartPolicy",
        /// Which nodes may run the tasks.
        pub placement: Option<Placement> = "Placement",
        /// The networks to attach to.
        pub networks: Option<Vec<NetworkAttachmentConfig>> = "Networks",
        /// The log driver. The default is the engine's.
        pub log_driver: Option<Driver> = "LogDriver",
        /// A counter. Changing it replaces all tasks.
        pub force_update: Option<u64> = "ForceUpdate",
        /// The runtime. Only `container` is supported.
        pub runtime: Option<String> = "Runtime",
    }
}

impl TaskSpec {
    /// Returns the image, or `""`.
    pub fn image(&self) -> &str {
        self.container_spec
            .as_ref()
            .and_then(|container| container.image.as_deref())
            .unwrap_or_default()
    }
}

lossless_struct! {
    /// The scheduling mode. At most one field is set.
    pub struct ServiceMode {
        /// Runs a fixed number of tasks.
        pub replicated: Option<ReplicatedService> = "Replicated",
        /// Runs one task on every node.
        pub global: Option<GlobalService> = "Global",
        /// Runs a fixed number of tasks to completion.
        pub replicated_job: Option<ReplicatedJob> = "ReplicatedJob",
        /// Runs one task to completion on every node.
        pub global_job: Option<GlobalJob> = "GlobalJob",
    }
}

string_enum! {
    /// The name of a scheduling mode, as in `--mode` and in the `mode` filter.
    pub enum ModeKind {
        /// See [`ServiceMode::replicated`].
        Replicated = "replicated",
        /// See [`ServiceMode::global`].
        Global = "global",
        /// See [`ServiceMode::replicated_job`].
        ReplicatedJob = "replicated-job",
        /// See [`ServiceMode::global_job`].
        GlobalJob = "global-job",
    }
}

lossless_struct! {
    /// The settings of a replicated service.
    pub struct ReplicatedService {
        /// The number of tasks. The default is 1.
        pub replicas: Option<u64> = "Replicas",
    }
}

lossless_struct! {
    /// The settings of a global service. There are none.
    pub struct GlobalService {
    }
}

lossless_struct! {
    /// The settings of a replicated job.
    pub struct ReplicatedJob {
        /// How many tasks run at the same time. The default is 1.
        pub max_concurrent: Option<u64> = "MaxConcurrent",
        /// How many tasks must complete. The default is `max_concurrent`.
        pub total_completions: Option<u64> = "TotalCompletions",
    }
}

lossless_struct! {
    /// The settings of a global job. There are none.
    pub struct GlobalJob {
    }
}

lossless_struct! {
    /// The resource limits and reservations of a task.
    pub struct ResourceRequirements {
        /// The maximum that a task may use.
        pub limits: Option<Limit> = "Limits",
        /// The resources that the scheduler reserves for a task.
        pub reservations: Option<Resources> = "Reservations",
    }
}

lossless_struct! {
    /// The resource limits of a task. Zero means no limit.
    pub struct Limit {
        /// CPU time, in billionths of a CPU.
        pub nano_cpus: Option<u64> = "NanoCPUs",
        /// Memory, in bytes.
        pub memory_bytes: Option<u64> = "MemoryBytes",
        /// The number of processes.
        pub pids: Option<u64> = "Pids",
    }
}

lossless_struct! {
    /// The resources that a task reserves or that a node offers.
    pub struct Resources {
        /// CPU time, in billionths of a CPU.
        pub nano_cpus: Option<u64> = "NanoCPUs",
        /// Memory, in bytes.
        pub memory_bytes: Option<u64> = "MemoryBytes",
        /// User-defined resources, such as GPUs.
        pub generic_resources: Option<Vec<GenericResource>> = "GenericResources",
    }
}

lossless_struct! {
    /// A user-defined resource. Exactly one field is set.
    pub struct GenericResource {
        /// One unit that has a name.
        pub named_resource_spec: Option<NamedGenericResource> = "NamedResourceSpec",
        /// A number of interchangeable units.
        pub discrete_resource_spec: Option<DiscreteGenericResource> = "DiscreteResourceSpec",
    }
}

impl GenericResource {
    /// Creates one named unit of `kind`.
    pub fn named(kind: impl Into<String>, name: impl Into<String>) -> Self {
        let spec = NamedGenericResource {
            kind: Some(kind.into()),
            value: Some(name.into()),
            ..Default::default()
        };
        Self {
            named_resource_spec: Some(spec),
            ..Self::default()
        }
    }

    /// Creates `count` interchangeable units of `kind`.
    pub fn discrete(kind: impl Into<String>, count: u64) -> Self {
        let spec = DiscreteGenericResource {
            kind: Some(kind.into()),
            value: Some(count),
            ..Default::default()
        };
        Self {
            discrete_resource_spec: Some(spec),
            ..Self::default()
        }
    }
}

lossless_struct! {
    /// One named unit of a user-defined resource.
    pub struct NamedGenericResource {
        /// The kind of resource, such as `gpu`.
        pub kind: Option<String> = "Kind",
        /// The name of the unit.
        pub value: Option<String> = "Value",
    }
}

lossless_struct! {
    /// A number of interchangeable units of a user-defined resource.
    pub struct DiscreteGenericResource {
        /// The kind of resource, such as `gpu`.
        pub kind: Option<String> = "Kind",
        /// The number of units.
        pub value: Option<u64> = "Value",
    }
}

lossless_struct! {
    /// When a container that exits is restarted.
    pub struct RestartPolicy {
        /// Which exits cause a restart. The default is `any`.
        pub condition: Option<RestartCondition> = "Condition",
        /// The wait before a restart, in nanoseconds.
        pub delay: Option<u64> = "Delay",
        /// The maximum number of restarts within `window`. Zero means no limit.
        pub max_attempts: Option<u64> = "MaxAttempts",
        /// The period in which restarts are counted, in nanoseconds. Zero means no limit.
        pub window: Option<u64> = "Window",
    }
}

string_enum! {
    /// Which exits cause a restart.
    pub enum RestartCondition {
        /// Never restart.
        None = "none",
        /// Restart after a non-zero exit code.
        OnFailure = "on-failure",
        /// Always restart.
        Any = "any",
    }
}

lossless_struct! {
    /// Rules for choosing the node of a task.
    pub struct Placement {
        /// Conditions that the node must meet, such as `node.labels.zone==east`.
        pub constraints: Option<Vec<String>> = "Constraints",
        /// How tasks are spread, most important rule first.
        pub preferences: Option<Vec<PlacementPreference>> = "Preferences",
        /// The maximum number of tasks on one node. Zero means no limit.
        pub max_replicas: Option<u64> = "MaxReplicas",
        /// The platforms that the image supports. An empty list allows all.
        pub platforms: Option<Vec<Platform>> = "Platforms",
    }
}

lossless_struct! {
    /// A rule for spreading tasks.
    pub struct PlacementPreference {
        /// Spreads tasks evenly over the values of a node attribute.
        pub spread: Option<SpreadOver> = "Spread",
    }
}

impl PlacementPreference {
    /// Creates a preference that spreads tasks over the values of `descriptor`.
    pub fn spread_over(descriptor: impl Into<String>) -> Self {
        let spread = SpreadOver {
            spread_descriptor: Some(descriptor.into()),
            ..Default::default()
        };
        Self {
            spread: Some(spread),
            ..Self::default()
        }
    }

    /// Returns the node attribute, or `""`.
    pub fn descriptor(&self) -> &str {
        self.spread
            .as_ref()
            .and_then(|spread| spread.spread_descriptor.as_deref())
            .unwrap_or_default()
    }
}

lossless_struct! {
    /// The node attribute over which tasks are spread.
    pub struct SpreadOver {
        /// The attribute, such as `node.labels.zone`.
        pub spread_descriptor: Option<String> = "SpreadDescriptor",
    }
}

lossless_struct! {
    /// The attachment of a service to a network.
    pub struct NetworkAttachmentConfig {
        /// The name or ID of the network.
        pub target: Option<String> = "Target",
        /// Additional DNS names of the service on this network.
        pub aliases: Option<Vec<String>> = "Aliases",
        /// Options for the interface of each task on this network.
        pub driver_opts: Option<StringMap> = "DriverOpts",
    }
}

lossless_struct! {
    /// How an update or a rollback replaces tasks.
    pub struct UpdateConfig {
        /// How many tasks are replaced at the same time. Zero or absent means all.
        pub parallelism: Option<u64> = "Parallelism",
        /// The wait between batches, in nanoseconds.
        pub delay: Option<u64> = "Delay",
        /// What happens when too many new tasks fail. The default is `pause`.
        pub failure_action: Option<FailureAction> = "FailureAction",
        /// How long each new task is watched for failure, in nanoseconds.
        pub monitor: Option<u64> = "Monitor",
        /// The tolerated share of failed tasks, from 0 to 1. A [`Number`] keeps `0` distinct from
        /// `0.0`, so that the value is written back as it was read.
        pub max_failure_ratio: Option<Number> = "MaxFailureRatio",
        /// Whether the old task stops before the new one starts. The default is `stop-first`.
        pub order: Option<UpdateOrder> = "Order",
    }
}

string_enum! {
    /// What a rollout does when too many new tasks fail.
    pub enum FailureAction {
        /// Stop replacing tasks.
        Pause = "pause",
        /// Keep replacing tasks.
        Continue = "continue",
        /// Return to the previous spec.
        Rollback = "rollback",
    }
}

string_enum! {
    /// The order in which a task is replaced.
    pub enum UpdateOrder {
        /// Stop the old task, then start the new one.
        StopFirst = "stop-first",
        /// Start the new task, then stop the old one.
        StartFirst = "start-first",
    }
}

lossless_struct! {
    /// How clients reach a service.
    pub struct EndpointSpec {
        /// How the service's name resolves. The default is `vip`.
        pub mode: Option<ResolutionMode> = "Mode",
        /// The ports to publish.
        pub ports: Option<Vec<PortConfig>> = "Ports",
    }
}

string_enum! {
    /// How DNS resolves the name of a service.
    pub enum ResolutionMode {
        /// To one virtual IP address.
        Vip = "vip",
        /// To the addresses of the tasks (DNS round robin).
        Dnsrr = "dnsrr",
    }
}

lossless_struct! {
    /// A published port.
    pub struct PortConfig {
        /// An optional name.
        pub name: Option<String> = "Name",
        /// The transport protocol. The default is `tcp`.
        pub protocol: Option<Protocol> = "Protocol",
        /// The port in the container.
        pub target_port: Option<u16> = "TargetPort",
        /// The port on the nodes. If it is zero or absent, a free port is assigned.
        pub published_port: Option<u16> = "PublishedPort",
        /// Which nodes open the port. The default is `ingress`.
        pub publish_mode: Option<PublishMode> = "PublishMode",
    }
}

impl PortConfig {
    /// Returns the port on the nodes, or 0 if none is set.
    pub fn published(&self) -> u16 {
        self.published_port.unwrap_or_default()
    }

    /// Returns the port in the container, or 0 if none is set.
    pub fn target(&self) -> u16 {
        self.target_port.unwrap_or_default()
    }

    /// Returns the protocol as it appears in JSON, or `""`.
    pub fn protocol_name(&self) -> &str {
        self.protocol.as_ref().map_or("", Protocol::as_str)
    }

    /// Returns the publish mode as it appears in JSON, or `""`.
    pub fn mode_name(&self) -> &str {
        self.publish_mode.as_ref().map_or("", PublishMode::as_str)
    }
}

string_enum! {
    /// A transport protocol.
    pub enum Protocol {
        /// TCP.
        Tcp = "tcp",
        /// UDP.
        Udp = "udp",
        /// SCTP.
        Sctp = "sctp",
    }
}

string_enum! {
    /// Which nodes open a published port.
    pub enum PublishMode {
        /// Every node, through the routing mesh.
        Ingress = "ingress",
        /// Only the nodes that run a task.
        Host = "host",
    }
}
