//! Parser for the published ports.
//!
//! A fault that does not prevent storing the spec is not returned as an error. It is added to the
//! [`Findings`], and becomes a warning.

use crate::spec::error::Findings;
use crate::spec::json_cursor::JsonCursor;
use crate::spec::{EndpointMode, Protocol, PublishMode, PublishedPort, SpecError};
use std::collections::BTreeSet;

/// Parses `EndpointSpec.Ports`. The result has no port that cannot be opened. `on_host_network` is
/// true if the container uses the host network.
pub(super) fn parse_ports(
    field: &JsonCursor<'_>,
    endpoint_mode: EndpointMode,
    on_host_network: bool,
    findings: &mut Findings,
) -> Result<Vec<PublishedPort>, SpecError> {
    let mut taken = BTreeSet::new();
    let mut ports = Vec::new();

    for item in field.items() {
        let (protocol, mode) = parse_protocol_and_mode(&item, endpoint_mode)?;

        let published = item.field("PublishedPort");
        let number = published.count();
        if number != 0 {
            let is_new = taken.insert((protocol, number));
            if !is_new {
                let error =
                    published.error(format!("{number}/{} is published twice", protocol.as_str()));
                return Err(
                    error.invalid_in_swarm("EndpointSpec: duplicate published ports provided")
                );
            }
        }

        let Ok(published) = u16::try_from(number) else {
            findings.reject_tasks(published.error(port_out_of_range(number)));
            continue;
        };

        let target = item.field("TargetPort");
        let Ok(target @ 1..) = u16::try_from(target.count()) else {
            let reason = port_out_of_range(target.count());
            findings.warn(target.error(format!("the port is not published: {reason}")));
            continue;
        };

        let port = PublishedPort {
            name: item.field("Name").text().to_owned(),
            protocol,
            target,
            published,
            mode,
        };
        check_reachable(&item, &port, on_host_network, findings);
        ports.push(port);
    }

    Ok(ports)
}

/// Parses how one port is published. Fails if `endpoint_mode` does not allow that.
fn parse_protocol_and_mode(
    port: &JsonCursor<'_>,
    endpoint_mode: EndpointMode,
) -> Result<(Protocol, PublishMode), SpecError> {
    let protocol = match port.field("Protocol").text() {
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => Protocol::Tcp,
    };
    let mode = match port.field("PublishMode").text() {
        "host" => PublishMode::Host,
        _ => PublishMode::Ingress,
    };

    if endpoint_mode == EndpointMode::DnsRr && mode == PublishMode::Ingress {
        let error = port
            .field("PublishMode")
            .error("a port in ingress mode cannot be used with endpoint mode dnsrr");
        return Err(error.invalid_in_swarm(
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
        ));
    }

    Ok((protocol, mode))
}

fn port_out_of_range(number: u64) -> String {
    format!("{number} is out of range: expected 1 to 65535")
}

/// Reports a port that does not reach the container.
///
/// A container on the host network listens directly on the node's ports, so the mesh cannot route
/// to it and the engine binds nothing. A host-mode port declares which port it uses, so that the
/// scheduler does not place two such tasks on one node.
fn check_reachable(
    field: &JsonCursor<'_>,
    port: &PublishedPort,
    on_host_network: bool,
    findings: &mut Findings,
) {
    match port.mode {
        PublishMode::Ingress if on_host_network => {
            let reason = "a container on the host network cannot be reached through the mesh: \
                          publish the port with mode=host, or use another network";
            findings.reject_tasks(field.field("PublishMode").error(reason));
        }
        PublishMode::Ingress if port.protocol == Protocol::Sctp => {
            let reason = "has no effect: the routing mesh does not forward sctp; \
                          publish the port with mode=host";
            findings.warn(field.field("Protocol").error(reason));
        }
        PublishMode::Host if on_host_network && port.published != port.target => {
            let reason = format!(
                "has no effect: a container on the host network listens on its target port {}",
                port.target
            );
            findings.warn(field.field("PublishedPort").error(reason));
        }
        _ => {}
    }
}
