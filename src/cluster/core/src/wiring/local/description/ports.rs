//! The part of this node's description that reports the ports which it cannot open.

use super::LocalDescription;
use crate::state::outbox::Outbox;
use peer_model::problem::{ConditionKind, MAX_PROBLEMS_PER_KIND, NodeProblem, Subject};
use peer_model::services::Service;
use peer_model::time::Now;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

impl LocalDescription {
    /// Records the ports that the data plane cannot open, and logs the changes.
    pub fn set_blocked_ports(
        &mut self,
        ports: BTreeMap<u16, String>,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        self.log_blocked_ports(&ports, store, outbox);
        self.description.blocked_ports = ports;
        self.write(store, now);
    }

    /// Records the ports of the edge that the data plane cannot open, each with the reason.
    pub fn set_blocked_edge_ports(
        &mut self,
        ports: &BTreeMap<u16, String>,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let problems = ports
            .iter()
            .map(|(port, reason)| blocked_edge_port(*port, reason))
            .collect();
        self.set_problems(ConditionKind::EdgePortBlocked, problems, store, outbox, now);
    }

    /// Records the private ports whose `listen` matches no address of this node. A port becomes a
    /// condition only if all live nodes report the same problem, so the text must not depend on
    /// the node.
    pub fn set_unmatched_ports(
        &mut self,
        ports: &BTreeSet<u16>,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let mut problems = Vec::new();
        for &port in ports.iter().take(MAX_PROBLEMS_PER_KIND) {
            let Some(service) = publisher_of(port, store) else {
                continue;
            };

            let problem = NodeProblem::warning(
                ConditionKind::ListenUnmatched,
                format!("port {port} is closed, because its option listen matches no address"),
                "unless that is intended, compare listen with `ip address` and the agent's \
                 --publish-addr, and correct it with `peer service update --publish-add`",
            );
            problems.push(problem.about(Subject::service(&service.name)));
        }

        self.set_problems(ConditionKind::ListenUnmatched, problems, store, outbox, now);
    }

    /// Logs how `ports`, with the reason for each, differ from the ports in the description.
    fn log_blocked_ports(&self, ports: &BTreeMap<u16, String>, store: &Store, outbox: &mut Outbox) {
        let old = &self.description.blocked_ports;

        for (&port, reason) in ports {
            if old.get(&port) != Some(reason) {
                let name =
                    describe_published(port, store).unwrap_or_else(|| format!("port {port}"));
                outbox.warn(format!("{name} cannot be opened on this node: {reason}"));
            }
        }

        // A port also leaves the list when it is no longer published. Do not report it as open.
        for &port in old.keys() {
            if !ports.contains_key(&port)
                && let Some(name) = describe_published(port, store)
            {
                outbox.inform(format!("{name} is open now"));
            }
        }
    }
}

fn blocked_edge_port(port: u16, reason: &str) -> NodeProblem {
    NodeProblem::error(
        ConditionKind::EdgePortBlocked,
        format!("port {port} cannot be opened for the routes: {reason}"),
        format!(
            "if another program uses it, find that with `ss -tlpn 'sport = :{port}'` on the node, \
             or choose another port with `peer tls settings`"
        ),
    )
}

/// Returns "port N of service S", or `None` if no service publishes the port.
fn describe_published(number: u16, store: &Store) -> Option<String> {
    let service = publisher_of(number, store)?;
    Some(format!("port {number} of service {}", service.name))
}

/// Returns a service that publishes the port.
fn publisher_of(number: u16, store: &Store) -> Option<&Service> {
    store
        .services()
        .find(|service| service.ports.iter().any(|port| port.published == number))
}
