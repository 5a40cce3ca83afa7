//! `peer node inspect`: prints the agent's JSON unchanged, or in Docker's `--pretty` layout.

use super::{no_such_node, node_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, print_objects};
use crate::json::{array_at, bool_at, is_present, str_at, string_pairs_at, u64_at};
use crate::units::{capitalize, format_size, format_timestamp};
use clap::Args;
use jiff::Timestamp;
use serde_json::Value;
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
pub async fn inspect(args: &Inspect, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let local_node = ["self".to_owned()];
    let requested = if args.nodes.is_empty() { &local_node[..] } else { &args.nodes };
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

fn format_pretty(node: &Value, _now: Timestamp) -> String {
    let mut lines = Vec::new();
    lines.push(format!("ID:\t\t\t{}", str_at(node, "/ID")));
    push_labels(&mut lines, "Labels:", &string_pairs_at(node, "/Spec/Labels"));
    lines.push(format!("Hostname:              \t{}", str_at(node, "/Description/Hostname")));
    lines.push(format!("Joined at:             \t{}", format_timestamp(str_at(node, "/CreatedAt"))));
    push_status(&mut lines, node);
    if is_present(node, "/ManagerStatus") {
        lines.push("Manager Status:".to_owned());
        lines.push(format!(" Address:\t\t{}", str_at(node, "/ManagerStatus/Addr")));
        lines.push(format!(" Raft Status:\t\t{}", capitalize(str_at(node, "/ManagerStatus/Reachability"))));
        lines.push(format!(" Leader:\t\t{}", if bool_at(node, "/ManagerStatus/Leader") { "Yes" } else { "No" }));
    }
    push_description(&mut lines, node);
    push_tls_info(&mut lines, node);
    lines.join("\n") + "\n"
}

fn push_labels(lines: &mut Vec<String>, title: &str, entries: &[(&str, &str)]) {
    if !entries.is_empty() {
        lines.push(title.to_owned());
    }
    lines.extend(
        entries
            .iter()
            .map(|(key, value)| if value.is_empty() { format!(" - {key}") } else { format!(" - {key}={value}") }),
    );
}

fn push_status(lines: &mut Vec<String>, node: &Value) {
    lines.push("Status:".to_owned());
    lines.push(format!(" State:\t\t\t{}", capitalize(str_at(node, "/Status/State"))));
    if !str_at(node, "/Status/Message").is_empty() {
        lines.push(format!(" Message:              \t{}", str_at(node, "/Status/Message")));
    }
    lines.push(format!(" Availability:         \t{}", capitalize(str_at(node, "/Spec/Availability"))));
    if !str_at(node, "/Status/Addr").is_empty() {
        lines.push(format!(" Address:\t\t{}", str_at(node, "/Status/Addr")));
    }
}

fn push_description(lines: &mut Vec<String>, node: &Value) {
    lines.push("Platform:".to_owned());
    lines.push(format!(" Operating System:\t{}", str_at(node, "/Description/Platform/OS")));
    lines.push(format!(" Architecture:\t\t{}", str_at(node, "/Description/Platform/Architecture")));
    lines.push("Resources:".to_owned());
    lines.push(format!(" CPUs:\t\t\t{}", u64_at(node, "/Description/Resources/NanoCPUs") / 1_000_000_000));
    let memory = u64_at(node, "/Description/Resources/MemoryBytes");
    lines.push(format!(" Memory:\t\t{}", if memory == 0 { String::new() } else { format_size(memory) }));
    let mut plugins: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for plugin in array_at(node, "/Description/Engine/Plugins") {
        plugins.entry(str_at(plugin, "/Type")).or_default().push(str_at(plugin, "/Name"));
    }
    if !plugins.is_empty() {
        lines.push("Plugins:".to_owned());
    }
    lines.extend(plugins.iter().map(|(kind, names)| format!(" {kind}:\t\t{}", names.join(", "))));
    lines.push(format!("Engine Version:\t\t{}", str_at(node, "/Description/Engine/EngineVersion")));
    push_labels(lines, "Engine Labels:", &string_pairs_at(node, "/Description/Engine/Labels"));
}

fn push_tls_info(lines: &mut Vec<String>, node: &Value) {
    let info = |key: &str| str_at(node, &format!("/Description/TLSInfo/{key}"));
    let (root, subject, key) = (info("TrustRoot"), info("CertIssuerSubject"), info("CertIssuerPublicKey"));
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

    #[test]
    fn pretty_output_matches_docker() {
        assert_eq!(format_pretty(&fixtures::node_self(), Timestamp::UNIX_EPOCH), fixtures::NODE_PRETTY);
    }
}
