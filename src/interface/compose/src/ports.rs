//! Conversion of a service's `ports`.
//!
//! An entry's address becomes the option `listen`. `docker stack deploy` does not support
//! addresses, so a warning suggests the label that works with both tools.
//!
//! A file for development often publishes its database without an address. In a cluster, that would
//! open it on every node, so a project gets such a port only on loopback.

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::syntax::{Port, PortError, Ports};
use peer_api_types::omit_empty;
use peer_model::limits::MAX_PORTS;
use peer_model::spec::{PortAccess, PortLabel};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

/// The usual ports of databases, caches and queues.
const DATABASE_PORTS: &[u16] = &[
    1433,  // SQL Server
    1521,  // Oracle
    1883,  // MQTT without TLS
    2181,  // ZooKeeper
    2379,  // etcd
    2380,  // etcd, between members
    3306,  // MySQL and MariaDB
    4222,  // NATS
    5432,  // PostgreSQL
    5671,  // AMQP with TLS
    5672,  // AMQP
    5984,  // CouchDB
    6333,  // Qdrant
    6334,  // Qdrant, gRPC
    6379,  // Redis and Valkey
    6432,  // PgBouncer
    6650,  // Pulsar
    7474,  // Neo4j
    7687,  // Neo4j, Bolt
    7700,  // Meilisearch
    8086,  // InfluxDB
    8108,  // Typesense
    8529,  // ArangoDB
    8983,  // Solr
    9042,  // Cassandra
    9092,  // Kafka
    9200,  // Elasticsearch and OpenSearch
    9300,  // Elasticsearch, between members
    11211, // Memcached
    11300, // Beanstalkd
    15672, // RabbitMQ, management
    19530, // Milvus
    26257, // CockroachDB
    26379, // Redis Sentinel
    27017, // MongoDB
    28015, // RethinkDB
    29092, // Kafka, second listener
    33060, // MySQL, X protocol
    61616, // ActiveMQ
];
/// A container serves the web on these ports, whatever the number on which they are published.
const WEB_PORTS: [u16; 3] = [80, 443, 8080];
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

    /// Returns the ports, ordered by published port as in Docker.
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

fn is_database(port: &Port) -> bool {
    if WEB_PORTS.contains(&port.target) {
        return false;
    }

    DATABASE_PORTS.contains(&port.target) || DATABASE_PORTS.contains(&port.published)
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

/// An entry of `ports`, rewritten for the parser of the `--publish` flag.
struct PublishFlag {
    /// The value of the equivalent flag.
    value: String,
    /// The address in the entry, which the flag's short form does not accept.
    address: Option<String>,
}

impl PublishFlag {
    /// Rewrites a mapping such as `{target: 80, published: 8080}`.
    fn from_long_syntax(entry: &Field<'_>) -> Result<Self, ComposeError> {
        let mut fields = Vec::new();
        for key in ["target", "published", "protocol", "mode"] {
            if let Some(value) = entry.non_empty(key)? {
                fields.push(format!("{key}={value}"));
            }
        }

        Ok(Self {
            value: fields.join(","),
            address: entry.non_empty("host_ip")?,
        })
    }

    /// Rewrites `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
    fn from_short_syntax(text: &str) -> Self {
        // Split from the right, because an IPv6 address contains colons.
        let mut parts = text.rsplitn(3, ':');
        let target = parts.next().unwrap_or_default().trim_end_matches('/');
        let published = parts.next().filter(|port| port.parse() != Ok(0_u16));
        let address = parts.next().filter(|address| !address.is_empty());

        let value = match published {
            Some(published) => format!("{published}:{target}"),
            None => target.to_owned(),
        };
        Self {
            value,
            address: address.map(str::to_owned),
        }
    }
}

/// Returns the ports of one entry, and the address that it names.
pub fn parse(entry: &Field<'_>) -> Result<(Vec<Port>, Option<IpAddr>), ComposeError> {
    // The parser of `--publish` accepts no range in `published=`. Such a range is parsed alone, as
    // a range of targets, and the rest of the entry is then copied for each of its numbers.
    let range = entry.non_empty("published")?;
    let Some(range) = range.filter(|published| published.contains('-')) else {
        return parse_as_flag(entry);
    };
    let Ports(numbers) = range
        .parse()
        .map_err(|reason: PortError| entry.error(reason))?;

    let mut without_range = entry.value.clone();
    without_range["published"] = Value::Null;
    let (templates, address) = parse_as_flag(&Field::new(&entry.path, &without_range))?;

    let mut ports = Vec::new();
    for template in &templates {
        ports.extend(numbers.iter().map(|number| Port {
            published: number.target,
            ..template.clone()
        }));
    }
    Ok((ports, address))
}

/// Like [`parse`], for an entry that the parser of `--publish` accepts after a rewrite.
fn parse_as_flag(entry: &Field<'_>) -> Result<(Vec<Port>, Option<IpAddr>), ComposeError> {
    let flag = if entry.value.is_object() {
        PublishFlag::from_long_syntax(entry)?
    } else {
        PublishFlag::from_short_syntax(&entry.text()?)
    };

    let address = match flag.address {
        Some(text) => Some(parse_address(text).map_err(|reason| entry.error(reason))?),
        None => None,
    };
    let Ports(mut ports) = flag
        .value
        .parse()
        .map_err(|reason: PortError| entry.error(reason))?;

    // Docker orders the targets of a range as text.
    ports.sort_by_cached_key(|port| port.target.to_string());
    Ok((ports, address))
}

fn parse_address(text: String) -> Result<IpAddr, KeyError> {
    let without_brackets = text.trim_start_matches('[').trim_end_matches(']');
    without_brackets
        .parse()
        .map_err(|_| KeyError::InvalidAddress(text))
}

/// Splits an entry into one entry for each port, with the identity by which files are merged.
/// Returns `None` if the entry is invalid.
pub fn split_for_merge(entry: &Field<'_>) -> Option<Vec<(String, Value)>> {
    let (ports, address) = parse(entry).ok()?;

    let mut entries = Vec::new();
    for port in &ports {
        let identity = format!("published port {}", port.published);
        entries.push((identity, entry_for_port(entry.value, port, address)));
    }
    Some(entries)
}

/// Returns an entry for one of the ports of `entry`. A mapping gets an explicit protocol, which
/// the merge compares.
fn entry_for_port(entry: &Value, port: &Port, address: Option<IpAddr>) -> Value {
    match entry {
        Value::Object(long_syntax) => {
            let mut long_syntax = long_syntax.clone();
            long_syntax
                .entry("protocol")
                .or_insert_with(|| json!(port.protocol));
            if let Some(published) = long_syntax.get_mut("published") {
                *published = json!(port.published);
            }
            Value::Object(long_syntax)
        }
        // The long form of `--publish` describes a single port.
        Value::String(text) if text.contains('=') => entry.clone(),
        _ => json!({
            "target": port.target,
            "published": port.published,
            "protocol": port.protocol,
            "host_ip": address,
        }),
    }
}
