//! Conversion of a service's `ports`.
//!
//! An entry's address becomes the option `listen`. `docker stack deploy` does not support
//! addresses, so a warning suggests the label that works with both tools.
//!
//! A file for development often publishes its database without an address. In a cluster, that would
//! open it on every node, so a project gets such a port only on loopback.

mod databases;
mod entry;

pub use entry::{parse, split_for_merge};

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::ComposeError;
use crate::field::Field;
use crate::syntax::{Port, PortError};
use databases::is_database;
use peer_api_types::omit_empty;
use peer_model::limits::MAX_PORTS;
use peer_model::spec::{PortAccess, PortLabel};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// A longer range, such as one for media streams, contains a database's port only by chance.
const MAX_DATABASE_RANGE: usize = 16;

/// The ports of a service.
#[derive(Default)]
pub struct ServicePorts {
    /// The ports in the order of the file.
    pub all: Vec<Port>,
    /// The indices in `all` of the databases' ports that have no address and no restricting label.
    open_databases: Vec<usize>,
}

impl ServicePorts {
    fn contains(&self, port: &Port) -> bool {
        self.all.iter().any(|other| {
            other.published == port.published
                && other.to_config() == port.to_config()
                && other.options == port.options
                && other.access == port.access
        })
    }

    /// Opens the ports of databases only on loopback, unless the file decides who can reach them.
    pub fn keep_databases_private(&mut self, service: &str, report: &mut LoadReport) {
        for &index in &self.open_databases {
            let port = &mut self.all[index];
            port.access
                .listen
                .insert(IpAddr::from(Ipv4Addr::LOCALHOST).into());

            let published = omit_empty(port.published).map(|number| number.to_string());
            let entry = format!("{}:{}", published.unwrap_or_default(), port.target);
            report.notes.push(format!(
                "service {service}: port {} opens only on 127.0.0.1, as it belongs to a database \
                 or a queue; to open it to everyone, write 0.0.0.0:{entry}",
                entry.trim_start_matches(':')
            ));
        }
    }

    /// Returns the ports, ordered by published port as in Docker. Entries that differ only in their
    /// address become one port.
    pub fn into_joined(mut self) -> Vec<Port> {
        self.all.sort_by_key(|port| port.published);
        join_addresses(self.all)
    }
}

/// Returns the service's ports. `labels` are the service's own labels.
pub fn convert(
    service: &Field<'_>,
    labels: &BTreeMap<String, String>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<ServicePorts, ComposeError> {
    let mut converted = ServicePorts::default();
    for entry in service.optional_items("ports")? {
        let (mut ports, address) = parse(&entry)?;
        let count = converted.all.len() + ports.len();
        if count > MAX_PORTS {
            return Err(entry.error(PortError::TooMany(count)));
        }

        if let Some(address) = address.filter(|address| !address.is_unspecified()) {
            let label = PortLabel::parse(&format!("listen={address}"))
                .map_err(|reason| entry.error(PortError::from(reason)))?;
            for port in &mut ports {
                port.access = label.access.clone();
            }

            // Only a stack can also be deployed by a tool that drops the address.
            if context.dialect.has(Rule::WarnsAboutDockerStack)
                && let Some(port) = ports.iter().find(|port| !has_listen_label(port, labels))
            {
                report.warn(&entry.path, missing_label_warning(port, address));
            }
        }

        let may_be_database = address.is_none() && ports.len() <= MAX_DATABASE_RANGE;
        for port in ports {
            // A project may list a port twice, as for `0.0.0.0` and `[::]`.
            if context.dialect.has(Rule::HasOneSpecForBothSyntaxes) && converted.contains(&port) {
                continue;
            }

            if may_be_database && is_database(&port) && is_open(&port, labels) {
                converted.open_databases.push(converted.all.len());
            }
            converted.all.push(port);
        }
    }

    Ok(converted)
}

/// Returns true if neither the port's entry nor a label restricts it.
fn is_open(port: &Port, labels: &BTreeMap<String, String>) -> bool {
    let from_labels = PortAccess::from_labels(labels, port.published, port.target);
    !port.access.is_private() && !from_labels.is_private()
}

fn has_listen_label(port: &Port, labels: &BTreeMap<String, String>) -> bool {
    let access = PortAccess::from_labels(labels, port.published, port.target);
    !access.listen.is_empty()
}

fn missing_label_warning(port: &Port, address: IpAddr) -> String {
    format!(
        "the port opens only on {address}, but docker stack deploy does not support the address \
         and can open the port to everyone: to be safe with both tools, add \
         \"{}: listen={address}\" to deploy.labels",
        port.options_label()
    )
}

/// Joins the entries that publish the same port on different addresses, such as `127.0.0.1:80:80`
/// and `[::1]:80:80`. `ports` are ordered by published port.
fn join_addresses(ports: Vec<Port>) -> Vec<Port> {
    let mut joined: Vec<Port> = Vec::new();

    for port in ports {
        let same_port = joined
            .iter_mut()
            .rev()
            .take_while(|other| other.published == port.published)
            .find(|other| differs_only_in_addresses(other, &port));

        match same_port {
            Some(other) => other.access.listen.extend(port.access.listen),
            None => joined.push(port),
        }
    }

    joined
}

fn differs_only_in_addresses(a: &Port, b: &Port) -> bool {
    if a.access.listen.is_empty() || b.access.listen.is_empty() {
        return false;
    }

    a.to_config() == b.to_config() && a.options == b.options && a.access.allow == b.access.allow
}
