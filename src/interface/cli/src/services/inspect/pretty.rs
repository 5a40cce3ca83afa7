//! The layout of `peer service inspect --pretty`, with the tabs and spaces of Docker's template.

use crate::canary;
use crate::https::routes::routes_of;
use crate::units::format_ago;
use jiff::Timestamp;
use peer_api_types::{
    CanaryStatus, ContainerSpec, Driver, FileTarget, HealthConfig, Limit, ModeKind, Placement,
    ResourceRequirements, Service, ServiceSpec, StringMap, UpdateConfig, UpdateState, UpdateStatus,
};
use peer_compose::syntax::port_label;
use peer_model::spec::{
    PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, SCHEDULE_DEADLINE_LABEL, SCHEDULE_LABEL,
    SCHEDULE_OVERLAP_LABEL, SCHEDULE_SUSPEND_LABEL, SCHEDULE_TIMEOUT_LABEL,
    SCHEDULE_TIMEZONE_LABEL, STANDBY_LABEL, STOP_AFTER_DISCONNECT_LABEL,
};
use peer_model::units::{format_duration, format_size};
use std::fmt::Write;

/// Formats a service. `networks` has the names of networks by id.
pub(super) fn format_pretty(service: &Service, networks: &StringMap, now: Timestamp) -> String {
    let spec = &service.spec;
    let task = spec.task_template.clone().unwrap_or_default();
    let container = task.container_spec.unwrap_or_default();

    let mut out = PrettyWriter {
        text: "\n".to_owned(),
    };
    out.field("ID:\t\t", &service.id);
    out.field("Name:\t\t", service.name());
    for warning in &service.peer_port_conflicts {
        out.field("Warning:\t", warning);
    }
    write_map(&mut out, "Labels:", " ", "=", spec.labels.as_ref());
    write_mode(&mut out, spec);
    write_schedule_and_hook(&mut out, spec);

    if let Some(status) = &service.update_status {
        write_update_status(&mut out, status, now);
    }
    if let Some(status) = canary::of_latest_rollout(service) {
        write_canary(&mut out, status, now);
    }

    write_placement(&mut out, &task.placement.unwrap_or_default());
    if let Some(config) = &spec.update_config {
        write_rollout_config(&mut out, config, "Update");
    }
    if let Some(config) = &spec.rollback_config {
        write_rollout_config(&mut out, config, "Rollback");
    }

    write_container(&mut out, &container);
    write_kernel_settings(&mut out, &container);
    write_mounts(&mut out, &container);
    if let Some(driver) = &task.log_driver {
        write_log_driver(&mut out, driver);
    }
    if let Some(resources) = task.resources {
        write_resources(&mut out, resources);
    }

    write_endpoint(&mut out, service, networks);
    write_ports(&mut out, service);
    write_routes(&mut out, spec);
    if let Some(check) = &container.healthcheck {
        write_healthcheck(&mut out, check);
    }

    out.line("");
    out.text
}

/// Builder for `--pretty` output. It ignores the results of `write!`, because writing to a `String`
/// cannot fail.
struct PrettyWriter {
    text: String,
}

impl PrettyWriter {
    fn line(&mut self, text: &str) {
        self.text.push_str(text);
        self.text.push('\n');
    }

    /// Appends a space to the last line, as Docker's template does after some lists.
    fn pad_last_line(&mut self) {
        self.text.pop();
        self.line(" ");
    }

    fn field(&mut self, label: &str, value: impl std::fmt::Display) {
        let _ = writeln!(self.text, "{label}{value}");
    }

    /// Writes `title` unless the list is empty, and returns the list's entries.
    fn section<'a, T>(&mut self, title: &str, list: &'a Option<Vec<T>>) -> &'a [T] {
        if !entries(list).is_empty() {
            self.line(title);
        }
        entries(list)
    }

    /// Writes the field. An absent value is written as zero, false or "".
    fn field_or_default<T: std::fmt::Display + Default + Clone>(
        &mut self,
        label: &str,
        value: &Option<T>,
    ) {
        self.field(label, value.clone().unwrap_or_default());
    }

    /// Writes the field unless `value` is empty.
    fn optional_field(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.field(label, value);
        }
    }
}

/// Writes the endpoint mode and the virtual IPs.
fn write_endpoint(out: &mut PrettyWriter, service: &Service, networks: &StringMap) {
    let endpoint = service.spec.endpoint_spec.as_ref();
    let mode = endpoint.and_then(|endpoint| endpoint.mode.clone());
    out.field_or_default("Endpoint Mode:\t", &mode);

    if !service.endpoint.virtual_ips.is_empty() {
        out.line("Virtual IPs:");
    }
    for ip in &service.endpoint.virtual_ips {
        let network = networks.get(&ip.network_id).unwrap_or(&ip.network_id);
        out.line(&format!(" {network} = {}", ip.addr));
    }
}

/// Returns the entries of a list field. An absent list is empty.
fn entries<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

/// Writes `title` and one line for each entry, unless the map is empty.
fn write_map(
    out: &mut PrettyWriter,
    title: &str,
    indent: &str,
    separator: &str,
    map: Option<&StringMap>,
) {
    let Some(map) = map.filter(|map| !map.is_empty()) else {
        return;
    };

    out.line(title);
    for (key, value) in map {
        if value.is_empty() {
            out.line(&format!("{indent}{key}"))
        } else {
            out.line(&format!("{indent}{key}{separator}{value}"))
        }
    }
}

fn write_canary(out: &mut PrettyWriter, status: &CanaryStatus, now: Timestamp) {
    out.line("Canary:");
    out.field(" Steps:\t\t", canary::steps(status));
    out.field(" State:\t\t", canary::state(status, Some(now)));
    out.field(" Stable:\t", canary::traffic(&status.stable));
    out.field(" New:\t\t", canary::traffic(&status.canary));
    out.field(" Verdict:\t", canary::verdict(status));
}

fn write_mode(out: &mut PrettyWriter, spec: &ServiceSpec) {
    match (spec.mode_kind(), spec.replicated_job()) {
        (Some(ModeKind::Global), _) => out.line("Service Mode:\tGlobal"),
        (Some(ModeKind::GlobalJob), _) => out.line("Service Mode:\tGlobal Job"),
        (_, Some(job)) => {
            out.line("Service Mode:\tReplicated Job");
            out.field_or_default(" Max Concurrent:\t", &job.max_concurrent);
            out.field_or_default(" Total Completions:\t", &job.total_completions);
        }
        (_, None) => {
            out.line("Service Mode:\tReplicated");
            out.field(" Replicas:\t", spec.replicas().unwrap_or(1));
        }
    }

    if let Some(after) = spec
        .label(STOP_AFTER_DISCONNECT_LABEL)
        .filter(|after| !after.is_empty())
    {
        out.field(
            " At Most Once:\t",
            format!("stops after {after} without contact"),
        );
    }
    if let Some(mode) = spec.label(STANDBY_LABEL) {
        out.field(" Standby:\t", mode);
    }
}

fn write_schedule_and_hook(out: &mut PrettyWriter, spec: &ServiceSpec) {
    for (title, key) in [
        ("Schedule:\t", SCHEDULE_LABEL),
        (" Time Zone:\t", SCHEDULE_TIMEZONE_LABEL),
        (" Overlap:\t", SCHEDULE_OVERLAP_LABEL),
        (" Deadline:\t", SCHEDULE_DEADLINE_LABEL),
        (" Timeout:\t", SCHEDULE_TIMEOUT_LABEL),
        (" Suspended:\t", SCHEDULE_SUSPEND_LABEL),
        ("Pre-Start Hook:\t", PRE_START_LABEL),
        (" Timeout:\t", PRE_START_TIMEOUT_LABEL),
    ] {
        out.optional_field(title, spec.label(key).unwrap_or_default());
    }
}

fn write_update_status(out: &mut PrettyWriter, status: &UpdateStatus, now: Timestamp) {
    if status.state == UpdateState::default() {
        return;
    }

    out.line("UpdateStatus:");
    out.field(" State:\t\t", &status.state);
    if let Some(time) = &status.started_at {
        out.field(" Started:\t", format_ago(time, now));
    }
    if let (UpdateState::Completed, Some(time)) = (&status.state, &status.completed_at) {
        out.field(" Completed:\t", format_ago(time, now));
    }
    out.field(" Message:\t", &status.message);
}

fn bracketed(texts: &[String]) -> String {
    if texts.is_empty() {
        String::new()
    } else {
        format!("[{}]", texts.join(" "))
    }
}

fn write_placement(out: &mut PrettyWriter, placement: &Placement) {
    out.line("Placement:");
    let constraints = entries(&placement.constraints);
    out.optional_field(" Constraints:\t", &bracketed(constraints));

    let spread: Vec<String> = entries(&placement.preferences)
        .iter()
        .map(|preference| format!("spread={}", preference.descriptor()))
        .collect();
    out.optional_field(" Preferences:   ", &bracketed(&spread));
    if let Some(max @ 1..) = placement.max_replicas {
        out.field(" Max Replicas Per Node:   ", max);
    }
}

/// Writes the update or rollback settings. `kind` is "Update" or "Rollback".
fn write_rollout_config(out: &mut PrettyWriter, config: &UpdateConfig, kind: &str) {
    out.line(&format!("{kind}Config:"));
    out.field_or_default(" Parallelism:\t", &config.parallelism);
    if let Some(delay @ 1..) = config.delay {
        out.field(" Delay:\t\t", format_duration(delay));
    }
    out.field_or_default(" On failure:\t", &config.failure_action);
    if let Some(monitor @ 1..) = config.monitor {
        out.field(" Monitoring Period: ", format_duration(monitor));
    }

    let ratio = config
        .max_failure_ratio
        .as_ref()
        .and_then(|ratio| ratio.as_f64());
    out.field_or_default(" Max failure ratio: ", &ratio);

    let order_label = format!("{kind} order:");
    out.field_or_default(&format!(" {order_label:<18} "), &config.order);
}

/// Joins texts with a space after each, including the last.
fn spaced(texts: &[String]) -> String {
    texts.iter().map(|text| format!("{text} ")).collect()
}

fn write_container(out: &mut PrettyWriter, container: &ContainerSpec) {
    out.line("ContainerSpec:");
    out.field_or_default(" Image:\t\t", &container.image);
    out.optional_field(" Args:\t\t", &spaced(entries(&container.args)));
    out.optional_field(" Env:\t\t", &spaced(entries(&container.env)));
    out.optional_field(" Dir:\t\t", container.dir.as_deref().unwrap_or_default());
    if let Some(init) = container.init {
        out.field(" Init:\t\t", init);
    }
    out.optional_field(" User: ", container.user.as_deref().unwrap_or_default());
}

fn write_kernel_settings(out: &mut PrettyWriter, container: &ContainerSpec) {
    let add = entries(&container.capability_add);
    let drop = entries(&container.capability_drop);
    if !add.is_empty() || !drop.is_empty() {
        out.line("Capabilities:");
        out.optional_field(" Add: ", &add.join(", "));
        out.optional_field(" Drop: ", &drop.join(", "));
    }

    write_map(out, "SysCtls:", " ", ": ", container.sysctls.as_ref());
    for ulimit in out.section("Ulimits:", &container.ulimits) {
        let name = ulimit.name.as_deref().unwrap_or_default();
        out.line(&format!(
            " {name}: {}:{}",
            ulimit.soft.unwrap_or_default(),
            ulimit.hard.unwrap_or_default()
        ));
    }
}

fn write_mounts(out: &mut PrettyWriter, container: &ContainerSpec) {
    for mount in out.section("Mounts:", &container.mounts) {
        out.field_or_default(" Target:\t", &mount.target);
        out.field_or_default("  Source:\t", &mount.source);
        out.field_or_default("  ReadOnly:\t", &mount.read_only);
        out.field_or_default("  Type:\t\t", &mount.kind);
    }

    for config in out.section("Configs:", &container.configs) {
        write_file(out, &config.file, &config.name);
    }
    for secret in out.section("Secrets:", &container.secrets) {
        write_file(out, &secret.file, &secret.name);
    }
}

/// Writes the target and the source of a secret or config.
fn write_file(out: &mut PrettyWriter, file: &Option<FileTarget>, source: &Option<String>) {
    let target = file.as_ref().and_then(|file| file.name.as_deref());
    out.field_or_default(" Target:\t", &target);
    out.field_or_default("  Source:\t", source);
}

fn write_log_driver(out: &mut PrettyWriter, driver: &Driver) {
    out.line("Log Driver:");
    out.optional_field(" Name:\t\t", driver.name.as_deref().unwrap_or_default());
    write_map(out, " LogOpts:", "  ", ":       ", driver.options.as_ref());
    out.line("");
}

fn write_resources(out: &mut PrettyWriter, resources: ResourceRequirements) {
    out.line("Resources:");

    let reserved = resources.reservations.unwrap_or_default();
    let reserved = Limit {
        nano_cpus: reserved.nano_cpus,
        memory_bytes: reserved.memory_bytes,
        ..Limit::default()
    };
    write_amounts(out, " Reservations:", &reserved);
    write_amounts(out, " Limits:", &resources.limits.unwrap_or_default());
}

/// Writes `title` and the amounts that are not zero, unless all are zero.
fn write_amounts(out: &mut PrettyWriter, title: &str, amounts: &Limit) {
    let cpus = amounts.nano_cpus.unwrap_or_default();
    let memory = amounts.memory_bytes.unwrap_or_default();
    let pids = amounts.pids.unwrap_or_default();

    if cpus > 0 || memory > 0 || pids > 0 {
        out.line(title);
    }
    if cpus > 0 {
        #[allow(clippy::cast_precision_loss, reason = "the value is only displayed")]
        out.field("  CPU:\t\t", cpus as f64 / 1e9);
    }
    if memory > 0 {
        out.field("  Memory:\t", format_size(memory));
    }
    if pids > 0 {
        out.field("  PIDs:\t\t", pids);
    }
}

/// Writes the published ports. The last line ends with a space, as in Docker's template.
fn write_ports(out: &mut PrettyWriter, service: &Service) {
    if service.endpoint.ports.is_empty() {
        return;
    }

    out.line("Ports:");
    for port in &service.endpoint.ports {
        out.field(" PublishedPort = ", port.published());

        out.field("  Protocol = ", port.protocol_name());
        out.field("  TargetPort = ", port.target());
        out.field("  PublishMode = ", port.mode_name());
        let options = port_label(&service.spec, port.published(), port.target()).to_string();
        if !options.is_empty() {
            out.field("  Options = ", options);
        }
    }
    out.pad_last_line();
}

/// Writes each route in the form that `--route-add` accepts.
fn write_routes(out: &mut PrettyWriter, spec: &ServiceSpec) {
    let routes = routes_of(spec);
    if !routes.is_empty() {
        out.line("Routes:");
    }

    for route in routes {
        out.line(&format!(" {} = {route}", route.address()));
    }
}

fn write_healthcheck(out: &mut PrettyWriter, check: &HealthConfig) {
    let period = |nanos: Option<u64>| format_duration(nanos.unwrap_or_default());

    // Docker's template omits the newline after the ports. Here the newline is kept.
    out.line(" Healthcheck:");
    out.field("  Interval = ", period(check.interval));
    out.field_or_default("  Retries = ", &check.retries);
    out.field("  StartPeriod =\t", period(check.start_period));
    out.field("  Timeout =\t", period(check.timeout));

    let test = out.section("  Tests:", &check.test);
    if !test.is_empty() {
        for arg in test {
            out.field("\t Test = ", arg);
        }
        out.pad_last_line();
    }
}
