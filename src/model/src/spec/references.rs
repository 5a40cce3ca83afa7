//! Parser for a task's references to secrets, configs and networks.

use super::error::Findings;
use super::json_cursor::{JsonCursor, quoted};
use super::{ContainerSpec, SpecError, SwarmError};
use crate::limits::MAX_SERVICE_FILES;
use crate::object::{FileRef, NetworkRef, ObjectKind};
use std::collections::{BTreeMap, BTreeSet};

/// Directory for secrets with a relative target. As in Docker, configs use the root directory.
const SECRETS_DIR: &str = "/run/secrets";
/// The bits of a file mode that have an effect.
const MODE_BITS: u32 = 0o7777;
/// Docker's name for the host network. It is also used as that network's id.
pub const HOST_NETWORK: &str = "host";
/// Docker's name for the engine's default network. It is also used as that network's id.
pub const BRIDGE_NETWORK: &str = "bridge";

/// Parses the `Secrets` and `Configs` of a `ContainerSpec`. Each must have a different target path.
pub(super) fn parse_file_refs(
    container: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Vec<FileRef>, SpecError> {
    let mut files = Vec::new();
    let (mut paths, mut count) = (BTreeSet::new(), 0);
    for (key, kind) in [
        ("Secrets", ObjectKind::Secret),
        ("Configs", ObjectKind::Config),
    ] {
        let (list, mut names_by_target) = (container.field(key), BTreeMap::new());
        let items = list.items();
        count += items.len();
        if count > MAX_SERVICE_FILES {
            return Err(list.error(format!(
                "more than the {MAX_SERVICE_FILES} secrets and configs allowed"
            )));
        }
        for item in items {
            let Some(file) = parse_file_ref(&item, kind, findings)? else {
                continue;
            };
            if !paths.insert(file.target.clone()) {
                let fault = item.error(format!(
                    "{} is the target of two secrets or configs",
                    quoted(&file.target)
                ));
                let target = item.field("File").field("Name").text();
                if let Some(first) = names_by_target.get(target).filter(|_| !target.is_empty()) {
                    let (noun, name) = (kind.as_str(), &file.name);
                    return Err(fault.invalid_in_swarm(format!(
                        "{noun} references '{first:.80}' and '{name:.80}' have a conflicting target: '{target:.80}'"
                    )));
                }
                findings.reject_tasks(fault);
            }
            names_by_target.insert(item.field("File").field("Name").text(), file.name.clone());
            files.push(file);
        }
    }
    Ok(files)
}

/// Returns `None` for a config that is not mounted.
fn parse_file_ref(
    item: &JsonCursor<'_>,
    kind: ObjectKind,
    findings: &mut Findings,
) -> Result<Option<FileRef>, SpecError> {
    let (id, name) = match kind {
        ObjectKind::Config => (item.field("ConfigID"), item.field("ConfigName").text()),
        _ => (item.field("SecretID"), item.field("SecretName").text()),
    };
    let (noun, file, runtime) = (kind.as_str(), item.field("File"), item.field("Runtime"));
    if file.is_present() && runtime.is_present() {
        let error = runtime.error("expected either File or Runtime");
        return Err(error.in_swarm(
            SwarmError::Conversion,
            "invalid Config: cannot specify both File and Runtime",
        ));
    }
    if !file.is_present() && !runtime.is_present() {
        let error = file.error(format!("missing: expected the target file for the {noun}"));
        return Err(match kind {
            ObjectKind::Config => error.in_swarm(
                SwarmError::Conversion,
                "invalid Config: either File or Runtime should be set",
            ),
            _ => error.invalid_in_swarm("malformed secret reference, no target provided"),
        });
    }
    let public_id = id.text().parse().map_err(|_| {
        let swarm = match id.text() {
            "" => format!("malformed {noun} reference"),
            _ => format!("{noun} not found: {name:.80}"),
        };
        id.error(format!("{} is not the id of a {noun}", quoted(id.text())))
            .invalid_in_swarm(swarm)
    })?;
    if runtime.is_present() {
        findings.warn(
            runtime.error("has no effect: only credential specs on Windows use such a config"),
        );
        return Ok(None);
    }
    let mode = file.field("Mode");
    if mode.count_u32() > MODE_BITS {
        findings.warn(mode.error(format!(
            "the bits of {:o} above 7777 (octal) are ignored",
            mode.count()
        )));
    }
    let mut owner = |key: &str| {
        let field = file.field(key);
        let id = match field.text() {
            "" => Ok(0),
            text => text
                .parse()
                .map_err(|_| field.error(format!("{} is not a number", quoted(text)))),
        };
        findings.or_reject_tasks(id).unwrap_or_default()
    };
    let (uid, gid) = (owner("UID"), owner("GID"));
    let target = file.field("Name");
    let path = resolve_dots(target_path(
        kind,
        target.optional_text().as_deref().unwrap_or(name),
    ));
    if path == "/" || path == SECRETS_DIR {
        findings.reject_tasks(target.error(format!(
            "{} is a directory: expected the path of a file",
            quoted(&path)
        )));
    }
    Ok(Some(FileRef {
        kind,
        id: public_id,
        target: path,
        name: name.to_owned(),
        uid,
        gid,
        mode: mode.count_u32() & MODE_BITS,
    }))
}

/// Removes `.`, `..` and repeated or trailing slashes from an absolute path.
fn resolve_dots(path: String) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Returns the absolute path in the container for the target of a secret or config, which may be
/// relative.
pub fn target_path(kind: ObjectKind, text: &str) -> String {
    match kind {
        _ if text.starts_with('/') => text.to_owned(),
        ObjectKind::Config => format!("/{text}"),
        _ => format!("{SECRETS_DIR}/{text}"),
    }
}

/// Parses a list of networks into `container`. A container without networks uses
/// [`BRIDGE_NETWORK`], so that name adds none.
pub(super) fn parse_network_refs(
    field: &JsonCursor<'_>,
    container: &mut ContainerSpec,
    findings: &mut Findings,
) -> Result<(), SpecError> {
    let mut bridge = None;
    for item in field.items() {
        let target = item.field("Target");
        match target.text() {
            "" => return Err(target.error("missing: expected a network's name or id")),
            // Aliases have no effect on these two networks, but `docker stack deploy` sends some.
            HOST_NETWORK => container.host_network = true,
            BRIDGE_NETWORK => bridge = Some(target),
            text if container.networks.iter().any(|known| known.target == text) => {}
            text => container.networks.push(NetworkRef {
                target: text.to_owned(),
                aliases: item.field("Aliases").non_empty_texts(),
                driver_options: item.field("DriverOpts").text_map(),
            }),
        }
        let (options, name) = (item.field("DriverOpts"), item.field("Target").text());
        if options.is_present() && [HOST_NETWORK, BRIDGE_NETWORK].contains(&name) {
            findings.warn(options.error(format!("has no effect on the {name} network")));
        }
    }
    let other = container
        .networks
        .first()
        .map(|network| network.target.as_str());
    if let Some(other) = other
        .or(bridge.as_ref().map(JsonCursor::text))
        .filter(|_| container.host_network)
    {
        let reason = format!(
            "a container on the host network cannot also be attached to {}",
            quoted(other)
        );
        findings.reject_tasks(field.error(reason));
    } else if let Some(bridge) = bridge.filter(|_| other.is_some()) {
        findings.warn(bridge.error(
            "ignored: a task on a cluster network is not also attached to the bridge network",
        ));
    }
    Ok(())
}
