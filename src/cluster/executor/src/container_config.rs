//! Builds a task's container configuration: name, labels, environment and expanded templates.
//!
//! The result is deterministic, so repeating a create operation produces the same container.

use super::file_templates::expand_file_templates;
use super::{AnonymousVolumes, Assignment};
use peer_model::engine::*;
use peer_model::nodes::generic_resources;
use peer_model::nodes::generic_resources::ResourceNames;
use peer_model::spec::template::{self, TemplateContext};
use peer_model::spec::{ServiceSpec, TaskSpec};
use peer_model::tasks::Task;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The attributes of the local node that are used in labels and templates.
#[derive(Debug, Clone)]
pub(super) struct LocalNode {
    /// The cluster and node ids that mark a container as managed by this agent.
    pub owner: ContainerOwner,
    /// The node's hostname.
    pub hostname: String,
    /// The operating system as Docker names it. Empty until the engine has been reached.
    pub os: String,
    /// The architecture as Docker names it. Empty until the engine has been reached.
    pub arch: String,
}

/// Returns the container name for an attempt. Attempts after the first append their number to the
/// task name.
pub(super) fn container_name(service_name: &str, task: &Task, attempt: u32) -> String {
    let name = task.name(service_name);
    if attempt == 0 {
        name
    } else {
        format!("{name}.{attempt}")
    }
}

/// Builds the container configuration for one attempt. `named_resources` are the names allocated to
/// the task.
pub(super) fn build_container_config(
    assignment: &Assignment,
    spec: &ServiceSpec,
    attempt: u32,
    node: &LocalNode,
    named_resources: &ResourceNames,
) -> ContainerPlan {
    let task = &assignment.task;
    let context = TemplateContext {
        service_id: assignment.service_id,
        service_name: template_service_name(assignment, spec),
        service_labels: spec.labels.clone(),
        node_id: node.owner.node,
        node_hostname: node.hostname.clone(),
        node_os: node.os.clone(),
        node_arch: node.arch.clone(),
        task_id: task.id,
        task_name: task.name(&assignment.service_name),
        slot: task.slot,
    };

    let container = &spec.task.container;
    let mut plan = ContainerPlan {
        name: container_name(&assignment.service_name, task, attempt),
        service: task.service,
        task: task.id,
        attempt,
        labels: labels(
            &container.labels,
            &assignment.service_name,
            &context,
            attempt,
            node.owner,
            named_resources,
        ),
        spec: Arc::new(expand_mount_templates(&spec.task, &context)),
        hostname: container
            .hostname
            .as_deref()
            .map(|text| expand_template(text, &context)),
        env: env(spec, &context, named_resources),
        // A task with a `run` belongs to a recorded run of a job, such as a one-off command. Its
        // stdin closes when the attached client disconnects.
        stdin_once: container.open_stdin && task.run.is_some(),
        keeps_anonymous_volumes: assignment.anonymous_volumes != AnonymousVolumes::Disposable,
        host_ports: spec.host_ports().cloned().collect(),
        files: assignment.files.clone(),
        networks: assignment.networks.clone(),
        // The core adds the hidden hostnames, because they depend on other services.
        hidden_hostnames: Default::default(),
        context,
    };

    // Name the anonymous volumes of the spec and of the last task. The engine adds the image's.
    plan.name_anonymous_volumes(&assignment.earlier_volumes.inherited);

    expand_file_templates(&mut plan);
    plan
}

/// Returns the value of `.Service.Name`. A one-off task has a `run` and belongs to an internal job,
/// but its spec has the name of the service for which it runs.
fn template_service_name(assignment: &Assignment, spec: &ServiceSpec) -> String {
    match assignment.task.run {
        Some(_) => spec.name.clone(),
        None => assignment.service_name.clone(),
    }
}

/// Returns the spec's environment plus one variable per reserved generic resource.
///
/// As in Swarm, the value is the allocated names or the count. These variables override those in
/// the spec.
fn env(
    spec: &ServiceSpec,
    context: &TemplateContext,
    named_resources: &ResourceNames,
) -> Vec<String> {
    let resource_vars = resource_vars(spec, named_resources);

    let mut env = Vec::new();
    for text in &spec.task.container.env {
        let variable = expand_template(text, context);
        let name = variable.split('=').next().unwrap_or_default();
        let is_overridden = resource_vars.iter().any(|(other, _)| other == name);
        if !is_overridden {
            env.push(variable);
        }
    }

    for (name, value) in resource_vars {
        env.push(format!("{name}={value}"));
    }
    env
}

/// Returns the name and the value of the variable for each reserved generic resource.
fn resource_vars(spec: &ServiceSpec, named_resources: &ResourceNames) -> Vec<(String, String)> {
    let prefix = generic_resources::RESOURCE_ENV_PREFIX;

    let mut variables = Vec::new();
    for (kind, count) in &spec.task.resources.reserve_generic {
        let value = match named_resources.get(kind) {
            Some(names) => names.join(","),
            None => count.to_string(),
        };
        variables.push((format!("{prefix}{}", kind.to_uppercase()), value));
    }
    variables
}

/// Returns a copy of `spec` with the templates in its mounts expanded.
fn expand_mount_templates(spec: &TaskSpec, context: &TemplateContext) -> TaskSpec {
    let mut spec = spec.clone();
    for mount in &mut spec.container.mounts {
        mount.target = expand_template(&mount.target, context);
        if let Some(source) = &mut mount.source {
            *source = expand_template(source, context);
        }
        if let Some(options) = mount.options.get_mut("VolumeOptions") {
            expand_volume_options(options, context);
        }
    }
    spec
}

/// Expands the templates in a volume's labels and driver options, as Swarm does.
fn expand_volume_options(options: &mut Value, context: &TemplateContext) {
    for pointer in ["/Labels", "/DriverConfig/Options"] {
        let Some(Value::Object(entries)) = options.pointer_mut(pointer) else {
            continue;
        };

        for value in entries.values_mut() {
            if let Value::String(text) = value {
                *text = expand_template(text, context);
            }
        }
    }
}

/// Returns the container's labels. System labels override the spec's, so a spec cannot forge the
/// container's owner.
fn labels(
    spec: &BTreeMap<String, String>,
    service_name: &str,
    context: &TemplateContext,
    attempt: u32,
    owner: ContainerOwner,
    named_resources: &ResourceNames,
) -> BTreeMap<String, String> {
    let mut labels = spec.clone();
    let system_labels = [
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", context.task_id.to_string()),
        ("com.docker.swarm.task.name", context.task_name.clone()),
        ("com.docker.swarm.node.id", context.node_id.to_string()),
        (
            "com.docker.swarm.service.id",
            context.service_id.to_string(),
        ),
        ("com.docker.swarm.service.name", service_name.to_owned()),
        (LABEL_CLUSTER, owner.cluster.to_string()),
        (LABEL_NODE, owner.node.to_string()),
        (LABEL_TASK, context.task_id.to_string()),
        (LABEL_ATTEMPT, attempt.to_string()),
        (LABEL_SERVICE, context.service_id.to_string()),
    ];

    labels.extend(system_labels.map(|(key, value)| (key.to_owned(), value)));

    // The allocation is restored from this label, so a spec must not be able to set it.
    labels.remove(generic_resources::RESOURCE_NAMES_LABEL);
    if !named_resources.is_empty() {
        labels.insert(
            generic_resources::RESOURCE_NAMES_LABEL.to_owned(),
            generic_resources::format_names(named_resources),
        );
    }
    labels
}

/// Expands the template placeholders in `text`.
///
/// Invalid templates are rejected when the spec is parsed. A template that only a newer version
/// supports is returned unchanged.
fn expand_template(text: &str, context: &TemplateContext) -> String {
    template::expand(text, context).unwrap_or_else(|_| text.to_owned())
}
