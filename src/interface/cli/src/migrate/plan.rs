//! The plan of a migration. It is computed from the two inventories, without any request.
//!
//! An [`Inventory`] lists one cluster's objects. A *problem* prevents the migration, and a
//! *difference* is only reported. [`crate::migrate`] defines *machine*, *group*, *journal*,
//! *early*, *unmoved* and *binding*.

use super::cluster_client::Inventory;
use super::journal::{Phase, is_stopped};
use super::nodes::{Machine, NodeMap, ROLE_LABEL, SWARM_NODE_LABEL, is_ready};
use super::objects::{is_template, template_problems};
use super::secret_reader::{READER, is_readable};
use super::service::ServicePlan;
use crate::error::CliError;
use crate::table::format_table;
use peer_api_types::{Availability, ModeKind, Network, Object, Service};
use peer_compose::is_predefined_network;
use peer_model::networks::{Ipv4Net, OVERLAY};
use std::collections::{BTreeMap, BTreeSet};

/// What `peer migrate` moves, and in which order.
pub struct Plan {
    pub swarm: Inventory,
    pub peer: Inventory,
    pub nodes: NodeMap,
    /// The selected groups.
    pub groups: Vec<Group>,
    /// True if any of Swarm's services has a journal entry, selected or not.
    pub has_started: bool,
    /// The names of Swarm's jobs, which do not move.
    jobs: Vec<String>,
}

/// Stacks that move together, because they share overlay networks or storage.
pub struct Group {
    pub services: Vec<ServicePlan>,
}

/// How far a group has moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Nothing of the group exists on peer.
    OnSwarm,
    /// Swarm's tasks still run, and some services exist on peer.
    Prepared,
    /// Swarm has received the request to stop at least one service.
    Moving,
    /// All services run on peer, and are stopped in Swarm.
    Moved,
    /// At least one service is returning to Swarm.
    Reverting,
    /// At least one service is about to be removed from Swarm.
    Finalizing,
}

impl Progress {
    /// Returns true if the move is complete.
    pub fn is_on_peer(self) -> bool {
        matches!(self, Self::Moved | Self::Finalizing)
    }
}

impl Group {
    fn stacks(&self) -> BTreeSet<&str> {
        self.services
            .iter()
            .map(|service| service.stack.as_str())
            .collect()
    }

    fn has_stack(&self, name: &str) -> bool {
        self.stacks().contains(name)
    }

    /// Returns the names of the stacks, for messages.
    pub fn name(&self) -> String {
        Vec::from_iter(self.stacks()).join(" + ")
    }

    /// Returns a name that selects this group on the command line.
    pub fn first_stack(&self) -> &str {
        self.stacks().first().copied().unwrap_or_default()
    }

    /// Returns the names of the services, for messages.
    pub fn service_names(&self) -> String {
        Vec::from_iter(self.services.iter().map(|service| service.name.as_str())).join(", ")
    }

    /// Combines the journal entries of the services.
    pub fn progress(&self) -> Progress {
        let count = |phase| {
            self.services
                .iter()
                .filter(|service| service.phase == phase)
                .count()
        };

        if count(Some(Phase::Finalizing)) > 0 {
            Progress::Finalizing
        } else if count(Some(Phase::Reverting)) > 0 {
            Progress::Reverting
        } else if count(Some(Phase::Moved)) == self.services.len() {
            Progress::Moved
        } else if count(None) < self.services.len() {
            Progress::Moving
        } else if self.services.iter().any(|service| service.is_on_peer) {
            Progress::Prepared
        } else {
            Progress::OnSwarm
        }
    }

    /// Returns true if a move has stopped services in Swarm, and has not confirmed that they run on
    /// peer.
    pub fn is_interrupted(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.phase == Some(Phase::Stopped))
    }

    /// Returns the services that still run on Swarm.
    pub fn unmoved(&self) -> impl Iterator<Item = &ServicePlan> {
        self.services
            .iter()
            .filter(|service| service.phase.is_none())
    }

    /// Returns the services whose move is not complete, including those that Swarm has stopped.
    pub fn unfinished(&self) -> impl Iterator<Item = &ServicePlan> {
        self.services
            .iter()
            .filter(|service| service.phase != Some(Phase::Moved))
    }

    /// Returns true if `other` shares a stack, an overlay network or storage with this group.
    fn must_include(&self, other: &ServicePlan) -> bool {
        self.services.iter().any(|service| {
            service.stack == other.stack
                || !service.overlays.is_disjoint(&other.overlays)
                || service.shares_storage_with(other)
        })
    }

    /// Returns the reasons why this group cannot move.
    fn problems(&self, plan: &Plan) -> Vec<String> {
        if self.progress() == Progress::Reverting {
            let stack = self.first_stack();
            return vec![format!(
                "{}: a revert is incomplete: run peer migrate revert {stack}",
                self.name()
            )];
        }

        let mut problems = Vec::new();
        // The Swarm node of each volume that the services so far bind.
        let mut volume_nodes = BTreeMap::new();
        for service in self.unfinished() {
            let mut own = service.problems.clone();
            own.extend(self.conflicts_on_peer(service, plan));

            for (volume, node) in service.bindings() {
                let other_node = volume_nodes.insert(volume, node);
                if let Some(other_node) = other_node
                    && other_node != node
                {
                    own.push(format!(
                        "the volume {volume} is in use on {} and on {}, but peer binds it to one \
                         node",
                        plan.nodes.hostname(other_node),
                        plan.nodes.hostname(node)
                    ));
                }
            }

            own.extend(self.second_instance_problem(service));
            own.extend(plan.secret_problems(service));
            own.extend(template_problems(service, &plan.swarm.configs));

            for problem in own {
                problems.push(format!("{}: {problem}", service.name));
            }
        }

        problems
    }

    /// Returns why peer would refuse `service` after one of the services before it in this group.
    fn second_instance_problem(&self, service: &ServicePlan) -> Option<String> {
        self.services
            .iter()
            .take_while(|other| other.name != service.name)
            .find_map(|earlier| service.second_instance_of(earlier))
    }

    /// Returns the conflicts of `service` with those of peer's services that are not in this group.
    fn conflicts_on_peer(&self, service: &ServicePlan, plan: &Plan) -> Vec<String> {
        let is_member = |name: &str| self.services.iter().any(|member| member.name == name);
        plan.peer
            .services
            .iter()
            .filter(|other| !is_member(other.name()))
            .filter_map(|other| service.conflict_with(other))
            .collect()
    }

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

/// Adds a service to `groups`, and merges all groups that it connects into one.
fn add_to_groups(groups: &mut Vec<Group>, service: ServicePlan) {
    let mut services = Vec::new();
    for group in std::mem::take(groups) {
        if group.must_include(&service) {
            services.extend(group.services);
        } else {
            groups.push(group);
        }
    }

    services.push(service);
    services.sort_by(|a, b| a.name.cmp(&b.name));
    groups.push(Group { services });
}

/// Returns each IPv4 subnet of the overlays among `networks`, with its network.
fn overlay_subnets(networks: &[Network]) -> Vec<(&Network, Ipv4Net)> {
    let mut subnets = Vec::new();
    for network in networks {
        if network.driver != OVERLAY {
            continue;
        }

        for config in network.ipam.config.iter().flatten() {
            if let Some(Ok(subnet)) = config.subnet.as_deref().map(str::parse::<Ipv4Net>) {
                subnets.push((network, subnet));
            }
        }
    }
    subnets
}

fn is_job(service: &Service) -> bool {
    !matches!(
        service.spec.mode_kind(),
        Some(ModeKind::Replicated | ModeKind::Global)
    )
}

fn uses_secret(service: &ServicePlan, secret: &Object) -> bool {
    let mut references = service
        .original
        .container()
        .into_iter()
        .flat_map(|container| container.secrets.iter().flatten());
    references.any(|reference| reference.id.as_ref() == Some(&secret.id))
}

/// Returns the object that has the same name as `wanted`.
pub fn find_by_name<'a>(objects: &'a [Object], wanted: &Object) -> Option<&'a Object> {
    objects.iter().find(|object| object.name() == wanted.name())
}

impl Plan {
    /// Plans the move of the groups that contain the `selected` stacks, or of all groups.
    pub fn new(swarm: Inventory, peer: Inventory, selected: &[String]) -> Result<Self, CliError> {
        let nodes = NodeMap::new(&swarm.nodes, &peer.nodes);

        let mut groups: Vec<Group> = Vec::new();
        let mut jobs = Vec::new();
        for service in &swarm.services {
            // A killed command may have left its temporary service behind.
            if service.name() == READER {
                continue;
            }

            if is_job(service) {
                jobs.push(service.name().to_owned());
            } else {
                let service = ServicePlan::new(service, &swarm, &peer, &nodes)?;
                add_to_groups(&mut groups, service);
            }
        }
        groups.sort_by_key(Group::name);

        let has_started = groups
            .iter()
            .flat_map(|group| &group.services)
            .any(|service| service.phase.is_some());

        for name in selected {
            if !groups.iter().any(|group| group.has_stack(name)) {
                return Err(CliError::new(format!(
                    "Swarm has no stack or separate service named {name}"
                ))
                .hint("list them with: peer migrate --dry-run"));
            }
        }
        if !selected.is_empty() {
            groups.retain(|group| selected.iter().any(|name| group.has_stack(name)));
        }

        Ok(Self {
            swarm,
            peer,
            nodes,
            groups,
            has_started,
            jobs,
        })
    }

    /// Returns the groups that do not run on peer yet.
    pub fn pending_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups
            .iter()
            .filter(|group| !group.progress().is_on_peer())
    }

    /// Returns the groups whose move has started or is complete.
    pub fn started_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups
            .iter()
            .filter(|group| group.progress() != Progress::OnSwarm)
    }

    /// Returns the services that still run on Swarm.
    pub fn unmoved_services(&self) -> impl Iterator<Item = &ServicePlan> {
        self.pending_groups().flat_map(Group::unmoved)
    }

    /// Returns Swarm's networks that peer lacks.
    pub fn missing_networks(&self) -> impl Iterator<Item = &Network> {
        self.own_networks().filter(|network| {
            !self
                .peer
                .networks
                .iter()
                .any(|other| other.name == network.name)
        })
    }

    /// Returns the networks that operators have created in Swarm.
    fn own_networks(&self) -> impl Iterator<Item = &Network> {
        self.swarm
            .networks
            .iter()
            .filter(|network| !network.ingress && !is_predefined_network(&network.name))
    }

    /// Returns the secrets that peer lacks, and those that must be compared because a service that
    /// is about to move uses them.
    pub fn secrets_to_read(&self) -> Vec<&Object> {
        self.swarm
            .secrets
            .iter()
            .filter(|secret| self.must_read(secret))
            .collect()
    }

    fn must_read(&self, secret: &Object) -> bool {
        if !is_readable(secret) {
            return false;
        }

        self.peer_lacks_secret(secret)
            || self
                .unmoved_services()
                .any(|service| uses_secret(service, secret))
    }

    fn peer_lacks_secret(&self, secret: &Object) -> bool {
        find_by_name(&self.peer.secrets, secret).is_none()
    }

    /// Returns the reasons why the selected groups cannot move.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.node_problems();
        problems.extend(self.object_problems());
        problems.extend(self.subnet_problems(&self.peer.networks));
        problems.extend(self.restart_problems());
        for group in self.pending_groups() {
            problems.extend(group.problems(self));
        }

        problems
    }

    /// Reports the services that the migration has stopped, and that Swarm runs again.
    fn restart_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        for service in self.groups.iter().flat_map(|group| &group.services) {
            if !matches!(service.phase, Some(Phase::Stopped | Phase::Moved)) {
                continue;
            }

            let mut on_swarm = self.swarm.services.iter();
            let current = on_swarm.find(|current| current.name() == service.name);
            if current.is_some_and(|current| !is_stopped(&current.spec)) {
                problems.push(format!(
                    "{}: it was started again in Swarm, and may run in both clusters: stop it in \
                     Swarm, or run peer migrate revert {}",
                    service.name, service.stack
                ));
            }
        }

        problems
    }

    /// Reports the machines without a ready agent, and a manager that cannot read the secrets.
    fn node_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        for node in self.nodes.swarm_only.iter().filter(|node| is_ready(node)) {
            let host = node.hostname();
            let address = &node.status.addr;

            // A worker's own report is not enough to pair it with a Swarm node.
            let has_unconfirmed_worker = self.nodes.peer_only.iter().any(|peer| {
                let is_match = peer.hostname() == host || peer.status.addr == *address;
                is_match && peer.spec.role == peer_api_types::NodeRole::Worker
            });
            if has_unconfirmed_worker {
                problems.push(format!(
                    "{host}: a worker reports this hostname or address, but may be another \
                     machine: take the node's id from `peer status` on {host}, and run peer node \
                     update --label-add {SWARM_NODE_LABEL}={} ID",
                    node.id
                ));
                continue;
            }

            problems.push(format!(
                "{host}: no peer node has this hostname or the address {address}: join it to peer"
            ));
        }

        for machine in &self.nodes.machines {
            if is_ready(&machine.swarm) && !is_ready(&machine.peer) {
                problems.push(format!(
                    "{}: its agent is not ready: see peer status",
                    machine.swarm.hostname()
                ));
            }
        }

        let manager = self
            .nodes
            .swarm_nodes()
            .find(|node| node.id == self.swarm.local_node);
        if let Some(manager) = manager
            && manager.spec.availability != Availability::Active
            && !self.secrets_to_read().is_empty()
        {
            problems.push(format!(
                "{0}: this manager must run a task that reads the secrets: use an active manager, \
                 or run docker node update --availability active {0}",
                manager.hostname()
            ));
        }

        problems
    }

    /// Reports the networks and configs that exist in both clusters, but differ.
    fn object_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        for network in self.own_networks() {
            let mut on_peer = self
                .peer
                .networks
                .iter()
                .filter(|other| other.name == network.name);
            if on_peer
                .any(|other| other.driver != network.driver || other.internal != network.internal)
            {
                problems.push(format!(
                    "network {}: peer has one with other settings: remove it there",
                    network.name
                ));
            }
        }

        for config in &self.swarm.configs {
            let on_peer = find_by_name(&self.peer.configs, config);
            if on_peer.is_some_and(|other| other.spec.data != config.spec.data) {
                problems.push(format!(
                    "config {}: peer has one with other content: remove it there",
                    config.name()
                ));
            }
        }

        problems
    }

    /// Reports peer's networks whose subnets overlap one of Swarm's overlays. An engine cannot have
    /// both networks, so their tasks would fail. peer's ingress network is not in the engine.
    pub fn subnet_problems(&self, on_peer: &[Network]) -> Vec<String> {
        let mut problems = Vec::new();

        for (ours, our_subnet) in overlay_subnets(on_peer) {
            for (theirs, their_subnet) in overlay_subnets(&self.swarm.networks) {
                let overlaps =
                    our_subnet.contains(&their_subnet) || their_subnet.contains(&our_subnet);
                if overlaps && !ours.ingress {
                    problems.push(format!(
                        "network {}: its subnet {our_subnet} on peer overlaps {their_subnet} of \
                         Swarm's network {}: remove it on peer, and choose other pools with peer \
                         network settings --default-addr-pool",
                        ours.name, theirs.name
                    ));
                }
            }
        }

        problems
    }

    /// Reports the secrets of `service` that peer lacks and that cannot be copied.
    fn secret_problems(&self, service: &ServicePlan) -> Vec<String> {
        let mut problems = Vec::new();
        for secret in &self.swarm.secrets {
            if !is_readable(secret)
                && uses_secret(service, secret)
                && self.peer_lacks_secret(secret)
            {
                let name = secret.name();
                problems.push(format!(
                    "the secret {name} has a template or a driver: create it with peer secret \
                     create"
                ));
            }
        }

        problems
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
