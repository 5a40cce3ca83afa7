//! Rewrites a Swarm service's spec for peer: its networks, constraints and ports. It also checks
//! the mounts, and that peer accepts the result.

use super::{ServicePlan, has_same_number, is_host_port, mounts};
use crate::migrate::exclusive_ports::needs_free_ports;
use crate::migrate::handover::ingress_ports;
use crate::migrate::nodes::NodeMap;
use peer_api_types::{ModeKind, Network, NodeRole, PortConfig};
use peer_model::ids::PublicId;
use peer_model::networks::OVERLAY;
use peer_model::spec as model;
use peer_model::spec::migrate_networks;

impl ServicePlan {
    /// Replaces network ids with names. Returns true if all networks are overlays.
    pub(super) fn rewrite_networks(&mut self, networks: &[Network]) -> bool {
        // This moves the deprecated top-level list of networks into the task template.
        migrate_networks(&mut self.spec);

        let mut has_only_overlays = true;
        for attachment in self.spec.task_mut().networks.iter_mut().flatten() {
            let Some(network) = networks
                .iter()
                .find(|network| attachment.target.as_ref() == Some(&network.id))
            else {
                continue;
            };

            attachment.target = Some(network.name.clone());
            if network.driver == OVERLAY {
                self.overlays.insert(network.name.clone());
            } else {
                has_only_overlays = false;
            }
        }

        has_only_overlays
    }

    /// Changes the constraints so that they select the same machines on peer.
    pub(super) fn rewrite_constraints(&mut self, nodes: &NodeMap) {
        let Some(placement) = &mut self.spec.task_mut().placement else {
            return;
        };

        for constraint in placement.constraints.iter_mut().flatten() {
            if let Some(new) = nodes.rewrite_constraint(constraint) {
                self.differences
                    .push(format!("the constraint {constraint} becomes {new}"));
                *constraint = new;
            }
        }
    }

    /// Writes the port numbers that Swarm has chosen into the spec, so that clients still find
    /// them.
    pub(super) fn keep_assigned_ports(&mut self, assigned: &[PortConfig]) {
        let Some(ports) = self
            .spec
            .endpoint_spec
            .as_mut()
            .and_then(|endpoint| endpoint.ports.as_mut())
        else {
            return;
        };

        let mut taken: Vec<PortConfig> = ports.clone();
        for port in ports.iter_mut().filter(|port| port.published() == 0) {
            match find_assigned_port(port, assigned, &taken) {
                Some(found) => {
                    port.published_port = found.published_port;
                    taken.push(found.clone());
                    self.differences.push(format!(
                        "port {}, which Swarm chose, becomes part of the spec",
                        found.published()
                    ));
                }
                None => self.differences.push(format!(
                    "target port {} gets a new published port",
                    port.target()
                )),
            }
        }
    }

    /// Sets `has_exclusive_ports`, and reports the interruption that follows from it.
    pub(super) fn check_port_sharing(&mut self, nodes: &NodeMap) {
        let Some(node) = nodes.swarm_nodes().find(|node| needs_free_ports(node)) else {
            return;
        };
        if ingress_ports(&self.spec).next().is_none() {
            return;
        }

        self.has_exclusive_ports = true;
        self.differences.push(format!(
            "its ports are closed until it runs on peer, because Docker {} on {} cannot share them",
            node.description.engine.engine_version,
            node.hostname()
        ));
    }

    /// Fills `storage`, and reports the mounts that differ on peer or that prevent the move.
    pub(super) fn read_mounts(&mut self, nodes: &NodeMap) {
        let is_global = self.original.mode_kind() == Some(ModeKind::Global);

        for mount in mounts(&self.original) {
            let Some(source) = mount.source.as_deref().filter(|source| !source.is_empty()) else {
                continue;
            };

            if source.ends_with("/docker.sock") {
                let has_workers = nodes
                    .machines
                    .iter()
                    .any(|machine| machine.peer.spec.role == NodeRole::Worker);
                let limit = if has_workers {
                    ", but not on peer's workers"
                } else {
                    ""
                };
                self.differences.push(format!(
                    "{source} shows peer's services, and no longer Swarm's{limit}"
                ));
                continue;
            }

            // The ids change. In a global service, the slot expands to the id of the node.
            let uses = |field: &str| source.contains("{{") && source.contains(field);
            if uses(".Service.ID") || uses(".Node.ID") || (is_global && uses(".Task.Slot")) {
                self.problems.push(format!(
                    "the mount source {source} contains an id that changes: rename the source"
                ));
            }

            // Two services that use this template do not get the same name.
            let key = if uses(".Service") {
                format!("{} {source}", self.name)
            } else {
                source.to_owned()
            };
            // `storage` maps each source to whether any mount writes to it.
            let is_writable = mount.read_only != Some(true);
            *self.storage.entry(key).or_default() |= is_writable;
        }
    }

    /// Parses the spec as the agent will, and adds its warnings to `differences` and its errors to
    /// `problems`.
    pub(super) fn parse(&mut self) -> Option<model::ServiceSpec> {
        // The secrets and configs may not exist on peer yet, so they get placeholder ids.
        let mut spec = self.spec.clone();
        let mut placeholders = (1..).map(|number| PublicId::from_u128(number).to_string());
        let container = spec.container_mut();
        for secret in container.secrets.iter_mut().flatten() {
            secret.id = placeholders.next();
        }
        for config in container.configs.iter_mut().flatten() {
            config.id = placeholders.next();
        }

        let json = serde_json::json!(spec).to_string();
        let (parsed, warnings) = match model::parse_with_warnings(&json) {
            Ok(result) => result,
            Err(error) => {
                self.problems
                    .push(format!("peer refuses its spec: {error}"));
                return None;
            }
        };

        self.differences
            .extend(warnings.into_iter().map(|warning| warning.message));
        if let Some(rejection) = &parsed.task.container.rejection {
            self.problems.push(rejection.clone());
        }
        // The service is new on peer, so neither of the next two checks gets an earlier spec.
        if let Err(error) = parsed.check_replicas(&[]) {
            self.problems
                .push(format!("peer refuses its spec: {error}"));
        }
        if let Err(error) = parsed.check_label_keys(None) {
            self.problems
                .push(format!("peer refuses its spec: {error}"));
        }
        Some(parsed)
    }
}

/// Returns the port that Swarm has `assigned` to `port`, whose spec has no published number.
/// `taken` holds the numbers that belong to the service's other ports.
fn find_assigned_port<'a>(
    port: &PortConfig,
    assigned: &'a [PortConfig],
    taken: &[PortConfig],
) -> Option<&'a PortConfig> {
    // In host mode, each task has a number of its own.
    if is_host_port(port) {
        return None;
    }

    assigned
        .iter()
        .filter(|found| found.target() == port.target() && found.protocol == port.protocol)
        .find(|found| !taken.iter().any(|other| has_same_number(other, found)))
}
