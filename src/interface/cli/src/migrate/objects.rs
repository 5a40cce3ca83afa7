//! Copies node settings, networks, configs and secrets from Swarm to peer.
//!
//! Nodes also get two kinds of labels, which the services' constraints on peer refer to:
//!
//! - [`ROLE_LABEL`] holds the machine's role in Swarm. Roles are not copied, so if they differ, a
//!   constraint on `node.role` uses this label instead.
//! - A service's *data label* marks the nodes that have its volumes or host paths. It is used only
//!   if a constraint must keep the tasks with their data on several nodes.

use super::cluster_client::{ClusterClient, POLL_INTERVAL};
use super::nodes::{Machine, ROLE_LABEL};
use super::plan::{Plan, find_by_name};
use super::service::ServicePlan;
use super::{Migration, secret_reader};
use crate::console::Console;
use crate::error::CliError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    CompareResponse, Network, NetworkCreateRequest, NodeSpec, Object, ObjectSpec, Scope, StringMap,
    omit_empty,
};
use peer_model::networks::OVERLAY;
use peer_model::spec::template;
use std::time::{Duration, Instant};

/// Swarm adds this option to every overlay.
const VXLAN_ID_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// How long the leader may take to allocate the subnets of the copied networks.
const SUBNET_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies everything that peer does not have yet.
pub async fn copy(migration: &Migration, console: &mut Console) -> Result<(), CliError> {
    let Migration { peer, plan, .. } = migration;

    // This step fails most often, so it comes before the nodes are changed. The secrets that it has
    // created by then are harmless, and the next run does not create them again.
    copy_secrets(migration, console).await?;
    copy_nodes(migration).await?;

    for network in plan.missing_networks() {
        console.note(&format!("Copying network {}", network.name));
        peer.write("/networks/create", &network_request(network), None)
            .await?;
    }
    check_subnets(plan, peer).await?;

    // Swarm's API returns the content of configs, so the plan has already compared those that exist
    // in both clusters.
    for config in &plan.swarm.configs {
        if find_by_name(&plan.peer.configs, config).is_none() {
            console.note(&format!("Copying config {}", config.name()));
            peer.write("/configs/create", &config.spec, None).await?;
        }
    }

    Ok(())
}

/// Reports the configs of `service` whose templates peer cannot expand. peer accepts such a config,
/// and only rejects the tasks, which may be after Swarm has stopped the service.
pub fn template_problems(service: &ServicePlan, configs: &[Object]) -> Vec<String> {
    let mut problems = Vec::new();

    for config in configs.iter().filter(|config| uses_config(service, config)) {
        if let Some(error) = template_error(&config.spec) {
            problems.push(format!(
                "peer cannot expand the template of the config {}: {error}: in Swarm, replace the \
                 config with one that peer can expand",
                config.name()
            ));
        }
    }

    problems
}

fn uses_config(service: &ServicePlan, config: &Object) -> bool {
    let container = service.original.container();
    let mut references = container
        .into_iter()
        .flat_map(|container| container.configs.iter().flatten());
    references.any(|reference| reference.id.as_ref() == Some(&config.id))
}

/// Returns true if a config or a secret has a template driver.
pub fn is_template(spec: &ObjectSpec) -> bool {
    spec.templating
        .as_ref()
        .and_then(|driver| driver.name.as_deref())
        .is_some_and(|name| !name.is_empty())
}

/// Returns why peer cannot expand a config, or `None` if it can or if the config is no template.
fn template_error(spec: &ObjectSpec) -> Option<template::TemplateError> {
    if !is_template(spec) {
        return None;
    }

    let content = STANDARD.decode(spec.data.as_deref()?).ok()?;
    template::check_content(&content).err()
}

/// Fails if a copied network has received a subnet that overlaps one of Swarm's. The plan cannot
/// check that, because only the leader chooses subnets.
pub async fn check_subnets(plan: &Plan, peer: &ClusterClient) -> Result<(), CliError> {
    let started = Instant::now();
    let mut networks: Vec<Network> = peer.get("/networks").await?;
    while networks.iter().any(awaits_subnet) && started.elapsed() < SUBNET_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        networks = peer.get("/networks").await?;
    }

    let problems = plan.subnet_problems(&networks);
    if problems.is_empty() {
        return Ok(());
    }
    Err(CliError::new(problems.join("\n")).hint("then run this command again"))
}

/// Returns true if the leader has yet to allocate the subnet of `network`.
fn awaits_subnet(network: &Network) -> bool {
    let mut configs = network.ipam.config.iter().flatten();
    let has_subnet = configs.any(|config| config.subnet.is_some());
    network.driver == OVERLAY && !has_subnet && network.peer_subnet_error.is_none()
}

/// Copies the labels and the availability of each machine's Swarm node to its peer node.
async fn copy_nodes(migration: &Migration) -> Result<(), CliError> {
    let Migration { peer, plan, .. } = migration;
    for machine in &plan.nodes.machines {
        peer.edit_node(&machine.peer.id, |spec| {
            copy_node_settings(plan, machine, spec)
        })
        .await?;
    }

    Ok(())
}

/// Applies the settings of the machine's Swarm node to `spec`, which is that of its peer node.
fn copy_node_settings(plan: &Plan, machine: &Machine, spec: &mut NodeSpec) {
    let labels = planned_labels(plan, machine);

    if plan.has_started {
        // Once any service has been stopped in Swarm, only add labels, so that changes on peer are
        // kept.
        for (key, value) in labels.clone() {
            spec.labels.entry(key).or_insert(value);
        }
    } else {
        spec.labels.extend(labels.clone());
        spec.availability = machine.swarm.spec.availability.clone();
    }

    remove_outdated_data_labels(plan, &labels, spec);
}

/// Removes the data labels that a node has in `spec`, but not among its `planned` labels.
///
/// An earlier run of the command may have set such a label before the service's replicas moved to
/// other nodes in Swarm. The label would let a task start on a node without its current data.
fn remove_outdated_data_labels(plan: &Plan, planned: &StringMap, spec: &mut NodeSpec) {
    for service in plan.unmoved_services() {
        if let Some(label) = &service.data_label
            && !planned.contains_key(label)
        {
            spec.labels.remove(label);
        }
    }
}

/// Returns the labels that the machine's peer node needs:
///
/// - The labels of its Swarm node.
/// - [`ROLE_LABEL`], if any machine has another role on peer than in Swarm.
/// - The data label of each unmoved service that has data on this machine.
fn planned_labels(plan: &Plan, machine: &Machine) -> StringMap {
    let node = &machine.swarm;
    let mut labels = node.spec.labels.clone();

    if plan.nodes.roles_differ() {
        labels.insert(ROLE_LABEL.to_owned(), node.spec.role.as_str().to_owned());
    }

    for service in plan.unmoved_services() {
        if let Some(label) = &service.data_label
            && service.journal.data_nodes.contains(&node.id)
        {
            labels.insert(label.clone(), "true".to_owned());
        }
    }

    labels
}

/// Returns the request that creates one of Swarm's networks on peer.
///
/// The subnet is not copied, because an engine refuses two networks with the same subnet.
fn network_request(network: &Network) -> NetworkCreateRequest {
    let mut options = network.options.clone().unwrap_or_default();
    options.remove(VXLAN_ID_OPTION);

    NetworkCreateRequest {
        name: Some(network.name.clone()),
        driver: Some(network.driver.clone()),
        scope: Some(Scope::Swarm),
        enable_ipv6: omit_empty(network.enable_ipv6),
        internal: Some(network.internal),
        attachable: Some(network.attachable),
        config_from: omit_empty(network.config_from.clone()),
        options: omit_empty(options),
        labels: omit_empty(network.labels.clone()),
        ..NetworkCreateRequest::default()
    }
}

/// Creates the secrets that peer lacks. Fails if peer has a needed secret with another value.
async fn copy_secrets(migration: &Migration, console: &mut Console) -> Result<(), CliError> {
    let Migration {
        swarm, peer, plan, ..
    } = migration;

    let secrets = plan.secrets_to_read();
    if secrets.is_empty() {
        return Ok(());
    }

    console.note("Reading the secrets through a temporary Swarm task");
    let values = secret_reader::read(swarm, &plan.swarm.local_node, &secrets).await?;

    for (secret, value) in secrets.into_iter().zip(values) {
        let name = secret.name();
        let spec = ObjectSpec {
            data: Some(STANDARD.encode(value)),
            ..secret.spec.clone()
        };

        let Some(existing) = find_by_name(&plan.peer.secrets, secret) else {
            console.note(&format!("Copying secret {name}"));
            peer.write("/secrets/create", &spec, None).await?;
            continue;
        };

        let compared: CompareResponse = peer
            .client
            .without_retries()
            .post(&format!("/peer/secrets/{}/compare", existing.id), &spec)
            .await?;
        if !compared.same {
            return Err(CliError::new(format!(
                "peer already has a secret {name} with another value; no stack was moved"
            ))
            .hint(format!("remove it with: peer secret rm {name}")));
        }
    }

    Ok(())
}
