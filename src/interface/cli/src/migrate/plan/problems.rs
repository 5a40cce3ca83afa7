//! The checks that must pass before a migration starts. Each failed check returns a
//! [problem](crate::migrate): a line for the operator, with the fix.

use super::group::{Group, Progress};
use super::{Plan, find_by_name, uses_secret};
use crate::migrate::journal::{Phase, is_stopped};
use crate::migrate::nodes::{SWARM_NODE_LABEL, is_ready};
use crate::migrate::objects::template_problems;
use crate::migrate::secret_reader::is_readable;
use crate::migrate::service::ServicePlan;
use peer_api_types::{Availability, Network};
use peer_model::networks::{Ipv4Net, OVERLAY};
use std::collections::BTreeMap;

impl Plan {
    /// Returns the reasons why the selected groups cannot move.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.node_problems();
        problems.extend(self.object_problems());
        problems.extend(self.subnet_problems(&self.peer.networks));
        problems.extend(self.restart_problems());
        // A group is pending until it runs on peer.
        for group in self.pending_groups() {
            problems.extend(group.problems(self));
        }

        problems
    }

    /// Reports the machines without a ready agent, and a manager that cannot read the secrets.
    fn node_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();

        // `swarm_only` and `peer_only` are the nodes without a match in the other cluster.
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

        // These are the networks that operators have created in Swarm.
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
}

impl Group {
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
        // A service is unfinished until its move is complete.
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

    /// Returns a problem if an earlier service in this group writes to the data of `service`.
    /// peer refuses such a second writer.
    fn second_instance_problem(&self, service: &ServicePlan) -> Option<String> {
        self.services
            .iter()
            .take_while(|other| other.name != service.name)
            .find_map(|earlier| service.second_instance_of(earlier))
    }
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
