//! The platforms of images and of nodes, as `OS/ARCH`.

use crate::error::CliError;
use peer_api_types::{Availability, Node};
use peer_model::images::normalize_arch;
use peer_model::spec::{Constraint, NodeAttribute, is_in_network};
use std::collections::BTreeSet;

/// The value of `--platform` is malformed.
#[derive(Debug, thiserror::Error)]
#[error("expected one platform as OS/ARCH, such as linux/amd64")]
pub struct InvalidPlatform;

/// Parses `OS/ARCH[/VARIANT]`, and spells the architecture as images do.
pub fn parse_platform(text: &str) -> Result<String, InvalidPlatform> {
    let mut parts: Vec<&str> = text.split('/').collect();
    if !(2..=3).contains(&parts.len()) || parts.contains(&"") || text.contains(',') {
        return Err(InvalidPlatform);
    }

    parts[1] = normalize_arch(parts[1]);
    Ok(parts.join("/"))
}

/// Returns the platforms of the nodes that can get tasks.
pub fn node_platforms(nodes: &[Node]) -> Vec<String> {
    Vec::from_iter(platforms_of(&[], nodes))
}

/// Fails if no node has the `platform` that the user has selected. A variant is not compared.
pub fn check_platform_exists(platform: &str, nodes: &[Node]) -> Result<(), CliError> {
    let available = node_platforms(nodes);
    if available
        .iter()
        .any(|other| platform.split('/').take(2).eq(other.split('/')))
    {
        return Ok(());
    }

    Err(CliError::new(format!(
        "--platform {platform}: no available node has this platform"
    ))
    .hint(format!(
        "omit the flag, or select one of: {}",
        available.join(", ")
    )))
}

/// Returns the platforms of the nodes that meet `constraints`. A node that is down counts too, so
/// that an outage does not change the platform.
pub fn platforms_of(constraints: &[Constraint], nodes: &[Node]) -> BTreeSet<String> {
    nodes
        .iter()
        .filter(|node| node.spec.availability != Availability::Drain)
        .filter(|node| !os(node).is_empty() && !arch(node).is_empty())
        .filter(|node| constraints.iter().all(|rule| satisfies(node, rule)))
        .map(|node| format!("{}/{}", os(node), arch(node)))
        .collect()
}

fn os(node: &Node) -> &str {
    node.description.platform.os.as_deref().unwrap_or_default()
}

fn arch(node: &Node) -> &str {
    let name = node.description.platform.architecture.as_deref();
    normalize_arch(name.unwrap_or_default())
}

/// Evaluates a constraint on a node as the API describes it.
fn satisfies(node: &Node, constraint: &Constraint) -> bool {
    let expected = constraint.value.as_str();
    let equals = |actual: &str| actual.eq_ignore_ascii_case(expected);

    let is_equal = match &constraint.attribute {
        // In a cluster without workers, the scheduler ignores the role.
        NodeAttribute::Role => return true,
        NodeAttribute::Unknown(_) => return false,
        NodeAttribute::Id => equals(&node.id),
        NodeAttribute::Hostname => equals(node.hostname()),
        NodeAttribute::Ip => {
            let address = node.status.addr.parse();
            address.is_ok_and(|address| is_in_network(address, expected))
        }
        NodeAttribute::Os => equals(os(node)),
        NodeAttribute::Arch => arch(node).eq_ignore_ascii_case(normalize_arch(expected)),
        NodeAttribute::Label(key) => node.spec.labels.get(key).is_some_and(|label| equals(label)),
        NodeAttribute::EngineLabel(key) => {
            let labels = node.description.engine.labels.as_ref();
            let label = labels.and_then(|labels| labels.get(key));
            label.is_some_and(|label| equals(label))
        }
    };

    is_equal == constraint.equal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_in_mixed_cluster_selects_platform() {
        let nodes = ["x86_64", "aarch64"].map(|arch| {
            let mut node = Node::default();
            node.spec.availability = Availability::Active;
            node.description.platform.os = Some("linux".to_owned());
            node.description.platform.architecture = Some(arch.to_owned());
            node
        });
        let constraint: Constraint = "node.platform.arch!=amd64".parse().unwrap();

        assert_eq!(platforms_of(&[], &nodes).len(), 2);
        assert!(check_platform_exists("linux/arm64/v8", &nodes).is_ok());
        assert!(check_platform_exists("linux/arm/v7", &nodes).is_err());
        assert_eq!(
            Vec::from_iter(platforms_of(&[constraint], &nodes)),
            ["linux/arm64"]
        );
    }
}
