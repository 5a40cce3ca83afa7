//! Parser from Docker's `ServiceSpec` JSON to validated types.
//!
//! The parser reads the canonical form of the spec. An error contains the exact JSON path and the
//! expected value.
//!
//! A fault that does not prevent storing the spec goes to the [`Findings`]. It is either only a
//! warning, or makes every node *reject* the service's tasks.

use super::at_most_once::stop_after_disconnect;
use super::backups::parse_backup;
use super::canary::parse_policy;
use super::container::parse_container;
use super::docker_socket::docker_socket;
use super::error::Findings;
use super::https::parse_routes;
use super::jobs::pre_start::parse_pre_start;
use super::jobs::schedule::parse_schedule;
use super::json_cursor::{JsonCursor, quoted};
use super::placement::parse_placement;
use super::ports::access::check_private_ports;
use super::references::parse_network_refs;
use super::size;
use super::volumes::check_storage;
use super::{
    CanonicalSpec, EndpointMode, FailureAction, HardwareAccess, LogDriver, Mode, Order,
    PortOptions, Protocol, PublishMode, PublishedPort, Resources, RestartCondition, RestartPolicy,
    ServiceSpec, SpecError, SwarmError, TaskSpec, UpdateConfig,
};
use crate::limits::{MAX_JOB_COMPLETIONS, MAX_REPLICAS};
use crate::nodes::generic_resources;
use crate::nodes::generic_resources::GenericResources;
use crate::secrets::has_name_syntax;
use peer_api_types::Warning;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum length of a service name, which must fit in one DNS label.
const MAX_NAME_CHARS: usize = 63;
// Swarm's minimum values for limits and reservations.
const MIN_NANO_CPUS: i64 = 1_000_000;
const MIN_MEMORY_BYTES: i64 = 4 * 1024 * 1024;

/// Parses and validates Docker's `ServiceSpec` JSON, and applies the defaults. Returns the first
/// error.
pub fn parse(json: &str) -> Result<ServiceSpec, SpecError> {
    let (spec, _warnings) = parse_with_warnings(json)?;
    Ok(spec)
}

/// Like [`parse()`], but also returns a warning for each setting that has no effect or that
/// prevents the tasks from running.
pub fn parse_with_warnings(json: &str) -> Result<(ServiceSpec, Vec<Warning>), SpecError> {
    let canonical = CanonicalSpec::parse(json)?;
    let root = JsonCursor::root(&canonical.0);

    size::check_lists(&root)?;
    let template_steps = size::check_templates(&root)?;

    let mut findings = Findings::default();
    let mut spec = parse_service(&root, &mut findings)?;
    size::check_totals(&spec, json.len(), template_steps)?;

    spec.task.container.rejection = findings.rejection;
    spec.canary = parse_policy(&spec, &mut findings.warnings)?;
    Ok((spec, findings.warnings))
}

fn parse_service(root: &JsonCursor<'_>, findings: &mut Findings) -> Result<ServiceSpec, SpecError> {
    let name = parse_name(&root.field("Name"))?;
    let mode = parse_mode(&root.field("Mode"))?;
    let task = parse_task(root, findings)?;

    let endpoint = root.field("EndpointSpec");
    let endpoint_mode = if endpoint.field("Mode").text() == "dnsrr" {
        EndpointMode::DnsRr
    } else {
        EndpointMode::Vip
    };

    let mut spec = ServiceSpec {
        name,
        labels: root.field("Labels").text_map(),
        mode,
        // `Err` makes an invalid value an error. In the rollback config, it is only a warning.
        update: parse_update_config(&root.field("UpdateConfig"), Err)?,
        rollback: parse_rollback_config(&root.field("RollbackConfig"), findings)?,
        ports: parse_ports(
            &endpoint.field("Ports"),
            endpoint_mode,
            task.container.host_network,
            findings,
        )?,
        routes: Vec::new(),
        task,
        endpoint_mode,
        canary: None,
        schedule: None,
        backup: None,
        pre_start: None,
    };

    // Docker's spec has no fields for these settings, so they come from labels.
    spec.task.container.hardware = HardwareAccess::from_labels(&spec.labels)?;
    spec.task.container.docker_socket = docker_socket(&spec)?;
    spec.task.container.stop_after_disconnect = stop_after_disconnect(root, &spec)?;
    spec.routes = parse_routes(&spec)?;
    spec.schedule = parse_schedule(&spec)?;
    spec.backup = parse_backup(&spec)?;
    spec.pre_start = parse_pre_start(&spec)?;
    check_storage(&spec, &mut findings.warnings)?;
    check_time_zone(&spec, findings);
    check_port_labels(&spec, findings)?;
    spec.task.container.host_port_addresses = check_private_ports(&spec)?;

    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) && spec.task.placement.max_replicas > 0 {
        findings.warn(SpecError::new(
            "TaskTemplate.Placement.MaxReplicas",
            "has no effect on a global service",
        ));
    }

    if spec.mode.is_job() {
        apply_job_rules(root, &mut spec, findings);
    }

    Ok(spec)
}

/// Warns about a job that has a time zone only in its environment.
fn check_time_zone(spec: &ServiceSpec, findings: &mut Findings) {
    let label = super::SCHEDULE_TIMEZONE_LABEL;
    if spec.schedule.is_none() || spec.labels.contains_key(label) {
        return;
    }

    let mut variables = spec.task.container.env.iter();
    if variables.any(|variable| variable.starts_with("TZ=") && !variable.ends_with("UTC")) {
        findings.warn(SpecError::in_label(
            label,
            "not set, so the schedule is in UTC, whatever the variable TZ is",
        ));
    }
}

/// Refuses an invalid `peer.port.*` label, and warns about one that has no effect.
fn check_port_labels(spec: &ServiceSpec, findings: &mut Findings) -> Result<(), SpecError> {
    for (key, value) in &spec.labels {
        match PortOptions::check_label(key, value, &spec.ports) {
            Ok(None) => {}
            Ok(Some(warning)) => findings.warn(SpecError::in_label(key, warning)),
            Err(error) => return Err(SpecError::in_label(key, error)),
        }
    }
    Ok(())
}

/// Parses a service name, which must match `[a-zA-Z0-9]+([a-zA-Z0-9-_.]*[a-zA-Z0-9])?`.
fn parse_name(field: &JsonCursor<'_>) -> Result<String, SpecError> {
    let text = field.text();
    if text.is_empty() {
        return Err(field.error("missing: expected a name for the service"));
    }

    if !has_name_syntax(text) {
        let error = field.error(format!(
            "{} is not a valid name: expected letters, digits, \
             - _ . with a letter or digit at both ends",
            quoted(text)
        ));
        return Err(error.invalid_in_swarm("name must be valid as a DNS name component"));
    }

    if text.len() > MAX_NAME_CHARS {
        let error = field.error(format!(
            "{} is longer than {MAX_NAME_CHARS} characters",
            quoted(text)
        ));
        return Err(error.invalid_in_swarm("name must be 63 characters or fewer"));
    }

    Ok(text.to_owned())
}

/// Applies the rules for jobs. As in Swarm, the restart condition `any` is treated as `on-failure`.
/// For a scheduled job it is `none`, because a run that restarts forever would block the later ones.
/// Update and rollback configs produce a warning.
fn apply_job_rules(root: &JsonCursor<'_>, spec: &mut ServiceSpec, findings: &mut Findings) {
    if spec.task.restart.condition == RestartCondition::Any {
        spec.task.restart.condition = match spec.schedule {
            Some(_) => RestartCondition::None,
            None => RestartCondition::OnFailure,
        };
    }

    for config in [root.field("UpdateConfig"), root.field("RollbackConfig")] {
        if config.is_present() {
            findings.warn(config.error("has no effect on a job: an update runs it again"));
        }
    }
}

fn parse_mode(field: &JsonCursor<'_>) -> Result<Mode, SpecError> {
    let modes = ["Replicated", "Global", "ReplicatedJob", "GlobalJob"];
    let given: Vec<&str> = modes
        .into_iter()
        .filter(|name| field.field(name).is_present())
        .collect();

    let mode = match given[..] {
        [first, second, ..] => {
            let error = field.error(format!(
                "both {first} and {second} are set: expected only one"
            ));
            return Err(
                error.in_swarm(SwarmError::Conversion, "must specify only one service mode")
            );
        }
        ["Global"] => Mode::Global,
        ["GlobalJob"] => Mode::GlobalJob,
        ["ReplicatedJob"] => {
            let job = field.field("ReplicatedJob");
            Mode::ReplicatedJob {
                concurrent: count_up_to(&job.field("MaxConcurrent"), MAX_REPLICAS)?,
                total: count_up_to(&job.field("TotalCompletions"), MAX_JOB_COMPLETIONS)?,
            }
        }
        _ => {
            let replicas = field.field("Replicated").field("Replicas");
            Mode::Replicated(count_up_to(&replicas, MAX_REPLICAS)?)
        }
    };

    Ok(mode)
}

/// Returns the number in `field`. Fails if it is above `max`.
fn count_up_to(field: &JsonCursor<'_>, max: u64) -> Result<u32, SpecError> {
    let count = field.count();
    if count > max {
        return Err(field.error(format!("{count} is too large: expected at most {max}")));
    }
    Ok(field.count_u32())
}

fn parse_task(root: &JsonCursor<'_>, findings: &mut Findings) -> Result<TaskSpec, SpecError> {
    let field = root.field("TaskTemplate");
    let container = field.field("ContainerSpec");
    if !container.is_present() {
        let error = container
            .field("Image")
            .error("missing: expected an image, for example nginx:1.27");
        return Err(error.in_swarm(
            SwarmError::Conversion,
            "mismatched Runtime and *Spec fields",
        ));
    }

    let mut task = TaskSpec {
        resources: parse_resources(&field.field("Resources"), findings)?,
        restart: parse_restart_policy(&field.field("RestartPolicy"))?,
        placement: parse_placement(&field.field("Placement"), findings)?,
        container: parse_container(&container, findings)?,
        log_driver: log_driver(&field.field("LogDriver")),
        force_update: field.field("ForceUpdate").count(),
    };

    // The list at the top level is deprecated. As in Swarm, it applies if the task has none.
    let mut networks = field.field("Networks");
    if !networks.is_present() {
        networks = root.field("Networks");
    }
    parse_network_refs(&networks, &mut task.container, findings)?;

    Ok(task)
}

fn parse_resources(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Resources, SpecError> {
    let limits = field.field("Limits");
    let reservations = field.field("Reservations");

    Ok(Resources {
        limit_nano_cpus: nano_cpus(&limits.field("NanoCPUs"))?,
        limit_memory: memory(&limits.field("MemoryBytes"))?,
        // As in Docker, a negative number means no limit.
        limit_pids: limits.field("Pids").count(),
        reserve_nano_cpus: nano_cpus(&reservations.field("NanoCPUs"))?,
        reserve_memory: memory(&reservations.field("MemoryBytes"))?,
        reserve_generic: parse_generic_resources(&reservations.field("GenericResources"), findings),
    })
}

/// Parses reservations of generic resources. As in Swarm, a service reserves a number of units, and
/// a task that requests a unit by name stays pending.
fn parse_generic_resources(field: &JsonCursor<'_>, findings: &mut Findings) -> GenericResources {
    let mut resources = GenericResources::new();

    for item in field.items() {
        let discrete = item.field("DiscreteResourceSpec");
        let named = item.field("NamedResourceSpec");

        if discrete.is_present() {
            reserve_units(&discrete, &mut resources, findings);
        } else if named.is_present() {
            findings.warn_unschedulable(
                named.error("a service reserves a number of units, not a named unit"),
            );

            // No node advertises a kind that contains `=`.
            let kind = named.field("Kind").text();
            let name = named.field("Value").text();
            resources.insert(format!("{kind:.80}={name:.80}"), 1);
        }
    }

    resources
}

/// Adds the units of one `DiscreteResourceSpec` to `resources`.
fn reserve_units(
    field: &JsonCursor<'_>,
    resources: &mut GenericResources,
    findings: &mut Findings,
) {
    let kind = field.field("Kind").text();
    let value = field.field("Value");
    if value.integer() < 0 {
        findings.warn(value.error(format!("ignored: {} is negative", value.integer())));
        return;
    }

    let count = value.count();
    if count == 0 {
        return;
    }

    // Adding to an empty map only validates the kind. An invalid kind is reserved too, so that the
    // tasks stay pending.
    if let Err(reason) = generic_resources::add(&mut GenericResources::new(), kind, count) {
        findings.warn_unschedulable(field.error(reason));
    }

    let total = resources.entry(format!("{kind:.80}")).or_default();
    *total = total.saturating_add(count);
}

fn nano_cpus(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    let nano_cpus = field.integer();
    if nano_cpus == 0 || nano_cpus >= MIN_NANO_CPUS {
        return Ok(field.count());
    }

    let error = field.error(format!(
        "{nano_cpus} is too small: expected 0 or at least {MIN_NANO_CPUS} (0.001 CPUs)"
    ));
    let cpus = nano_cpus as f64 / 1e9;
    Err(error.invalid_in_swarm(format!("invalid cpu value {cpus}: Must be at least 0.001")))
}

fn memory(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    let bytes = field.integer();
    if bytes == 0 || bytes >= MIN_MEMORY_BYTES {
        return Ok(field.count());
    }

    let error = field.error(format!(
        "{bytes} is too small: expected 0 or at least {MIN_MEMORY_BYTES} (4 MiB)"
    ));
    Err(error.invalid_in_swarm(format!(
        "invalid memory value {bytes}: Must be at least 4MiB"
    )))
}

fn parse_restart_policy(field: &JsonCursor<'_>) -> Result<RestartPolicy, SpecError> {
    let default = RestartPolicy::default();

    Ok(RestartPolicy {
        condition: match field.field("Condition").text() {
            "none" => RestartCondition::None,
            "on-failure" => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        },
        delay: policy_duration(field, "restart", "Delay")?.unwrap_or(default.delay),
        max_attempts: field.field("MaxAttempts").count(),
        window: policy_duration(field, "restart", "Window")?.unwrap_or(default.window),
    })
}

/// Returns the duration `key` of a policy. `name` is the policy's name in Swarm's error.
fn policy_duration(
    policy: &JsonCursor<'_>,
    name: &str,
    key: &str,
) -> Result<Option<Duration>, SpecError> {
    policy.field(key).duration().map_err(|error| {
        let key = key.to_lowercase();
        error.invalid_in_swarm(format!("TaskSpec: {name}-{key} cannot be negative"))
    })
}

fn log_driver(field: &JsonCursor<'_>) -> Option<LogDriver> {
    let name = field.field("Name").text().to_owned();
    let options = field.field("Options").text_map();

    // Options without a driver name apply to the engine's default driver.
    if name.is_empty() && options.is_empty() {
        return None;
    }
    Some(LogDriver { name, options })
}

/// Parses an update or rollback config. As in Docker, `Parallelism` is 1 if the whole config is
/// absent, and 0 (all at once) if only that field is absent. A value that is out of range goes to
/// `on_invalid`, and has its default if that succeeds.
fn parse_update_config(
    field: &JsonCursor<'_>,
    mut on_invalid: impl FnMut(SpecError) -> Result<(), SpecError>,
) -> Result<UpdateConfig, SpecError> {
    let mut config = UpdateConfig::default();
    if !field.is_present() {
        return Ok(config);
    }

    for (key, duration) in [
        ("Delay", &mut config.delay),
        ("Monitor", &mut config.monitor),
    ] {
        match policy_duration(field, "update", key) {
            Ok(Some(value)) => *duration = value,
            Ok(None) => {}
            Err(error) => on_invalid(error)?,
        }
    }

    // Round down to the microseconds that the clock counts. Clients send 1 ns for no monitoring,
    // because 0 would select the default.
    config.monitor -= Duration::from_nanos((config.monitor.subsec_nanos() % 1_000).into());

    let ratio = field.field("MaxFailureRatio");
    match ratio.raw().as_f64().unwrap_or_default() {
        value @ 0.0..=1.0 => config.max_failure_ratio = value,
        value => {
            let error = ratio.error(format!("{value} is out of range: expected 0 to 1"));
            on_invalid(error.invalid_in_swarm(
                "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
            ))?;
        }
    }

    Ok(UpdateConfig {
        parallelism: field.field("Parallelism").count_u32(),
        failure_action: match field.field("FailureAction").text() {
            "continue" => FailureAction::Continue,
            "rollback" => FailureAction::Rollback,
            _ => FailureAction::Pause,
        },
        order: Some(if field.field("Order").text() == "start-first" {
            Order::StartFirst
        } else {
            Order::StopFirst
        }),
        ..config
    })
}

/// Parses a rollback config, whose ranges Swarm does not check. A rollback cannot be rolled back.
/// Like Swarm, this accepts the failure action `rollback` and pauses instead. It also adds a
/// warning.
fn parse_rollback_config(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<UpdateConfig, SpecError> {
    let mut config = parse_update_config(field, |fault| {
        findings.warn_default_used(fault);
        Ok(())
    })?;

    if config.failure_action == FailureAction::Rollback {
        config.failure_action = FailureAction::Pause;
        findings.warn(
            field
                .field("FailureAction")
                .error("has no effect: a rollback that fails is always paused"),
        );
    }

    Ok(config)
}

/// Parses `EndpointSpec.Ports`. The result has no port that cannot be opened. `on_host_network` is
/// true if the container uses the host network.
fn parse_ports(
    field: &JsonCursor<'_>,
    endpoint_mode: EndpointMode,
    on_host_network: bool,
    findings: &mut Findings,
) -> Result<Vec<PublishedPort>, SpecError> {
    let mut taken = BTreeSet::new();
    let mut ports = Vec::new();

    for item in field.items() {
        let (protocol, mode) = parse_protocol_and_mode(&item, endpoint_mode)?;

        let published = item.field("PublishedPort");
        let number = published.count();
        if number != 0 {
            let is_new = taken.insert((protocol, number));
            if !is_new {
                let error =
                    published.error(format!("{number}/{} is published twice", protocol.as_str()));
                return Err(
                    error.invalid_in_swarm("EndpointSpec: duplicate published ports provided")
                );
            }
        }

        let Ok(published) = u16::try_from(number) else {
            findings.reject_tasks(published.error(port_out_of_range(number)));
            continue;
        };

        let target = item.field("TargetPort");
        let Ok(target @ 1..) = u16::try_from(target.count()) else {
            let reason = port_out_of_range(target.count());
            findings.warn(target.error(format!("the port is not published: {reason}")));
            continue;
        };

        let port = PublishedPort {
            name: item.field("Name").text().to_owned(),
            protocol,
            target,
            published,
            mode,
        };
        check_reachable(&item, &port, on_host_network, findings);
        ports.push(port);
    }

    Ok(ports)
}

/// Parses how one port is published. Fails if `endpoint_mode` does not allow that.
fn parse_protocol_and_mode(
    port: &JsonCursor<'_>,
    endpoint_mode: EndpointMode,
) -> Result<(Protocol, PublishMode), SpecError> {
    let protocol = match port.field("Protocol").text() {
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => Protocol::Tcp,
    };
    let mode = match port.field("PublishMode").text() {
        "host" => PublishMode::Host,
        _ => PublishMode::Ingress,
    };

    if endpoint_mode == EndpointMode::DnsRr && mode == PublishMode::Ingress {
        let error = port
            .field("PublishMode")
            .error("a port in ingress mode cannot be used with endpoint mode dnsrr");
        return Err(error.invalid_in_swarm(
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
        ));
    }

    Ok((protocol, mode))
}

fn port_out_of_range(number: u64) -> String {
    format!("{number} is out of range: expected 1 to 65535")
}

/// Reports a port that does not reach the container.
///
/// A container on the host network listens directly on the node's ports, so the mesh cannot route
/// to it and the engine binds nothing. A host-mode port declares which port it uses, so that the
/// scheduler does not place two such tasks on one node.
fn check_reachable(
    field: &JsonCursor<'_>,
    port: &PublishedPort,
    on_host_network: bool,
    findings: &mut Findings,
) {
    match port.mode {
        PublishMode::Ingress if on_host_network => {
            let reason = "a container on the host network cannot be reached through the mesh: \
                          publish the port with mode=host, or use another network";
            findings.reject_tasks(field.field("PublishMode").error(reason));
        }
        PublishMode::Ingress if port.protocol == Protocol::Sctp => {
            let reason = "has no effect: the routing mesh does not forward sctp; \
                          publish the port with mode=host";
            findings.warn(field.field("Protocol").error(reason));
        }
        PublishMode::Host if on_host_network && port.published != port.target => {
            let reason = format!(
                "has no effect: a container on the host network listens on its target port {}",
                port.target
            );
            findings.warn(field.field("PublishedPort").error(reason));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
