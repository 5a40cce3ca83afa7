//! Parser for placement rules: constraints, spread preferences and platforms.
//!
//! The grammar is that of moby/swarmkit (`manager/constraint`). A constraint that can never match
//! produces a warning.

use super::error::Findings;
use super::json_cursor::{JsonCursor, quoted};
use super::{Constraint, NodeAttribute, Placement, SpecError, SwarmError};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// The reason why a constraint or a spread preference is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// This constraint has no operator.
    #[error("constraint {} has no operator: expected == or !=", quoted(.0))]
    MissingOperator(String),
    /// The text before the operator is not a name.
    #[error("constraint {}: {} is not a valid attribute name", quoted(.constraint), quoted(.key))]
    InvalidKey {
        /// The whole constraint.
        constraint: String,
        /// The text before the operator.
        key: String,
    },
    /// This constraint has no value.
    #[error("constraint {}: the value is missing", quoted(.0))]
    MissingValue(String),
    /// The value contains a character that is not allowed.
    #[error(
        "constraint {}: {} is not a valid value: it must not contain = or control characters",
        quoted(.constraint),
        quoted(.value)
    )]
    InvalidValue {
        /// The whole constraint.
        constraint: String,
        /// The value after the operator.
        value: String,
    },
    /// The value for `node.ip` is invalid.
    #[error(
        "constraint {}: {} is neither an IP address nor a network such as 10.0.0.0/8",
        quoted(.constraint),
        quoted(.value)
    )]
    InvalidNetwork {
        /// The whole constraint.
        constraint: String,
        /// The value after the operator.
        value: String,
    },
    /// The value for `node.role` is invalid.
    #[error(
        "constraint {}: unknown role {}: expected manager or worker",
        quoted(.constraint),
        quoted(.value)
    )]
    UnknownRole {
        /// The whole constraint.
        constraint: String,
        /// The value after the operator.
        value: String,
    },
    /// This attribute does not exist.
    #[error(
        "unknown node attribute {}: expected {}, {NODE_LABEL_PREFIX}KEY or \
         {ENGINE_LABEL_PREFIX}KEY",
        quoted(.0),
        ATTRIBUTES.map(|(name, _)| name).join(", ")
    )]
    UnknownAttribute(String),
}

impl PlacementError {
    /// Returns Swarm's text for a syntax error.
    fn swarm_text(&self) -> String {
        match self {
            Self::InvalidKey { key, .. } => format!("key '{key:.80}' is invalid"),
            Self::InvalidValue { value, .. } => format!("value '{value:.80}' is invalid"),
            Self::MissingValue(_) => "value '' is invalid".to_owned(),
            _ => "constraint expected one operator from ==, !=".to_owned(),
        }
    }
}

/// Parses `TaskTemplate.Placement`.
pub(super) fn parse_placement(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Placement, SpecError> {
    let mut placement = Placement {
        max_replicas: field.field("MaxReplicas").count(),
        ..Placement::default()
    };

    for item in field.field("Constraints").items() {
        let constraint = parse_constraint(&item, findings)?;
        placement.constraints.push(constraint);
    }

    for item in field.field("Preferences").items() {
        let descriptor = item.field("Spread").field("SpreadDescriptor");
        match descriptor.text().parse::<NodeAttribute>() {
            Ok(attribute) => placement.spread.push(attribute),
            Err(reason) => findings.warn(descriptor.error(format!("ignored: {reason}"))),
        }
    }

    for item in field.field("Platforms").items() {
        let os = item.field("OS").text().to_owned();
        let arch = item.field("Architecture").text().to_owned();
        placement.platforms.push((os, arch));
    }

    Ok(placement)
}

/// Parses one constraint. Only a syntax error fails. A constraint that can never match gets an
/// unknown attribute, which no node satisfies.
fn parse_constraint(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Constraint, SpecError> {
    let text = field.text();
    let mut constraint = text.parse::<Constraint>().map_err(|reason| {
        let error = field.error(&reason);
        error.in_swarm(SwarmError::Unknown, reason.swarm_text())
    })?;

    if let Err(reason) = check_satisfiable(text, &constraint) {
        findings.warn_unschedulable(field.error(reason));
        constraint.attribute = NodeAttribute::Unknown(constraint.attribute.to_string());
    }

    Ok(constraint)
}

impl FromStr for Constraint {
    type Err = PlacementError;

    /// Parses a constraint. Only its syntax is checked.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let constraint = text.to_owned();

        let first_operator = [("==", true), ("!=", false)]
            .into_iter()
            .filter_map(|(sign, equal)| Some((text.find(sign)?, equal)))
            .min_by_key(|(offset, _)| *offset);
        let Some((offset, equal)) = first_operator else {
            return Err(PlacementError::MissingOperator(constraint));
        };

        let key = text[..offset].trim();
        if !is_valid_key(key) {
            return Err(PlacementError::InvalidKey {
                constraint,
                key: key.to_owned(),
            });
        }

        let is_forbidden = |c: char| c == '=' || (c.is_control() && !c.is_ascii_whitespace());
        let value = text[offset + 2..].trim().to_owned();
        if value.is_empty() {
            return Err(PlacementError::MissingValue(constraint));
        }
        if value.contains(is_forbidden) {
            return Err(PlacementError::InvalidValue { constraint, value });
        }

        let attribute = key
            .parse()
            .unwrap_or_else(|_| NodeAttribute::Unknown(key.to_owned()));
        Ok(Constraint {
            attribute,
            equal,
            value,
        })
    }
}

/// Fails if no node can ever satisfy the constraint, which was parsed from `text`.
fn check_satisfiable(text: &str, parsed: &Constraint) -> Result<(), PlacementError> {
    let constraint = text.to_owned();
    let value = parsed.value.clone();
    let is_role = ["manager", "worker"]
        .iter()
        .any(|role| value.eq_ignore_ascii_case(role));

    match &parsed.attribute {
        NodeAttribute::Unknown(name) => Err(PlacementError::UnknownAttribute(name.clone())),
        NodeAttribute::Ip if parse_network(&value).is_none() => {
            Err(PlacementError::InvalidNetwork { constraint, value })
        }
        // Only `==` can never match. `!=` with an unknown role matches every node.
        NodeAttribute::Role if parsed.equal && !is_role => {
            Err(PlacementError::UnknownRole { constraint, value })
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
    let bits = match bits {
        Some(bits) => bits.parse().ok()?,
        None => width,
    };

    (bits <= width).then_some((address, bits))
}

/// Returns true if `address` is in `network`, which is an IP address or a CIDR block. Returns false
/// if `network` is invalid.
pub fn is_in_network(address: IpAddr, network: &str) -> bool {
    let Some((base, bits)) = parse_network(network) else {
        return false;
    };

    match (address.to_canonical(), base) {
        (IpAddr::V4(address), IpAddr::V4(base)) => {
            // A prefix length of 0 overflows the shift. Its mask is 0, which matches any address.
            let mask = u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0);
            (address.to_bits() & mask) == (base.to_bits() & mask)
        }
        (IpAddr::V6(address), IpAddr::V6(base)) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0);
            (address.to_bits() & mask) == (base.to_bits() & mask)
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
    type Err = PlacementError;

    /// Parses an attribute. Attribute names ignore case. Label keys are case-sensitive.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        for (name, attribute) in ATTRIBUTES {
            if text.eq_ignore_ascii_case(name) {
                return Ok(attribute);
            }
        }

        if let Some(key) = label_key(text, NODE_LABEL_PREFIX) {
            return Ok(NodeAttribute::Label(key));
        }
        if let Some(key) = label_key(text, ENGINE_LABEL_PREFIX) {
            return Ok(NodeAttribute::EngineLabel(key));
        }

        Err(PlacementError::UnknownAttribute(text.to_owned()))
    }
}

/// Returns the non-empty text after `prefix`, which matches in any case.
fn label_key(text: &str, prefix: &str) -> Option<String> {
    let (head, key) = text.split_at_checked(prefix.len())?;
    if !head.eq_ignore_ascii_case(prefix) || key.is_empty() {
        return None;
    }
    Some(key.to_owned())
}

fn is_valid_key(key: &str) -> bool {
    key.len() > 1
        && key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
}

impl fmt::Display for NodeAttribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeAttribute::Label(key) => write!(f, "{NODE_LABEL_PREFIX}{key}"),
            NodeAttribute::EngineLabel(key) => write!(f, "{ENGINE_LABEL_PREFIX}{key}"),
            NodeAttribute::Unknown(name) => f.write_str(name),
            builtin => f.write_str(
                ATTRIBUTES
                    .iter()
                    .find(|(_, attribute)| attribute == builtin)
                    .map_or("", |(name, _)| name),
            ),
        }
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.equal { "==" } else { "!=" };
        write!(f, "{}{operator}{}", self.attribute, self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swarm_constraints_parse_and_round_trip() {
        for (text, expected) in [
            ("node.role==worker", "node.role==worker"),
            (
                " node.labels.zone  !=  east coast ",
                "node.labels.zone!=east coast",
            ),
            ("Node.Labels.Zone==e", "node.labels.Zone==e"),
            (
                "engine.labels.com.example/x==1",
                "engine.labels.com.example/x==1",
            ),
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
            ("node.role==", "the value is missing"),
            ("==x", "not a valid attribute name"),
            ("node.labels.a b==x", "not a valid attribute name"),
            ("node.labels.a==b==c", "is not a valid value"),
            ("é==x", "not a valid attribute name"),
        ] {
            let error = text.parse::<Constraint>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
