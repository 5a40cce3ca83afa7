//! Conversion of a service's `ports`.
//!
//! A cluster cannot publish a port on one address. Like Swarm, peer publishes such a port on all
//! addresses, and a warning explains the consequence.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::syntax::{Port, Ports};
use peer_api_types::PublishMode;
use serde_json::{Value, json};
use std::net::IpAddr;

/// Returns the service's ports, ordered by published port as in Docker.
pub fn convert(service: &Field<'_>, report: &mut LoadReport) -> Result<Vec<Port>, ComposeError> {
    let mut all = Vec::new();
    for entry in service.optional_items("ports")? {
        if entry.value.is_object() {
            let known = ["target", "published", "protocol", "mode", "host_ip"];
            entry.check_keys(&known, &["name", "app_protocol"], report)?;
        }
        let (ports, address) = parse(&entry)?;
        if let Some((address, port)) = address
            .filter(|address| !address.is_unspecified())
            .zip(ports.first())
        {
            let nodes = if port.mode == PublishMode::Host {
                "each node that runs a task"
            } else {
                "every node"
            };
            report.warn(
                &entry.path,
                format!(
                    "the port is open on all addresses of {nodes}, not only on {address}: anyone who can reach such a node \
                     can connect to it; block it with a firewall, or remove it and connect over a network of the stack"
                ),
            );
        }
        all.extend(ports);
    }
    all.sort_by_key(|port| port.published);
    Ok(all)
}

/// Returns the ports of one entry, and the address that it names.
fn parse(entry: &Field<'_>) -> Result<(Vec<Port>, Option<IpAddr>), ComposeError> {
    let (text, address) = if entry.value.is_object() {
        let mut parts = Vec::new();
        for key in ["target", "published", "protocol", "mode"] {
            parts.extend(entry.non_empty(key)?.map(|value| format!("{key}={value}")));
        }
        (parts.join(","), entry.non_empty("host_ip")?)
    } else {
        let text = entry.text()?;
        let mut parts = text.rsplitn(3, ':');
        let target = parts.next().unwrap_or_default().trim_end_matches('/');
        let published = parts.next().filter(|port| port.parse() != Ok(0_u16));
        let ports = published.map_or_else(
            || target.to_owned(),
            |published| format!("{published}:{target}"),
        );
        (
            ports,
            parts
                .next()
                .filter(|address| !address.is_empty())
                .map(str::to_owned),
        )
    };
    let parse_address = |text: String| {
        text.trim_start_matches('[')
            .trim_end_matches(']')
            .parse()
            .map_err(|_| entry.error(KeyError::InvalidAddress(text)))
    };
    let address = address.map(parse_address).transpose()?;
    let Ports(mut ports) = text
        .parse()
        .map_err(|reason: crate::syntax::PortError| entry.error(reason))?;
    // Docker orders the targets of a range as text.
    ports.sort_by_cached_key(|port| port.target.to_string());
    Ok((ports, address))
}

/// Splits an entry into one entry for each port, with the identity by which files are merged.
/// Returns `None` if the entry is invalid.
pub fn split_for_merge(entry: &Field<'_>) -> Option<Vec<(String, Value)>> {
    let (ports, address) = parse(entry).ok()?;
    let split = |port: &Port| {
        let mut value = entry.value.clone();
        if let Value::Object(long) = &mut value {
            long.entry("protocol")
                .or_insert_with(|| json!(port.protocol));
        } else if !entry.value.as_str().is_some_and(|text| text.contains('=')) {
            value = json!({
                "target": port.target, "published": port.published, "protocol": port.protocol, "host_ip": address,
            });
        }
        (format!("published port {}", port.published), value)
    };
    Some(ports.iter().map(split).collect())
}
