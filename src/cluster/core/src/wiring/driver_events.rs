//! The dispatch of each [`Event`] from the driver to the component that is responsible for it.
//!
//! Many events only update this node's description.

use crate::Core;
use crate::machinery::controller::Notification;
use crate::machinery::routing;
use crate::state::cluster::standby_reports;
use crate::state::io::{Effect, Event, MeshEvent, NetworkEvent};
use crate::wiring::machine_shutdown;
use crate::wiring::requests::open;
use peer_model::ids::TaskId;
use peer_model::problem::ConditionKind;
use peer_model::time::Now;

impl Core {
    /// Passes an event to the component that is responsible for it.
    pub(crate) fn handle_event(&mut self, event: Event, now: Now) {
        match event {
            Event::Message { from, bytes } => self.receive(from, &bytes, now),
            Event::LinkLost { node } => {
                let detector = &mut self.cluster.members.detector;
                detector.hint_unreachable(node, now.mono);
            }
            Event::AgentStopped { node } => {
                let at = now.mono;
                self.leader.notify(Notification::AgentMissing { node, at });
            }
            Event::RemovalRecord { from, bytes } => self.receive_removal(from, &bytes, now),
            Event::Wake => {}
            Event::Persisted(id) => self.outbox.persisted(id),
            Event::PersistFailed { id, reason } => {
                self.outbox.warn(format!("disk write failed: {reason}"));
                self.outbox.persist_failed(id, reason, now.mono);
                self.report_failing_disk(now);
            }
            Event::Engine(event) => self.local.executor.handle_engine(event, now),
            Event::Mesh(event) => self.on_mesh(event, now),
            Event::Network(event) => self.on_network(event, now),
            Event::Attachments(attachments) => {
                self.description
                    .set_attachments(attachments, &mut self.cluster.store, now)
            }
            Event::DiskSpace(space) => {
                self.disk_monitor
                    .record(space, &mut self.cluster, &mut self.outbox, now)
            }
            Event::StandbySupport(support) => {
                self.description
                    .set_standby_support(support, &mut self.cluster.store, now)
            }
            Event::Standbys(standbys) => {
                standby_reports::publish(standbys, &mut self.cluster, &mut self.outbox, now.mono)
            }
            Event::Problems { kind, problems } => {
                if kind == ConditionKind::VolumeMissing {
                    self.local.set_missing_volumes(&problems);
                }
                if kind == ConditionKind::StandbyConversionFailed {
                    self.local.set_failed_conversions(&problems, &self.cluster);
                }

                let store = &mut self.cluster.store;
                self.description
                    .set_problems(kind, problems, store, &mut self.outbox, now);
            }
            Event::SeedFound {
                node,
                addr,
                is_vouched,
            } => self.cluster.contact_seed(node, addr, is_vouched, now.mono),
            Event::MachineShutdown => self.start_machine_shutdown(now),
            Event::AddressChanged(addr) => {
                self.cluster.members.set_address(addr, now.mono);
                self.description
                    .set_address(addr, &mut self.cluster.store, now);
                self.routes
                    .node_changed(self.cluster.me(), &self.cluster.store);
            }
            Event::EncryptionKeyChanged(secrets) => {
                self.cluster.keys.set_encryption_keys(&secrets);
                let key = secrets.rotated_public_key();
                self.description
                    .set_encryption_key(key, &mut self.cluster.store, now);
            }
            Event::WireGuardKeyChanged(key) => {
                self.description
                    .set_wireguard_key(key, &mut self.cluster.store, now);
                self.routes
                    .node_changed(self.cluster.me(), &self.cluster.store);
            }
            Event::SigningKeyChanged(key) => {
                self.description
                    .set_signing_key(key, &mut self.cluster.store, now)
            }
            Event::Request {
                id,
                request,
                options,
            } => {
                if let Err(error) = self.start_request(id, request, options, now) {
                    open::reply(id, Err(error), &mut self.outbox);
                }
            }
        }
    }

    /// Handles a report from the routing mesh, which serves the published ports.
    fn on_mesh(&mut self, event: MeshEvent, now: Now) {
        match event {
            MeshEvent::Applied { version } => {
                self.routes.mark_mesh_applied(version);

                if let Some(applied) = self.routes.restrictions.applied(version) {
                    let store = &mut self.cluster.store;
                    self.description.set_restrictions(applied, store, now);
                }
            }
            MeshEvent::Drained { task } => self.drain_networks(task, now),
            MeshEvent::Traffic(counts) => self.traffic.record(&counts, &self.cluster, now.mono),
            MeshEvent::PortsBlocked(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_blocked_ports(ports, store, &mut self.outbox, now);
            }
            MeshEvent::EdgePortsBlocked(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_blocked_edge_ports(&ports, store, &mut self.outbox, now);
            }
            MeshEvent::PortsUnmatched(ports) => {
                let store = &mut self.cluster.store;
                self.description
                    .set_unmatched_ports(&ports, store, &mut self.outbox, now);
            }
            // With direct ports, nodes forward to each other's published ports. A firewall can
            // block that.
            MeshEvent::DirectPortsBlocked(ports) => {
                self.routes
                    .set_blocked_direct_ports(ports, &self.cluster, &mut self.outbox);
            }
        }
    }

    /// Starts the second wait for a stopping task's connections to end. Those to its published
    /// ports have ended, but it may still have connections on cluster networks.
    fn drain_networks(&mut self, task: TaskId, now: Now) {
        let addresses = self.routes.network_addresses(task, &self.cluster.store);
        if addresses.is_empty() {
            self.local.executor.handle_drained(task, now);
        } else {
            self.outbox
                .push_now(Effect::AwaitNetworkDrained { task, addresses });
        }
    }

    /// Handles a report from the router, which serves the cluster networks.
    fn on_network(&mut self, event: NetworkEvent, now: Now) {
        match event {
            NetworkEvent::Applied { version } => self.routes.mark_network_applied(version),
            NetworkEvent::Drained { task } => self.local.executor.handle_drained(task, now),
            NetworkEvent::Unreachable(nodes) => {
                self.routes
                    .set_unreachable(nodes, &self.cluster, &mut self.outbox)
            }
            NetworkEvent::Routes(routes) => {
                self.description
                    .set_routes(routes, &mut self.cluster.store, now)
            }
            NetworkEvent::Forwarding(problem) => {
                // The router reports only its most serious problem, which replaces both kinds.
                for kind in [
                    ConditionKind::ForwardingFailed,
                    ConditionKind::EgressMissing,
                ] {
                    let of_kind = problem.iter().filter(|problem| problem.kind == kind);
                    let problems = of_kind.cloned().collect();
                    let store = &mut self.cluster.store;
                    self.description
                        .set_problems(kind, problems, store, &mut self.outbox, now);
                }
            }
            NetworkEvent::AmbiguousNames(names) => {
                let kind = ConditionKind::NameAmbiguous;
                let problems = names.iter().map(routing::ambiguous_name_problem).collect();
                let store = &mut self.cluster.store;
                self.description
                    .set_problems(kind, problems, store, &mut self.outbox, now);
            }
            NetworkEvent::Failure(failure) => {
                self.routes.set_network_failure(failure, &mut self.outbox)
            }
        }
    }

    /// Starts to move this node's tasks away, unless that has already begun.
    fn start_machine_shutdown(&mut self, now: Now) {
        if self.description.get().is_shutting_down {
            return;
        }

        self.outbox
            .inform("the machine is shutting down: moving tasks to other nodes");
        self.description
            .set_shutting_down(&mut self.cluster.store, now);
        self.machine_shutdown = Some(machine_shutdown::MachineShutdown::new(now.mono));
    }
}
