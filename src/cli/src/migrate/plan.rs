//! The plan of a migration. It is computed from the two inventories, without any request.

use super::journal::Phase;
use super::nodes::{NodeMap, ROLE_LABEL, is_ready};
use super::orchestrator::Inventory;
use super::secret_reader::{READER, is_readable};
use super::service::ServicePlan;
use crate::error::CliError;
use crate::table::format_table;
use peer_api_types::{Availability, ModeKind, Network, Object};
use peer_compose::is_predefined_network;
use peer_model::network::OVERLAY;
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
    OnSwarm,
    /// Swarm's tasks still run, and some services exist on peer.
    Prepared,
    Moving,
    Moved,
    Reverting,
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
        match () {
            () if count(Some(Phase::Finalizing)) > 0 => Progress::Finalizing,
            () if count(Some(Phase::Reverting)) > 0 => Progress::Reverting,
            () if count(Some(Phase::Moved)) == self.services.len() => Progress::Moved,
            () if count(None) < self.services.len() => Progress::Moving,
            () if self.services.iter().any(|service| service.is_on_peer) => Progress::Prepared,
            () => Progress::OnSwarm,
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

    fn must_include(&self, other: &ServicePlan) -> bool {
        self.services.iter().any(|service| {
            service.stack == other.stack
                || !service.overlays.is_disjoint(&other.overlays)
                || service.shares_storage_with(other)
        })
    }

    fn problems(&self, plan: &Plan) -> Vec<String> {
        let mut problems = Vec::new();
        if self.progress() == Progress::Reverting {
            let stack = self.first_stack();
            return vec![format!(
                "{}: a revert is incomplete: run peer migrate revert {stack}",
                self.name()
            )];
        }
        let is_member = |name: &str| self.services.iter().any(|service| service.name == name);
        let mut bindings = BTreeMap::new();
        for service in self
            .services
            .iter()
            .filter(|service| service.phase != Some(Phase::Moved))
        {
            let mut own = service.problems.clone();
            let others = plan
                .peer
                .services
                .iter()
                .filter(|other| !is_member(other.name()));
            own.extend(others.filter_map(|other| service.conflict_with(other)));
            for (volume, node) in service.bindings() {
                if let Some(other) = bindings.insert(volume, node).filter(|other| *other != node) {
                    let [a, b] = [other, node].map(|id| plan.nodes.hostname(id));
                    own.push(format!("the volume {volume} is in use on {a} and on {b}, but peer binds it to one node"));
                }
            }
            let unreadable = plan
                .swarm
                .secrets
                .iter()
                .filter(|secret| !is_readable(secret) && uses(service, secret));
            for secret in unreadable.filter(|secret| find(&plan.peer.secrets, secret).is_none()) {
                let name = secret.name();
                own.push(format!("the secret {name} has a template or a driver: create it with peer secret create"));
            }
            problems.extend(
                own.into_iter()
                    .map(|problem| format!("{}: {problem}", service.name)),
            );
        }
        problems
    }
}

fn uses(service: &ServicePlan, secret: &Object) -> bool {
    let mut references = service
        .original
        .container()
        .into_iter()
        .flat_map(|c| c.secrets.iter().flatten());
    references.any(|reference| reference.id.as_ref() == Some(&secret.id))
}

/// Returns the object that has the same name as `wanted`.
pub fn find<'a>(objects: &'a [Object], wanted: &Object) -> Option<&'a Object> {
    objects.iter().find(|object| object.name() == wanted.name())
}

impl Plan {
    /// Plans the move of the groups that contain the `selected` stacks, or of all groups.
    pub fn new(swarm: Inventory, peer: Inventory, selected: &[String]) -> Result<Self, CliError> {
        let nodes = NodeMap::new(&swarm.nodes, &peer.nodes);
        let (mut groups, mut jobs) = (Vec::<Group>::new(), Vec::new());
        for service in swarm
            .services
            .iter()
            .filter(|service| service.name() != READER)
        {
            if !matches!(
                service.spec.mode_kind(),
                Some(ModeKind::Replicated | ModeKind::Global)
            ) {
                jobs.push(service.name().to_owned());
                continue;
            }
            let service = ServicePlan::new(service, &swarm, &peer, &nodes)?;
            let related = groups.extract_if(.., |group| group.must_include(&service));
            let mut services: Vec<ServicePlan> = related.flat_map(|group| group.services).collect();
            services.push(service);
            services.sort_by(|a, b| a.name.cmp(&b.name));
            groups.push(Group { services });
        }
        groups.sort_by_key(Group::name);
        if let Some(name) = selected
            .iter()
            .find(|name| !groups.iter().any(|g| g.stacks().contains(name.as_str())))
        {
            return Err(CliError::new(format!(
                "Swarm has no stack or separate service named {name}"
            ))
            .hint("list them with: peer migrate --dry-run"));
        }
        let has_started = groups
            .iter()
            .flat_map(|group| &group.services)
            .any(|service| service.phase.is_some());
        groups.retain(|group| {
            selected.is_empty()
                || selected
                    .iter()
                    .any(|name| group.stacks().contains(name.as_str()))
        });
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

    fn own_networks(&self) -> impl Iterator<Item = &Network> {
        self.swarm
            .networks
            .iter()
            .filter(|network| !network.ingress && !is_predefined_network(&network.name))
    }

    /// Returns the secrets that peer lacks, and those that must be compared because a service that
    /// is about to move uses them.
    pub fn secrets_to_read(&self) -> Vec<&Object> {
        let is_needed = |secret: &Object| {
            find(&self.peer.secrets, secret).is_none()
                || self.unmoved_services().any(|service| uses(service, secret))
        };
        self.swarm
            .secrets
            .iter()
            .filter(|secret| is_readable(secret) && is_needed(secret))
            .collect()
    }

    /// Returns the reasons why the selected groups cannot move.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for node in self.nodes.swarm_only.iter().filter(|node| is_ready(node)) {
            let (host, address) = (node.hostname(), &node.status.addr);
            problems.push(format!(
                "{host}: no peer node has this hostname or the address {address}: join it to peer"
            ));
        }
        for machine in self
            .nodes
            .machines
            .iter()
            .filter(|m| is_ready(&m.swarm) && !is_ready(&m.peer))
        {
            problems.push(format!(
                "{}: its agent is not ready: see peer status",
                machine.swarm.hostname()
            ));
        }
        let local = self
            .nodes
            .swarm_nodes()
            .find(|node| node.id == self.swarm.local_node);
        if let Some(node) = local.filter(|node| node.spec.availability != Availability::Active)
            && !self.secrets_to_read().is_empty()
        {
            problems.push(format!(
                "{0}: this manager must run a task that reads the secrets: use an active manager, or run docker node \
                 update --availability active {0}",
                node.hostname()
            ));
        }
        for network in self.own_networks() {
            let is_different = |other: &Network| {
                other.driver != network.driver || other.internal != network.internal
            };
            if self
                .peer
                .networks
                .iter()
                .any(|other| other.name == network.name && is_different(other))
            {
                problems.push(format!(
                    "network {}: peer has one with other settings: remove it there",
                    network.name
                ));
            }
        }
        for config in &self.swarm.configs {
            if find(&self.peer.configs, config)
                .is_some_and(|other| other.spec.data != config.spec.data)
            {
                problems.push(format!(
                    "config {}: peer has one with other content: remove it there",
                    config.name()
                ));
            }
        }
        problems.extend(self.pending_groups().flat_map(|group| group.problems(self)));
        problems
    }

    fn differences(&self, with_registry_auth: bool) -> Vec<String> {
        let mut lines = Vec::new();
        if self.nodes.roles_differ() {
            lines.push(format!("nodes: roles are not copied; the label {ROLE_LABEL} holds each node's role in Swarm"));
        }
        for node in self.nodes.swarm_only.iter().filter(|node| !is_ready(node)) {
            lines.push(format!(
                "{}: it is down and has no agent, so its labels are not copied",
                node.hostname()
            ));
        }
        for machine in self
            .nodes
            .machines
            .iter()
            .filter(|m| m.swarm.status.addr != m.peer.status.addr)
        {
            let (host, old, new) = (
                machine.swarm.hostname(),
                &machine.swarm.status.addr,
                &machine.peer.status.addr,
            );
            lines.push(format!(
                "{host}: it is {old} in Swarm and {new} on peer; check that this is one machine"
            ));
        }
        for node in &self.nodes.peer_only {
            lines.push(format!(
                "{}: it is not in the Swarm, but can get tasks",
                node.hostname()
            ));
        }
        for network in self
            .own_networks()
            .filter(|network| network.driver == OVERLAY)
        {
            let subnets = network
                .ipam
                .config
                .iter()
                .flatten()
                .filter_map(|config| config.subnet.as_deref());
            let subnets = Vec::from_iter(subnets).join(", ");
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
        }
        lines.extend(
            self.jobs
                .iter()
                .map(|job| format!("{job}: a job is not moved, because it would run again")),
        );
        for service in self.pending_groups().flat_map(|group| &group.services) {
            lines.extend(
                service
                    .differences
                    .iter()
                    .map(|text| format!("{}: {text}", service.name)),
            );
        }
        lines.push(
            "all services: they get new ids and new containers, without their logs and previous specs".to_owned(),
        );
        if !with_registry_auth {
            lines.push(
                "all services: registry credentials are not copied; see --with-registry-auth"
                    .to_owned(),
            );
        }
        lines
    }

    /// Returns the plan as text for the operator.
    pub fn render(&self, with_registry_auth: bool) -> String {
        let rows = self.nodes.machines.iter().map(|machine| {
            let (swarm, peer) = (&machine.swarm, &machine.peer);
            let labels = Vec::from_iter(
                swarm
                    .spec
                    .labels
                    .iter()
                    .map(|(key, value)| format!("{key}={value}")),
            );
            let availability = swarm.spec.availability.as_str().to_owned();
            vec![
                swarm.hostname().to_owned(),
                peer.hostname().to_owned(),
                availability,
                labels.join(", "),
            ]
        });
        let mut text = format_table(
            &["SWARM NODE", "PEER NODE", "AVAILABILITY", "LABELS"],
            &Vec::from_iter(rows),
        );
        let missing = |noun: &str, from: &[Object], to: &[Object]| -> Vec<String> {
            let objects = from
                .iter()
                .filter(|object| noun != "secret" || is_readable(object));
            objects
                .filter(|object| find(to, object).is_none())
                .map(|o| format!("{noun} {}", o.name()))
                .collect()
        };
        let mut copies = Vec::from_iter(
            self.missing_networks()
                .map(|network| format!("network {}", network.name)),
        );
        copies.extend(missing("config", &self.swarm.configs, &self.peer.configs));
        copies.extend(missing("secret", &self.swarm.secrets, &self.peer.secrets));
        copies.sort();
        text += &section("Copy", &copies);
        for group in &self.groups {
            let shared = if group.stacks().len() > 1 {
                " (together, because they share a network or data)"
            } else {
                ""
            };
            let title = match group.progress() {
                Progress::OnSwarm => format!("Move {}{shared}", group.name()),
                Progress::Prepared | Progress::Moving => format!("Resume {}{shared}", group.name()),
                Progress::Reverting => format!("Partly reverted {}", group.name()),
                Progress::Moved | Progress::Finalizing => format!("Already moved {}", group.name()),
            };
            text += &section(
                &title,
                &Vec::from_iter(group.services.iter().map(|service| self.describe(service))),
            );
        }
        text + &section("Differences", &self.differences(with_registry_auth))
            + &section("Problems", &self.problems())
    }

    fn describe(&self, service: &ServicePlan) -> String {
        let order = if service.may_run_twice {
            "before Swarm's tasks stop"
        } else {
            "after Swarm's tasks have stopped"
        };
        let mut text = format!("{}: starts {order}", service.name);
        for port in service
            .spec
            .ports()
            .iter()
            .filter(|port| port.published() != 0)
        {
            text += &format!("; port {}/{}", port.published(), port.protocol_name());
        }
        for (volume, node) in service.bindings() {
            text += &format!("; volume {volume} stays on {}", self.nodes.hostname(node));
        }
        text
    }
}

fn section(title: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }
    lines.iter().fold(format!("\n{title}:\n"), |text, line| {
        text + "  " + line + "\n"
    })
}
