//! Parser for one entry of a service's `ports`. It rewrites the entry as a `--publish` flag.

use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::syntax::{Port, PortError, Ports};
use serde_json::{Value, json};
use std::net::IpAddr;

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
            // `numbers` was parsed as a range of targets, so `target` has the published number.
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
        // A published port of 0 is the same as none: the cluster assigns one.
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
