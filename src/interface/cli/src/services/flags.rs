//! Flags shared by `service create` and `service update`, and how they change a spec.
//!
//! An omitted flag leaves the spec unchanged, so `create` applies the same code to an empty spec.

use super::canary::CanaryFlags;
use crate::error::CliError;
use crate::flag_values::{self, set_label};
use crate::jobs::flags::RunFlags;
use clap::{ArgAction, Args};
use peer_api_types::{
    ContainerSpec, Driver, FailureAction, HealthConfig, RestartCondition, RestartPolicy,
    ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder, omit_empty,
};
use peer_compose::syntax::{ShellWords, apply_security_option, parse_capability};
use peer_model::spec::{STOP_AFTER_DISCONNECT_LABEL, devices};
use peer_model::units::{Bytes, NanoCpus, Nanos, parse_bool};
use serde_json::Number;
use std::collections::BTreeSet;

/// The flags shared by `service create` and `service update`.
#[derive(Debug, Default, Args)]
pub struct ServiceFlags {
    /// Number of tasks (for a job, the number of tasks that must complete)
    #[arg(long, value_name = "N", value_parser = flag_values::parse_count::<u64>)]
    pub replicas: Option<u64>,
    /// Number of job tasks to run concurrently (default: all)
    #[arg(long, value_name = "N", value_parser = flag_values::parse_count::<u64>)]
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
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    init: Option<bool>,
    /// Mount the container's root filesystem as read-only
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    read_only: Option<bool>,
    /// Allocate a pseudo-TTY
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    tty: Option<bool>,
    /// Signal to stop the container
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait after the stop signal before killing the container (default 10s)
    #[arg(long, value_name = "DURATION")]
    stop_grace_period: Option<Nanos>,
    /// Add a Linux capability
    #[arg(long, value_name = "CAP", value_parser = parse_capability)]
    cap_add: Vec<String>,
    /// Drop a Linux capability
    #[arg(long, value_name = "CAP", value_parser = parse_capability)]
    cap_drop: Vec<String>,
    /// Set a security option: no-new-privileges[=BOOL], seccomp=FILE|unconfined|default,
    /// apparmor=unconfined|default, or
    /// label=user:USER|role:ROLE|type:TYPE|level:LEVEL|disable|default
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Give the containers all capabilities and host devices, and disable the engine's security
    /// profiles
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    privileged: Option<bool>,
    /// Size of /dev/shm (e.g. 256m; 0 for the engine's default)
    #[arg(long, value_name = "BYTES")]
    shm_size: Option<Bytes>,
    /// GPUs to add to the containers: all, a number, or device=ID[,ID...] (none to remove)
    #[arg(long, value_name = "GPUS", value_parser = flag_values::parse_gpus)]
    gpus: Option<String>,
    /// Run at most one instance of each task: stop a task after its node has been disconnected from
    /// the cluster for this long, and do not replace it earlier (e.g. 30s; none to disable)
    #[arg(long, value_name = "DURATION", value_parser = flag_values::parse_stop_after_disconnect)]
    stop_after_disconnect: Option<String>,
    /// Tune the out-of-memory killer's preference (-1000 to 1000; higher scores are killed first)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(-1000..=1000))]
    oom_score_adj: Option<i64>,
    /// Logging driver for the service
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Set a logging driver option
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair)]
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
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u32>,
        help_heading = "Health"
    )]
    health_retries: Option<u32>,
    /// Start period during which failed checks are not counted
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_start_period: Option<Nanos>,
    /// Time between health checks during the start period
    #[arg(long, value_name = "DURATION", help_heading = "Health")]
    health_start_interval: Option<Nanos>,
    /// Disable the image's HEALTHCHECK
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL",
        help_heading = "Health"
    )]
    no_healthcheck: Option<bool>,

    /// Limit CPUs (e.g. 0.5)
    #[arg(long, value_name = "CPUS", help_heading = "Resources and placement")]
    limit_cpu: Option<NanoCpus>,
    /// Limit memory (e.g. 64m)
    #[arg(long, value_name = "BYTES", help_heading = "Resources and placement")]
    limit_memory: Option<Bytes>,
    /// Limit the number of processes (0 for unlimited)
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u64>,
        help_heading = "Resources and placement"
    )]
    limit_pids: Option<u64>,
    /// Reserve CPUs for each task
    #[arg(long, value_name = "CPUS", help_heading = "Resources and placement")]
    reserve_cpu: Option<NanoCpus>,
    /// Reserve memory for each task
    #[arg(long, value_name = "BYTES", help_heading = "Resources and placement")]
    reserve_memory: Option<Bytes>,
    /// Maximum number of tasks per node (0 for unlimited)
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u64>,
        help_heading = "Resources and placement"
    )]
    replicas_max_per_node: Option<u64>,

    /// Restart a stopped task when this condition is met (default any)
    #[arg(
        long,
        value_name = "none|on-failure|any",
        value_parser = ["none", "on-failure", "any"],
        hide_possible_values = true,
        help_heading = "Restart"
    )]
    restart_condition: Option<String>,
    /// Delay between restart attempts (default 5s)
    #[arg(long, value_name = "DURATION", help_heading = "Restart")]
    restart_delay: Option<Nanos>,
    /// Maximum number of restarts (default 0: unlimited)
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u64>,
        help_heading = "Restart"
    )]
    restart_max_attempts: Option<u64>,
    /// Window in which restart attempts are counted (default 0: unlimited)
    #[arg(long, value_name = "DURATION", help_heading = "Restart")]
    restart_window: Option<Nanos>,

    /// Maximum number of tasks updated simultaneously (default 1; 0 to update all at once)
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u64>,
        help_heading = "Updates"
    )]
    update_parallelism: Option<u64>,
    /// Delay between task updates (default 0s)
    #[arg(long, value_name = "DURATION", help_heading = "Updates")]
    update_delay: Option<Nanos>,
    /// Update order: stop the old task first, or start the new task first (default stop-first)
    #[arg(
        long,
        value_name = "stop-first|start-first",
        value_parser = ["stop-first", "start-first"],
        hide_possible_values = true,
        help_heading = "Updates"
    )]
    update_order: Option<String>,
    /// Action on update failure (default pause)
    #[arg(
        long,
        value_name = "pause|continue|rollback",
        value_parser = ["pause", "continue", "rollback"],
        hide_possible_values = true,
        help_heading = "Updates"
    )]
    update_failure_action: Option<String>,
    /// Duration to monitor each updated task for failure (default 5s; 0 to disable)
    #[arg(long, value_name = "DURATION", help_heading = "Updates")]
    update_monitor: Option<Nanos>,
    /// Failure rate to tolerate during an update (default 0)
    #[arg(long, value_name = "RATIO", value_parser = flag_values::parse_ratio, help_heading = "Updates")]
    update_max_failure_ratio: Option<f64>,
    #[command(flatten)]
    canary: CanaryFlags,

    /// Maximum number of tasks rolled back simultaneously (default 1; 0 to roll back all at once)
    #[arg(
        long,
        value_name = "N",
        value_parser = flag_values::parse_count::<u64>,
        help_heading = "Rollbacks"
    )]
    rollback_parallelism: Option<u64>,
    /// Delay between task rollbacks (default 0s)
    #[arg(long, value_name = "DURATION", help_heading = "Rollbacks")]
    rollback_delay: Option<Nanos>,
    /// Rollback order: stop the old task first, or start the new task first (default stop-first)
    #[arg(
        long,
        value_name = "stop-first|start-first",
        value_parser = ["stop-first", "start-first"],
        hide_possible_values = true,
        help_heading = "Rollbacks"
    )]
    rollback_order: Option<String>,
    /// Action on rollback failure (default pause)
    #[arg(
        long,
        value_name = "pause|continue",
        value_parser = ["pause", "continue"],
        hide_possible_values = true,
        help_heading = "Rollbacks"
    )]
    rollback_failure_action: Option<String>,
    /// Duration to monitor each rolled-back task for failure (default 5s; 0 to disable)
    #[arg(long, value_name = "DURATION", help_heading = "Rollbacks")]
    rollback_monitor: Option<Nanos>,
    /// Failure rate to tolerate during a rollback (default 0)
    #[arg(
        long,
        value_name = "RATIO",
        value_parser = flag_values::parse_ratio,
        help_heading = "Rollbacks"
    )]
    rollback_max_failure_ratio: Option<f64>,

    /// The flags for hooks and schedules.
    #[command(flatten)]
    pub runs: RunFlags,

    /// The flags that are not stored in the spec.
    #[command(flatten)]
    pub options: CommandOptions,
}

/// Flags that control how the command runs. They are not stored in the spec.
#[derive(Debug, Default, Args)]
pub struct CommandOptions {
    /// Send the registry credentials stored by `docker login` to the nodes
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL",
        action = ArgAction::Set
    )]
    pub with_registry_auth: Option<bool>,
    /// Do not query the registry to resolve the image digest and supported platforms
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    pub no_resolve_image: Option<bool>,
    /// The flags that control the wait for convergence.
    #[command(flatten)]
    pub wait_args: WaitArgs,
}

/// Flags that control how a command waits for the service to converge.
#[derive(Debug, Default, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    pub detach: Option<bool>,
    /// Suppress progress output
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = parse_bool,
        value_name = "BOOL"
    )]
    pub quiet: Option<bool>,
    /// Fail if the service has not converged after this time (e.g. 2m); the operation continues in
    /// the background. The time of the service's pre-start hook does not count
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<Nanos>,
}

/// Returns the field that holds the number of replicas, or a job's total completions. The global
/// modes have no such field.
pub fn replicas_mut(spec: &mut ServiceSpec) -> Option<&mut Option<u64>> {
    let mode = spec.mode.as_mut()?;
    match &mut mode.replicated {
        Some(replicated) => Some(&mut replicated.replicas),
        None => mode
            .replicated_job
            .as_mut()
            .map(|job| &mut job.total_completions),
    }
}

const SECOND: u64 = 1_000_000_000;
/// The value of `--cap-add` or `--cap-drop` that clears that list.
const RESET: &str = "RESET";

impl ServiceFlags {
    /// Applies the flags to `spec`. Fails if the flags conflict with each other or with the
    /// service's mode.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.apply_mode(spec)?;
        self.apply_labels(spec);
        self.runs.apply(spec);
        self.canary.apply(spec)?;
        self.apply_container(spec.container_mut())?;

        let task = spec.task_mut();
        self.apply_resources(task);
        self.apply_restart_policy(task);
        self.apply_log_driver(task)?;
        if let Some(max) = self.replicas_max_per_node {
            task.placement.get_or_insert_default().max_replicas = omit_empty(max);
        }

        if let Some(mode) = self.endpoint_mode.as_deref() {
            spec.endpoint_spec.get_or_insert_default().mode = Some(mode.into());
        }

        self.update_config().apply(&mut spec.update_config);
        self.rollback_config().apply(&mut spec.rollback_config);
        Ok(())
    }

    fn apply_mode(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if self.replicas.is_some() {
            let replicas = replicas_mut(spec).ok_or_else(|| {
                CliError::usage(
                    "--replicas can only be used with replicated or replicated-job mode",
                )
            })?;
            *replicas = self.replicas;
        }

        if self.max_concurrent.is_some() {
            let job = spec
                .mode
                .as_mut()
                .and_then(|mode| mode.replicated_job.as_mut());
            let job = job.ok_or_else(|| {
                CliError::usage("--max-concurrent can only be used with replicated-job mode")
            })?;
            job.max_concurrent = self.max_concurrent;
        }

        Ok(())
    }

    /// Stores the settings for which Docker's spec has no field in service labels.
    fn apply_labels(&self, spec: &mut ServiceSpec) {
        // An empty value removes the label, which restores the default.
        if let Some(is_privileged) = self.privileged {
            let value = if is_privileged { "true" } else { "" };
            set_label(spec, devices::PRIVILEGED_LABEL, value);
        }
        if let Some(Bytes(size)) = self.shm_size {
            let value = if size == 0 {
                String::new()
            } else {
                size.to_string()
            };
            set_label(spec, devices::SHM_SIZE_LABEL, &value);
        }
        if let Some(gpus) = &self.gpus {
            set_label(spec, devices::GPUS_LABEL, gpus);
        }
        if let Some(duration) = &self.stop_after_disconnect {
            set_label(spec, STOP_AFTER_DISCONNECT_LABEL, duration);
        }
    }

    fn apply_container(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        set_or_clear(&mut container.user, self.user.clone());
        set_or_clear(&mut container.dir, self.workdir.clone());
        set_or_clear(&mut container.hostname, self.hostname.clone());
        set_or_clear(&mut container.stop_signal, self.stop_signal.clone());
        set_or_clear(
            &mut container.command,
            self.entrypoint.clone().map(|words| words.0),
        );
        set_or_clear(&mut container.read_only, self.read_only);
        set_or_clear(&mut container.tty, self.tty);
        set_or_clear(&mut container.oom_score_adj, self.oom_score_adj);
        set(&mut container.init, self.init);
        set(
            &mut container.stop_grace_period,
            nanos(self.stop_grace_period),
        );

        self.apply_capabilities(container);
        self.apply_security_options(container)?;
        self.apply_healthcheck(container)
    }

    fn apply_security_options(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        for option in &self.security_opt {
            let mut privileges = container.privileges.take().unwrap_or_default();
            apply_security_option(&mut privileges, option, |name| name.into())
                .map_err(|error| CliError::usage(format!("--security-opt: {error}")))?;
            container.privileges = omit_empty(privileges);
        }
        Ok(())
    }

    /// Updates the capability lists with the docker CLI's rules:
    ///
    /// - Adding a dropped capability, or dropping an added one, restores the default.
    /// - `ALL` replaces all other entries of its list, and `RESET` clears the list.
    /// - If one command both adds and drops a capability, the add wins.
    fn apply_capabilities(&self, container: &mut ContainerSpec) {
        if self.cap_add.is_empty() && self.cap_drop.is_empty() {
            return;
        }

        let mut add = kept_capabilities(container.capability_add.take(), &self.cap_add);
        let mut drop = kept_capabilities(container.capability_drop.take(), &self.cap_drop);

        for cap in &self.cap_drop {
            if cap == RESET || self.cap_add.contains(cap) {
                continue;
            }
            let was_added = add.remove(cap);
            if !was_added {
                drop.insert(cap.clone());
            }
        }

        for cap in self.cap_add.iter().filter(|cap| *cap != RESET) {
            let was_dropped = drop.remove(cap);
            if !was_dropped {
                add.insert(cap.clone());
            }
        }

        container.capability_add = omit_empty(collapse_all(add));
        container.capability_drop = omit_empty(collapse_all(drop));
    }

    fn apply_healthcheck(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        let durations = [
            self.health_interval,
            self.health_timeout,
            self.health_start_period,
            self.health_start_interval,
        ];
        let any_flag_set = self.health_cmd.is_some()
            || self.health_retries.is_some()
            || durations.iter().any(Option::is_some);

        let disabled = Some(vec!["NONE".to_owned()]);
        if self.no_healthcheck == Some(true) {
            if any_flag_set {
                return Err(CliError::usage(
                    "--no-healthcheck conflicts with the --health-* options",
                ));
            }
            container.healthcheck = Some(HealthConfig {
                test: disabled,
                ..Default::default()
            });
            return Ok(());
        }

        if !any_flag_set {
            return Ok(());
        }

        let check = container.healthcheck.get_or_insert_default();
        // Any health flag enables a check that was disabled.
        if check.test == disabled {
            check.test = None;
        }
        match self.health_cmd.as_deref() {
            Some("") => check.test = None,
            Some(command) => check.test = Some(vec!["CMD-SHELL".to_owned(), command.to_owned()]),
            None => {}
        }

        set_or_clear(&mut check.interval, nanos(self.health_interval));
        set_or_clear(&mut check.timeout, nanos(self.health_timeout));
        set_or_clear(&mut check.start_period, nanos(self.health_start_period));
        set_or_clear(&mut check.start_interval, nanos(self.health_start_interval));
        set_or_clear(&mut check.retries, self.health_retries.map(u64::from));
        Ok(())
    }

    fn apply_resources(&self, task: &mut TaskSpec) {
        if self.limit_cpu.is_some() || self.limit_memory.is_some() || self.limit_pids.is_some() {
            let limits = task
                .resources
                .get_or_insert_default()
                .limits
                .get_or_insert_default();
            set_or_clear(&mut limits.nano_cpus, self.limit_cpu.map(|cpus| cpus.0));
            set_or_clear(
                &mut limits.memory_bytes,
                self.limit_memory.map(|bytes| bytes.0),
            );
            set_or_clear(&mut limits.pids, self.limit_pids);
        }

        if self.reserve_cpu.is_some() || self.reserve_memory.is_some() {
            let reservations = task
                .resources
                .get_or_insert_default()
                .reservations
                .get_or_insert_default();
            set_or_clear(
                &mut reservations.nano_cpus,
                self.reserve_cpu.map(|cpus| cpus.0),
            );
            set_or_clear(
                &mut reservations.memory_bytes,
                self.reserve_memory.map(|bytes| bytes.0),
            );
        }
    }

    fn apply_restart_policy(&self, task: &mut TaskSpec) {
        let any_flag_set = self.restart_condition.is_some()
            || self.restart_max_attempts.is_some()
            || self.restart_delay.is_some()
            || self.restart_window.is_some();
        if !any_flag_set {
            return;
        }

        let policy = task.restart_policy.get_or_insert_with(|| RestartPolicy {
            condition: Some(RestartCondition::Any),
            delay: Some(5 * SECOND),
            max_attempts: Some(0),
            ..Default::default()
        });

        set(
            &mut policy.condition,
            self.restart_condition
                .as_deref()
                .map(RestartCondition::from),
        );
        set(&mut policy.max_attempts, self.restart_max_attempts);
        set(&mut policy.delay, nanos(self.restart_delay));
        set(&mut policy.window, nanos(self.restart_window));
    }

    /// Sets the log driver. The options of the previous driver are discarded.
    fn apply_log_driver(&self, task: &mut TaskSpec) -> Result<(), CliError> {
        match self.log_driver.as_deref() {
            None if self.log_opt.is_empty() => {}
            None => return Err(CliError::usage("--log-opt requires --log-driver")),
            Some("") => task.log_driver = None,
            Some(driver) => {
                let options = omit_empty(self.log_opt.iter().cloned().collect());
                task.log_driver = Some(Driver {
                    name: Some(driver.to_owned()),
                    options,
                    ..Default::default()
                });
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

/// Returns the entries of a capability list, or none if its `flags` contain [`RESET`].
fn kept_capabilities(list: Option<Vec<String>>, flags: &[String]) -> BTreeSet<String> {
    if flags.iter().any(|cap| cap == RESET) {
        return BTreeSet::new();
    }

    list.into_iter().flatten().collect()
}

/// Returns the capabilities as a list. `ALL` replaces all other entries.
fn collapse_all(caps: BTreeSet<String>) -> Vec<String> {
    if caps.contains("ALL") {
        vec!["ALL".to_owned()]
    } else {
        caps.into_iter().collect()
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
    fn apply(&self, config: &mut Option<UpdateConfig>) {
        if *self == RolloutFlags::default() {
            return;
        }

        let config = config.get_or_insert_with(|| UpdateConfig {
            parallelism: Some(1),
            failure_action: Some(FailureAction::Pause),
            monitor: Some(5 * SECOND),
            max_failure_ratio: Some(0.into()),
            order: Some(UpdateOrder::StopFirst),
            ..Default::default()
        });

        set(&mut config.parallelism, self.parallelism);
        set_or_clear(&mut config.delay, nanos(self.delay));
        set(
            &mut config.max_failure_ratio,
            self.max_failure_ratio.and_then(ratio_as_number),
        );
        set(&mut config.order, self.order.map(UpdateOrder::from));
        set(
            &mut config.failure_action,
            self.failure_action.map(FailureAction::from),
        );

        // In the API, zero means the default of five seconds. One nanosecond disables monitoring.
        let monitor = nanos(self.monitor).map(|monitor| monitor.max(1));
        set(&mut config.monitor, monitor);
    }
}

/// Converts a ratio from 0 to 1. Like Go, it writes whole numbers without a fraction.
fn ratio_as_number(ratio: f64) -> Option<Number> {
    if ratio == 0.0 {
        Some(0.into())
    } else if ratio == 1.0 {
        Some(1.into())
    } else {
        Number::from_f64(ratio)
    }
}

fn nanos(flag: Option<Nanos>) -> Option<u64> {
    flag.map(|duration| duration.0)
}

/// Sets `field` if the flag was given.
fn set<T>(field: &mut Option<T>, flag: Option<T>) {
    if flag.is_some() {
        *field = flag;
    }
}

/// Like [`set`], but a value that is zero, false or empty removes the field.
fn set_or_clear<T: Default + PartialEq>(field: &mut Option<T>, flag: Option<T>) {
    if let Some(value) = flag {
        *field = omit_empty(value);
    }
}

/// Applies `edit` to a list field. Removes the field if the list ends up empty.
pub fn edit_list<T: PartialEq>(field: &mut Option<Vec<T>>, edit: impl FnOnce(&mut Vec<T>)) {
    let mut list = field.take().unwrap_or_default();
    edit(&mut list);
    *field = omit_empty(list);
}
