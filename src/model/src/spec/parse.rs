//! Parser from Docker's `ServiceSpec` JSON to validated types.
//!
//! An error contains the exact JSON path and the expected value. An unsupported setting is rejected
//! if ignoring it would harm the user. Otherwise it produces a warning.
//!
//! Unknown fields are ignored. They are not lost, because the original JSON text is what is stored
//! and returned.

use super::container::container;
use super::references::networks;
use super::at_most_once::stop_after_disconnect;
use super::placement::placement;
use super::json_cursor::{Field, quoted};
use super::{
    FailureAction, Hardware, LogDriver, Mode, Order, PortOptions, Protocol, PublishMode, PublishedPort, Resources,
    RestartCondition, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig,
};
use crate::generic_resources::{self, Generic};
use crate::limits::{MAX_REPLICAS, MAX_SPEC_BYTES};
use std::collections::BTreeSet;

/// An invalid field in a service spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct SpecError {
    /// JSON path of the field, such as `TaskTemplate.ContainerSpec.Image`.
    pub field: String,
    /// Why the field is invalid.
    pub why: String,
}

/// Maximum length of a service name, which must fit in one DNS label.
const MAX_NAME_CHARS: usize = 63;
// Swarm's minimum values for limits and reservations.
const MIN_NANO_CPUS: u64 = 1_000_000;
const MIN_MEMORY_BYTES: u64 = 4 * 1024 * 1024;
/// Docker's integers are signed.
const MAX_SIGNED: u64 = i64::MAX.unsigned_abs();

/// Parses and validates Docker's `ServiceSpec` JSON, and applies the defaults. Returns the first
/// error.
pub fn parse(json: &str) -> Result<ServiceSpec, SpecError> {
    parse_with_warnings(json).map(|(spec, _)| spec)
}

/// Returns a warning of the form "field: message" for each setting that has no effect. Returns no
/// warnings for an invalid spec.
pub fn warnings(json: &str) -> Vec<String> {
    parse_with_warnings(json).map(|(_, warnings)| warnings).unwrap_or_default()
}

/// Combines [`parse()`] and [`warnings`] in one pass.
pub fn parse_with_warnings(json: &str) -> Result<(ServiceSpec, Vec<String>), SpecError> {
    let whole = |why: String| SpecError { field: "ServiceSpec".to_owned(), why };
    if json.len() > MAX_SPEC_BYTES {
        return Err(whole(format!("{} bytes, more than the {MAX_SPEC_BYTES} allowed", json.len())));
    }
    // serde_json's message ends with the line and column.
    let value: serde_json::Value = serde_json::from_str(json).map_err(|e| whole(format!("not JSON: {e}")))?;
    if !value.is_object() {
        return Err(whole("expected an object".to_owned()));
    }
    let mut warnings = Vec::new();
    let spec = service(&Field::root(&value), &mut warnings)?;
    Ok((spec, warnings))
}

fn service(root: &Field<'_>, warnings: &mut Vec<String>) -> Result<ServiceSpec, SpecError> {
    root.at("Networks")?.refuse_if_set("networks outside of TaskTemplate are")?;
    let mut spec = ServiceSpec {
        name: name(&root.at("Name")?)?,
        labels: root.at("Labels")?.text_map()?,
        mode: mode(&root.at("Mode")?)?,
        task: task(&root.at("TaskTemplate")?, warnings)?,
        update: update(&root.at("UpdateConfig")?)?,
        rollback: rollback(&root.at("RollbackConfig")?, warnings)?,
        ports: endpoint(&root.at("EndpointSpec")?, warnings)?,
    };
    spec.task.container.hardware = Hardware::of(&spec.labels)?;
    spec.task.container.stop_after_disconnect = stop_after_disconnect(root, &spec)?;
    if spec.task.container.host_network {
        on_host_network(&root.at("EndpointSpec")?, &spec.ports)?;
    }
    for (key, value) in &spec.labels {
        let field = || format!("Labels.{key}");
        match PortOptions::check(key, value, &spec.ports) {
            Ok(None) => {}
            Ok(Some(note)) => warnings.push(format!("{}: {note}", field())),
            Err(why) => return Err(SpecError { field: field(), why }),
        }
    }
    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) && spec.task.placement.max_replicas > 0 {
        warnings.push("TaskTemplate.Placement.MaxReplicas: has no effect on a global service".to_owned());
    }
    if spec.mode.is_job() {
        return job(root, spec, warnings);
    }
    Ok(spec)
}

/// Validates the ports of a service on the host network. Its container listens directly on the
/// node's ports, so the mesh cannot route to it and the engine binds nothing. A host-mode port
/// declares which port it uses, so that the scheduler does not place two such tasks on one node.
fn on_host_network(endpoint: &Field<'_>, ports: &[PublishedPort]) -> Result<(), SpecError> {
    for (port, item) in ports.iter().zip(endpoint.at("Ports")?.items()?) {
        if port.mode == PublishMode::Ingress {
            return Err(item.at("PublishMode")?.bad(
                "a container on the host network can't be reached through the mesh: publish the port with mode=host, or use another network",
            ));
        }
        if port.published != port.target {
            return Err(item.at("PublishedPort")?.bad(format!(
                "a container on the host network must publish its target port: expected {}, found {}",
                port.target, port.published
            )));
        }
    }
    Ok(())
}

/// Parses a service name, which must match `[a-zA-Z0-9]+([a-zA-Z0-9-_.]*[a-zA-Z0-9])?`.
fn name(field: &Field<'_>) -> Result<String, SpecError> {
    let text = field.text()?;
    if text.is_empty() {
        return Err(field.bad("missing: expected a name for the service"));
    }
    if text.len() > MAX_NAME_CHARS {
        return Err(field.bad(format!("{} is longer than {MAX_NAME_CHARS} characters", quoted(text))));
    }
    let edge = |c: char| c.is_ascii_alphanumeric();
    let inner = |c: char| edge(c) || "-_.".contains(c);
    if !text.starts_with(edge) || !text.ends_with(edge) || !text.chars().all(inner) {
        return Err(field.bad(format!(
            "{} is not a valid name: expected letters, digits, - _ . with a letter or digit at both ends",
            quoted(text)
        )));
    }
    Ok(text.to_owned())
}

/// Applies the rules for jobs. As in Swarm, the restart condition `any` is treated as `on-failure`.
/// Update and rollback configs produce a warning.
fn job(root: &Field<'_>, mut spec: ServiceSpec, warnings: &mut Vec<String>) -> Result<ServiceSpec, SpecError> {
    if spec.task.restart.condition == RestartCondition::Any {
        spec.task.restart.condition = RestartCondition::OnFailure;
    }
    for config in ["UpdateConfig", "RollbackConfig"] {
        if root.at(config)?.is_object()? {
            warnings.push(format!("{config}: has no effect on a job: an update runs it again"));
        }
    }
    Ok(spec)
}

fn mode(field: &Field<'_>) -> Result<Mode, SpecError> {
    const MODES: [&str; 4] = ["Replicated", "Global", "ReplicatedJob", "GlobalJob"];
    let mut given = Vec::new();
    for name in MODES {
        let mode = field.at(name)?;
        if mode.is_object()? {
            given.push((name, mode));
        }
    }
    if let [(first, _), (second, _), ..] = &given[..] {
        return Err(field.bad(format!("both {first} and {second}: expected one of them")));
    }
    // MAX_REPLICAS fits in a u32.
    let count = |field: Field<'_>| -> Result<Option<u32>, SpecError> {
        Ok(field.some_count(MAX_REPLICAS)?.map(|count| u32::try_from(count).unwrap_or(u32::MAX)))
    };
    Ok(match given.pop() {
        Some(("Global", _)) => Mode::Global,
        Some(("GlobalJob", _)) => Mode::GlobalJob,
        Some(("ReplicatedJob", job)) => {
            let concurrent = count(job.at("MaxConcurrent")?)?.unwrap_or(1);
            Mode::ReplicatedJob { concurrent, total: count(job.at("TotalCompletions")?)?.unwrap_or(concurrent) }
        }
        Some((_, replicated)) => Mode::Replicated(count(replicated.at("Replicas")?)?.unwrap_or(1)),
        None => Mode::Replicated(1),
    })
}

fn task(field: &Field<'_>, warnings: &mut Vec<String>) -> Result<TaskSpec, SpecError> {
    field.at("PluginSpec")?.refuse_if_set("plugin services are")?;
    field.at("NetworkAttachmentSpec")?.refuse_if_set("network attachments are")?;
    let runtime = field.at("Runtime")?;
    if runtime.text()? != "container" {
        runtime.refuse_if_set("runtimes other than \"container\" are")?;
    }
    let mut container = container(&field.at("ContainerSpec")?, warnings)?;
    match networks(&field.at("Networks")?, warnings)? {
        Some(networks) => container.networks = networks,
        None => container.host_network = true,
    }
    Ok(TaskSpec {
        container,
        resources: resources(&field.at("Resources")?, warnings)?,
        restart: restart(&field.at("RestartPolicy")?)?,
        placement: placement(&field.at("Placement")?)?,
        log_driver: log_driver(&field.at("LogDriver")?)?,
        force_update: field.at("ForceUpdate")?.count(u64::MAX)?,
    })
}

fn resources(field: &Field<'_>, warnings: &mut Vec<String>) -> Result<Resources, SpecError> {
    let (limits, reservations) = (field.at("Limits")?, field.at("Reservations")?);
    for key in ["SwapBytes", "MemorySwappiness"] {
        let swap = field.at(key)?;
        if swap.is_present() {
            warnings.push(swap.note("has no effect yet"));
        }
    }
    Ok(Resources {
        limit_nano_cpus: nano_cpus(&limits.at("NanoCPUs")?)?,
        limit_memory: memory(&limits.at("MemoryBytes")?)?,
        limit_pids: limits.at("Pids")?.count(MAX_SIGNED)?,
        reserve_nano_cpus: nano_cpus(&reservations.at("NanoCPUs")?)?,
        reserve_memory: memory(&reservations.at("MemoryBytes")?)?,
        reserve_generic: generic(&reservations.at("GenericResources")?)?,
    })
}

/// Parses reservations of generic resources. As in Swarm, a service reserves a number of units and
/// cannot request a unit by name.
fn generic(field: &Field<'_>) -> Result<Generic, SpecError> {
    let mut generic = Generic::new();
    for item in field.items()? {
        let named = item.at("NamedResourceSpec")?;
        if named.says_something() {
            return Err(
                named.bad("a service reserves a number of units, not a named unit: expected DiscreteResourceSpec")
            );
        }
        let discrete = item.at("DiscreteResourceSpec")?;
        let value = discrete.at("Value")?.count(MAX_SIGNED)?;
        generic_resources::add(&mut generic, discrete.at("Kind")?.text()?, value).map_err(|why| discrete.bad(why))?;
    }
    Ok(generic)
}

fn nano_cpus(field: &Field<'_>) -> Result<u64, SpecError> {
    match field.count(MAX_SIGNED)? {
        n if n == 0 || n >= MIN_NANO_CPUS => Ok(n),
        n => Err(field.bad(format!("{n} is too little: expected 0 or at least {MIN_NANO_CPUS} (0.001 CPUs)"))),
    }
}

fn memory(field: &Field<'_>) -> Result<u64, SpecError> {
    match field.count(MAX_SIGNED)? {
        n if n == 0 || n >= MIN_MEMORY_BYTES => Ok(n),
        n => Err(field.bad(format!("{n} is too little: expected 0 or at least {MIN_MEMORY_BYTES} (4 MiB)"))),
    }
}

fn restart(field: &Field<'_>) -> Result<RestartPolicy, SpecError> {
    let default = RestartPolicy::default();
    Ok(RestartPolicy {
        condition: field.at("Condition")?.keyword(&[
            ("any", RestartCondition::Any),
            ("on-failure", RestartCondition::OnFailure),
            ("none", RestartCondition::None),
        ])?,
        delay: field.at("Delay")?.some_duration()?.unwrap_or(default.delay),
        max_attempts: field.at("MaxAttempts")?.count(u64::MAX)?,
        window: field.at("Window")?.some_duration()?.unwrap_or(default.window),
    })
}

fn log_driver(field: &Field<'_>) -> Result<Option<LogDriver>, SpecError> {
    let name = field.at("Name")?;
    let options = field.at("Options")?.text_map()?;
    // Options without a driver name apply to the engine's default driver.
    let name = name.some_text()?.unwrap_or_default();
    Ok((!name.is_empty() || !options.is_empty()).then_some(LogDriver { name, options }))
}

/// Parses an update or rollback config. As in Docker, `Parallelism` is 1 if the whole config is
/// absent, and 0 (all at once) if only that field is absent. Docker's clients omit `Monitor` to get
/// the default, so an explicit 0 means zero.
fn update(field: &Field<'_>) -> Result<UpdateConfig, SpecError> {
    let default = UpdateConfig::default();
    if !field.is_present() {
        return Ok(default);
    }
    Ok(UpdateConfig {
        parallelism: field.at("Parallelism")?.count_u32()?,
        delay: field.at("Delay")?.some_duration()?.unwrap_or(default.delay),
        failure_action: field.at("FailureAction")?.keyword(&[
            ("pause", FailureAction::Pause),
            ("continue", FailureAction::Continue),
            ("rollback", FailureAction::Rollback),
        ])?,
        monitor: field.at("Monitor")?.some_duration()?.unwrap_or(default.monitor),
        max_failure_ratio: field.at("MaxFailureRatio")?.ratio()?,
        order: Some(
            field.at("Order")?.keyword(&[("stop-first", Order::StopFirst), ("start-first", Order::StartFirst)])?,
        ),
    })
}

/// Parses a rollback config. A rollback cannot be rolled back. Like Swarm, this accepts the failure
/// action `rollback` and pauses instead. It also adds a warning.
fn rollback(field: &Field<'_>, warnings: &mut Vec<String>) -> Result<UpdateConfig, SpecError> {
    let mut config = update(field)?;
    if config.failure_action == FailureAction::Rollback {
        config.failure_action = FailureAction::Pause;
        warnings.push(field.at("FailureAction")?.note("a failing rollback is paused, not rolled back"));
    }
    Ok(config)
}

#[derive(Clone, Copy, PartialEq)]
enum EndpointMode {
    Vip,
    DnsRr,
}

fn endpoint(field: &Field<'_>, warnings: &mut Vec<String>) -> Result<Vec<PublishedPort>, SpecError> {
    let mode_field = field.at("Mode")?;
    let mode = mode_field.keyword(&[("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::DnsRr)])?;
    let mut taken = BTreeSet::new();
    let mut out = Vec::new();
    for item in field.at("Ports")?.items()? {
        let port = published_port(&item)?;
        if mode == EndpointMode::DnsRr && port.mode == PublishMode::Ingress {
            return Err(item.at("PublishMode")?.bad("a port in ingress mode can't be used with endpoint mode dnsrr"));
        }
        if port.published != 0 && !taken.insert((port.protocol, port.published)) {
            let (number, protocol) = (port.published, port.protocol.as_str());
            return Err(item.at("PublishedPort")?.bad(format!("{number}/{protocol} is published twice")));
        }
        out.push(port);
    }
    if mode == EndpointMode::DnsRr {
        warnings.push(
            mode_field
                .note("dnsrr changes nothing: a name always resolves to the addresses of its tasks on the same node"),
        );
    }
    Ok(out)
}

fn published_port(field: &Field<'_>) -> Result<PublishedPort, SpecError> {
    Ok(PublishedPort {
        name: field.at("Name")?.text()?.to_owned(),
        protocol: field.at("Protocol")?.keyword(&[
            ("tcp", Protocol::Tcp),
            ("udp", Protocol::Udp),
            ("sctp", Protocol::Sctp),
        ])?,
        target: port_number(&field.at("TargetPort")?, 1)?,
        published: port_number(&field.at("PublishedPort")?, 0)?,
        mode: field.at("PublishMode")?.keyword(&[("ingress", PublishMode::Ingress), ("host", PublishMode::Host)])?,
    })
}

fn port_number(field: &Field<'_>, least: u16) -> Result<u16, SpecError> {
    let number = field.some_integer()?.unwrap_or(0);
    u16::try_from(number)
        .ok()
        .filter(|n| *n >= least)
        .ok_or_else(|| field.bad(format!("{number} is out of range: expected {least} to 65535")))
}

#[cfg(test)]
mod tests;
