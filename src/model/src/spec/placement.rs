//! Parser for placement rules: constraints, spread preferences and platforms.
//!
//! The grammar is that of moby/swarmkit (`manager/constraint`). A constraint that can never match
//! in Swarm is rejected here.

use super::json_cursor::{JsonCursor, quoted};
use super::{Constraint, NodeAttribute, Placement, SpecError};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// Parses `TaskTemplate.Placement`.
pub(super) fn parse_placement(field: &JsonCursor<'_>) -> Result<Placement, SpecError> {
    let mut out = Placement { max_replicas: field.field("MaxReplicas")?.count(u64::MAX)?, ..Placement::default() };
    for item in field.field("Constraints")?.items()? {
        out.constraints.push(item.text()?.parse().map_err(|reason: String| item.error(reason))?);
    }
    for item in field.field("Preferences")?.items()? {
        let spread = item.field("Spread")?;
        let descriptor = spread.field("SpreadDescriptor")?;
        if descriptor.text()?.is_empty() {
            return Err(
                descriptor.error("missing: expected a node attribute to spread over, for example node.labels.zone")
            );
        }
        out.spread.push(descriptor.text()?.parse().map_err(|reason: String| descriptor.error(reason))?);
    }
    for item in field.field("Platforms")?.items()? {
        out.platforms.push((item.field("OS")?.text()?.to_owned(), item.field("Architecture")?.text()?.to_owned()));
    }
    Ok(out)
}

impl FromStr for Constraint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let operator = [("==", true), ("!=", false)]
            .into_iter()
            .filter_map(|(sign, equal)| Some((text.find(sign)?, equal)))
            .min_by_key(|(offset, _)| *offset);
        let Some((offset, equal)) = operator else {
            return Err(format!("constraint {} has no operator: expected == or !=", quoted(text)));
        };
        let attribute = text[..offset].trim().parse()?;
        let value = text[offset + 2..].trim();
        check_value(&attribute, value).map_err(|reason| format!("constraint {}: {reason}", quoted(text)))?;
        Ok(Constraint { attribute, equal, value: value.to_owned() })
    }
}

fn check_value(attribute: &NodeAttribute, value: &str) -> Result<(), String> {
    if value.is_empty() {
        return Err("nothing to compare with".to_owned());
    }
    if value.contains('=') || value.chars().any(char::is_control) {
        return Err(format!("{} is not a valid value: it must not contain = or control characters", quoted(value)));
    }
    match attribute {
        NodeAttribute::Ip if parse_network(value).is_none() => {
            Err(format!("{} is neither an IP address nor a network such as 10.0.0.0/8", quoted(value)))
        }
        NodeAttribute::Role if !["manager", "worker"].iter().any(|role| value.eq_ignore_ascii_case(role)) => {
            Err(format!("unknown role {}: expected manager or worker", quoted(value)))
        }
        _ => Ok(()),
    }
}

/// Parses "10.1.2.3" or "10.0.0.0/8" into an address and a prefix length.
fn parse_network(text: &str) -> Option<(IpAddr, u8)> {
    let (address, bits) = match text.split_once('/') {
        Some((address, bits)) => (address, Some(bits)),
        None => (text, None),
    };
    let address: IpAddr = address.parse().ok()?;
    let width = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Some(width), |b| b.parse().ok())?;
    (bits <= width).then_some((address, bits))
}

/// Returns true if `address` is in `network`, which is an IP address or a CIDR block. Returns false
/// if `network` is invalid.
pub fn is_in_network(address: IpAddr, network: &str) -> bool {
    let Some((base, bits)) = parse_network(network) else { return false };
    match (address.to_canonical(), base) {
        (IpAddr::V4(a), IpAddr::V4(b)) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0);
            a.to_bits() & mask == b.to_bits() & mask
        }
        (IpAddr::V6(a), IpAddr::V6(b)) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
            a.to_bits() & mask == b.to_bits() & mask
        }
        _ => false,
    }
}

const ATTRIBUTES: [(&str, NodeAttribute); 6] = [
    ("node.id", NodeAttribute::Id),
    ("node.hostname", NodeAttribute::Hostname),
    ("node.ip", NodeAttribute::Ip),
    ("node.role", NodeAttribute::Role),
    ("node.platform.os", NodeAttribute::Os),
    ("node.platform.arch", NodeAttribute::Arch),
];
const NODE_LABEL_PREFIX: &str = "node.labels.";
const ENGINE_LABEL_PREFIX: &str = "engine.labels.";

impl FromStr for NodeAttribute {
    type Err = String;

    /// Parses an attribute. Attribute names ignore case. Label keys are case-sensitive.
    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((_, attribute)) = ATTRIBUTES.iter().find(|(name, _)| text.eq_ignore_ascii_case(name)) {
            return Ok(attribute.clone());
        }
        let key_after = |prefix: &str| {
            let (head, key) = text.split_at_checked(prefix.len())?;
            (head.eq_ignore_ascii_case(prefix) && is_label_key(key)).then(|| key.to_owned())
        };
        if let Some(key) = key_after(NODE_LABEL_PREFIX) {
            return Ok(NodeAttribute::Label(key));
        }
        if let Some(key) = key_after(ENGINE_LABEL_PREFIX) {
            return Ok(NodeAttribute::EngineLabel(key));
        }
        let known: Vec<&str> = ATTRIBUTES.iter().map(|(name, _)| *name).collect();
        Err(format!(
            "unknown node attribute {}: expected {}, {NODE_LABEL_PREFIX}KEY or {ENGINE_LABEL_PREFIX}KEY",
            quoted(text),
            known.join(", ")
        ))
    }
}

fn is_label_key(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

impl fmt::Display for NodeAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeAttribute::Label(key) => write!(f, "{NODE_LABEL_PREFIX}{key}"),
            NodeAttribute::EngineLabel(key) => write!(f, "{ENGINE_LABEL_PREFIX}{key}"),
            builtin => {
                f.write_str(ATTRIBUTES.iter().find(|(_, attribute)| attribute == builtin).map_or("", |(name, _)| name))
            }
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.attribute, if self.equal { "==" } else { "!=" }, self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swarm_constraints_parse_and_round_trip() {
        for (text, expected) in [
            ("node.role==worker", "node.role==worker"),
            (" node.labels.zone  !=  east coast ", "node.labels.zone!=east coast"),
            ("Node.Labels.Zone==e", "node.labels.Zone==e"),
            ("engine.labels.com.example/x==1", "engine.labels.com.example/x==1"),
            ("node.ip==10.0.0.0/8", "node.ip==10.0.0.0/8"),
            ("node.ip!=fd00::1", "node.ip!=fd00::1"),
            ("NODE.PLATFORM.ARCH==x86_64", "node.platform.arch==x86_64"),
        ] {
            let constraint: Constraint = text.parse().unwrap();
            assert_eq!(constraint.to_string(), expected);
            assert_eq!(expected.parse::<Constraint>().unwrap(), constraint);
        }
    }

    #[test]
    fn invalid_constraints_are_rejected() {
        for (text, reason) in [
            ("", "has no operator"),
            ("node.role=worker", "has no operator"),
            ("node.labels.a>=3", "has no operator"),
            ("node.role==", "nothing to compare with"),
            ("==x", "unknown node attribute \"\""),
            ("node.labels.==x", "unknown node attribute"),
            ("node.labels.a b==x", "unknown node attribute"),
            ("node.color==red", "expected node.id, node.hostname, node.ip"),
            ("node.role==leader", "expected manager or worker"),
            ("node.ip==10.0.0.0/33", "neither an IP address nor a network"),
            ("node.labels.a==b==c", "is not a valid value"),
            ("é==x", "unknown node attribute"),
        ] {
            let error = text.parse::<Constraint>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
