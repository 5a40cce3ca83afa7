//! Parser from Docker's `ServiceSpec` JSON to validated types.
//!
//! The parser reads the [canonical form](super::CanonicalSpec) of the spec. An error contains the
//! exact JSON path and the expected value. `in_swarm` and `invalid_in_swarm` add Swarm's text for
//! the same error.

mod policies;
mod ports;
mod resources;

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
use super::volumes::check_storage;
use super::{
    CanonicalSpec, EndpointMode, HardwareAccess, LogDriver, Mode, PortOptions, RestartCondition,
    ServiceSpec, SpecError, SwarmError, TaskSpec, size,
};
use crate::limits::{MAX_JOB_COMPLETIONS, MAX_REPLICAS};
use crate::secrets::has_name_syntax;
use peer_api_types::Warning;
use policies::{imply_order, parse_restart_policy, parse_rollback_config, parse_update_config};
use ports::parse_ports;
use resources::parse_resources;

/// Maximum length of a service name, which must fit in one DNS label.
const MAX_NAME_CHARS: usize = 63;

/// Parses and validates Docker's `ServiceSpec` JSON, and applies the defaults. Returns the first
/// error.
pub fn parse(json: &str) -> Result<ServiceSpec, SpecError> {
    let (spec, _warnings) = parse_with_warnings(json)?;
    Ok(spec)
}

/// Parses the spec of a Compose file without its secrets and configs, which have no ids yet.
pub fn parse_without_files(
    mut spec: peer_api_types::ServiceSpec,
) -> Result<ServiceSpec, SpecError> {
    // A credential spec can refer to a config.
    let container = spec.container_mut();
    container.secrets = None;
    container.configs = None;
    container.privileges = None;

    let canonical = super::CanonicalSpec::parse(&serde_json::json!(spec).to_string())?;
    parse(&canonical.to_string())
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
        update: parse_update_config(&root.field("UpdateConfig"))?,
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

    apply_labels(root, &mut spec, findings)?;
    imply_order(root, &mut spec);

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

/// Fills in the settings that come from service labels, because Docker's spec has no fields for
/// them. Fails for an invalid label.
fn apply_labels(
    root: &JsonCursor<'_>,
    spec: &mut ServiceSpec,
    findings: &mut Findings,
) -> Result<(), SpecError> {
    spec.task.container.hardware = HardwareAccess::from_labels(&spec.labels)?;
    spec.task.container.docker_socket = docker_socket(spec)?;
    spec.task.container.standby = spec.parse_standby();
    spec.task.container.stop_after_disconnect = stop_after_disconnect(root, spec)?;
    spec.routes = parse_routes(spec)?;
    spec.schedule = parse_schedule(spec)?;
    spec.backup = parse_backup(spec)?;
    spec.pre_start = parse_pre_start(spec)?;

    check_storage(spec, &mut findings.warnings)?;
    check_time_zone(spec, findings);
    check_port_labels(spec, findings)?;
    spec.task.container.host_port_addresses = check_private_ports(spec)?;
    Ok(())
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

fn log_driver(field: &JsonCursor<'_>) -> Option<LogDriver> {
    let name = field.field("Name").text().to_owned();
    let options = field.field("Options").text_map();

    // Options without a driver name apply to the engine's default driver.
    if name.is_empty() && options.is_empty() {
        return None;
    }
    Some(LogDriver { name, options })
}

#[cfg(test)]
mod tests;
