//! `peer node inspect`: prints the agent's JSON unchanged, or in Docker's `--pretty` layout.

use super::{missing, path};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::units::{capital, long_time, size};
use crate::json::{flag, is_there, list, number, pairs, text};
use crate::service::{Shape, one_error, show};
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
    let myself = ["self".to_owned()];
    let asked = if args.nodes.is_empty() { &myself[..] } else { &args.nodes };
    let mut found = Vec::new();
    let mut failed = Vec::new();
    for node in asked {
        match client.get_text(&path(node)).await {
            Ok(text) => found.push(text),
            Err(error) if error.is_not_found() => failed.push(missing(node)),
            Err(error) => return Err(error.into()),
        }
    }
    let shape = if args.pretty { Shape::Pretty(pretty) } else { Shape::of(args.format.as_deref()) };
    show(&found, shape, console)?;
    one_error(failed)
}

fn pretty(node: &Value, _now: Timestamp) -> String {
    let mut page = Vec::new();
    page.push(format!("ID:\t\t\t{}", text(node, "/ID")));
    labels(&mut page, "Labels:", &pairs(node, "/Spec/Labels"));
    page.push(format!("Hostname:              \t{}", text(node, "/Description/Hostname")));
    page.push(format!("Joined at:             \t{}", long_time(text(node, "/CreatedAt"))));
    status(&mut page, node);
    if is_there(node, "/ManagerStatus") {
        page.push("Manager Status:".to_owned());
        page.push(format!(" Address:\t\t{}", text(node, "/ManagerStatus/Addr")));
        page.push(format!(" Raft Status:\t\t{}", capital(text(node, "/ManagerStatus/Reachability"))));
        page.push(format!(" Leader:\t\t{}", if flag(node, "/ManagerStatus/Leader") { "Yes" } else { "No" }));
    }
    description(&mut page, node);
    tls(&mut page, node);
    page.join("\n") + "\n"
}

fn labels(page: &mut Vec<String>, title: &str, entries: &[(&str, &str)]) {
    if !entries.is_empty() {
        page.push(title.to_owned());
    }
    page.extend(
        entries
            .iter()
            .map(|(key, value)| if value.is_empty() { format!(" - {key}") } else { format!(" - {key}={value}") }),
    );
}

fn status(page: &mut Vec<String>, node: &Value) {
    page.push("Status:".to_owned());
    page.push(format!(" State:\t\t\t{}", capital(text(node, "/Status/State"))));
    if !text(node, "/Status/Message").is_empty() {
        page.push(format!(" Message:              \t{}", text(node, "/Status/Message")));
    }
    page.push(format!(" Availability:         \t{}", capital(text(node, "/Spec/Availability"))));
    if !text(node, "/Status/Addr").is_empty() {
        page.push(format!(" Address:\t\t{}", text(node, "/Status/Addr")));
    }
}

fn description(page: &mut Vec<String>, node: &Value) {
    page.push("Platform:".to_owned());
    page.push(format!(" Operating System:\t{}", text(node, "/Description/Platform/OS")));
    page.push(format!(" Architecture:\t\t{}", text(node, "/Description/Platform/Architecture")));
    page.push("Resources:".to_owned());
    page.push(format!(" CPUs:\t\t\t{}", number(node, "/Description/Resources/NanoCPUs") / 1_000_000_000));
    let memory = number(node, "/Description/Resources/MemoryBytes");
    page.push(format!(" Memory:\t\t{}", if memory == 0 { String::new() } else { size(memory) }));
    let mut plugins: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for plugin in list(node, "/Description/Engine/Plugins") {
        plugins.entry(text(plugin, "/Type")).or_default().push(text(plugin, "/Name"));
    }
    if !plugins.is_empty() {
        page.push("Plugins:".to_owned());
    }
    page.extend(plugins.iter().map(|(kind, names)| format!(" {kind}:\t\t{}", names.join(", "))));
    page.push(format!("Engine Version:\t\t{}", text(node, "/Description/Engine/EngineVersion")));
    labels(page, "Engine Labels:", &pairs(node, "/Description/Engine/Labels"));
}

fn tls(page: &mut Vec<String>, node: &Value) {
    let info = |key: &str| text(node, &format!("/Description/TLSInfo/{key}"));
    let (root, subject, key) = (info("TrustRoot"), info("CertIssuerSubject"), info("CertIssuerPublicKey"));
    if root.is_empty() && subject.is_empty() && key.is_empty() {
        return;
    }
    page.push("TLS Info:".to_owned());
    page.push(format!(" TrustRoot:\n{root}"));
    page.push(format!(" Issuer Subject:\t{subject}"));
    page.push(format!(" Issuer Public Key:\t{key}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn pretty_is_as_docker_lays_it_out() {
        assert_eq!(pretty(&fixtures::node_self(), Timestamp::UNIX_EPOCH), fixtures::NODE_PRETTY);
    }
}
