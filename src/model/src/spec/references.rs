//! Parser for a task's references to secrets, configs and networks.

use super::SpecError;
use super::json_cursor::{JsonCursor, quoted};
use crate::limits::MAX_SERVICE_FILES;
use crate::object::{FileRef, NetworkRef, ObjectKind};
use std::collections::BTreeSet;

/// Directory for secrets with a relative target. As in Docker, configs use the root directory.
const SECRETS_DIR: &str = "/run/secrets";
/// Default file mode: readable by all users.
const DEFAULT_MODE: u64 = 0o444;
/// Docker's name for the host network. It is also used as that network's id.
pub const HOST_NETWORK: &str = "host";

/// Parses the `Secrets` and `Configs` of a `ContainerSpec`. Each must have a different target path.
pub(super) fn parse_file_refs(container: &JsonCursor<'_>) -> Result<Vec<FileRef>, SpecError> {
    let mut files = Vec::new();
    let mut targets = BTreeSet::new();
    for (key, kind) in [("Secrets", ObjectKind::Secret), ("Configs", ObjectKind::Config)] {
        let list = container.field(key)?;
        for item in list.items()? {
            let file = parse_file_ref(&item, kind)?;
            if !targets.insert(file.target.clone()) {
                return Err(item.error(format!("{} is the target of two secrets or configs", quoted(&file.target))));
            }
            files.push(file);
        }
        if files.len() > MAX_SERVICE_FILES {
            return Err(list.error(format!("more than the {MAX_SERVICE_FILES} secrets and configs allowed")));
        }
    }
    Ok(files)
}

fn parse_file_ref(item: &JsonCursor<'_>, kind: ObjectKind) -> Result<FileRef, SpecError> {
    let (id_key, name_key) = match kind {
        ObjectKind::Config => ("ConfigID", "ConfigName"),
        _ => ("SecretID", "SecretName"),
    };
    item.field("Runtime")?.reject_if_set("configs for the runtime (credential specs) are")?;
    let (id, file) = (item.field(id_key)?, item.field("File")?);
    let public_id = id
        .text()?
        .parse()
        .map_err(|_| id.error(format!("{} is not the id of a {}", quoted(id.text().unwrap_or("")), kind.as_str())))?;
    let name = item.field(name_key)?.text()?.to_owned();
    if !file.is_present() {
        return Err(file.error(format!("missing: expected the target file for the {}", kind.as_str())));
    }
    let mode_field = file.field("Mode")?;
    let mode = mode_field.optional_count(u64::from(u32::MAX))?.unwrap_or(DEFAULT_MODE);
    if mode > 0o7777 {
        return Err(mode_field.error(format!("{mode:o} is not a valid file mode: expected at most 7777 (octal)")));
    }
    let owner = |key: &str| {
        let field = file.field(key)?;
        match field.text()? {
            "" => Ok(0),
            text => text.parse().map_err(|_| field.error(format!("{} is not a number", quoted(text)))),
        }
    };
    Ok(FileRef {
        kind,
        id: public_id,
        target: parse_target(&file.field("Name")?, kind, &name)?,
        name,
        uid: owner("UID")?,
        gid: owner("GID")?,
        // The check above limits the mode to 0o7777.
        mode: u32::try_from(mode).unwrap_or(0o444),
    })
}

fn parse_target(field: &JsonCursor<'_>, kind: ObjectKind, name: &str) -> Result<String, SpecError> {
    let text = match field.text()? {
        "" => name,
        text => text,
    };
    let is_valid = text.split('/').all(|part| part != "..") && !text.ends_with('/') && !text.is_empty();
    if !is_valid {
        return Err(
            field.error(format!("{} is not a valid file path: it must not contain .. or end with /", quoted(text)))
        );
    }
    Ok(target_path(kind, text))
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

/// Parses `TaskTemplate.Networks`. Returns `None` for the host network, which cannot be combined
/// with other networks.
pub(super) fn parse_network_refs(field: &JsonCursor<'_>) -> Result<Option<Vec<NetworkRef>>, SpecError> {
    let mut networks: Vec<NetworkRef> = Vec::new();
    let items = field.items()?;
    let mut on_host = false;
    for item in &items {
        let target = item.field("Target")?;
        let text = target.text()?;
        if text.is_empty() {
            return Err(target.error("missing: expected a network's name or id"));
        }
        item.field("DriverOpts")?.reject_if_set("a network's driver options for one service are")?;
        if text == HOST_NETWORK {
            // Aliases have no effect on the host network, but `docker stack deploy` may send some.
            on_host = true;
        } else if networks.iter().all(|known| known.target != text) {
            networks.push(NetworkRef { target: text.to_owned(), aliases: item.field("Aliases")?.non_empty_texts()? });
        }
    }
    if on_host {
        return match networks.first() {
            None => Ok(None),
            Some(other) => Err(field.error(format!(
                "a container on the host network cannot also be attached to {}",
                quoted(&other.target)
            ))),
        };
    }
    Ok(Some(networks))
}
