//! Check that the machine's firewall admits clients to the published ports, and to those of the
//! edge.
//!
//! Either the agent *proxies* a published port through its own socket, or the kernel *forwards* it.
//! A proxied port obeys any firewall. A forwarded port obeys only a *managed* one: ufw or
//! firewalld.
//!
//! The agent also proxies the connections that a replica on this node opens to its own forwarded
//! port. Those are therefore checked with any firewall.

use super::firewall;
use peer_api_types::{Check, Finding, ForwardingPath};
use peer_mesh::firewall::{Firewall, Port, Sender};
use peer_mesh::{MeshView, PortView, ReplicaState};
use std::net::{IpAddr, Ipv4Addr};

/// Maximum number of closed ports that are reported. A node's report has a limited size.
const MAX_REPORTED_PORTS: usize = 8;

/// Returns a finding for each port of the edge and each published port that the firewall certainly
/// blocks. The ports listen on `publish_on`.
pub async fn check(mesh: &MeshView, edge_ports: &[u16], publish_on: IpAddr) -> Vec<Finding> {
    let has_ports =
        !edge_ports.is_empty() || !mesh.ports.is_empty() || !mesh.host_mode_ports.is_empty();
    if publish_on.is_loopback() || !has_ports {
        return Vec::new();
    }

    // A port on all addresses is checked for IPv4, because many machines close IPv6 on purpose.
    let ip = if publish_on.is_unspecified() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        publish_on
    };
    let firewall = firewall::read(ip).await;

    limit(closed_ports(&firewall, mesh, edge_ports).into_iter())
}

fn closed_ports(firewall: &Firewall, mesh: &MeshView, edge_ports: &[u16]) -> Vec<Finding> {
    let mut findings = Vec::new();

    for number in edge_ports {
        findings.extend(firewall::check_edge_port(firewall, *number));
    }

    for view in &mesh.ports {
        findings.extend(check_ingress_port(firewall, view));

        // The evaluation of thousands of ports would exceed the time limit of the checks.
        if findings.len() > MAX_REPORTED_PORTS {
            break;
        }
    }

    if firewall.is_managed() {
        for &(protocol, number) in &mesh.host_mode_ports {
            let protocol = protocol.as_str();
            let port = Port { protocol, number };
            findings.extend(check_host_mode_port(firewall, port, mesh));
        }
    }

    findings
}

/// Checks a port of the routing mesh for clients, and then for the replicas on this node.
fn check_ingress_port(firewall: &Firewall, view: &PortView) -> Option<Finding> {
    let filters_clients = is_proxied(view) || (firewall.is_managed() && is_forwarded(view));
    if filters_clients && let Some(closed) = check_port(firewall, port_of(view), view.last_port) {
        return Some(closed);
    }

    if is_proxied_for_own_replica(view) {
        return check_port_for_replicas(firewall, view);
    }
    None
}

/// Returns the first findings for closed ports, and one more finding if some are omitted.
fn limit(mut closed: impl Iterator<Item = Finding>) -> Vec<Finding> {
    let mut findings: Vec<Finding> = closed.by_ref().take(MAX_REPORTED_PORTS).collect();

    if closed.next().is_some() {
        findings.push(Finding::warning(
            Check::Firewall,
            format!(
                "this machine's firewall drops incoming packets to more than {MAX_REPORTED_PORTS} \
                 published ports, so not all of them are listed"
            ),
            "open the listed ports, and run `peer doctor` again",
        ));
    }

    findings
}

/// Returns true if the agent itself passes the connections of a public port to replicas.
fn is_proxied(view: &PortView) -> bool {
    if ForwardingPath::from(view.path) != ForwardingPath::Userspace {
        return false;
    }

    // Without a socket, the agent receives no connections.
    if !has_socket(view) {
        return false;
    }

    // A firewall may admit only the clients of a private port, which the check cannot tell from a
    // closed port. Its advice would open the port to everyone.
    if view.access.is_private() {
        return false;
    }

    // The agent holds every port that has no ready replica. The kernel may take it over later.
    view.replicas
        .iter()
        .any(|replica| replica.state == ReplicaState::Routable)
}

/// Returns true if the kernel forwards a port or a range.
fn is_forwarded(view: &PortView) -> bool {
    ForwardingPath::from(view.path) == ForwardingPath::Kernel && view.blocked.is_none()
}

/// Returns true if the kernel forwards a port, except for the connections of a local replica.
fn is_proxied_for_own_replica(view: &PortView) -> bool {
    if ForwardingPath::from(view.path) != ForwardingPath::Kernel || !has_socket(view) {
        return false;
    }

    view.replicas
        .iter()
        .any(|replica| replica.local && replica.state == ReplicaState::Routable)
}

/// The agent has no socket for a range, or for a port that it could not bind.
fn has_socket(view: &PortView) -> bool {
    view.last_port.is_none() && view.blocked.is_none()
}

fn port_of(view: &PortView) -> Port {
    Port {
        protocol: view.protocol.as_str(),
        number: view.port,
    }
}

fn check_port_for_replicas(firewall: &Firewall, view: &PortView) -> Option<Finding> {
    let port = port_of(view);
    let fix = firewall.fix(port, Sender::Container)?;

    let problem = format!(
        "this machine's firewall keeps the replicas of the published port {port} from connecting \
         to that port on their own node; other clients are not affected"
    );
    Some(Finding::warning(Check::Firewall, problem, fix))
}

/// Checks a port, or the first port of a range that ends at `last`.
fn check_port(firewall: &Firewall, port: Port, last: Option<u16>) -> Option<Finding> {
    let mut fix = firewall.fix(port, Sender::Client)?;
    if let Some(last) = last {
        fix.push_str(&format!(", likewise for the range's ports up to {last}"));
    }

    Some(Finding::warning(
        Check::Firewall,
        format!("this machine's firewall drops incoming packets to the published port {port}"),
        format!("if other machines should reach it, {fix}; otherwise make it private"),
    ))
}

fn check_host_mode_port(firewall: &Firewall, port: Port, mesh: &MeshView) -> Option<Finding> {
    // `check_port` returns a finding if the firewall's rules deny the port. With the kernel data
    // plane, the port is then really closed. Otherwise the engine forwards it in spite of the
    // rules, and the finding below reports that.
    let closed = check_port(firewall, port, None)?;
    if ForwardingPath::from(mesh.plane) == ForwardingPath::Kernel {
        return Some(closed);
    }

    Some(Finding::warning(
        Check::Firewall,
        format!(
            "the host-mode port {port} is open although this machine's firewall does not allow it, \
             because only the kernel data plane can keep the engine from forwarding it"
        ),
        "publish it without mode=host, or give it an address with the option listen",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::node_id;
    use peer_mesh::{PortTotals, ReplicaView};
    use peer_model::ids::TaskId;
    use peer_model::spec::{PortOptions, Protocol};

    fn port(path: &'static str, state: ReplicaState) -> PortView {
        let replica = ReplicaView {
            task: TaskId::from_u128(1),
            node: node_id(1),
            target: 80,
            local: true,
            state,
            open: 0,
            total: 0,
            failures: 0,
        };

        PortView {
            protocol: Protocol::Tcp,
            port: 8080,
            last_port: None,
            options: PortOptions::default(),
            access: Default::default(),
            is_unmatched: false,
            path,
            blocked: None,
            totals: PortTotals::default(),
            replicas: vec![replica],
        }
    }

    #[test]
    fn port_is_checked_only_if_agent_proxies_it_to_ready_replica() {
        assert!(is_proxied(&port("userspace", ReplicaState::Routable)));
        assert!(!is_proxied(&port("userspace", ReplicaState::Draining)));
        assert!(!is_proxied(&port("kernel", ReplicaState::Routable)));
    }

    #[test]
    fn kernel_port_is_checked_only_for_local_replica() {
        let mut view = port("kernel", ReplicaState::Routable);
        assert!(is_proxied_for_own_replica(&view));

        view.replicas[0].local = false;
        assert!(!is_proxied_for_own_replica(&view));

        let proxied = port("userspace", ReplicaState::Routable);
        assert!(!is_proxied_for_own_replica(&proxied));
    }

    #[test]
    fn range_is_not_checked() {
        let range = PortView {
            last_port: Some(9000),
            ..port("userspace", ReplicaState::Routable)
        };
        assert!(!is_proxied(&range));
    }

    #[test]
    fn private_port_is_not_checked() {
        let label = peer_model::spec::PortLabel::parse("listen=127.0.0.1").unwrap();
        let private = PortView {
            access: label.access,
            ..port("userspace", ReplicaState::Routable)
        };
        assert!(!is_proxied(&private));
    }

    #[test]
    fn omitted_ports_get_one_further_finding() {
        let closed = Finding::warning(Check::Firewall, "closed", "open it");
        let limited = |count: usize| limit(vec![closed.clone(); count].into_iter());

        assert_eq!(limited(MAX_REPORTED_PORTS).len(), MAX_REPORTED_PORTS);

        let findings = limited(100);
        assert_eq!(findings.len(), MAX_REPORTED_PORTS + 1);
        assert!(findings[MAX_REPORTED_PORTS].problem.contains("not all"));
    }
}
