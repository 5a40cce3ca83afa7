//! Parser for `TaskTemplate.ContainerSpec`.

use super::json_cursor::{JsonCursor, quoted};
use super::references::parse_file_refs;
use super::security::parse_privileges;
use super::{ContainerSpec, DnsConfig, HardwareAccess, Healthcheck, Mount, MountKind, SpecError, Ulimit, template};
use crate::image::ImageRef;
use peer_api_types::{Warning, WarningCode};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// Minimum non-zero duration in a health check. Same as Docker's limit.
const MIN_HEALTH_DURATION: Duration = Duration::from_millis(1);

/// Parses a `ContainerSpec`. The caller fills in the networks and the settings that come from
/// service labels.
pub(super) fn parse_container(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<ContainerSpec, SpecError> {
    reject_unsupported(field)?;
    Ok(ContainerSpec {
        image: parse_image(&field.field("Image")?)?,
        labels: field.field("Labels")?.text_map()?,
        command: field.field("Command")?.texts()?,
        args: field.field("Args")?.texts()?,
        hostname: hostname(&field.field("Hostname")?)?,
        env: env(&field.field("Env")?)?,
        dir: dir(&field.field("Dir")?)?,
        user: field.field("User")?.optional_text()?,
        groups: field.field("Groups")?.non_empty_texts()?,
        tty: field.field("TTY")?.flag()?,
        open_stdin: field.field("OpenStdin")?.flag()?,
        read_only: field.field("ReadOnly")?.flag()?,
        init: field.field("Init")?.optional_flag()?,
        mounts: mounts(&field.field("Mounts")?, warnings)?,
        stop_signal: stop_signal(&field.field("StopSignal")?)?,
        stop_grace: field.field("StopGracePeriod")?.optional_duration()?,
        healthcheck: healthcheck(&field.field("Healthcheck")?)?,
        hosts: hosts(&field.field("Hosts")?)?,
        dns: dns(&field.field("DNSConfig")?)?,
        sysctls: field.field("Sysctls")?.text_map()?,
        cap_add: field.field("CapabilityAdd")?.non_empty_texts()?,
        cap_drop: field.field("CapabilityDrop")?.non_empty_texts()?,
        security: parse_privileges(&field.field("Privileges")?)?,
        ulimits: field.field("Ulimits")?.items()?.iter().map(ulimit).collect::<Result<_, _>>()?,
        oom_score_adj: oom_score_adj(&field.field("OomScoreAdj")?)?,
        files: parse_file_refs(field)?,
        networks: Vec::new(),
        host_network: false,
        hardware: HardwareAccess::default(),
        keeps_engine_socket: false,
        stop_after_disconnect: None,
    })
}

/// Rejects unsupported settings. Ignoring them would change the container's behaviour or weaken its
/// security.
fn reject_unsupported(field: &JsonCursor<'_>) -> Result<(), SpecError> {
    let isolation = field.field("Isolation")?;
    if !["", "default"].iter().any(|accepted| isolation.text().is_ok_and(|t| t.eq_ignore_ascii_case(accepted))) {
        isolation.reject_if_set("isolation technologies other than \"default\" are")?;
    }
    Ok(())
}

fn parse_image(field: &JsonCursor<'_>) -> Result<String, SpecError> {
    let text = field.text()?;
    if text.is_empty() {
        return Err(field.error("missing: expected an image, for example nginx:1.27"));
    }
    match ImageRef::parse(text).validate() {
        Err(reason) => Err(field.error(format!("{} is not an image reference: {reason}", quoted(text)))),
        Ok(()) => Ok(text.to_owned()),
    }
}

fn hostname(field: &JsonCursor<'_>) -> Result<Option<String>, SpecError> {
    template::check(field.text()?).map_err(|reason| field.error(reason))?;
    field.optional_text()
}

fn env(field: &JsonCursor<'_>) -> Result<Vec<String>, SpecError> {
    for item in field.items()? {
        let text = item.text()?;
        if text.is_empty() || text.starts_with('=') {
            return Err(item.error(format!("{} has no name: expected KEY=VALUE", quoted(text))));
        }
        template::check(text).map_err(|reason| item.error(reason))?;
    }
    field.texts()
}

fn dir(field: &JsonCursor<'_>) -> Result<Option<String>, SpecError> {
    let text = field.text()?;
    if !text.is_empty() && !text.starts_with('/') {
        return Err(field.error(format!("{} is not absolute: expected a path that begins with /", quoted(text))));
    }
    field.optional_text()
}

const SIGNALS: [&str; 35] = [
    "ABRT", "ALRM", "BUS", "CHLD", "CLD", "CONT", "FPE", "HUP", "ILL", "INT", "IO", "IOT", "KILL", "PIPE", "POLL",
    "PROF", "PWR", "QUIT", "SEGV", "STKFLT", "STOP", "SYS", "TERM", "TRAP", "TSTP", "TTIN", "TTOU", "URG", "USR1",
    "USR2", "VTALRM", "WINCH", "XCPU", "XFSZ", "RTMIN",
];

fn stop_signal(field: &JsonCursor<'_>) -> Result<Option<String>, SpecError> {
    let text = field.text()?;
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let real_time = name.strip_prefix("RTMIN+").or(name.strip_prefix("RTMAX-")).and_then(|n| n.parse::<u8>().ok());
    let number = text.parse::<u8>().ok();
    let known = text.is_empty()
        || number.is_some_and(|n| (1..=64).contains(&n))
        || real_time.is_some_and(|n| n <= 30)
        || name == "RTMAX"
        || SIGNALS.contains(&name);
    if known {
        field.optional_text()
    } else {
        Err(field
            .error(format!("{} is not a signal: expected a name or number, for example SIGTERM or 15", quoted(text))))
    }
}

fn healthcheck(field: &JsonCursor<'_>) -> Result<Option<Healthcheck>, SpecError> {
    let test = field.field("Test")?;
    let words = test.texts()?;
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _, ..] => {}
        ["NONE", ..] => return Err(test.error("NONE takes no arguments")),
        ["CMD" | "CMD-SHELL"] => return Err(test.error("expected a command after the first word")),
        [other, ..] => {
            return Err(test.error(format!("begins with {}: expected NONE, CMD or CMD-SHELL", quoted(other))));
        }
    }
    let duration = |key: &str| {
        let field = field.field(key)?;
        let duration = field.optional_duration()?.unwrap_or_default();
        if !duration.is_zero() && duration < MIN_HEALTH_DURATION {
            return Err(field.error(format!("{} ns is too short: expected 0 or at least 1 ms", duration.as_nanos())));
        }
        Ok(duration)
    };
    let out = Healthcheck {
        test: words,
        interval: duration("Interval")?,
        timeout: duration("Timeout")?,
        start_period: duration("StartPeriod")?,
        start_interval: duration("StartInterval")?,
        retries: field.field("Retries")?.count_u32()?,
    };
    // Treat an empty health check as absent, so that adding or removing it replaces no task.
    Ok(Some(out).filter(|h| *h != Healthcheck::default()))
}

/// Parses entries of the form "IP host [alias...]". The address may also be Docker's
/// `host-gateway`.
fn hosts(field: &JsonCursor<'_>) -> Result<Vec<String>, SpecError> {
    for item in field.items()? {
        let text = item.text()?;
        let mut words = text.split_whitespace();
        let is_valid_address = words.next().is_some_and(|ip| ip == "host-gateway" || ip.parse::<IpAddr>().is_ok());
        if !is_valid_address || words.next().is_none() {
            return Err(item.error(format!("{}: expected IP_ADDRESS HOSTNAME [ALIAS...]", quoted(text))));
        }
    }
    field.texts()
}

fn dns(field: &JsonCursor<'_>) -> Result<DnsConfig, SpecError> {
    let servers = field.field("Nameservers")?;
    for item in servers.items()? {
        if item.text()?.parse::<IpAddr>().is_err() {
            return Err(item.error(format!("{} is not an IP address", quoted(item.text()?))));
        }
    }
    Ok(DnsConfig {
        servers: servers.texts()?,
        search: field.field("Search")?.non_empty_texts()?,
        options: field.field("Options")?.non_empty_texts()?,
    })
}

fn ulimit(field: &JsonCursor<'_>) -> Result<Ulimit, SpecError> {
    let name = field.field("Name")?;
    if name.text()?.is_empty() {
        return Err(name.error("missing: expected the name of a limit, for example nofile"));
    }
    let limit = |key: &str| {
        let field = field.field(key)?;
        match field.optional_integer()?.unwrap_or(0) {
            n if n >= -1 => Ok(n),
            n => Err(field.error(format!("{n} is out of range: expected 0 or more, or -1 for no limit"))),
        }
    };
    let (soft, hard) = (limit("Soft")?, limit("Hard")?);
    let soft_exceeds_hard = hard != -1 && (soft == -1 || soft > hard);
    if soft_exceeds_hard {
        return Err(field.field("Soft")?.error(format!("{soft} is more than the hard limit {hard}")));
    }
    Ok(Ulimit { name: name.text()?.to_owned(), soft, hard })
}

fn oom_score_adj(field: &JsonCursor<'_>) -> Result<i64, SpecError> {
    let value = field.optional_integer()?.unwrap_or(0);
    if (-1000..=1000).contains(&value) {
        Ok(value)
    } else {
        Err(field.error(format!("{value} is out of range: expected -1000 to 1000")))
    }
}

fn mounts(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<Vec<Mount>, SpecError> {
    let mut targets = BTreeSet::new();
    let mut out = Vec::new();
    for item in field.items()? {
        let mount = mount(&item, warnings)?;
        if !targets.insert(path_components(&mount.target).join("/")) {
            return Err(item.field("Target")?.error(format!("{} is mounted twice", quoted(&mount.target))));
        }
        out.push(mount);
    }
    Ok(out)
}

/// Splits a path into components, dropping empty ones and `.`, so that equivalent paths compare
/// equal.
fn path_components(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !part.is_empty() && *part != ".").collect()
}

fn mount(field: &JsonCursor<'_>, warnings: &mut Vec<Warning>) -> Result<Mount, SpecError> {
    let kind = mount_kind(&field.field("Type")?)?;
    let target = field.field("Target")?;
    let path = target.text()?;
    let has_template = has_template(&target)?;
    if !has_template && !path.starts_with('/') {
        return Err(target.error(format!("{} is not absolute: expected a path that begins with /", quoted(path))));
    }
    if path_components(path).is_empty() {
        return Err(target.error("must not be the root directory"));
    }
    check_volume_templates(field)?;
    Ok(Mount {
        kind,
        source: mount_source(&field.field("Source")?, kind)?,
        target: path.to_owned(),
        read_only: field.field("ReadOnly")?.flag()?,
        options: mount_options(field, kind, warnings)?,
    })
}

fn mount_kind(field: &JsonCursor<'_>) -> Result<MountKind, SpecError> {
    let lowercase = field.text()?.to_ascii_lowercase();
    if matches!(lowercase.as_str(), "npipe" | "cluster" | "image") {
        return Err(
            field.error(format!("mounts of type {lowercase} are not supported yet: expected bind, volume or tmpfs"))
        );
    }
    // An empty type means bind, as in Swarm.
    field.keyword(&[("bind", MountKind::Bind), ("volume", MountKind::Volume), ("tmpfs", MountKind::Tmpfs)])
}

/// Validates the templates in the field, and returns true if there are any. The expanded value is
/// only known when a task is created, and the engine validates it then.
fn has_template(field: &JsonCursor<'_>) -> Result<bool, SpecError> {
    let text = field.text()?;
    template::check(text).map_err(|reason| field.error(reason))?;
    Ok(text.contains("{{"))
}

/// Validates the templates in a volume's labels and driver options, which Docker also expands.
fn check_volume_templates(mount: &JsonCursor<'_>) -> Result<(), SpecError> {
    let options = mount.field("VolumeOptions")?;
    for texts in [options.field("Labels")?, options.field("DriverConfig")?.field("Options")?] {
        for text in texts.text_map()?.values() {
            template::check(text).map_err(|reason| texts.error(reason))?;
        }
    }
    Ok(())
}

fn mount_source(field: &JsonCursor<'_>, kind: MountKind) -> Result<Option<String>, SpecError> {
    let text = field.text()?;
    if has_template(field)? && kind != MountKind::Tmpfs {
        return field.optional_text();
    }
    let first_ok = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let name_ok = first_ok && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    match kind {
        MountKind::Bind if !text.starts_with('/') => {
            Err(field
                .error(format!("{} is not absolute: a bind mount needs an absolute path on the node", quoted(text))))
        }
        MountKind::Volume if !text.is_empty() && !name_ok => Err(field.error(format!(
            "{} is not a valid volume name: expected letters, digits, _ . -, or a mount of type bind for a path",
            quoted(text)
        ))),
        MountKind::Tmpfs if !text.is_empty() => Err(field.error("a tmpfs mount must not have a source")),
        _ => field.optional_text(),
    }
}

/// Returns the options for the mount's own type. Options for other types are dropped with a
/// warning, because the engine would reject them.
fn mount_options(
    field: &JsonCursor<'_>,
    kind: MountKind,
    warnings: &mut Vec<Warning>,
) -> Result<BTreeMap<String, serde_json::Value>, SpecError> {
    let own_key = match kind {
        MountKind::Bind => "BindOptions",
        MountKind::Volume => "VolumeOptions",
        MountKind::Tmpfs => "TmpfsOptions",
    };
    let mut out = BTreeMap::new();
    for key in ["BindOptions", "VolumeOptions", "TmpfsOptions"] {
        let options = field.field(key)?;
        let Some(raw) = options.raw() else { continue };
        if !raw.is_object() {
            return Err(options.error("expected an object"));
        }
        if key == own_key {
            out.insert(key.to_owned(), raw.clone());
        } else if options.is_set() {
            warnings.push(options.warning(WarningCode::NoEffect, "ignored: the mount has a different type"));
        }
    }
    Ok(out)
}
