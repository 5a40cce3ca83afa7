//! The flag and the Compose key of each field of a service's spec.

/// One field of a service's spec.
///
/// A field without a flag has that of its nearest ancestor, if there is one. The same applies to
/// its Compose key. The order of the rows does not matter.
pub struct Row {
    /// The path in Docker's JSON.
    pub path: &'static str,
    pub flag: Option<Flag>,
    pub key: Option<ComposeKey>,
}

/// The argument of `peer service create` and `peer service update` that sets a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// Both commands use this name.
    Single(&'static str),
    /// `create` uses this name, and `update` appends `-add` to it.
    List(&'static str),
    /// A positional argument of `create`, and `--image` of `update`.
    Image,
}

/// The key within a Compose service that sets a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComposeKey {
    /// The key of the service itself.
    Service,
    /// A key whose entries, if it has any, may be in another order than the field's.
    Plain(&'static str),
    /// A list with the same indexes as the field, so a message can show the index.
    Indexed(&'static str),
}

/// The arguments of each `row` are the field's path, its flag and its Compose key.
pub const ROWS: &[Row] = &[
    row("Name", flag("--name"), Some(ComposeKey::Service)),
    // Labels
    row("Labels.peer.devices", list_flag("--device"), key("devices")),
    row(
        "Labels.peer.privileged",
        flag("--privileged"),
        key("privileged"),
    ),
    row("Labels.peer.shm-size", flag("--shm-size"), key("shm_size")),
    row("Labels.peer.gpus", flag("--gpus"), key("gpus")),
    row(
        "Labels.peer.stop-after-disconnect",
        flag("--stop-after-disconnect"),
        None,
    ),
    row("Labels.peer.canary", flag("--canary"), None),
    row(
        "Labels.peer.pre-start.timeout",
        flag("--pre-start-timeout"),
        None,
    ),
    row("Labels.peer.pre-start", flag("--pre-start"), None),
    row(
        "Labels.peer.schedule.timezone",
        flag("--schedule-timezone"),
        None,
    ),
    row(
        "Labels.peer.schedule.overlap",
        flag("--schedule-overlap"),
        None,
    ),
    row(
        "Labels.peer.schedule.deadline",
        flag("--schedule-deadline"),
        None,
    ),
    row(
        "Labels.peer.schedule.timeout",
        flag("--schedule-timeout"),
        None,
    ),
    row(
        "Labels.peer.schedule.suspend",
        flag("--schedule-suspend"),
        None,
    ),
    row("Labels.peer.schedule", flag("--schedule"), None),
    row("Labels.peer.port", list_flag("--publish"), None),
    row("Labels.peer.route", list_flag("--route"), None),
    row("Labels", list_flag("--label"), key("deploy.labels")),
    // The mode
    row(
        "Mode.Replicated.Replicas",
        flag("--replicas"),
        key("deploy.replicas"),
    ),
    row(
        "Mode.ReplicatedJob.MaxConcurrent",
        flag("--max-concurrent"),
        None,
    ),
    row(
        "Mode.ReplicatedJob.TotalCompletions",
        flag("--replicas"),
        None,
    ),
    row("Mode.ReplicatedJob", None, key("deploy.replicas")),
    row("Mode", flag("--mode"), key("deploy.mode")),
    // The container
    row(
        "TaskTemplate.ContainerSpec.Image",
        Some(Flag::Image),
        key("image"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Command",
        flag("--entrypoint"),
        key("entrypoint"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Args",
        flag("--args"),
        key("command"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Labels",
        list_flag("--container-label"),
        key("labels"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Env",
        list_flag("--env"),
        key("environment"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Hostname",
        flag("--hostname"),
        key("hostname"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Dir",
        flag("--workdir"),
        key("working_dir"),
    ),
    row(
        "TaskTemplate.ContainerSpec.User",
        flag("--user"),
        key("user"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Isolation",
        None,
        key("isolation"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Init",
        flag("--init"),
        key("init"),
    ),
    row("TaskTemplate.ContainerSpec.TTY", flag("--tty"), key("tty")),
    row(
        "TaskTemplate.ContainerSpec.ReadOnly",
        flag("--read-only"),
        key("read_only"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Groups",
        list_flag("--group"),
        indexed_key("group_add"),
    ),
    row(
        "TaskTemplate.ContainerSpec.StopSignal",
        flag("--stop-signal"),
        key("stop_signal"),
    ),
    row(
        "TaskTemplate.ContainerSpec.StopGracePeriod",
        flag("--stop-grace-period"),
        key("stop_grace_period"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Mounts",
        list_flag("--mount"),
        key("volumes"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.Test",
        None,
        key("healthcheck.test"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.Interval",
        flag("--health-interval"),
        key("healthcheck.interval"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.Timeout",
        flag("--health-timeout"),
        key("healthcheck.timeout"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.Retries",
        flag("--health-retries"),
        key("healthcheck.retries"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.StartPeriod",
        flag("--health-start-period"),
        key("healthcheck.start_period"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck.StartInterval",
        flag("--health-start-interval"),
        key("healthcheck.start_interval"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Healthcheck",
        flag("--health-cmd"),
        key("healthcheck"),
    ),
    row(
        "TaskTemplate.ContainerSpec.HealthCheck",
        flag("--health-cmd"),
        key("healthcheck"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Hosts",
        list_flag("--host"),
        key("extra_hosts"),
    ),
    row(
        "TaskTemplate.ContainerSpec.DNSConfig.Search",
        list_flag("--dns-search"),
        indexed_key("dns_search"),
    ),
    row(
        "TaskTemplate.ContainerSpec.DNSConfig.Options",
        list_flag("--dns-option"),
        indexed_key("dns_opt"),
    ),
    row(
        "TaskTemplate.ContainerSpec.DNSConfig.Nameservers",
        None,
        indexed_key("dns"),
    ),
    row(
        "TaskTemplate.ContainerSpec.DNSConfig",
        list_flag("--dns"),
        key("dns"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Secrets",
        list_flag("--secret"),
        key("secrets"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Configs",
        list_flag("--config"),
        key("configs"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Sysctls",
        list_flag("--sysctl"),
        key("sysctls"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Ulimits",
        list_flag("--ulimit"),
        key("ulimits"),
    ),
    row(
        "TaskTemplate.ContainerSpec.CapabilityAdd",
        flag("--cap-add"),
        key("cap_add"),
    ),
    row(
        "TaskTemplate.ContainerSpec.CapabilityDrop",
        flag("--cap-drop"),
        key("cap_drop"),
    ),
    row(
        "TaskTemplate.ContainerSpec.Privileges",
        flag("--security-opt"),
        key("security_opt"),
    ),
    row(
        "TaskTemplate.ContainerSpec.OomScoreAdj",
        flag("--oom-score-adj"),
        key("oom_score_adj"),
    ),
    // Resources
    row(
        "TaskTemplate.Resources.Limits.NanoCPUs",
        flag("--limit-cpu"),
        key("deploy.resources.limits.cpus"),
    ),
    row(
        "TaskTemplate.Resources.Limits.MemoryBytes",
        flag("--limit-memory"),
        key("deploy.resources.limits.memory"),
    ),
    row(
        "TaskTemplate.Resources.Limits.Pids",
        flag("--limit-pids"),
        key("deploy.resources.limits.pids"),
    ),
    row(
        "TaskTemplate.Resources.Reservations.NanoCPUs",
        flag("--reserve-cpu"),
        key("deploy.resources.reservations.cpus"),
    ),
    row(
        "TaskTemplate.Resources.Reservations.MemoryBytes",
        flag("--reserve-memory"),
        key("deploy.resources.reservations.memory"),
    ),
    row(
        "TaskTemplate.Resources.Reservations.GenericResources",
        list_flag("--generic-resource"),
        key("deploy.resources.reservations.generic_resources"),
    ),
    // Restarts
    row(
        "TaskTemplate.RestartPolicy.Condition",
        flag("--restart-condition"),
        key("deploy.restart_policy.condition"),
    ),
    row(
        "TaskTemplate.RestartPolicy.Delay",
        flag("--restart-delay"),
        key("deploy.restart_policy.delay"),
    ),
    row(
        "TaskTemplate.RestartPolicy.MaxAttempts",
        flag("--restart-max-attempts"),
        key("deploy.restart_policy.max_attempts"),
    ),
    row(
        "TaskTemplate.RestartPolicy.Window",
        flag("--restart-window"),
        key("deploy.restart_policy.window"),
    ),
    // Placement
    row(
        "TaskTemplate.Placement.Constraints",
        list_flag("--constraint"),
        indexed_key("deploy.placement.constraints"),
    ),
    row(
        "TaskTemplate.Placement.Preferences",
        list_flag("--placement-pref"),
        indexed_key("deploy.placement.preferences"),
    ),
    row(
        "TaskTemplate.Placement.MaxReplicas",
        flag("--replicas-max-per-node"),
        key("deploy.placement.max_replicas_per_node"),
    ),
    // Logs
    row(
        "TaskTemplate.LogDriver.Options",
        flag("--log-opt"),
        key("logging.options"),
    ),
    row(
        "TaskTemplate.LogDriver",
        flag("--log-driver"),
        key("logging.driver"),
    ),
    // Networks
    row(
        "TaskTemplate.Networks",
        list_flag("--network"),
        key("networks"),
    ),
    row("Networks", list_flag("--network"), key("networks")),
    // Updates
    row(
        "UpdateConfig.Parallelism",
        flag("--update-parallelism"),
        key("deploy.update_config.parallelism"),
    ),
    row(
        "UpdateConfig.Delay",
        flag("--update-delay"),
        key("deploy.update_config.delay"),
    ),
    row(
        "UpdateConfig.FailureAction",
        flag("--update-failure-action"),
        key("deploy.update_config.failure_action"),
    ),
    row(
        "UpdateConfig.Monitor",
        flag("--update-monitor"),
        key("deploy.update_config.monitor"),
    ),
    row(
        "UpdateConfig.MaxFailureRatio",
        flag("--update-max-failure-ratio"),
        key("deploy.update_config.max_failure_ratio"),
    ),
    row(
        "UpdateConfig.Order",
        flag("--update-order"),
        key("deploy.update_config.order"),
    ),
    // Rollbacks
    row(
        "RollbackConfig.Parallelism",
        flag("--rollback-parallelism"),
        key("deploy.rollback_config.parallelism"),
    ),
    row(
        "RollbackConfig.Delay",
        flag("--rollback-delay"),
        key("deploy.rollback_config.delay"),
    ),
    row(
        "RollbackConfig.FailureAction",
        flag("--rollback-failure-action"),
        key("deploy.rollback_config.failure_action"),
    ),
    row(
        "RollbackConfig.Monitor",
        flag("--rollback-monitor"),
        key("deploy.rollback_config.monitor"),
    ),
    row(
        "RollbackConfig.MaxFailureRatio",
        flag("--rollback-max-failure-ratio"),
        key("deploy.rollback_config.max_failure_ratio"),
    ),
    row(
        "RollbackConfig.Order",
        flag("--rollback-order"),
        key("deploy.rollback_config.order"),
    ),
    // The endpoint
    row("EndpointSpec.Ports", list_flag("--publish"), key("ports")),
    row(
        "EndpointSpec.Mode",
        flag("--endpoint-mode"),
        key("deploy.endpoint_mode"),
    ),
];

const fn row(path: &'static str, flag: Option<Flag>, key: Option<ComposeKey>) -> Row {
    Row { path, flag, key }
}

const fn flag(name: &'static str) -> Option<Flag> {
    Some(Flag::Single(name))
}

const fn list_flag(name: &'static str) -> Option<Flag> {
    Some(Flag::List(name))
}

const fn key(name: &'static str) -> Option<ComposeKey> {
    Some(ComposeKey::Plain(name))
}

const fn indexed_key(name: &'static str) -> Option<ComposeKey> {
    Some(ComposeKey::Indexed(name))
}
