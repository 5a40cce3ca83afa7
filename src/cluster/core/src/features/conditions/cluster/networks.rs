//! The conditions of networks that lack a subnet or free addresses.

use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::networks::Subnet;
use peer_model::tasks::TaskReason;
use std::collections::BTreeSet;

/// Adds the networks for which the leader cannot allocate a subnet.
pub fn missing_subnets(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    for network in query.networks() {
        if let Some(error) = network.subnet_error {
            conditions.push(Condition::error(
                ConditionKind::SubnetMissing,
                Subject::network(network.object.name),
                format!("it has no subnet: {error}"),
                "create it again with another `--subnet`, or see the address pools with `peer \
                 network settings`",
            ));
        }
    }
}

/// Adds the full networks on which a task waits, and on which down nodes have addresses.
///
/// The leader does not take such an address back, because its container may still be running.
pub fn held_addresses(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let store = &query.cluster.store;
    let mut awaited = BTreeSet::new();
    for task in store.tasks().filter(|task| task.desired.is_live()) {
        if let TaskReason::NoAddress(network) = task.reason {
            awaited.insert(network);
        }
    }

    for subnet in store.subnets() {
        if !awaited.contains(&subnet.network) {
            continue;
        }

        let hostnames = down_nodes_on(query, subnet);
        let Some(first) = hostnames.first().cloned() else {
            continue;
        };
        conditions.push(Condition::error(
            ConditionKind::AddressesHeld,
            Subject::network(&subnet.name),
            format!(
                "it has no free address, and tasks on down nodes keep theirs: {}",
                list(hostnames)
            ),
            format!("restore the node, or free its addresses with `peer node rm {first}`"),
        ));
    }
}

/// Returns the hostnames of the down nodes whose tasks have an address in `subnet`.
fn down_nodes_on(query: &Query<'_>, subnet: &Subnet) -> Vec<String> {
    let cluster = query.cluster;
    let mut nodes = BTreeSet::new();
    for task in cluster.store.tasks() {
        let is_finished = task.is_finished(cluster.store.status_of(task));
        if !is_finished && task.addresses.contains_key(&subnet.network) {
            nodes.extend(task.node);
        }
    }

    nodes
        .into_iter()
        .filter(|node| cluster.is_member(*node) && !cluster.members.is_present(*node))
        .map(|node| query.hostname(node))
        .collect()
}
