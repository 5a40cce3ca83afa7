//! Parser for `TaskTemplate.ContainerSpec`.
//!
//! To *reject the tasks* is to accept the spec with a warning, as Swarm does, although none of its
//! tasks can run. See [`Findings`].

use super::error::Findings;
use super::json_cursor::{JsonCursor, quoted};
use super::references::parse_file_refs;
use super::security::parse_privileges;
use super::{
    ContainerSpec, DEFAULT_STOP_GRACE, DnsConfig, Healthcheck, Mount, MountKind, SpecError, Ulimit,
    template,
};
use crate::images::ImageRef;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Minimum non-zero duration in a health check. Same as Docker's limit.
const MIN_HEALTH_DURATION: Duration = Duration::from_millis(1);

/// Parses a `ContainerSpec`. The caller fills in the networks and the settings that come from
/// service labels.
pub(super) fn parse_container(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<ContainerSpec, SpecError> {
    let isolation = field.field("Isolation");
    if isolation.text() != "default" {
        findings.reject_tasks(
            isolation.error(format!("{} is available only on Windows", isolation.text())),
        );
    }

    let hostname = field.field("Hostname");
    check_template(&hostname, hostname.text(), "hostname")?;

    let stop_grace = stop_grace(&field.field("StopGracePeriod"), findings);

    // The fields are evaluated in this order, which decides the first error and rejection.
    Ok(ContainerSpec {
        files: parse_file_refs(field, findings)?,
        env: env(&field.field("Env"), findings)?,
        image: parse_image(&field.field("Image"))?,
        labels: field.field("Labels").text_map(),
        command: field.field("Command").texts(),
        args: field.field("Args").texts(),
        hostname: hostname.optional_text(),
        dir: findings.or_reject_tasks(dir(&field.field("Dir"))).flatten(),
        user: field.field("User").optional_text(),
        groups: names(&field.field("Groups"), findings),
        tty: field.field("TTY").flag(),
        open_stdin: field.field("OpenStdin").flag(),
        read_only: field.field("ReadOnly").flag(),
        init: field.field("Init").raw().as_bool(),
        mounts: mounts(&field.field("Mounts"), findings)?,
        stop_signal: findings
            .or_reject_tasks(stop_signal(&field.field("StopSignal")))
            .flatten(),
        stop_grace,
        healthcheck: healthcheck(&field.field("Healthcheck"), findings)?,
        hosts: hosts(&field.field("Hosts"), findings),
        dns: dns(&field.field("DNSConfig"), findings),
        sysctls: field.field("Sysctls").text_map(),
        cap_add: names(&field.field("CapabilityAdd"), findings),
        cap_drop: names(&field.field("CapabilityDrop"), findings),
        security: parse_privileges(field, findings)?,
        ulimits: ulimits(&field.field("Ulimits"), findings),
        oom_score_adj: findings
            .or_reject_tasks(oom_score_adj(&field.field("OomScoreAdj")))
            .unwrap_or_default(),
        ..ContainerSpec::default()
    })
}

/// Returns the stop grace period, or `None` if the default applies.
fn stop_grace(field: &JsonCursor<'_>, findings: &mut Findings) -> Option<Duration> {
    match field.duration() {
        // Clients post the default back after they have read it. That must replace no task.
        Ok(grace) => grace.filter(|grace| *grace != DEFAULT_STOP_GRACE),
        Err(fault) => {
            findings.warn_default_used(fault);
            None
        }
    }
}

fn parse_image(field: &JsonCursor<'_>) -> Result<String, SpecError> {
    let text = field.text();
    if text.is_empty() {
        let error = field.error("missing: expected an image, for example nginx:1.27");
        return Err(error.invalid_in_swarm("ContainerSpec: image reference must be provided"));
    }

    if let Err(reason) = ImageRef::parse(text).validate() {
        let image = quoted(text);
        let error = field.error(format!("{image} is not an image reference: {reason}"));
        return Err(error.invalid_in_swarm(format!(
            "ContainerSpec: {image} is not a valid repository/tag"
        )));
    }

    Ok(text.to_owned())
}

/// Validates the templates in `text`. `subject` is Swarm's name for the field.
fn check_template(field: &JsonCursor<'_>, text: &str, subject: &str) -> Result<(), SpecError> {
    template::check(text).map_err(|reason| {
        field
            .error(reason)
            .invalid_in_swarm(format!("expanding {subject} failed"))
    })
}

/// Parses a list of groups or capabilities. The engine refuses an empty name.
fn names(field: &JsonCursor<'_>, findings: &mut Findings) -> Vec<String> {
    if let Some(item) = field.items().iter().find(|item| item.text().is_empty()) {
        findings.reject_tasks(item.error("must not be empty"));
    }
    field.texts()
}

fn env(field: &JsonCursor<'_>, findings: &mut Findings) -> Result<Vec<String>, SpecError> {
    for item in field.items() {
        let text = item.text();
        check_template(&item, text, "env")?;

        if text.is_empty() || text.starts_with('=') {
            // The reason becomes part of a task's status, which is not sealed, so it omits the
            // value.
            findings.reject_tasks(item.error("the variable has no name: expected KEY=VALUE"));
        } else if text.contains('\0') {
            findings.reject_tasks(item.error("must not contain a NUL character"));
        }
    }

    Ok(field.texts())
}

fn dir(field: &JsonCursor<'_>) -> Result<Option<String>, SpecError> {
    let text = field.text();
    if !text.is_empty() && !text.starts_with('/') {
        return Err(field.error(format!(
            "{} is not absolute: expected a path that begins with /",
            quoted(text)
        )));
    }
    Ok(field.optional_text())
}

const SIGNALS: [&str; 35] = [
    "ABRT", "ALRM", "BUS", "CHLD", "CLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "IOT", "KILL",
    "PIPE", "POLL", "PROF", "PWR", "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP",
    "TTIN", "TTOU", "URG", "USR1", "USR2", "VTALRM", "WINCH", "XCPU", "XFSZ", "RTMIN",
];

fn stop_signal(field: &JsonCursor<'_>) -> Result<Option<String>, SpecError> {
    let text = field.text();
    if !text.is_empty() && !is_signal(text) {
        return Err(field.error(format!(
            "{} is not a signal: expected a name or number, for example SIGTERM or 15",
            quoted(text)
        )));
    }
    Ok(field.optional_text())
}

/// Returns true if `text` is the number of a signal, or its name in any case, with or without
/// `SIG`.
fn is_signal(text: &str) -> bool {
    if let Ok(number) = text.parse::<u8>() {
        return (1..=64).contains(&number);
    }

    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);

    // A real-time signal is named by its distance from one end of their range.
    if let Some(offset) = name.strip_prefix("RTMIN+").or(name.strip_prefix("RTMAX-")) {
        return offset.parse::<u8>().is_ok_and(|offset| offset <= 30);
    }

    name == "RTMAX" || SIGNALS.contains(&name)
}

fn healthcheck(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Option<Healthcheck>, SpecError> {
    let retries = field.field("Retries");
    let check = Healthcheck {
        test: health_test(&field.field("Test"), findings),
        interval: health_duration(field, "Interval")?,
        timeout: health_duration(field, "Timeout")?,
        start_period: health_duration(field, "StartPeriod")?,
        start_interval: health_duration(field, "StartInterval")?,
        retries: retries.count_u32(),
    };

    if retries.integer() < 0 {
        let error = retries.error(format!(
            "{} is negative: expected 0 or more",
            retries.integer()
        ));
        return Err(
            error.invalid_in_swarm("ContainerSpec: Retries in HealthConfig cannot be negative")
        );
    }

    // Treat an empty health check as absent, so that adding or removing it replaces no task.
    if check == Healthcheck::default() {
        return Ok(None);
    }
    Ok(Some(check))
}

/// Returns the words of a health check's `Test`. Rejects the tasks if the engine cannot run it.
fn health_test(field: &JsonCursor<'_>, findings: &mut Findings) -> Vec<String> {
    let test = field.texts();

    let words: Vec<&str> = test.iter().map(String::as_str).collect();
    match words.as_slice() {
        [] | ["NONE", ..] | ["CMD" | "CMD-SHELL", _, ..] => {}
        // This must not reach the engine: `["CMD"]` crashes Docker 20.10.
        ["CMD" | "CMD-SHELL"] => {
            findings.reject_tasks(field.error("expected a command after the first word"));
        }
        [other, ..] => {
            let reason = format!(
                "begins with {}: expected NONE, CMD or CMD-SHELL",
                quoted(other)
            );
            findings.reject_tasks(field.error(reason));
        }
    }

    test
}

/// Returns the duration `key` of a health check, or zero if it is absent.
fn health_duration(healthcheck: &JsonCursor<'_>, key: &str) -> Result<Duration, SpecError> {
    let field = healthcheck.field(key);

    let error = match field.duration().map(Option::unwrap_or_default) {
        Ok(duration) if duration.is_zero() || duration >= MIN_HEALTH_DURATION => {
            return Ok(duration);
        }
        Ok(duration) => field.error(format!(
            "{} ns is too short: expected 0 or at least 1 ms",
            duration.as_nanos()
        )),
        Err(negative) => negative,
    };

    Err(error.invalid_in_swarm(format!(
        "ContainerSpec: {key} in HealthConfig cannot be less than 1ms"
    )))
}

/// Parses entries of the form "IP host [alias...]". The address may also be Docker's
/// `host-gateway`.
fn hosts(field: &JsonCursor<'_>, findings: &mut Findings) -> Vec<String> {
    for item in field.items() {
        let mut words = item.text().split_whitespace();
        let address = words.next().unwrap_or_default();
        let has_hostname = words.next().is_some();
        let is_valid_address = address == "host-gateway" || address.parse::<IpAddr>().is_ok();
        if has_hostname && is_valid_address {
            continue;
        }

        let reason = format!(
            "{}: expected IP_ADDRESS HOSTNAME [ALIAS...]",
            quoted(item.text())
        );
        if has_hostname {
            findings.reject_tasks(item.error(reason));
        } else {
            findings.warn(item.error(format!("ignored: {reason}")));
        }
    }

    field.texts()
}

fn dns(field: &JsonCursor<'_>, findings: &mut Findings) -> DnsConfig {
    let mut servers = Vec::new();
    for item in field.field("Nameservers").items() {
        match item.text().parse::<IpAddr>() {
            Ok(_) => servers.push(item.text().to_owned()),
            Err(_) => findings.warn(item.error(format!(
                "ignored: {} is not an IP address",
                quoted(item.text())
            ))),
        }
    }

    DnsConfig {
        servers,
        search: field.field("Search").non_empty_texts(),
        options: field.field("Options").non_empty_texts(),
    }
}

fn ulimits(field: &JsonCursor<'_>, findings: &mut Findings) -> Vec<Ulimit> {
    let mut limits = Vec::new();
    for item in field.items() {
        match ulimit(&item) {
            Ok(limit) => limits.push(limit),
            Err(fault) => findings.reject_tasks(fault),
        }
    }
    limits
}

fn ulimit(field: &JsonCursor<'_>) -> Result<Ulimit, SpecError> {
    let name = field.field("Name");
    if name.text().is_empty() {
        return Err(name.error("missing: expected the name of a limit, for example nofile"));
    }

    let soft = field.field("Soft").integer();
    let hard = field.field("Hard").integer();

    // The engine converts the limits to unsigned numbers, so -1 is the highest.
    if soft.cast_unsigned() > hard.cast_unsigned() {
        return Err(field
            .field("Soft")
            .error(format!("{soft} is more than the hard limit {hard}")));
    }

    Ok(Ulimit {
        name: name.text().to_owned(),
        soft,
        hard,
    })
}

fn oom_score_adj(field: &JsonCursor<'_>) -> Result<i64, SpecError> {
    match field.integer() {
        value @ -1000..=1000 => Ok(value),
        value => Err(field.error(format!("{value} is out of range: expected -1000 to 1000"))),
    }
}

fn mounts(field: &JsonCursor<'_>, findings: &mut Findings) -> Result<Vec<Mount>, SpecError> {
    let mut targets = BTreeSet::new();
    let mut normalized_targets = BTreeSet::new();
    let mut mounts = Vec::new();

    for item in field.items() {
        check_mount_templates(&item)?;

        // Swarm refuses a repeated target only if its spelling is the same. Another spelling of
        // the same path is stored, but its tasks cannot run.
        let target = item.field("Target");
        let duplicate = || target.error(format!("{} is mounted twice", quoted(target.text())));
        if !targets.insert(target.text()) {
            let text = format!(
                "ContainerSpec: duplicate mount point: {:.80}",
                target.text()
            );
            return Err(duplicate().invalid_in_swarm(text));
        }
        if !normalized_targets.insert(path_components(target.text())) {
            findings.reject_tasks(duplicate());
        }

        match mount(&item, findings) {
            Ok(mount) => mounts.push(mount),
            Err(fault) => findings.reject_tasks(fault),
        }
    }

    Ok(mounts)
}

/// Splits a path into components, dropping empty ones and `.`, so that equivalent paths compare
/// equal.
fn path_components(path: &str) -> Vec<&str> {
    path.split('/')
        .filter(|part| !part.is_empty() && *part != ".")
        .collect()
}

/// Parses a mount. Fails if the engine cannot create it. The value of a template is only known when
/// a task is created, and the engine validates it then.
fn mount(field: &JsonCursor<'_>, findings: &mut Findings) -> Result<Mount, SpecError> {
    let kind = match field.field("Type").text() {
        "bind" => MountKind::Bind,
        "volume" => MountKind::Volume,
        "tmpfs" => MountKind::Tmpfs,
        other => {
            let reason =
                format!("mounts of type {other} are not supported: expected bind, volume or tmpfs");
            return Err(field.field("Type").error(reason));
        }
    };

    let target = field.field("Target");
    let path = target.text();
    if !path.contains("{{") && !path.starts_with('/') {
        return Err(target.error(format!(
            "{} is not absolute: expected a path that begins with /",
            quoted(path)
        )));
    }
    if path_components(path).is_empty() {
        return Err(target.error("must not be the root directory"));
    }

    Ok(Mount {
        kind,
        source: mount_source(&field.field("Source"), kind)?,
        target: path.to_owned(),
        read_only: field.field("ReadOnly").flag(),
        options: mount_options(field, kind, findings),
    })
}

/// Validates the templates in a mount's paths, and in a volume's labels and driver options.
fn check_mount_templates(mount: &JsonCursor<'_>) -> Result<(), SpecError> {
    for path in [mount.field("Source"), mount.field("Target")] {
        check_template(&path, path.text(), "mounts")?;
    }

    let options = mount.field("VolumeOptions");
    for texts in [
        options.field("Labels"),
        options.field("DriverConfig").field("Options"),
    ] {
        for text in texts.text_map().values() {
            check_template(&texts, text, "mounts")?;
        }
    }

    Ok(())
}

fn mount_source(field: &JsonCursor<'_>, kind: MountKind) -> Result<Option<String>, SpecError> {
    let text = field.text();
    if text.contains("{{") && kind != MountKind::Tmpfs {
        return Ok(field.optional_text());
    }

    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let is_volume_name =
        text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(is_name_char);

    match kind {
        MountKind::Bind if !text.starts_with('/') => Err(field.error(format!(
            "{} is not absolute: a bind mount needs an absolute path on the node",
            quoted(text)
        ))),
        MountKind::Volume if !text.is_empty() && !is_volume_name => Err(field.error(format!(
            "{} is not a valid volume name: expected letters, digits, _ . -, \
             or a mount of type bind for a path",
            quoted(text)
        ))),
        MountKind::Tmpfs if !text.is_empty() => {
            Err(field.error("a tmpfs mount must not have a source"))
        }
        _ => Ok(field.optional_text()),
    }
}

/// Returns the options for the mount's own type. Options for other types are dropped with a
/// warning, because the engine would reject them.
fn mount_options(
    field: &JsonCursor<'_>,
    kind: MountKind,
    findings: &mut Findings,
) -> BTreeMap<String, serde_json::Value> {
    let own_key = match kind {
        MountKind::Bind => "BindOptions",
        MountKind::Volume => "VolumeOptions",
        MountKind::Tmpfs => "TmpfsOptions",
    };

    let mut own_options = BTreeMap::new();
    for key in ["BindOptions", "VolumeOptions", "TmpfsOptions"] {
        let options = field.field(key);
        let Some(members) = options.raw().as_object() else {
            continue;
        };

        if key == own_key {
            own_options.insert(key.to_owned(), options.raw().clone());
        } else if !members.is_empty() {
            findings.warn(options.error("ignored: the mount has a different type"));
        }
    }

    own_options
}
