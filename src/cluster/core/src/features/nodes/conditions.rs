//! Conditions of nodes, including the problems that they report about themselves.
//!
//! A private port is *unmatched* on a node if its option `listen` matches no address of that node.

use crate::features::nodes::own_problems;
use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use crate::machinery::query::view::NodeView;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::nodes::reboot::RebootLabel;
use peer_model::nodes::{Availability, EngineState, Liveness, NodeDescription, REBOOT_LABEL};
use peer_model::problem::{MAX_PROBLEMS, MAX_PROBLEMS_PER_KIND, NodeProblem};
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// Adds the conditions of all nodes.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let port_owners = LazyCell::new(|| port_owners(query.cluster));

    let nodes = query.nodes();
    let unmatched = unmatched_everywhere(&nodes);
    duplicate_hostnames(&nodes, conditions);

    for node in nodes {
        let hostname = query.hostname(node.id);
        conditions.extend(absence(&node, &hostname));
        conditions.extend(unfinished_reboot(&node, &hostname));

        // The reports of a node that is down are outdated.
        if node.liveness == Liveness::Down {
            continue;
        }
        let Some(description) = &node.description else {
            continue;
        };

        conditions.extend(engine(description));
        conditions.extend(disk_pressure(&node, &hostname));
        for (port, reason) in description.blocked_ports.iter().take(MAX_PROBLEMS_PER_KIND) {
            let service = port_owners.get(port).copied();
            conditions.push(blocked_port(*port, reason, &hostname, service));
        }

        for problem in description.problems.iter().take(MAX_PROBLEMS) {
            if is_reported_from_record(problem, &node) {
                conditions.push(problem.to_condition(&hostname));
            }
        }
    }

    for problem in unmatched {
        conditions.push(problem.to_condition("every live node"));
    }

    let hostname = query.hostname(query.cluster.me());
    // This node also reports the problems that its description does not have, or not yet.
    let mut own = query.observed_problems();
    own.extend(own_problems::failing_disk(query));
    own.extend(own_problems::unconfirmed_volumes(query));
    for problem in own {
        conditions.push(problem.to_condition(&hostname));
    }
}

fn unfinished_reboot(node: &NodeView, hostname: &str) -> Option<Condition> {
    let label = RebootLabel::parse(node.spec.labels.get(REBOOT_LABEL)?)?;
    if label.availability.is_none() || node.spec.availability != Availability::Drain {
        return None;
    }

    Some(Condition::warning(
        ConditionKind::RebootUnfinished,
        Subject::node(hostname),
        "`peer cluster reboot` has drained it, and has not finished with it",
        format!(
            "if that command has stopped, run it again, or run `peer node update --availability \
             active {hostname}`"
        ),
    ))
}

/// Adds a warning for each hostname that several live nodes have. Other nodes do not count, because
/// a machine that joins again leaves one behind, which has its own condition.
fn duplicate_hostnames(nodes: &[NodeView], conditions: &mut Vec<Condition>) {
    let mut by_hostname: BTreeMap<String, Vec<&NodeDescription>> = BTreeMap::new();
    for node in nodes {
        // A node is live if it is `Alive` or `Suspect`.
        if node.liveness <= Liveness::Suspect
            && let Some(description) = &node.description
        {
            // Constraints ignore the case.
            let hostname = description.hostname.to_ascii_lowercase();
            by_hostname.entry(hostname).or_default().push(description);
        }
    }

    for namesakes in by_hostname.values() {
        let [first, _, ..] = namesakes[..] else {
            continue;
        };

        let addresses = list(namesakes.iter().map(|node| node.addr.to_string()));
        conditions.push(Condition::warning(
            ConditionKind::DuplicateHostname,
            Subject::node(&first.hostname),
            format!(
                "the nodes at {addresses} share this hostname, so a constraint on it selects all \
                 of them, and commands need a node's id"
            ),
            "give each machine its own name with `hostnamectl set-hostname` or the agent's \
             `--hostname`, and restart its agent",
        ));
    }
}

/// Returns true if a problem in the description of `node` becomes a condition of that node.
fn is_reported_from_record(problem: &NodeProblem, node: &NodeView) -> bool {
    // An unmatched port is reported only if all nodes share it: see `unmatched_everywhere`.
    if problem.kind == ConditionKind::ListenUnmatched {
        return false;
    }

    // This node's own observations are newer than its record.
    let is_observed_here = node.is_self && own_problems::OBSERVED_KINDS.contains(&problem.kind);
    !is_observed_here
}

/// Returns the reports of unmatched ports that all nodes share, except those that are down. It is
/// normal that a private port is open on only some nodes.
fn unmatched_everywhere(nodes: &[NodeView]) -> Vec<NodeProblem> {
    let mut descriptions = nodes
        .iter()
        .filter(|node| node.liveness != Liveness::Down)
        .filter_map(|node| node.description.as_ref());
    let Some(first) = descriptions.next() else {
        return Vec::new();
    };

    let mut unmatched = unmatched_ports(first);
    for description in descriptions {
        unmatched.retain(|problem| description.problems.contains(problem));
    }
    unmatched
}

/// Returns a node's reports of private ports that match none of its addresses.
fn unmatched_ports(description: &NodeDescription) -> Vec<NodeProblem> {
    let problems = description.problems.iter();
    problems
        .filter(|problem| problem.kind == ConditionKind::ListenUnmatched)
        .take(MAX_PROBLEMS_PER_KIND)
        .cloned()
        .collect()
}

/// Reports a node that does not respond or shuts down, or whose agent was stopped.
fn absence(node: &NodeView, hostname: &str) -> Option<Condition> {
    let subject = Subject::node(hostname);

    // The node's description is from before this agent's start, so it may be outdated.
    if node.awaits_contact {
        return Some(Condition::error(
            ConditionKind::NodeDown,
            subject,
            "there has been no contact with it since the local agent started",
            "wait a few seconds, and then check the network, and run `peer doctor` on both nodes",
        ));
    }

    let description = node.description.as_ref();
    if description.is_some_and(|description| description.is_shutting_down) {
        return Some(Condition::error(
            ConditionKind::NodeDown,
            subject,
            "it last reported that its machine was shutting down or rebooting",
            format!(
                "wait for the machine or start it, and then run `peer doctor` there; if it will not \
                 return, run `peer node rm {hostname}`"
            ),
        ));
    }

    match node.liveness {
        Liveness::Alive | Liveness::Suspect => None,
        Liveness::Away => Some(Condition::error(
            ConditionKind::NodeDown,
            subject,
            "the agent was stopped",
            "run `systemctl start peer` on the node",
        )),
        Liveness::Down => {
            let port = match &node.description {
                Some(description) => format!("UDP port {}", description.addr.port()),
                None => "its UDP port".to_owned(),
            };
            Some(Condition::error(
                ConditionKind::NodeDown,
                subject,
                "the node is down, locked or cut off",
                format!(
                    "start it, allow {port} between the nodes, and run `peer doctor` there; if it \
                     will not return, run `peer node rm {hostname}`, which needs a quorum"
                ),
            ))
        }
    }
}

fn engine(description: &NodeDescription) -> Option<Condition> {
    let EngineState::Unreachable(reason) = &description.engine else {
        return None;
    };

    Some(Condition::error(
        ConditionKind::EngineUnreachable,
        Subject::node(&description.hostname),
        format!("cannot connect to the Docker Engine: {reason}"),
        "run `systemctl restart docker` on the node, and read its log with `journalctl -u docker`",
    ))
}

fn disk_pressure(node: &NodeView, hostname: &str) -> Option<Condition> {
    let space = node.disk_pressure?;
    Some(Condition::error(
        ConditionKind::DiskPressure,
        Subject::node(hostname),
        format!("the node is {}", space.describe_pressure()),
        "`peer doctor` names its largest volumes; on the node, `docker system df` and `df -i` show \
         the rest, and `docker builder prune -a` frees the build cache",
    ))
}

/// Reports a port that a node cannot open, as a condition of the `service` that publishes it.
fn blocked_port(port: u16, reason: &str, hostname: &str, service: Option<&str>) -> Condition {
    let subject = match service {
        Some(name) => Subject::service(name),
        None => Subject::node(hostname),
    };

    Condition::error(
        ConditionKind::PortBlocked,
        subject,
        format!("published port {port} cannot be opened on {hostname}: {reason}"),
        format!(
            "if another program uses it, find that with `ss -tuapn 'sport = :{port}'` on the node, \
             or publish another port"
        ),
    )
}

/// Returns the name of a service that publishes each port.
fn port_owners(cluster: &ClusterState) -> BTreeMap<u16, &str> {
    let store = &cluster.store;
    let mut owners = BTreeMap::new();
    for service in store.services() {
        for port in service.ports.iter() {
            owners.insert(port.published, service.name.as_str());
        }
    }
    owners
}
