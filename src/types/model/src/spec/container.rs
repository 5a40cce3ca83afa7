//! Parser for `TaskTemplate.ContainerSpec`.
//!
//! To *reject the tasks* is to accept the spec with a warning, as Swarm does, although none of its
//! tasks can run. See [`Findings`].
//!
//! An `Err` refuses the whole spec. `invalid_in_swarm` adds Swarm's text for the same error.

mod healthcheck;
mod mounts;

use super::error::Findings;
use super::json_cursor::{JsonCursor, quoted};
use super::references::parse_file_refs;
use super::security::parse_privileges;
use super::{ContainerSpec, DEFAULT_STOP_GRACE, DnsConfig, SpecError, Ulimit, template};
use crate::images::ImageRef;
use healthcheck::parse_healthcheck;
use mounts::parse_mounts;
use std::net::IpAddr;
use std::time::Duration;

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
        mounts: parse_mounts(&field.field("Mounts"), findings)?,
        stop_signal: findings
            .or_reject_tasks(stop_signal(&field.field("StopSignal")))
            .flatten(),
        stop_grace,
        healthcheck: parse_healthcheck(&field.field("Healthcheck"), findings)?,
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
            // The reason becomes part of a task's status, which is not encrypted, so it omits the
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
