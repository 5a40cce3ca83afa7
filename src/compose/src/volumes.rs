//! Conversion of top-level volumes and of a service's volume, bind and tmpfs mounts.

use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{labels_with_namespace, resolve_name};
use peer_api_types::{Driver, Mount, MountType, StringMap, VolumeOptions, omit_empty};
use peer_model::units::Bytes;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// A named volume: its name in the cluster, and the options with which a node creates it if it is
/// missing.
pub struct Volume {
    name: String,
    labels: Option<StringMap>,
    driver: Option<Driver>,
}

/// Converts the `volumes` section. The result is keyed by the names in the Compose file.
pub fn volumes(
    section: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, Volume>, ComposeError> {
    let empty = Value::Object(Map::new());
    let mut volumes = BTreeMap::new();
    for (short_name, field) in section.entries()? {
        let field = if field.value.is_null() { Field::new(field.path, &empty) } else { field };
        field.check_keys(&["name", "external", "driver", "driver_opts", "labels"], &[], report)?;
        let (name, external) = resolve_name(short_name, &field, context)?;
        let mut volume = Volume { name, labels: None, driver: None };
        if !external {
            volume.labels = Some(labels_with_namespace(&field, context)?);
            let driver = Driver {
                name: field.optional("driver", Field::text)?,
                options: field.optional("driver_opts", Field::labels)?,
                ..Driver::default()
            };
            volume.driver = omit_empty(driver);
        }
        volumes.insert(short_name.to_owned(), volume);
    }
    Ok(volumes)
}

/// Converts one entry of a service's `volumes` to a mount.
pub fn mount(
    field: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let mut mount = Mount::default();
    let (kind, source) = if field.value.is_object() {
        parse_long_syntax(field, &mut mount, report)?
    } else {
        parse_short_syntax(field, &mut mount)?
    };
    match (&kind, source.as_str()) {
        (MountType::Bind, "") => return Err(field.error(KeyError::BindWithoutSource)),
        (MountType::Bind, path) => mount.source = Some(context.path(path).display().to_string()),
        (MountType::Tmpfs | MountType::Volume, "") => {}
        (MountType::Tmpfs, _) => return Err(field.error(KeyError::TmpfsWithSource)),
        (MountType::Volume, name) => {
            let volume = volumes.get(name).ok_or_else(|| field.error(KeyError::UndefinedVolume(name.to_owned())))?;
            mount.source = Some(volume.name.clone());
            let options = VolumeOptions {
                labels: volume.labels.clone(),
                driver_config: volume.driver.clone(),
                ..mount.volume_options.unwrap_or_default()
            };
            mount.volume_options = omit_empty(options);
        }
        (MountType::Other(kind), _) => return Err(field.error(KeyError::UnsupportedMountType(kind.clone()))),
    }
    mount.kind = Some(kind);
    Ok(mount)
}

/// Writes the target and the options to `mount`. Returns the type and the unresolved source.
fn parse_short_syntax(field: &Field<'_>, mount: &mut Mount) -> Result<(MountType, String), ComposeError> {
    let text = field.text()?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(field.error(KeyError::InvalidMount(text))),
    };
    if !target.starts_with('/') {
        return Err(field.error(KeyError::RelativeMountTarget(target.to_owned())));
    }
    mount.target = Some(target.to_owned());
    let is_path = source.starts_with(['.', '/', '~']);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = Some(true),
            // Read-write is the default. SELinux labelling is left to the engine.
            "rw" | "z" | "Z" => {}
            "nocopy" => mount.volume_options.get_or_insert_default().no_copy = Some(true),
            "rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave" if is_path => {
                mount.bind_options.get_or_insert_default().propagation = Some(option.to_owned());
            }
            _ => return Err(field.error(KeyError::UnknownMountOption(option.to_owned()))),
        }
    }
    Ok((if is_path { MountType::Bind } else { MountType::Volume }, source.to_owned()))
}

/// Like [`parse_short_syntax`], for an entry that is a mapping.
fn parse_long_syntax(
    field: &Field<'_>,
    mount: &mut Mount,
    report: &mut LoadReport,
) -> Result<(MountType, String), ComposeError> {
    let known = ["type", "source", "target", "read_only", "consistency", "bind", "volume", "tmpfs"];
    field.check_keys(&known, &[], report)?;
    let kind = field.optional("type", Field::keyword)?.ok_or_else(|| field.error(KeyError::MissingMountType))?;
    mount.target = Some(field.required("target", Field::text)?);
    mount.read_only = field.optional("read_only", Field::boolean)?.filter(|read_only| *read_only);
    mount.consistency = field.optional("consistency", Field::text)?;
    if let Some(bind) = field.get("bind") {
        bind.check_keys(&["propagation", "create_host_path"], &["selinux"], report)?;
        if let Some(propagation) = bind.get("propagation") {
            mount.bind_options.get_or_insert_default().propagation = Some(propagation.text()?);
        }
        if let Some(create) = bind.get("create_host_path") {
            mount.bind_options.get_or_insert_default().create_mountpoint = create.boolean()?.then_some(true);
        }
    }
    if let Some(volume) = field.get("volume") {
        volume.check_keys(&["nocopy", "subpath"], &[], report)?;
        if let Some(nocopy) = volume.get("nocopy") {
            mount.volume_options.get_or_insert_default().no_copy = nocopy.boolean()?.then_some(true);
        }
        if let Some(subpath) = volume.get("subpath") {
            mount.volume_options.get_or_insert_default().subpath = Some(subpath.text()?);
        }
    }
    if let Some(tmpfs) = field.get("tmpfs") {
        tmpfs.check_keys(&["size", "mode"], &[], report)?;
        if let Some(size) = tmpfs.get("size") {
            mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size.bytes()?);
        }
        if let Some(mode) = tmpfs.get("mode") {
            mount.tmpfs_options.get_or_insert_default().mode = Some(mode.mode()?);
        }
    }
    Ok((kind, field.optional("source", Field::text)?.unwrap_or_default()))
}

/// Converts a `tmpfs` entry such as `/run:size=64m,mode=1777` to a mount.
pub fn tmpfs(field: &Field<'_>) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    let mut mount = Mount { kind: Some(MountType::Tmpfs), target: Some(target.to_owned()), ..Mount::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) => {
                let size = size.parse::<Bytes>().map_err(|reason| field.error(reason))?;
                mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size.0);
            }
            Some(("mode", mode)) => {
                let mode = u32::from_str_radix(mode, 8).map_err(|_| field.error(KeyError::InvalidTmpfsMode))?;
                mount.tmpfs_options.get_or_insert_default().mode = Some(mode);
            }
            _ => return Err(field.error(KeyError::UnknownTmpfsOption(option.to_owned()))),
        }
    }
    Ok(mount)
}
