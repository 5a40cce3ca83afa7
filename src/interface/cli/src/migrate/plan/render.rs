//! The plan as text, with the [differences](crate::migrate).

use super::group::{Group, Progress};
use super::{Plan, find_by_name};
use crate::migrate::nodes::{Machine, ROLE_LABEL, is_ready};
use crate::migrate::objects::is_template;
use crate::migrate::secret_reader::is_readable;
use crate::migrate::service::ServicePlan;
use crate::table::format_table;
use peer_model::networks::OVERLAY;

impl Plan {
    /// Returns the plan as text for the operator.
    pub fn render(&self, with_registry_auth: bool) -> String {
        let rows: Vec<Vec<String>> = self.nodes.machines.iter().map(machine_row).collect();
        let mut text = format_table(
            &["SWARM NODE", "PEER NODE", "AVAILABILITY", "LABELS"],
            &rows,
        );

        text += &section("Copy", &self.objects_to_copy());
        for group in &self.groups {
            let services: Vec<String> = group
                .services
                .iter()
                .map(|service| self.describe(service))
                .collect();
            text += &section(&group.title(), &services);
        }

        text += &section("Differences", &self.differences(with_registry_auth));
        text += &section("Problems", &self.problems());
        text
    }

    /// Names the networks, configs and secrets that the migration creates on peer.
    fn objects_to_copy(&self) -> Vec<String> {
        let mut names = Vec::new();
        for network in self.missing_networks() {
            names.push(format!("network {}", network.name));
        }
        for config in &self.swarm.configs {
            if find_by_name(&self.peer.configs, config).is_none() {
                names.push(format!("config {}", config.name()));
            }
        }
        for secret in &self.swarm.secrets {
            // A secret with a driver or a template is not readable, and is not copied.
            if is_readable(secret) && self.peer_lacks_secret(secret) {
                names.push(format!("secret {}", secret.name()));
            }
        }

        names.sort();
        names
    }

    /// Returns the line of a service in the printed plan: when it starts, its ports and its
    /// volumes.
    fn describe(&self, service: &ServicePlan) -> String {
        // An early service is one that may run in both clusters at once.
        let order = if service.is_early() {
            "before Swarm's tasks stop"
        } else {
            "after Swarm's tasks have stopped"
        };
        let mut text = format!("{}: starts {order}", service.name);

        for port in service.spec.ports() {
            if port.published() != 0 {
                text += &format!("; port {}/{}", port.published(), port.protocol_name());
            }
        }
        for (volume, node) in service.bindings() {
            text += &format!("; volume {volume} stays on {}", self.nodes.hostname(node));
        }

        text
    }

    /// Returns what differs after the migration.
    fn differences(&self, with_registry_auth: bool) -> Vec<String> {
        let mut lines = self.node_differences();
        lines.extend(self.object_differences());

        for job in &self.jobs {
            lines.push(format!(
                "{job}: a job is not moved, because it would run again"
            ));
        }
        for service in self.pending_groups().flat_map(|group| &group.services) {
            for text in &service.differences {
                lines.push(format!("{}: {text}", service.name));
            }
        }

        lines.push(
            "all services: they get new ids and new containers, without their logs and previous \
             specs"
                .to_owned(),
        );
        if !with_registry_auth {
            lines.push(
                "all services: registry credentials are not copied; see --with-registry-auth"
                    .to_owned(),
            );
        }

        lines
    }

    fn node_differences(&self) -> Vec<String> {
        let mut lines = Vec::new();

        if self.nodes.roles_differ() {
            lines.push(format!(
                "nodes: roles are not copied; the label {ROLE_LABEL} holds each node's role in \
                 Swarm"
            ));
        }

        for node in self.nodes.swarm_only.iter().filter(|node| !is_ready(node)) {
            lines.push(format!(
                "{}: it is down and has no agent, so its labels are not copied",
                node.hostname()
            ));
        }

        for machine in &self.nodes.machines {
            let host = machine.swarm.hostname();
            let old = &machine.swarm.status.addr;
            let new = &machine.peer.status.addr;
            if old != new {
                lines.push(format!(
                    "{host}: it is {old} in Swarm and {new} on peer; check that this is one machine"
                ));
            }
        }

        for node in &self.nodes.peer_only {
            lines.push(format!(
                "{}: it is not in the Swarm, but can get tasks",
                node.hostname()
            ));
        }

        lines
    }

    /// Returns what differs for networks and secrets.
    fn object_differences(&self) -> Vec<String> {
        let mut lines = Vec::new();

        // These are the networks that operators have created in Swarm.
        for network in self.own_networks() {
            if network.driver != OVERLAY {
                continue;
            }

            let subnets: Vec<&str> = network
                .ipam
                .config
                .iter()
                .flatten()
                .filter_map(|config| config.subnet.as_deref())
                .collect();
            let subnets = subnets.join(", ");
            lines.push(format!(
                "network {}: its subnet is no longer {subnets}",
                network.name
            ));
            if network.attachable {
                lines.push(format!(
                    "network {}: standalone containers stay on Swarm's network",
                    network.name
                ));
            }
        }

        for secret in &self.swarm.secrets {
            if !is_readable(secret) {
                lines.push(format!(
                    "secret {}: it has a template or a driver, and is not copied",
                    secret.name()
                ));
            }
            if is_template(&secret.spec) {
                lines.push(format!(
                    "secret {}: its template is not checked, because Swarm does not reveal it; \
                     peer secret create warns if peer cannot expand it",
                    secret.name()
                ));
            }
        }

        lines
    }
}

impl Group {
    /// Returns the heading of the group in the printed plan.
    fn title(&self) -> String {
        let name = self.name();
        let shared = if self.stacks().len() > 1 {
            " (together, because they share a network or data)"
        } else {
            ""
        };

        match self.progress() {
            Progress::OnSwarm => format!("Move {name}{shared}"),
            Progress::Prepared | Progress::Moving => format!("Resume {name}{shared}"),
            Progress::Reverting => format!("Partly reverted {name}"),
            Progress::Moved | Progress::Finalizing => format!("Already moved {name}"),
        }
    }
}

/// Returns the cells of a machine in the table of nodes.
fn machine_row(Machine { swarm, peer }: &Machine) -> Vec<String> {
    let labels: Vec<String> = swarm
        .spec
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();

    vec![
        swarm.hostname().to_owned(),
        peer.hostname().to_owned(),
        swarm.spec.availability.as_str().to_owned(),
        labels.join(", "),
    ]
}

/// Returns the title followed by the indented lines, or nothing if there are no lines.
fn section(title: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }

    let mut text = format!("\n{title}:\n");
    for line in lines {
        text += &format!("  {line}\n");
    }

    text
}
