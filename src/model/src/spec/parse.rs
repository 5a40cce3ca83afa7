//! Parser from Docker's `ServiceSpec` JSON to validated types.
//!
//! An error contains the exact JSON path and the expected value. An unsupported setting is rejected
//! if ignoring it would harm the user. Otherwise it produces a warning.
//!
//! Unknown fields are ignored. They are not lost, because the original JSON text is what is stored
//! and returned.

use super::at_most_once::stop_after_disconnect;
use super::container::parse_container;
use super::docker_socket::keeps_engine_socket;
use super::json_cursor::{JsonCursor, quoted};
use super::placement::parse_placement;
use super::references::parse_network_refs;
use super::size;
use super::storage::check_storage;
use super::{
    DEFAULT_REPLICAS, EndpointMode, FailureAction, HardwareAccess, LogDriver, Mode, Order, PortOptions, Protocol,
    PublishMode, PublishedPort, Resources, RestartCondition, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig,
};
use crate::generic_resources::{self, GenericResources};
use crate::limits::{MAX_JOB_COMPLETIONS, MAX_REPLICAS, MAX_SPEC_BYTES};
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeSet;

/// An invalid field in a service spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct SpecError {
    /// JSON path of the field, such as `TaskTemplate.ContainerSpec.Image`.
    pub field: String,
    /// Why the field is invalid.
    pub reason: String,
}

impl SpecError {
    /// Returns an error about the service label `key`.
    pub(super) fn in_label(key: &str, reason: impl ToString) -> Self {
        Self { field: format!("Labels.{key}"), reason: reason.to_string() }
    }
}

/// Maximum length of a service name, which must fit in one DNS label.
const MAX_NAME_CHARS: usize = 63;
// Swarm's minimum values for limits and reservations.
const MIN_NANO_CPUS: u64 = 1_000_000;
const MIN_MEMORY_BYTES: u64 = 4 * 1024 * 1024;
/// Upper bound for resource quantities, which are signed 64-bit integers in Docker's API.
const MAX_SIGNED: u64 = i64::MAX.unsigned_abs();

/// Parses and validates Docker's `ServiceSpec` JSON, and applies the defaults. Returns the first
/// error.
pub fn parse(json: &str) -> Result<ServiceSpec, SpecError> {
    parse_with_warnings(json).map(|(spec, _)| spec)
}

/// Like [`parse()`], and also returns a warning for each setting that has no effect.
pub fn parse_with_warnings(json: &str) -> Result<(ServiceSpec, Vec<Warning>), SpecError> {
    let spec_error = |reason: String| SpecError { field: "ServiceSpec".to_owned(), reason };
    if json.len() > MAX_SPEC_BYTES {
        return Err(spec_error(format!("{} bytes, more than the {MAX_SPEC_BYTES} allowed", json.len())));
    }
    // serde_json's message ends with the line and column.
    let value: serde_json::Value = serde_json::from_str(json).map_err(|e| spec_error(format!("not JSON: {e}")))?;
    if !value.is_object() {
        return Err(spec_error("expected an object".to_owned()));
    }
    let (root, mut warnings) = (JsonCursor::root(&value), Vec::new());
    size::check_lists(&root)?;
    let template_steps = size::check_templates(&root)?;
    let spec = parse_service(&root, &mut warnings)?;
    size::check_totals(&spec, json.len(), template_steps)?;
    Ok((spec, warnings))
}

fn parse_service(root: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<ServiceSpec, SpecError> {
    root.field("Networks")?.reject_if_set("networks outside of TaskTemplate are")?;
    let (endpoint_mode, ports) = parse_endpoint(&root.field("EndpointSpec")?)?;
    let mut spec = ServiceSpec {
        name: parse_name(&root.field("Name")?)?,
        labels: root.field("Labels")?.text_map()?,
        mode: parse_mode(&root.field("Mode")?)?,
        task: parse_task(&root.field("TaskTemplate")?, warnings)?,
        update: parse_update_config(&root.field("UpdateConfig")?)?,
        rollback: parse_rollback_config(&root.field("RollbackConfig")?, warnings)?,
        ports,
        endpoint_mode,
    };
    spec.task.container.hardware = HardwareAccess::from_labels(&spec.labels)?;
    spec.task.container.keeps_engine_socket = keeps_engine_socket(&spec)?;
    spec.task.container.stop_after_disconnect = stop_after_disconnect(root, &spec)?;
    check_storage(&spec, warnings)?;
    if spec.task.container.host_network {
        check_host_network_ports(&root.field("EndpointSpec")?, &spec.ports)?;
    }
    for (key, value) in &spec.labels {
        if let Some(reason) =
            PortOptions::check_label(key, value, &spec.ports).map_err(|error| SpecError::in_label(key, error))?
        {
            warnings.push(Warning::for_field(WarningCode::NoEffect, &format!("Labels.{key}"), reason));
        }
    }
    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) && spec.task.placement.max_replicas > 0 {
        warnings.push(Warning::for_field(
            WarningCode::NoEffect,
            "TaskTemplate.Placement.MaxReplicas",
            "has no effect on a global service",
        ));
    }
    if spec.mode.is_job() {
        return apply_job_rules(root, spec, warnings);
    }
    Ok(spec)
}

/// Validates the ports of a service on the host network. Its container listens directly on the
/// node's ports, so the mesh cannot route to it and the engine binds nothing. A host-mode port
/// declares which port it uses, so that the scheduler does not place two such tasks on one node.
fn check_host_network_ports(endpoint: &JsonCursor<'_>, ports: &[PublishedPort]) -> Result<(), SpecError> {
    for (port, item) in ports.iter().zip(endpoint.field("Ports")?.items()?) {
        if port.mode == PublishMode::Ingress {
            return Err(item.field("PublishMode")?.error(
                "a container on the host network cannot be reached through the mesh: publish the port with mode=host, or use another network",
            ));
        }
        if port.published != port.target {
            return Err(item.field("PublishedPort")?.error(format!(
                "a container on the host network must publish its target port: expected {}, found {}",
                port.target, port.published
            )));
        }
    }
    Ok(())
}

/// Parses a service name, which must match `[a-zA-Z0-9]+([a-zA-Z0-9-_.]*[a-zA-Z0-9])?`.
fn parse_name(field: &JsonCursor<'_>) -> Result<String, SpecError> {
    let text = field.text()?;
    if text.is_empty() {
        return Err(field.error("missing: expected a name for the service"));
    }
    if text.len() > MAX_NAME_CHARS {
        return Err(field.error(format!("{} is longer than {MAX_NAME_CHARS} characters", quoted(text))));
    }
    let is_edge_char = |c: char| c.is_ascii_alphanumeric();
    let is_inner_char = |c: char| is_edge_char(c) || "-_.".contains(c);
    if !text.starts_with(is_edge_char) || !text.ends_with(is_edge_char) || !text.chars().all(is_inner_char) {
        return Err(field.error(format!(
            "{} is not a valid name: expected letters, digits, - _ . with a letter or digit at both ends",
            quoted(text)
        )));
    }
    Ok(text.to_owned())
}

/// Applies the rules for jobs. As in Swarm, the restart condition `any` is treated as `on-failure`.
/// Update and rollback configs produce a warning.
fn apply_job_rules(
    root: &JsonCursor<'_>,
    mut spec: ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<ServiceSpec, SpecError> {
    if spec.task.restart.condition == RestartCondition::Any {
        spec.task.restart.condition = RestartCondition::OnFailure;
    }
    for config in ["UpdateConfig", "RollbackConfig"] {
        if root.field(config)?.is_object()? {
            warnings.push(Warning::for_field(
                WarningCode::NoEffect,
                config,
                "has no effect on a job: an update runs it again",
            ));
        }
    }
    Ok(spec)
}

fn parse_mode(field: &JsonCursor<'_>) -> Result<Mode, SpecError> {
    const MODES: [&str; 4] = ["Replicated", "Global", "ReplicatedJob", "GlobalJob"];
    let mut given = Vec::new();
    for name in MODES {
        let mode = field.field(name)?;
        if mode.is_object()? {
            given.push((name, mode));
        }
    }
    if let [(first, _), (second, _), ..] = &given[..] {
        return Err(field.error(format!("both {first} and {second} are set: expected only one")));
    }
    // Both limits fit in a u32.
    let count = |field: JsonCursor<'_>, max: u64| -> Result<Option<u32>, SpecError> {
        Ok(field.optional_count(max)?.map(|count| u32::try_from(count).unwrap_or(u32::MAX)))
    };
    Ok(match given.pop() {
        Some(("Global", _)) => Mode::Global,
        Some(("GlobalJob", _)) => Mode::GlobalJob,
        Some(("ReplicatedJob", job)) => {
            let concurrent = count(job.field("MaxConcurrent")?, MAX_REPLICAS)?.unwrap_or(DEFAULT_REPLICAS);
            Mode::ReplicatedJob {
                concurrent,
                total: count(job.field("TotalCompletions")?, MAX_JOB_COMPLETIONS)?.unwrap_or(concurrent),
            }
        }
        Some((_, replicated)) => {
            Mode::Replicated(count(replicated.field("Replicas")?, MAX_REPLICAS)?.unwrap_or(DEFAULT_REPLICAS))
        }
        None => Mode::Replicated(DEFAULT_REPLICAS),
    })
}

fn parse_task(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<TaskSpec, SpecError> {
    field.field("PluginSpec")?.reject_if_set("plugin services are")?;
    field.field("NetworkAttachmentSpec")?.reject_if_set("network attachments are")?;
    let runtime = field.field("Runtime")?;
    if runtime.text()? != "container" {
        runtime.reject_if_set("runtimes other than \"container\" are")?;
    }
    let mut container = parse_container(&field.field("ContainerSpec")?, warnings)?;
    match parse_network_refs(&field.field("Networks")?)? {
        Some(networks) => container.networks = networks,
        None => container.host_network = true,
    }
    Ok(TaskSpec {
        container,
        resources: parse_resources(&field.field("Resources")?, warnings)?,
        restart: parse_restart_policy(&field.field("RestartPolicy")?)?,
        placement: parse_placement(&field.field("Placement")?)?,
        log_driver: log_driver(&field.field("LogDriver")?)?,
        force_update: field.field("ForceUpdate")?.count(u64::MAX)?,
    })
}

fn parse_resources(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<Resources, SpecError> {
    let (limits, reservations) = (field.field("Limits")?, field.field("Reservations")?);
    for key in ["SwapBytes", "MemorySwappiness"] {
        let swap = field.field(key)?;
        if swap.is_present() {
            warnings.push(swap.warning(WarningCode::NoEffect, "has no effect yet"));
        }
    }
    Ok(Resources {
        limit_nano_cpus: nano_cpus(&limits.field("NanoCPUs")?)?,
        limit_memory: memory(&limits.field("MemoryBytes")?)?,
        limit_pids: limits.field("Pids")?.count(MAX_SIGNED)?,
        reserve_nano_cpus: nano_cpus(&reservations.field("NanoCPUs")?)?,
        reserve_memory: memory(&reservations.field("MemoryBytes")?)?,
        reserve_generic: parse_generic_resources(&reservations.field("GenericResources")?)?,
    })
}

/// Parses reservations of generic resources. As in Swarm, a service reserves a number of units and
/// cannot request a unit by name.
fn parse_generic_resources(field: &JsonCursor<'_>) -> Result<GenericResources, SpecError> {
    let mut resources = GenericResources::new();
    for item in field.items()? {
        let named = item.field("NamedResourceSpec")?;
        if named.is_set() {
            return Err(
                named.error("a service reserves a number of units, not a named unit: expected DiscreteResourceSpec")
            );
        }
        let discrete = item.field("DiscreteResourceSpec")?;
        let value = discrete.field("Value")?.count(MAX_SIGNED)?;
        generic_resources::add(&mut resources, discrete.field("Kind")?.text()?, value)
            .map_err(|reason| discrete.error(reason))?;
    }
    Ok(resources)
}

fn nano_cpus(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    match field.count(MAX_SIGNED)? {
        n if n == 0 || n >= MIN_NANO_CPUS => Ok(n),
        n => Err(field.error(format!("{n} is too small: expected 0 or at least {MIN_NANO_CPUS} (0.001 CPUs)"))),
    }
}

fn memory(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    match field.count(MAX_SIGNED)? {
        n if n == 0 || n >= MIN_MEMORY_BYTES => Ok(n),
        n => Err(field.error(format!("{n} is too small: expected 0 or at least {MIN_MEMORY_BYTES} (4 MiB)"))),
    }
}

fn parse_restart_policy(field: &JsonCursor<'_>) -> Result<RestartPolicy, SpecError> {
    let default = RestartPolicy::default();
    Ok(RestartPolicy {
        condition: field.field("Condition")?.keyword(&[
            ("any", RestartCondition::Any),
            ("on-failure", RestartCondition::OnFailure),
            ("none", RestartCondition::None),
        ])?,
        delay: field.field("Delay")?.optional_duration()?.unwrap_or(default.delay),
        max_attempts: field.field("MaxAttempts")?.count(u64::MAX)?,
        window: field.field("Window")?.optional_duration()?.unwrap_or(default.window),
    })
}

fn log_driver(field: &JsonCursor<'_>) -> Result<Option<LogDriver>, SpecError> {
    let name = field.field("Name")?;
    let options = field.field("Options")?.text_map()?;
    // Options without a driver name apply to the engine's default driver.
    let name = name.optional_text()?.unwrap_or_default();
    Ok((!name.is_empty() || !options.is_empty()).then_some(LogDriver { name, options }))
}

/// Parses an update or rollback config. As in Docker, `Parallelism` is 1 if the whole config is
/// absent, and 0 (all at once) if only that field is absent. Docker's clients omit `Monitor` to get
/// the default, so an explicit 0 means zero.
fn parse_update_config(field: &JsonCursor<'_>) -> Result<UpdateConfig, SpecError> {
    let default = UpdateConfig::default();
    if !field.is_present() {
        return Ok(default);
    }
    Ok(UpdateConfig {
        parallelism: field.field("Parallelism")?.count_u32()?,
        delay: field.field("Delay")?.optional_duration()?.unwrap_or(default.delay),
        failure_action: field.field("FailureAction")?.keyword(&[
            ("pause", FailureAction::Pause),
            ("continue", FailureAction::Continue),
            ("rollback", FailureAction::Rollback),
        ])?,
        monitor: field.field("Monitor")?.optional_duration()?.unwrap_or(default.monitor),
        max_failure_ratio: field.field("MaxFailureRatio")?.ratio()?,
        order: Some(
            field.field("Order")?.keyword(&[("stop-first", Order::StopFirst), ("start-first", Order::StartFirst)])?,
        ),
    })
}

/// Parses a rollback config. A rollback cannot be rolled back. Like Swarm, this accepts the failure
/// action `rollback` and pauses instead. It also adds a warning.
fn parse_rollback_config(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<UpdateConfig, SpecError> {
    let mut config = parse_update_config(field)?;
    if config.failure_action == FailureAction::Rollback {
        config.failure_action = FailureAction::Pause;
        warnings.push(
            field
                .field("FailureAction")?
                .warning(WarningCode::NoEffect, "has no effect: a rollback that fails is always paused"),
        );
    }
    Ok(config)
}

fn parse_endpoint(field: &JsonCursor<'_>) -> Result<(EndpointMode, Vec<PublishedPort>), SpecError> {
    let mode_field = field.field("Mode")?;
    let mode = mode_field.keyword(&[("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::DnsRr)])?;
    let mut taken = BTreeSet::new();
    let mut out = Vec::new();
    for item in field.field("Ports")?.items()? {
        let port = published_port(&item)?;
        if mode == EndpointMode::DnsRr && port.mode == PublishMode::Ingress {
            return Err(item
                .field("PublishMode")?
                .error("a port in ingress mode cannot be used with endpoint mode dnsrr"));
        }
        if port.published != 0 && !taken.insert((port.protocol, port.published)) {
            let (number, protocol) = (port.published, port.protocol.as_str());
            return Err(item.field("PublishedPort")?.error(format!("{number}/{protocol} is published twice")));
        }
        out.push(port);
    }
    Ok((mode, out))
}

fn published_port(field: &JsonCursor<'_>) -> Result<PublishedPort, SpecError> {
    Ok(PublishedPort {
        name: field.field("Name")?.text()?.to_owned(),
        protocol: field.field("Protocol")?.keyword(&[
            ("tcp", Protocol::Tcp),
            ("udp", Protocol::Udp),
            ("sctp", Protocol::Sctp),
        ])?,
        target: port_number(&field.field("TargetPort")?, 1)?,
        published: port_number(&field.field("PublishedPort")?, 0)?,
        mode: field.field("PublishMode")?.keyword(&[("ingress", PublishMode::Ingress), ("host", PublishMode::Host)])?,
    })
}

fn port_number(field: &JsonCursor<'_>, min: u16) -> Result<u16, SpecError> {
    let number = field.optional_integer()?.unwrap_or(0);
    u16::try_from(number)
        .ok()
        .filter(|n| *n >= min)
        .ok_or_else(|| field.error(format!("{number} is out of range: expected {min} to 65535")))
}

#[cfg(test)]
mod tests;
