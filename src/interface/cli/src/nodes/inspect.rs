//! `peer node inspect`: prints the agent's JSON unchanged, or in Docker's `--pretty` layout.

use super::{no_such_node, node_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, print_objects};
use crate::units::{capitalize, format_timestamp};
use clap::Args;
use jiff::Timestamp;
use peer_api_types::{ManagerStatus, Node, NodeAdmission, NodeDescription, StringMap, TlsInfo};
use peer_model::units::format_size;
use std::collections::BTreeMap;

const EXAMPLES: &str = "\
Examples:
  peer node inspect self
  peer node inspect --pretty node4
  peer node inspect --format '{{.Status.Addr}}' node4";

/// Display detailed information on one or more nodes
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// Hostname or ID of a node, or `self` (default: this node)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Print the information in a human-friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Output format: json, or a Go template (e.g. '{{.Status.Addr}}')
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer node inspect`. Missing nodes are reported after the others are printed.
pub async fn inspect(
    args: &Inspect,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let local_node = ["self".to_owned()];
    let requested = if args.nodes.is_empty() {
        &local_node[..]
    } else {
        &args.nodes
    };

    let mut bodies = Vec::new();
    let mut errors = Vec::new();
    for node in requested {
        match client.get_text(&node_path(node)).await {
            Ok(text) => bodies.push(text),
            Err(error) if error.is_not_found() => errors.push(no_such_node(node)),
            Err(error) => return Err(error.into()),
        }
    }

    let format = if args.pretty {
        InspectFormat::Pretty(format_pretty)
    } else {
        InspectFormat::from_flag(args.format.as_deref())
    };
    print_objects(&bodies, format, console)?;
    combine_errors(errors)
}

fn format_pretty(node: &Node, _now: Timestamp) -> String {
    let mut lines = Vec::new();
    lines.push(format!("ID:\t\t\t{}", node.id));
    push_labels(&mut lines, "Labels:", &node.spec.labels);
    lines.push(format!("Hostname:              \t{}", node.hostname()));
    lines.push(format!(
        "Joined at:             \t{}",
        format_timestamp(&node.created_at)
    ));

    push_status(&mut lines, node);
    if let Some(manager) = &node.manager_status {
        push_manager_status(&mut lines, manager);
    }
    if let Some(status) = &node.peer_status
        && let Some(admission) = &status.admission
    {
        push_admission(&mut lines, admission);
    }

    push_description(&mut lines, &node.description);
    if let Some(tls_info) = &node.description.tls_info {
        push_tls_info(&mut lines, tls_info);
    }

    lines.join("\n") + "\n"
}

fn push_labels(lines: &mut Vec<String>, title: &str, labels: &StringMap) {
    if !labels.is_empty() {
        lines.push(title.to_owned());
    }
    for (key, value) in labels {
        if value.is_empty() {
            lines.push(format!(" - {key}"));
        } else {
            lines.push(format!(" - {key}={value}"));
        }
    }
}

fn push_status(lines: &mut Vec<String>, node: &Node) {
    lines.push("Status:".to_owned());
    lines.push(format!(
        " State:\t\t\t{}",
        capitalize(node.status.state.as_str())
    ));
    if !node.status.message.is_empty() {
        lines.push(format!(" Message:              \t{}", node.status.message));
    }
    lines.push(format!(
        " Availability:         \t{}",
        capitalize(node.spec.availability.as_str())
    ));
    if !node.status.addr.is_empty() {
        lines.push(format!(" Address:\t\t{}", node.status.addr));
    }
}

fn push_manager_status(lines: &mut Vec<String>, manager: &ManagerStatus) {
    let reachability = capitalize(manager.reachability.as_str());
    let is_leader = if manager.leader { "Yes" } else { "No" };

    lines.push("Manager Status:".to_owned());
    lines.push(format!(" Address:\t\t{}", manager.addr));
    lines.push(format!(" Raft Status:\t\t{reachability}"));
    lines.push(format!(" Leader:\t\t{is_leader}"));
}

fn push_admission(lines: &mut Vec<String>, admission: &NodeAdmission) {
    lines.push("Admission:".to_owned());
    lines.push(format!(
        " Admitted at:\t\t{}",
        format_timestamp(&admission.admitted_at)
    ));
    if admission.token.is_empty() {
        lines.push(" Token:\t\t\tnone (this node created the cluster)".to_owned());
    } else {
        lines.push(format!(" Admitted by:\t\t{}", admission.admitted_by));
        lines.push(format!(" Token:\t\t\t{}", admission.token));
        lines.push(format!(" Source:\t\t{}", admission.source));
    }
    lines.push(format!(" Public Key:\t\t{}", admission.public_key));
}

fn push_description(lines: &mut Vec<String>, description: &NodeDescription) {
    let NodeDescription {
        platform,
        resources,
        engine,
        ..
    } = description;

    lines.push("Platform:".to_owned());
    lines.push(format!(
        " Operating System:\t{}",
        platform.os.as_deref().unwrap_or_default()
    ));
    lines.push(format!(
        " Architecture:\t\t{}",
        platform.architecture.as_deref().unwrap_or_default()
    ));

    lines.push("Resources:".to_owned());
    lines.push(format!(
        " CPUs:\t\t\t{}",
        resources.nano_cpus.unwrap_or_default() / 1_000_000_000
    ));
    let memory = resources.memory_bytes.filter(|bytes| *bytes > 0);
    lines.push(format!(
        " Memory:\t\t{}",
        memory.map(format_size).unwrap_or_default()
    ));

    let mut plugins: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for plugin in engine.plugins.iter().flatten() {
        plugins.entry(&plugin.kind).or_default().push(&plugin.name);
    }
    if !plugins.is_empty() {
        lines.push("Plugins:".to_owned());
    }
    for (kind, names) in &plugins {
        lines.push(format!(" {kind}:\t\t{}", names.join(", ")));
    }

    lines.push(format!("Engine Version:\t\t{}", engine.engine_version));
    if let Some(labels) = &engine.labels {
        push_labels(lines, "Engine Labels:", labels);
    }
}

fn push_tls_info(lines: &mut Vec<String>, tls_info: &TlsInfo) {
    let TlsInfo {
        trust_root: root,
        cert_issuer_subject: subject,
        cert_issuer_public_key: key,
        ..
    } = tls_info;
    if root.is_empty() && subject.is_empty() && key.is_empty() {
        return;
    }

    lines.push("TLS Info:".to_owned());
    lines.push(format!(" TrustRoot:\n{root}"));
    lines.push(format!(" Issuer Subject:\t{subject}"));
    lines.push(format!(" Issuer Public Key:\t{key}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::from_json;

    #[test]
    fn pretty_output_matches_docker() {
        assert_eq!(
            format_pretty(&from_json(fixtures::node_self()), Timestamp::UNIX_EPOCH),
            fixtures::NODE_PRETTY
        );
    }
}
