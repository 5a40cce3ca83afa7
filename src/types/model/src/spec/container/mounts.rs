//! Parser for a container's mounts.
//!
//! As in Swarm, some faults do not fail the request. They [reject the tasks](super).

use super::check_template;
use crate::spec::error::Findings;
use crate::spec::json_cursor::{JsonCursor, quoted};
use crate::spec::{Mount, MountKind, SpecError};
use std::collections::{BTreeMap, BTreeSet};

/// Parses `Mounts`. The result lacks those that the engine cannot create, which reject the tasks.
pub(super) fn parse_mounts(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Vec<Mount>, SpecError> {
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

        match parse_mount(&item, findings) {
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
fn parse_mount(field: &JsonCursor<'_>, findings: &mut Findings) -> Result<Mount, SpecError> {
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
