//! Tests of the findings that are derived from several nodes.

use super::cluster::{self, Reports};
use super::{NodeReport, group};
use crate::Snapshot;
use crate::views::{self, node_id};
use peer_api_types::{
    Check, CheckedPath, Condition, ConditionKind, Finding, NetworkCheck, PathState, Severity,
    Subject,
};
use peer_model::nodes::Liveness;

/// A healthy cluster, to which a test adds faults.
struct Scenario {
    snapshot: Snapshot,
    reports: Reports,
    network: NetworkCheck,
}

impl Scenario {
    fn new(nodes: u8) -> Self {
        let mut snapshot = views::snapshot();
        snapshot.nodes = (1..=nodes)
            .map(|n| views::node(n, &format!("node{n}")))
            .collect();
        snapshot.cluster.voters = (1..=3).map(node_id).collect();
        let reports = (1..=nodes)
            .map(|n| (node_id(n), Some(NodeReport::default())))
            .collect();
        Self {
            snapshot,
            reports,
            network: NetworkCheck::default(),
        }
    }

    fn report(&mut self, node: u8) -> &mut NodeReport {
        self.reports
            .get_mut(&node_id(node))
            .unwrap()
            .as_mut()
            .unwrap()
    }

    fn path(&mut self, nodes: [u8; 2], state: PathState, mtu: Option<u16>) {
        self.network.paths.push(CheckedPath {
            node_ids: nodes.map(|n| node_id(n).to_string()),
            state,
            mtu,
        });
    }

    fn findings(&self) -> Vec<Finding> {
        let mut findings = cluster::node_findings(&self.snapshot, &self.reports);
        findings.extend(self.snapshot.conditions.iter().cloned().map(Finding::from));
        findings.extend(cluster::cluster_findings(
            &self.snapshot,
            &self.reports,
            &self.network,
        ));
        group(findings)
    }

    fn summary(&self) -> Vec<String> {
        self.findings()
            .iter()
            .map(|f| format!("{} {} {}", f.severity, f.check, f.nodes.join(",")))
            .collect()
    }
}

#[test]
fn equal_findings_of_several_nodes_are_grouped() {
    let mut scenario = Scenario::new(3);
    assert_eq!(scenario.findings(), []);
    scenario
        .report(2)
        .findings
        .push(Finding::warning(Check::Engine, "a", "b"));
    for node in [3, 1] {
        scenario
            .report(node)
            .findings
            .push(Finding::error(Check::Disk, "a", "b"));
    }
    assert_eq!(
        scenario.summary(),
        ["error disk node1,node3", "warning engine node2"]
    );
}

#[test]
fn wrong_local_clock_is_attributed_to_local_node() {
    let mut scenario = Scenario::new(3);
    scenario.report(2).clock_offset_ms = -3_600_000;
    scenario.report(3).clock_offset_ms = -3_601_000;
    assert_eq!(scenario.summary(), ["warning clock node1"]);
    assert!(
        scenario.findings()[0]
            .problem
            .starts_with("the clock is 60 minutes ahead of")
    );
    scenario.report(3).clock_offset_ms = i64::MAX;
    assert_eq!(
        scenario.summary(),
        ["error clock node3", "warning clock node2"]
    );
}

#[test]
fn blocked_paths_are_attributed_to_their_common_node() {
    let mut scenario = Scenario::new(4);
    scenario.path([1, 2], PathState::Blocked, None);
    scenario.path([2, 3], PathState::Blocked, None);
    assert_eq!(scenario.summary(), ["error ports node2"]);
    assert_eq!(
        scenario.findings()[0].problem,
        "the path to node1, node3 is blocked"
    );
}

#[test]
fn small_mtu_everywhere_gives_few_findings_that_name_every_node() {
    let mut scenario = Scenario::new(20);
    for (a, b) in (1..=20).flat_map(|a| (1..a).map(move |b| (a, b))) {
        scenario.path([a, b], PathState::ReducedMtu, Some(1_390));
    }
    let findings = scenario.findings();
    assert!(
        findings.len() <= 4
            && findings
                .iter()
                .all(|finding| finding.severity == Severity::Warning)
    );
    assert_eq!(
        findings
            .iter()
            .map(|finding| finding.nodes.len())
            .sum::<usize>(),
        20
    );
}

#[test]
fn down_node_is_reported_only_by_its_condition() {
    let mut scenario = Scenario::new(3);
    scenario.snapshot.nodes[2].liveness = Liveness::Down;
    scenario.reports.insert(node_id(3), None);
    scenario.path([1, 3], PathState::Blocked, None);

    let subject = Subject::node("node3");
    scenario.snapshot.conditions =
        vec![Condition::error(ConditionKind::NodeDown, subject, "a", "b")];
    assert_eq!(scenario.summary(), ["error node-down node3"]);
}

#[test]
fn node_without_report_is_reported_as_unchecked() {
    let mut scenario = Scenario::new(3);
    scenario.reports.remove(&node_id(2));
    assert_eq!(scenario.summary(), ["warning agent node2"]);
}
