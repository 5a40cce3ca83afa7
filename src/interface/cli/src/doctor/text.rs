//! The report of `peer doctor` as text.

use super::Report;
use crate::units::with_count;
use peer_api_types::{Finding, Severity};

/// Maximum number of findings in the output for people.
const MAX_FINDINGS: usize = 50;
/// Maximum number of node names in the heading of a finding.
const MAX_NODES: usize = 8;

pub(super) fn format_report(report: &Report) -> String {
    let Report { diagnosis, notes } = report;
    let findings = &diagnosis.findings;

    let mut text: String = findings
        .iter()
        .chain(notes)
        .take(MAX_FINDINGS)
        .map(format_finding)
        .collect();
    if findings.len() + notes.len() > MAX_FINDINGS {
        text.push_str("To see more findings, add --format json.\n");
    }

    let scope = if diagnosis.machine_only {
        "only this machine".to_owned()
    } else {
        with_count(diagnosis.checked_nodes, "node")
    };
    let errors = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Error)
        .count();
    let result = match findings.len() {
        0 => "no problems found".to_owned(),
        total => format!(
            "{}, {}",
            with_count(errors, "error"),
            with_count(total - errors, "warning")
        ),
    };

    format!("{text}Checked {scope}: {result}.\n")
}

fn format_finding(finding: &Finding) -> String {
    let Finding {
        severity,
        check,
        problem,
        fix,
        nodes,
    } = finding;
    let place = if nodes.is_empty() {
        String::new()
    } else if nodes.len() > MAX_NODES {
        let (first, rest) = nodes.split_at(MAX_NODES);
        format!(" on {} and {} more", first.join(", "), rest.len())
    } else {
        format!(" on {}", nodes.join(", "))
    };

    // The texts can come from other nodes, so they must not control the terminal.
    let heading = format!("{severity} [{check}]{place}: {problem}").replace(char::is_control, " ");
    let fix = format!("  fix: {fix}").replace(char::is_control, " ");
    format!("{heading}\n{fix}\n\n")
}
