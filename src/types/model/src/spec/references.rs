//! Parser for a task's references to secrets, configs and networks.
//!
//! A fault that does not prevent storing the spec is not returned as an error. It is added to the
//! `Findings`, and becomes a warning. With `reject_tasks`, it also prevents every task from
//! running. `in_swarm` and `invalid_in_swarm` add Swarm's text to an error.

use super::error::Findings;
use super::json_cursor::{JsonCursor, quoted};
use super::{ContainerSpec, SpecError, SwarmError};
use crate::ids::PublicId;
use crate::limits::MAX_SERVICE_FILES;
use crate::secrets::{FileRef, NetworkRef, ObjectKind};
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
    let mut paths = BTreeSet::new();
    let mut count = 0;

    for (key, kind) in [
        ("Secrets", ObjectKind::Secret),
        ("Configs", ObjectKind::Config),
    ] {
        let list = container.field(key);
        let items = list.items();
        count += items.len();
        if count > MAX_SERVICE_FILES {
            return Err(list.error(format!(
                "more than the {MAX_SERVICE_FILES} secrets and configs allowed"
            )));
        }

        let mut names_by_target = BTreeMap::new();
        for item in items {
            let Some(file) = parse_file_ref(&item, kind, findings)? else {
                continue;
            };
            let target = item.field("File").field("Name").text();

            let is_new_path = paths.insert(file.target.clone());
            if !is_new_path {
                let fault = item.error(format!(
                    "{} is the target of two secrets or configs",
                    quoted(&file.target)
                ));

                // Swarm refuses only two references of one kind that spell out the same target.
                if !target.is_empty()
                    && let Some(first) = names_by_target.get(target)
                {
                    return Err(fault.invalid_in_swarm(format!(
                        "{} references '{first:.80}' and '{:.80}' have a conflicting target: \
                         '{target:.80}'",
                        kind.as_str(),
                        file.name
                    )));
                }
                // As in Swarm, the spec is stored, and each of its tasks is then rejected.
                findings.reject_tasks(fault);
            }

            names_by_target.insert(target, file.name.clone());
            files.push(file);
        }
    }

    Ok(files)
}

/// Parses one entry of `Secrets` or `Configs`. Returns `None` for a config that is not mounted.
fn parse_file_ref(
    item: &JsonCursor<'_>,
    kind: ObjectKind,
    findings: &mut Findings,
) -> Result<Option<FileRef>, SpecError> {
    let file = item.field("File");
    let runtime = item.field("Runtime");
    check_one_target(&file, &runtime, kind)?;

    let (id_key, name_key) = match kind {
        ObjectKind::Config => ("ConfigID", "ConfigName"),
        _ => ("SecretID", "SecretName"),
    };
    let name = item.field(name_key).text();
    let id = parse_object_id(&item.field(id_key), kind, name)?;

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

    let uid = parse_owner(&file.field("UID"), findings);
    let gid = parse_owner(&file.field("GID"), findings);

    let target = file.field("Name");
    let file_name = match target.text() {
        "" => name,
        text => text,
    };
    let path = resolve_dots(&target_path(kind, file_name));
    if path == "/" || path == SECRETS_DIR {
        findings.reject_tasks(target.error(format!(
            "{} is a directory: expected the path of a file",
            quoted(&path)
        )));
    }

    Ok(Some(FileRef {
        kind,
        id,
        target: path,
        name: name.to_owned(),
        uid,
        gid,
        mode: mode.count_u32() & MODE_BITS,
    }))
}

/// Checks that a reference has exactly one of `File` and `Runtime`.
fn check_one_target(
    file: &JsonCursor<'_>,
    runtime: &JsonCursor<'_>,
    kind: ObjectKind,
) -> Result<(), SpecError> {
    if file.is_present() && runtime.is_present() {
        let error = runtime.error("expected either File or Runtime");
        return Err(error.in_swarm(
            SwarmError::Conversion,
            "invalid Config: cannot specify both File and Runtime",
        ));
    }

    if !file.is_present() && !runtime.is_present() {
        let noun = kind.as_str();
        let error = file.error(format!("missing: expected the target file for the {noun}"));
        return Err(match kind {
            ObjectKind::Config => error.in_swarm(
                SwarmError::Conversion,
                "invalid Config: either File or Runtime should be set",
            ),
            _ => error.invalid_in_swarm("malformed secret reference, no target provided"),
        });
    }

    Ok(())
}

/// Parses the id in a reference to the secret or config `name`.
fn parse_object_id(
    field: &JsonCursor<'_>,
    kind: ObjectKind,
    name: &str,
) -> Result<PublicId, SpecError> {
    let text = field.text();
    if let Ok(id) = text.parse() {
        return Ok(id);
    }

    let noun = kind.as_str();
    let swarm_text = match text {
        "" => format!("malformed {noun} reference"),
        _ => format!("{noun} not found: {name:.80}"),
    };
    let error = field.error(format!("{} is not the id of a {noun}", quoted(text)));
    Err(error.invalid_in_swarm(swarm_text))
}

/// Parses the user id or group id of a file. The default is 0.
fn parse_owner(field: &JsonCursor<'_>, findings: &mut Findings) -> u32 {
    let text = field.text();
    if text.is_empty() {
        return 0;
    }

    match text.parse() {
        Ok(id) => id,
        Err(_) => {
            findings.reject_tasks(field.error(format!("{} is not a number", quoted(text))));
            0
        }
    }
}

/// Removes `.`, `..` and repeated or trailing slashes from an absolute path.
fn resolve_dots(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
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
        let name = target.text();
        match name {
            "" => return Err(target.error("missing: expected a network's name or id")),
            // Aliases have no effect on these two networks, but `docker stack deploy` sends some.
            HOST_NETWORK => container.host_network = true,
            BRIDGE_NETWORK => bridge = Some(target),
            // A repeated network is ignored, with its aliases and options.
            _ if container.networks.iter().any(|known| known.target == name) => {}
            _ => container.networks.push(NetworkRef {
                target: name.to_owned(),
                aliases: item.field("Aliases").non_empty_texts(),
                driver_options: item.field("DriverOpts").text_map(),
            }),
        }

        let options = item.field("DriverOpts");
        if options.is_present() && [HOST_NETWORK, BRIDGE_NETWORK].contains(&name) {
            findings.warn(options.error(format!("has no effect on the {name} network")));
        }
    }

    report_network_conflict(field, container, bridge, findings);
    Ok(())
}

/// Reports networks that a container cannot have together. `bridge` is the entry of the list
/// `field` that names [`BRIDGE_NETWORK`], if there is one.
fn report_network_conflict(
    field: &JsonCursor<'_>,
    container: &ContainerSpec,
    bridge: Option<JsonCursor<'_>>,
    findings: &mut Findings,
) {
    let cluster_network = container
        .networks
        .first()
        .map(|network| network.target.as_str());
    let other_than_host = cluster_network.or(bridge.as_ref().map(JsonCursor::text));

    if container.host_network
        && let Some(other) = other_than_host
    {
        let reason = format!(
            "a container on the host network cannot also be attached to {}",
            quoted(other)
        );
        findings.reject_tasks(field.error(reason));
    } else if cluster_network.is_some()
        && let Some(bridge) = bridge
    {
        findings.warn(bridge.error(
            "ignored: a task on a cluster network is not also attached to the bridge network",
        ));
    }
}
