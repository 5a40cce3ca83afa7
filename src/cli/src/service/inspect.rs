//! `peer service inspect`: prints the agent's JSON unchanged, or in Docker's `--pretty` layout.

use super::ports::mesh_options;
use crate::client::{Client, no_such, service_path, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, print_objects};
use crate::json::{array_at, bool_at, is_present, pending_reason, str_at, string_pairs_at, strings_at, u64_at};
use crate::units;
use clap::Args;
use jiff::Timestamp;
use peer_model::spec::STOP_AFTER_DISCONNECT_LABEL;
use serde_json::Value;
use std::fmt::Write;

const EXAMPLES: &str = "\
Examples:
  peer service inspect web
  peer service inspect --pretty web
  peer service inspect --format '{{.Spec.Mode.Replicated.Replicas}}' web";

/// Display detailed information on one or more services
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
    /// Print the information in a human-friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Output format: json, or a Go template (e.g. '{{.Spec.Name}}')
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer service inspect`. Missing services are reported after the others are printed.
pub async fn inspect(args: &Inspect, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut bodies = Vec::new();
    let mut errors = Vec::new();
    for service in &args.services {
        match client.get_text(&with_query(&service_path(service), &[("insertDefaults", "true")])).await {
            Ok(text) => bodies.push(text),
            Err(error) if error.is_not_found() => {
                errors.push(no_such("service", service));
            }
            Err(error) => return Err(error.into()),
        }
    }
    let output_format = if args.pretty {
        InspectFormat::Pretty(format_pretty)
    } else {
        InspectFormat::from_flag(args.format.as_deref())
    };
    print_objects(&bodies, output_format, console)?;
    combine_errors(errors)
}

/// Builder for `--pretty` output. It ignores the results of `write!`, because writing to a `String`
/// cannot fail.
struct PrettyWriter(String);

impl PrettyWriter {
    fn line(&mut self, text: &str) {
        self.0.push_str(text);
        self.0.push('\n');
    }

    fn field(&mut self, label: &str, value: impl std::fmt::Display) {
        let _ = writeln!(self.0, "{label}{value}");
    }

    /// Writes the field unless `value` is empty.
    fn optional_field(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.field(label, value);
        }
    }
}

fn format_pretty(service: &Value, now: Timestamp) -> String {
    let mut out = PrettyWriter("\n".to_owned());
    out.field("ID:\t\t", str_at(service, "/ID"));
    out.field("Name:\t\t", str_at(service, "/Spec/Name"));
    out.optional_field("Pending:\t", pending_reason(service).unwrap_or_default());
    strings_at(service, "/PeerPortConflicts").iter().for_each(|warning| out.field("Warning:\t", warning));
    write_map(&mut out, "Labels:", " ", "=", &string_pairs_at(service, "/Spec/Labels"));
    if is_present(service, "/Spec/Mode/Global") {
        out.line("Service Mode:\tGlobal");
    } else if is_present(service, "/Spec/Mode/GlobalJob") {
        out.line("Service Mode:\tGlobal Job");
    } else if is_present(service, "/Spec/Mode/ReplicatedJob") {
        out.line("Service Mode:\tReplicated Job");
        out.field(" Max Concurrent:\t", u64_at(service, "/Spec/Mode/ReplicatedJob/MaxConcurrent"));
        out.field(" Total Completions:\t", u64_at(service, "/Spec/Mode/ReplicatedJob/TotalCompletions"));
    } else {
        out.line("Service Mode:\tReplicated");
        out.field(
            " Replicas:\t",
            service.pointer("/Spec/Mode/Replicated/Replicas").and_then(Value::as_u64).unwrap_or(1),
        );
    }
    match str_at(service, &format!("/Spec/Labels/{STOP_AFTER_DISCONNECT_LABEL}")) {
        "" => {}
        after => out.field(" At Most Once:\t", format!("stops after {after} without contact")),
    }
    write_update_status(&mut out, service, now);
    write_placement(&mut out, service);
    write_rollout_config(&mut out, service, "Update");
    write_rollout_config(&mut out, service, "Rollback");
    write_container(&mut out, service);
    write_kernel_settings(&mut out, service);
    write_mounts(&mut out, service);
    write_log_driver(&mut out, service);
    write_resources(&mut out, service);
    out.field("Endpoint Mode:\t", str_at(service, "/Spec/EndpointSpec/Mode"));
    write_ports(&mut out, service);
    write_healthcheck(&mut out, service);
    out.0.push('\n');
    out.0
}

fn write_map(out: &mut PrettyWriter, title: &str, indent: &str, separator: &str, pairs: &[(&str, &str)]) {
    if pairs.is_empty() {
        return;
    }
    out.line(title);
    for (key, value) in pairs {
        if value.is_empty() {
            out.line(&format!("{indent}{key}"))
        } else {
            out.line(&format!("{indent}{key}{separator}{value}"))
        }
    }
}

fn write_update_status(out: &mut PrettyWriter, service: &Value, now: Timestamp) {
    let state = str_at(service, "/UpdateStatus/State");
    if state.is_empty() {
        return;
    }
    out.line("UpdateStatus:");
    out.field(" State:\t\t", state);
    if is_present(service, "/UpdateStatus/StartedAt") {
        out.field(" Started:\t", units::format_ago(str_at(service, "/UpdateStatus/StartedAt"), now));
    }
    if state == "completed" && is_present(service, "/UpdateStatus/CompletedAt") {
        out.field(" Completed:\t", units::format_ago(str_at(service, "/UpdateStatus/CompletedAt"), now));
    }
    out.field(" Message:\t", str_at(service, "/UpdateStatus/Message"));
}

fn bracketed(texts: &[impl AsRef<str>]) -> String {
    if texts.is_empty() {
        return String::new();
    }
    format!("[{}]", texts.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(" "))
}

fn write_placement(out: &mut PrettyWriter, service: &Value) {
    let pointer = "/Spec/TaskTemplate/Placement";
    out.line("Placement:");
    out.optional_field(" Constraints:\t", &bracketed(&strings_at(service, &format!("{pointer}/Constraints"))));
    let preferences = array_at(service, &format!("{pointer}/Preferences")).iter();
    let spread: Vec<String> =
        preferences.map(|p| format!("spread={}", str_at(p, "/Spread/SpreadDescriptor"))).collect();
    out.optional_field(" Preferences:   ", &bracketed(&spread));
    match u64_at(service, &format!("{pointer}/MaxReplicas")) {
        0 => {}
        max => out.field(" Max Replicas Per Node:   ", max),
    }
}

/// Writes the update or rollback settings. `kind` is "Update" or "Rollback".
fn write_rollout_config(out: &mut PrettyWriter, service: &Value, kind: &str) {
    let Some(config) = service.pointer(&format!("/Spec/{kind}Config")).filter(|config| config.is_object()) else {
        return;
    };
    out.line(&format!("{kind}Config:"));
    out.field(" Parallelism:\t", u64_at(config, "/Parallelism"));
    if u64_at(config, "/Delay") > 0 {
        out.field(" Delay:\t\t", units::format_duration(u64_at(config, "/Delay")));
    }
    out.field(" On failure:\t", str_at(config, "/FailureAction"));
    if u64_at(config, "/Monitor") > 0 {
        out.field(" Monitoring Period: ", units::format_duration(u64_at(config, "/Monitor")));
    }
    out.field(" Max failure ratio: ", config.get("MaxFailureRatio").and_then(Value::as_f64).unwrap_or_default());
    let order = str_at(config, "/Order");
    out.line(&format!(" {:<18} {order}", format!("{kind} order:")));
}

fn write_container(out: &mut PrettyWriter, service: &Value) {
    let spaced = |texts: Vec<&str>| texts.iter().map(|text| format!("{text} ")).collect::<String>();
    let pointer = |key: &str| format!("/Spec/TaskTemplate/ContainerSpec/{key}");
    out.line("ContainerSpec:");
    out.field(" Image:\t\t", str_at(service, &pointer("Image")));
    out.optional_field(" Args:\t\t", &spaced(strings_at(service, &pointer("Args"))));
    out.optional_field(" Env:\t\t", &spaced(strings_at(service, &pointer("Env"))));
    out.optional_field(" Dir:\t\t", str_at(service, &pointer("Dir")));
    if is_present(service, &pointer("Init")) {
        out.field(" Init:\t\t", bool_at(service, &pointer("Init")));
    }
    out.optional_field(" User: ", str_at(service, &pointer("User")));
}

fn write_kernel_settings(out: &mut PrettyWriter, service: &Value) {
    let pointer = |key: &str| format!("/Spec/TaskTemplate/ContainerSpec/{key}");
    let (add, drop) = (strings_at(service, &pointer("CapabilityAdd")), strings_at(service, &pointer("CapabilityDrop")));
    if !add.is_empty() || !drop.is_empty() {
        out.line("Capabilities:");
        out.optional_field(" Add: ", &add.join(", "));
        out.optional_field(" Drop: ", &drop.join(", "));
    }
    write_map(out, "SysCtls:", " ", ": ", &string_pairs_at(service, &pointer("Sysctls")));
    let limit = |limit: &Value, key: &str| limit.get(key).and_then(Value::as_i64).unwrap_or_default();
    let ulimits = array_at(service, &pointer("Ulimits"));
    if !ulimits.is_empty() {
        out.line("Ulimits:");
        for entry in ulimits {
            out.line(&format!(" {}: {}:{}", str_at(entry, "/Name"), limit(entry, "Soft"), limit(entry, "Hard")));
        }
    }
}

fn write_mounts(out: &mut PrettyWriter, service: &Value) {
    let pointer = |key: &str| format!("/Spec/TaskTemplate/ContainerSpec/{key}");
    let mounts = array_at(service, &pointer("Mounts"));
    if !mounts.is_empty() {
        out.line("Mounts:");
    }
    for mount in mounts {
        out.field(" Target:\t", str_at(mount, "/Target"));
        out.field("  Source:\t", str_at(mount, "/Source"));
        out.field("  ReadOnly:\t", bool_at(mount, "/ReadOnly"));
        out.field("  Type:\t\t", str_at(mount, "/Type"));
    }
    for (title, key, name) in [("Configs:", "Configs", "/ConfigName"), ("Secrets:", "Secrets", "/SecretName")] {
        let references = array_at(service, &pointer(key));
        if !references.is_empty() {
            out.line(title);
        }
        for reference in references {
            out.field(" Target:\t", str_at(reference, "/File/Name"));
            out.field("  Source:\t", str_at(reference, name));
        }
    }
}

fn write_log_driver(out: &mut PrettyWriter, service: &Value) {
    let pointer = "/Spec/TaskTemplate/LogDriver";
    if !is_present(service, pointer) {
        return;
    }
    out.line("Log Driver:");
    out.optional_field(" Name:\t\t", str_at(service, &format!("{pointer}/Name")));
    write_map(out, " LogOpts:", "  ", ":       ", &string_pairs_at(service, &format!("{pointer}/Options")));
    out.line("");
}

fn write_resources(out: &mut PrettyWriter, service: &Value) {
    let pointer = "/Spec/TaskTemplate/Resources";
    if is_present(service, pointer) {
        out.line("Resources:");
    }
    for kind in ["Reservations", "Limits"] {
        let value = |key: &str| u64_at(service, &format!("{pointer}/{kind}/{key}"));
        let (cpus, memory, pids) = (value("NanoCPUs"), value("MemoryBytes"), value("Pids"));
        if cpus > 0 || memory > 0 || pids > 0 {
            out.line(&format!(" {kind}:"));
        }
        if cpus > 0 {
            #[allow(clippy::cast_precision_loss)]
            out.field("  CPU:\t\t", cpus as f64 / 1e9);
        }
        if memory > 0 {
            out.field("  Memory:\t", units::format_size(memory));
        }
        if pids > 0 {
            out.field("  PIDs:\t\t", pids);
        }
    }
}

/// Writes the published ports. The last line ends with a space, as in Docker's template.
fn write_ports(out: &mut PrettyWriter, service: &Value) {
    let ports = array_at(service, "/Endpoint/Ports");
    if ports.is_empty() {
        return;
    }
    out.line("Ports:");
    for port in ports {
        out.field(" PublishedPort = ", u64_at(port, "/PublishedPort"));
        out.field("  Protocol = ", str_at(port, "/Protocol"));
        out.field("  TargetPort = ", u64_at(port, "/TargetPort"));
        out.field("  PublishMode = ", str_at(port, "/PublishMode"));
        let (published, target) = (u64_at(port, "/PublishedPort"), u64_at(port, "/TargetPort"));
        out.optional_field("  Options = ", &mesh_options(service, published, target).unwrap_or_default());
    }
    out.0.pop();
    out.line(" ");
}

fn write_healthcheck(out: &mut PrettyWriter, service: &Value) {
    let Some(check) = service.pointer("/Spec/TaskTemplate/ContainerSpec/Healthcheck").filter(|c| c.is_object()) else {
        return;
    };
    let period = |key: &str| units::format_duration(u64_at(check, key));
    // Docker's template omits the newline after the ports. Here the newline is kept.
    if out.0.ends_with(" \n") {
        out.0.pop();
        out.0.push('\n');
    }
    out.line(" Healthcheck:");
    out.field("  Interval = ", period("/Interval"));
    out.field("  Retries = ", u64_at(check, "/Retries"));
    out.field("  StartPeriod =\t", period("/StartPeriod"));
    out.field("  Timeout =\t", period("/Timeout"));
    let test = strings_at(check, "/Test");
    if !test.is_empty() {
        out.line("  Tests:");
        test.iter().for_each(|arg| out.field("\t Test = ", arg));
        out.0.pop();
        out.line(" ");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    fn args(services: &[&str], pretty: bool) -> Inspect {
        Inspect { services: services.iter().map(ToString::to_string).collect(), pretty, format: None }
    }

    #[tokio::test]
    async fn pretty_output_matches_docker() {
        let agent = FakeAgent::start(|request| {
            assert_eq!(request.path, "/services/greeters?insertDefaults=true");
            (200, fixtures::service_updated())
        });
        let (mut console, out, _) = console(false);
        console.set_now("2026-11-22T20:36:15.5Z");
        inspect(&args(&["greeters"], true), &agent.client(), &mut console).await.unwrap();
        assert_eq!(out.text(), fixtures::SERVICE_PRETTY);
    }

    #[tokio::test]
    async fn template_renders_missing_optional_field_as_null() {
        let agent = FakeAgent::start(|_| (200, json!({ "ID": "1", "Endpoint": {} })));
        let (mut console, out, _) = console(false);
        let format = Some("{{json .UpdateStatus}}".to_owned());
        let args = Inspect { format, ..args(&["web"], false) };
        inspect(&args, &agent.client(), &mut console).await.unwrap();
        assert_eq!(out.text(), "null\n");
    }

    #[tokio::test]
    async fn inspect_prints_other_services_when_one_is_missing() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/services/web?insertDefaults=true" => (200, json!({ "ID": "1" })),
            _ => (404, json!({ "message": "service missing not found" })),
        });
        let (mut console, out, _) = console(false);
        let error = inspect(&args(&["missing", "web"], false), &agent.client(), &mut console).await.unwrap_err();
        assert_eq!(out.text(), "[\n    {\n        \"ID\": \"1\"\n    }\n]\n");
        assert_eq!((error.message(), error.code()), ("no such service: missing", 1));
    }
}
