//! Conversion of the keys of a service that become its [`ContainerSpec`].
//!
//! `omit_empty` turns zero, `false` and empty values into `None`, as Docker omits them.
//! `report.record_applied` notes, for a warning, a value that `docker stack deploy` would ignore.

use super::files::{apply_credential_spec, config_references, secret_references};
use super::{DeclaredResources, UsedResources, command, normalize_image};
use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::environment;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::labels_with_namespace;
use crate::syntax::{apply_security_option_from, parse_capability};
use crate::volumes::{mounts, relabel_labels};
use peer_api_types::{ContainerSpec, DnsConfig, HealthConfig, Privileges, Ulimit, omit_empty};
use serde_json::Value;
use std::collections::BTreeSet;

pub(super) fn container(
    image: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<ContainerSpec, ComposeError> {
    // As in Docker, adding a capability takes precedence over dropping it.
    let capability_add = capabilities(field, "cap_add")?;
    let capability_drop = &capabilities(field, "cap_drop")? - &capability_add;

    let mut secrets = secret_references(field, declared, used, context)?;
    let mut configs = config_references(field, declared, used, context)?;
    let mut privileges = privileges(field, context, report)?;
    if let Some(credentials) = field.get("credential_spec") {
        let config = apply_credential_spec(&credentials, &mut privileges, declared, used)?;
        if let Some(config) = config {
            configs.push(config);
        }
    }
    secrets.sort_by(|a, b| a.name.cmp(&b.name));
    configs.sort_by(|a, b| a.name.cmp(&b.name));

    // docker stack deploy ignores the SELinux options of mounts.
    let mut labels = labels_with_namespace(field, context)?;
    if context.dialect.has(Rule::MountsLikeCompose) {
        labels.extend(relabel_labels(field)?);
    }

    Ok(ContainerSpec {
        image: Some(normalize_image(image)),
        command: command::entrypoint(field, context, report)?,
        args: field.optional("command", |line| command::words(line, context, report))?,
        dir: field.non_empty("working_dir")?,
        user: field.non_empty("user")?,
        stop_signal: field.non_empty("stop_signal")?,
        hostname: field.non_empty("hostname")?,
        isolation: field.non_empty("isolation")?,
        tty: field.optional("tty", Field::boolean)?.and_then(omit_empty),
        open_stdin: field
            .optional("stdin_open", Field::boolean)?
            .and_then(omit_empty),
        read_only: field
            .optional("read_only", Field::boolean)?
            .and_then(omit_empty),
        init: field.optional("init", Field::boolean)?,
        groups: field.optional("group_add", Field::texts)?,
        stop_grace_period: field.optional("stop_grace_period", Field::nanos)?,
        env: omit_empty(environment::lines(field, context, report)?),
        labels: Some(labels),
        hosts: field.optional("extra_hosts", |list| hosts(list, context, report))?,
        dns_config: dns_config(field)?,
        sysctls: field.optional("sysctls", Field::labels)?,
        capability_add: omit_empty(Vec::from_iter(capability_add)),
        capability_drop: omit_empty(Vec::from_iter(capability_drop)),
        privileges: Some(privileges),
        ulimits: field.optional("ulimits", ulimits)?,
        oom_score_adj: field
            .optional("oom_score_adj", |score| oom_score_adj(score, report))?
            .flatten(),
        healthcheck: field.optional("healthcheck", healthcheck)?,
        mounts: omit_empty(mounts(field, declared, context, report)?),
        secrets: omit_empty(secrets),
        configs: omit_empty(configs),
        ..ContainerSpec::default()
    })
}

/// Converts `security_opt`. The path of a seccomp profile is relative to the Compose file.
fn privileges(
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Privileges, ComposeError> {
    let path = format!("{}.security_opt", service.path);

    let mut privileges = Privileges::default();
    for item in service.optional_items("security_opt")? {
        let resolve = |name: &str| context.path(name);
        apply_security_option_from(&mut privileges, &item.text()?, resolve, context.files)
            .map_err(|error| item.error(error))?;
        report.record_applied(&path);
    }
    Ok(privileges)
}

/// Returns the adjustment of the out-of-memory score, unless it is zero or out of range.
fn oom_score_adj(field: &Field<'_>, report: &mut LoadReport) -> Result<Option<i64>, ComposeError> {
    match field.parsed()? {
        0 => Ok(None),
        score @ -1000..=1000 => {
            report.record_applied(&field.path);
            Ok(Some(score))
        }
        score => {
            report.record_skipped(field.error(KeyError::OomScoreOutOfRange(score)));
            Ok(None)
        }
    }
}

/// Returns the entries of `extra_hosts` in the list syntax, in Docker's order.
pub fn host_entries(field: &Field<'_>) -> Result<Vec<String>, ComposeError> {
    if !field.value.is_object() {
        return field.texts();
    }

    let mut entries = Vec::new();
    for name in field.map()?.keys() {
        for ip in field.optional(name, Field::texts)?.unwrap_or_default() {
            entries.push(format!("{name}:{ip}"));
        }
    }

    entries.sort();
    Ok(entries)
}

/// Converts `extra_hosts` to lines of `/etc/hosts`.
fn hosts(
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<String>, ComposeError> {
    let mut entries = host_entries(field)?;

    // Docker Compose sorts the entries of both syntaxes.
    if context.dialect.has(Rule::HasOneSpecForBothSyntaxes) {
        entries.sort_by_cached_key(|entry| entry.replacen('=', ":", 1));
    }

    let mut lines = Vec::new();
    for entry in entries {
        let with_colon = entry.replacen('=', ":", 1);
        let Some((name, ip)) = with_colon.split_once(':') else {
            report.warn(&field.path, format!("ignoring {entry:?}: expected NAME:IP"));
            continue;
        };

        // An IPv6 address may be in brackets.
        let ip = ip
            .strip_prefix('[')
            .and_then(|ip| ip.strip_suffix(']'))
            .unwrap_or(ip);
        lines.push(format!("{ip} {name}"));
    }
    Ok(lines)
}

fn dns_config(field: &Field<'_>) -> Result<Option<DnsConfig>, ComposeError> {
    let config = DnsConfig {
        nameservers: field.optional("dns", Field::texts)?,
        search: field.optional("dns_search", Field::texts)?,
        options: field.optional("dns_opt", Field::texts)?,
        ..DnsConfig::default()
    };
    Ok(omit_empty(config))
}

/// Returns the normalized capabilities under `key`. As in Docker, `ALL` replaces the rest of the
/// list.
fn capabilities(service: &Field<'_>, key: &str) -> Result<BTreeSet<String>, ComposeError> {
    let mut names = BTreeSet::new();
    for name in service.optional(key, Field::texts)?.unwrap_or_default() {
        // Docker accepts an empty name, and adds the prefix to it too.
        names.insert(parse_capability(&name).unwrap_or_else(|_| "CAP_".to_owned()));
    }

    if names.contains("ALL") {
        names.retain(|name| name == "ALL");
    }
    // Docker's keyword for emptying the list is no capability.
    names.remove("RESET");
    Ok(names)
}

/// Converts `ulimits`. Each entry is either `{soft: N, hard: N}` or one number for both limits.
fn ulimits(field: &Field<'_>) -> Result<Vec<Ulimit>, ComposeError> {
    let mut ulimits = Vec::new();
    for (name, limit) in field.entries()? {
        let (soft, hard) = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => (ulimit_value(&soft)?, ulimit_value(&hard)?),
            // `docker compose config` omits a limit of 0.
            (None, hard) if limit.value.is_object() => {
                (0, hard.as_ref().map_or(Ok(0), ulimit_value)?)
            }
            _ => (ulimit_value(&limit)?, ulimit_value(&limit)?),
        };

        ulimits.push(Ulimit {
            name: Some(name.to_owned()),
            soft: Some(soft),
            hard: Some(hard),
            ..Ulimit::default()
        });
    }
    Ok(ulimits)
}

/// Returns a limit, or -1 for `unlimited`.
fn ulimit_value(field: &Field<'_>) -> Result<i64, ComposeError> {
    if field.value == "unlimited" {
        Ok(-1)
    } else {
        field.parsed()
    }
}

fn healthcheck(check: &Field<'_>) -> Result<HealthConfig, ComposeError> {
    check.expect_mapping()?;

    if check.optional("disable", Field::boolean)? == Some(true) {
        return Ok(HealthConfig {
            test: Some(vec!["NONE".to_owned()]),
            ..HealthConfig::default()
        });
    }

    let test = check.optional("test", |test| match test.value {
        Value::Array(_) => test.texts(),
        _ => Ok(vec!["CMD-SHELL".to_owned(), test.text()?]),
    })?;

    Ok(HealthConfig {
        test,
        interval: check.optional("interval", Field::nanos)?,
        timeout: check.optional("timeout", Field::nanos)?,
        start_period: check.optional("start_period", Field::nanos)?,
        start_interval: check.optional("start_interval", Field::nanos)?,
        retries: check.optional("retries", Field::number)?,
        ..HealthConfig::default()
    })
}
