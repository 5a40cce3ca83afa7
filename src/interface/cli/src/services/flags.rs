//! The flags that `service create` and `service update` share. `apply` writes them to a spec.

mod apply;

use super::canary::CanaryFlags;
use crate::flag_values;
use crate::jobs::flags::RunFlags;
use clap::{ArgAction, Args};
use peer_api_types::{ServiceSpec, omit_empty};
use peer_compose::syntax::{ShellWords, parse_capability};
use peer_model::units::{Bytes, NanoCpus, Nanos, parse_bool};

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

/// Applies `edit` to a list field. Removes the field if the list ends up empty.
pub fn edit_list<T: PartialEq>(field: &mut Option<Vec<T>>, edit: impl FnOnce(&mut Vec<T>)) {
    let mut list = field.take().unwrap_or_default();
    edit(&mut list);
    *field = omit_empty(list);
}
