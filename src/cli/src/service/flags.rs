//! Flags shared by `service create` and `service update`, and how they change a spec.
//!
//! An omitted flag leaves the spec unchanged, so `create` applies the same code to an empty spec.

use super::values;
use crate::error::CliError;
use crate::json::{
    Object, child_object, get_strings, put, put_if_true, put_list, put_nonempty, put_nonzero, put_strings,
};
use crate::units::{Bytes, NanoCpus, Nanos, parse_bool};
use clap::{ArgAction, Args};
use peer_compose::syntax::ShellWords;
use peer_model::spec::{STOP_AFTER_DISCONNECT_LABEL, devices};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The flags shared by `service create` and `service update`.
#[derive(Debug, Default, Args)]
pub struct ServiceFlags {
    /// Number of tasks (for a job, the number of tasks that must complete)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>)]
    pub replicas: Option<u64>,
    /// Number of job tasks to run concurrently (default: all)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>)]
    max_concurrent: Option<u64>,
    /// Username or UID (NAME|UID[:GROUP|GID])
    #[arg(short, long)]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Container hostname (may contain a template, e.g. {{.Task.Slot}})
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Override the default ENTRYPOINT of the image
    #[arg(long, value_name = "WORDS")]
    entrypoint: Option<ShellWords>,
    /// Run an init process inside each container to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    init: Option<bool>,
    /// Mount the container's root filesystem as read-only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    read_only: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    tty: Option<bool>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait after the stop signal before killing the container (default 10s)
    #[arg(long, value_name = "DURATION")]
    stop_grace_period: Option<Nanos>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAP", value_parser = values::parse_capability)]
    cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAP", value_parser = values::parse_capability)]
    cap_drop: Vec<String>,
    /// Give the containers all capabilities and host devices, and disable the engine's security
    /// profiles
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    privileged: Option<bool>,
    /// Size of /dev/shm (e.g. 256m; 0 for the engine's default)
    #[arg(long, value_name = "BYTES")]
    shm_size: Option<Bytes>,
    /// GPUs to add to the containers: all, a number, or device=ID[,ID...] (none to remove)
    #[arg(long, value_name = "GPUS", value_parser = values::parse_gpus)]
    gpus: Option<String>,
    /// Run at most one instance of each task: stop a task after its node has been disconnected from
    /// the cluster for this long, and do not replace it earlier (e.g. 30s; none to disable)
    #[arg(long, value_name = "DURATION", value_parser = values::parse_stop_after_disconnect)]
    stop_after_disconnect: Option<String>,
    /// Tune the out-of-memory killer's preference (-1000 to 1000; higher scores are killed first)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(-1000..=1000))]
    oom_score_adj: Option<i64>,
    /// Logging driver for the service
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Set a logging driver option
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair)]
    log_opt: Vec<(String, String)>,
    /// Endpoint mode: vip or dnsrr
    #[arg(long, value_name = "MODE", value_parser = ["vip", "dnsrr"], hide = true)]
    endpoint_mode: Option<String>,

    /// Command to run to check health
    #[arg(long, value_name = "COMMAND", help_heading = "Health")]
    health_cmd: Option<String>,
    /// Time between health checks
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_interval: Option<Nanos>,
    /// Maximum time to allow one check to run
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_timeout: Option<Nanos>,
    /// Consecutive failures needed to report unhealthy
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u32>, help_heading = "Health")]
    health_retries: Option<u32>,
    /// Start period during which failed checks are not counted
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_start_period: Option<Nanos>,
    /// Time between health checks during the start period
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_start_interval: Option<Nanos>,
    /// Disable the image's HEALTHCHECK
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL", help_heading = "Health")]
    no_healthcheck: Option<bool>,

    /// Limit CPUs (e.g. 0.5)
    #[arg(long, value_name = "CPUS", help_heading = "Resources and placement")]
    limit_cpu: Option<NanoCpus>,
    /// Limit memory (e.g. 64m)
    #[arg(long, value_name = "BYTES", help_heading = "Resources and placement")]
    limit_memory: Option<Bytes>,
    /// Limit the number of processes (0 for unlimited)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>, help_heading = "Resources and placement")]
    limit_pids: Option<u64>,
    /// Reserve CPUs for each task
    #[arg(long, value_name = "CPUS", help_heading = "Resources and placement")]
    reserve_cpu: Option<NanoCpus>,
    /// Reserve memory for each task
    #[arg(long, value_name = "BYTES", help_heading = "Resources and placement")]
    reserve_memory: Option<Bytes>,
    /// Maximum number of tasks per node (0 for unlimited)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>, help_heading = "Resources and placement")]
    replicas_max_per_node: Option<u64>,

    /// Restart a stopped task when this condition is met (default any)
    #[arg(long, value_name = "none|on-failure|any", value_parser = ["none", "on-failure", "any"], hide_possible_values = true, help_heading = "Restart")]
    restart_condition: Option<String>,
    /// Delay between restart attempts (default 5s)
    #[arg(long, value_name = "DURATION", help_heading = "Restart")]
    restart_delay: Option<Nanos>,
    /// Maximum number of restarts (default 0: unlimited)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>, help_heading = "Restart")]
    restart_max_attempts: Option<u64>,
    /// Window in which restart attempts are counted (default 0: unlimited)
    #[arg(long, value_name = "DURATION", help_heading = "Restart")]
    restart_window: Option<Nanos>,

    /// Maximum number of tasks updated simultaneously (default 1; 0 to update all at once)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>, help_heading = "Updates")]
    update_parallelism: Option<u64>,
    /// Delay between task updates (default 0s)
    #[arg(long, value_name = "DURATION", help_heading = "Updates")]
    update_delay: Option<Nanos>,
    /// Update order: stop the old task first, or start the new task first (default stop-first)
    #[arg(long, value_name = "stop-first|start-first", value_parser = ["stop-first", "start-first"], hide_possible_values = true, help_heading = "Updates")]
    update_order: Option<String>,
    /// Action on update failure (default pause)
    #[arg(long, value_name = "pause|continue|rollback", value_parser = ["pause", "continue", "rollback"], hide_possible_values = true, help_heading = "Updates")]
    update_failure_action: Option<String>,
    /// Duration to monitor each updated task for failure (default 5s; 0 to disable)
    #[arg(long, value_name = "DURATION", help_heading = "Updates")]
    update_monitor: Option<Nanos>,
    /// Failure rate to tolerate during an update (default 0)
    #[arg(long, value_name = "RATIO", value_parser = values::parse_ratio, help_heading = "Updates")]
    update_max_failure_ratio: Option<f64>,

    /// Maximum number of tasks rolled back simultaneously (default 1; 0 to roll back all at once)
    #[arg(long, value_name = "N", value_parser = values::parse_count::<u64>, help_heading = "Rollbacks")]
    rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks (default 0s)
    #[arg(long, value_name = "DURATION", help_heading = "Rollbacks")]
    rollback_delay: Option<Nanos>,
    /// Rollback order: stop the old task first, or start the new task first (default stop-first)
    #[arg(long, value_name = "stop-first|start-first", value_parser = ["stop-first", "start-first"], hide_possible_values = true, help_heading = "Rollbacks")]
    rollback_order: Option<String>,
    /// Action on rollback failure (default pause)
    #[arg(long, value_name = "pause|continue", value_parser = ["pause", "continue"], hide_possible_values = true, help_heading = "Rollbacks")]
    rollback_failure_action: Option<String>,
    /// Duration to monitor each rolled-back task for failure (default 5s; 0 to disable)
    #[arg(long, value_name = "DURATION", help_heading = "Rollbacks")]
    rollback_monitor: Option<Nanos>,
    /// Failure rate to tolerate during a rollback (default 0)
    #[arg(long, value_name = "RATIO", value_parser = values::parse_ratio, help_heading = "Rollbacks")]
    rollback_max_failure_ratio: Option<f64>,

    /// The flags that are not stored in the spec.
    #[command(flatten)]
    pub options: CommandOptions,
}

/// Flags that control how the command runs. They are not stored in the spec.
#[derive(Debug, Default, Args)]
pub struct CommandOptions {
    /// Send the registry credentials stored by `docker login` to the nodes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL", action = ArgAction::Set)]
    pub with_registry_auth: Option<bool>,
    /// Do not query the registry to resolve the image digest and supported platforms
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    pub no_resolve_image: Option<bool>,
    /// The flags that control the wait for convergence.
    #[command(flatten)]
    pub wait_args: WaitArgs,
}

/// Flags that control how a command waits for the service to converge.
#[derive(Debug, Default, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    pub detach: Option<bool>,
    /// Suppress progress output
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, value_name = "BOOL")]
    pub quiet: Option<bool>,
    /// Fail if the service has not converged after this time (e.g. 2m); the operation continues in
    /// the background
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<Nanos>,
}

/// Sets the number of replicas, or a job's total completions, in a spec's `Mode`. Fails for the
/// global modes.
pub fn set_replicas(mode: &mut Object, replicas: u64) -> Result<(), ()> {
    if mode.contains_key("Replicated") {
        put(child_object(mode, "Replicated"), "Replicas", replicas);
    } else if mode.contains_key("ReplicatedJob") {
        put(child_object(mode, "ReplicatedJob"), "TotalCompletions", replicas);
    } else {
        return Err(());
    }
    Ok(())
}

const SECOND: u64 = 1_000_000_000;

impl ServiceFlags {
    /// Applies the flags to `spec`. Fails if the flags conflict with each other or with the
    /// service's mode.
    pub fn apply(&self, spec: &mut Object) -> Result<(), CliError> {
        self.apply_mode(spec)?;
        self.apply_labels(spec);
        let task = child_object(spec, "TaskTemplate");
        self.container(child_object(task, "ContainerSpec"))?;
        self.apply_resources(task);
        self.apply_restart_policy(task);
        self.apply_log_driver(task)?;
        if let Some(max) = self.replicas_max_per_node {
            put_nonzero(child_object(task, "Placement"), "MaxReplicas", max);
        }
        if let Some(mode) = &self.endpoint_mode {
            put(child_object(spec, "EndpointSpec"), "Mode", mode.as_str());
        }
        self.update_config().apply(spec, "UpdateConfig");
        self.rollback_config().apply(spec, "RollbackConfig");
        Ok(())
    }

    fn apply_mode(&self, spec: &mut Object) -> Result<(), CliError> {
        if self.replicas.or(self.max_concurrent).is_none() {
            return Ok(());
        }
        let mode = child_object(spec, "Mode");
        if let Some(replicas) = self.replicas {
            set_replicas(mode, replicas)
                .map_err(|()| CliError::usage("--replicas can only be used with replicated or replicated-job mode"))?;
        }
        if let Some(concurrent) = self.max_concurrent {
            if !mode.contains_key("ReplicatedJob") {
                return Err(CliError::usage("--max-concurrent can only be used with replicated-job mode"));
            }
            put(child_object(mode, "ReplicatedJob"), "MaxConcurrent", concurrent);
        }
        Ok(())
    }

    /// Stores the settings for which Docker's spec has no field in service labels.
    fn apply_labels(&self, spec: &mut Object) {
        let labels = [
            (devices::PRIVILEGED_LABEL, self.privileged.map(|on| if on { "true".to_owned() } else { String::new() })),
            (
                devices::SHM_SIZE_LABEL,
                self.shm_size.map(|bytes| if bytes.0 == 0 { String::new() } else { bytes.0.to_string() }),
            ),
            (devices::GPUS_LABEL, self.gpus.clone()),
            (STOP_AFTER_DISCONNECT_LABEL, self.stop_after_disconnect.clone()),
        ];
        for (key, value) in labels {
            if let Some(value) = value {
                put_label(spec, key, &value);
            }
        }
    }

    fn container(&self, container: &mut Object) -> Result<(), CliError> {
        let texts = [
            ("User", &self.user),
            ("Dir", &self.workdir),
            ("Hostname", &self.hostname),
            ("StopSignal", &self.stop_signal),
        ];
        for (key, value) in texts {
            if let Some(value) = value {
                put_nonempty(container, key, value);
            }
        }
        if let Some(words) = &self.entrypoint {
            put_strings(container, "Command", words.0.clone());
        }
        if let Some(init) = self.init {
            put(container, "Init", init);
        }
        for (key, value) in [("ReadOnly", self.read_only), ("TTY", self.tty)] {
            if let Some(value) = value {
                put_if_true(container, key, value);
            }
        }
        if let Some(grace) = self.stop_grace_period {
            put(container, "StopGracePeriod", grace.0);
        }
        match self.oom_score_adj {
            Some(0) => drop(container.remove("OomScoreAdj")),
            Some(score) => put(container, "OomScoreAdj", score),
            None => {}
        }
        self.apply_capabilities(container);
        self.apply_healthcheck(container)
    }

    /// Updates the capability lists with the docker CLI's rules:
    ///
    /// - Adding a dropped capability, or dropping an added one, restores the default.
    /// - `ALL` replaces all other entries of its list, and `RESET` clears the list.
    /// - If one command both adds and drops a capability, the add wins.
    fn apply_capabilities(&self, container: &mut Object) {
        const RESET: &str = "RESET";
        if self.cap_add.is_empty() && self.cap_drop.is_empty() {
            return;
        }
        let existing = |key: &str, flags: &[String]| -> BTreeSet<String> {
            if flags.iter().any(|cap| cap == RESET) {
                BTreeSet::new()
            } else {
                get_strings(container, key).into_iter().collect()
            }
        };
        let (mut add, mut drop) =
            (existing("CapabilityAdd", &self.cap_add), existing("CapabilityDrop", &self.cap_drop));
        for cap in self.cap_drop.iter().filter(|cap| *cap != RESET && !self.cap_add.contains(cap)) {
            if !add.remove(cap) {
                drop.insert(cap.clone());
            }
        }
        for cap in self.cap_add.iter().filter(|cap| *cap != RESET) {
            if !drop.remove(cap) {
                add.insert(cap.clone());
            }
        }
        let collapse_all = |caps: BTreeSet<String>| {
            if caps.contains("ALL") { vec!["ALL".to_owned()] } else { caps.into_iter().collect() }
        };
        put_strings(container, "CapabilityAdd", collapse_all(add));
        put_strings(container, "CapabilityDrop", collapse_all(drop));
    }

    fn apply_healthcheck(&self, container: &mut Object) -> Result<(), CliError> {
        let durations = [
            ("Interval", self.health_interval),
            ("Timeout", self.health_timeout),
            ("StartPeriod", self.health_start_period),
            ("StartInterval", self.health_start_interval),
        ];
        let any_flag_set =
            self.health_cmd.is_some() || self.health_retries.is_some() || durations.iter().any(|(_, d)| d.is_some());
        if self.no_healthcheck == Some(true) {
            if any_flag_set {
                return Err(CliError::usage("--no-healthcheck conflicts with the --health-* options"));
            }
            put(container, "Healthcheck", json!({ "Test": ["NONE"] }));
            return Ok(());
        }
        if !any_flag_set {
            return Ok(());
        }
        let check = child_object(container, "Healthcheck");
        if check.get("Test") == Some(&json!(["NONE"])) {
            check.remove("Test");
        }
        match self.health_cmd.as_deref() {
            Some("") => drop(check.remove("Test")),
            Some(command) => put(check, "Test", json!(["CMD-SHELL", command])),
            None => {}
        }
        for (key, value) in durations {
            if let Some(value) = value {
                put_nonzero(check, key, value.0);
            }
        }
        if let Some(retries) = self.health_retries {
            put_nonzero(check, "Retries", retries.into());
        }
        Ok(())
    }

    fn apply_resources(&self, task: &mut Object) {
        let limits = [
            ("Limits", "NanoCPUs", self.limit_cpu.map(|cpus| cpus.0)),
            ("Limits", "MemoryBytes", self.limit_memory.map(|bytes| bytes.0)),
            ("Limits", "Pids", self.limit_pids),
            ("Reservations", "NanoCPUs", self.reserve_cpu.map(|cpus| cpus.0)),
            ("Reservations", "MemoryBytes", self.reserve_memory.map(|bytes| bytes.0)),
        ];
        for (kind, key, value) in limits {
            if let Some(value) = value {
                put_nonzero(child_object(child_object(task, "Resources"), kind), key, value);
            }
        }
    }

    fn apply_restart_policy(&self, task: &mut Object) {
        let durations = [("Delay", self.restart_delay), ("Window", self.restart_window)];
        let any_flag_set = self.restart_condition.is_some() || self.restart_max_attempts.is_some();
        if !any_flag_set && durations.iter().all(|(_, d)| d.is_none()) {
            return;
        }
        if task.get("RestartPolicy").is_none_or(Value::is_null) {
            put(task, "RestartPolicy", json!({ "Condition": "any", "Delay": 5 * SECOND, "MaxAttempts": 0 }));
        }
        let policy = child_object(task, "RestartPolicy");
        if let Some(condition) = &self.restart_condition {
            put(policy, "Condition", condition.as_str());
        }
        if let Some(attempts) = self.restart_max_attempts {
            put(policy, "MaxAttempts", attempts);
        }
        for (key, value) in durations {
            if let Some(value) = value {
                put(policy, key, value.0);
            }
        }
    }

    /// Sets the log driver. The options of the previous driver are discarded.
    fn apply_log_driver(&self, task: &mut Object) -> Result<(), CliError> {
        match self.log_driver.as_deref() {
            None if self.log_opt.is_empty() => {}
            None => return Err(CliError::usage("--log-opt requires --log-driver")),
            Some("") => drop(task.remove("LogDriver")),
            Some(driver) => {
                let mut log = Object::new();
                put(&mut log, "Name", driver);
                if !self.log_opt.is_empty() {
                    put(
                        &mut log,
                        "Options",
                        Value::Object(self.log_opt.iter().map(|(k, v)| (k.clone(), json!(v))).collect()),
                    );
                }
                put(task, "LogDriver", log);
            }
        }
        Ok(())
    }

    fn update_config(&self) -> RolloutFlags<'_> {
        RolloutFlags {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            order: self.update_order.as_deref(),
            failure_action: self.update_failure_action.as_deref(),
            monitor: self.update_monitor,
            max_failure_ratio: self.update_max_failure_ratio,
        }
    }

    fn rollback_config(&self) -> RolloutFlags<'_> {
        RolloutFlags {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            order: self.rollback_order.as_deref(),
            failure_action: self.rollback_failure_action.as_deref(),
            monitor: self.rollback_monitor,
            max_failure_ratio: self.rollback_max_failure_ratio,
        }
    }
}

/// The values of either the `--update-*` or the `--rollback-*` flags.
#[derive(PartialEq, Default)]
struct RolloutFlags<'a> {
    parallelism: Option<u64>,
    delay: Option<Nanos>,
    order: Option<&'a str>,
    failure_action: Option<&'a str>,
    monitor: Option<Nanos>,
    max_failure_ratio: Option<f64>,
}

impl RolloutFlags<'_> {
    fn apply(&self, spec: &mut Object, key: &str) {
        if *self == RolloutFlags::default() {
            return;
        }
        if spec.get(key).is_none_or(Value::is_null) {
            let defaults = json!({ "Parallelism": 1, "FailureAction": "pause", "Monitor": 5 * SECOND, "MaxFailureRatio": 0, "Order": "stop-first" });
            put(spec, key, defaults);
        }
        let config = child_object(spec, key);
        if let Some(parallelism) = self.parallelism {
            put(config, "Parallelism", parallelism);
        }
        if let Some(delay) = self.delay {
            put_nonzero(config, "Delay", delay.0);
        }
        // Send zero explicitly, to disable monitoring. The docker CLI omits a zero and so gets the
        // default of five seconds.
        if let Some(monitor) = self.monitor {
            put(config, "Monitor", monitor.0);
        }
        if let Some(ratio) = self.max_failure_ratio {
            // Go serializes whole numbers without a fraction.
            put(
                config,
                "MaxFailureRatio",
                if ratio == 0.0 || ratio == 1.0 { json!(u8::from(ratio > 0.5)) } else { json!(ratio) },
            );
        }
        for (key, value) in [("Order", self.order), ("FailureAction", self.failure_action)] {
            if let Some(value) = value {
                put(config, key, value);
            }
        }
    }
}

/// Sets a service label, or removes it if `value` is empty.
pub fn put_label(spec: &mut Object, key: &str, value: &str) {
    let labels = child_object(spec, "Labels");
    match value {
        "" => drop(labels.remove(key)),
        value => put(labels, key, value),
    }
}

/// Applies `edit` to the array under `key`. Removes the key if the array ends up empty.
pub fn edit_list(object: &mut Object, key: &str, edit: impl FnOnce(&mut Vec<Value>)) {
    let mut list = match object.remove(key) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    };
    edit(&mut list);
    put_list(object, key, list);
}
