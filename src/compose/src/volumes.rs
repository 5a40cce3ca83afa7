//! Conversion of top-level volumes and of a service's volume, bind and tmpfs mounts.

use super::field::Field;
use super::resources::{labels_with_namespace, resolve_name};
use super::{Context, LoadReport};
use crate::error::CliError;
use crate::json::{Object, child_object, put, put_if_true};
use crate::units::Bytes;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A named volume: its name in the cluster, and the options with which a node creates it if it is
/// missing.
pub struct Volume {
    name: String,
    options: Object,
}

/// Converts the `volumes` section. The result is keyed by the names in the Compose file.
pub fn volumes(
    section: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, Volume>, CliError> {
    let empty = Value::Object(Object::new());
    let mut volumes = BTreeMap::new();
    for (short_name, field) in section.entries()? {
        let field = if field.value.is_null() { Field::new(field.path, &empty) } else { field };
        field.check_keys(&["name", "external", "driver", "driver_opts", "labels"], &[], report)?;
        let (name, external) = resolve_name(short_name, &field, context)?;
        let mut options = Object::new();
        if !external {
            put(&mut options, "Labels", json!(labels_with_namespace(&field, context)?));
            if let Some(driver) = field.get("driver") {
                put(child_object(&mut options, "DriverConfig"), "Name", driver.text()?);
            }
            if let Some(driver_opts) = field.get("driver_opts") {
                put(child_object(&mut options, "DriverConfig"), "Options", json!(driver_opts.labels()?));
            }
        }
        volumes.insert(short_name.to_owned(), Volume { name, options });
    }
    Ok(volumes)
}

/// Converts one entry of a service's `volumes` to a Docker mount.
pub fn mount(
    field: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, CliError> {
    let mut mount = Object::new();
    let (kind, source) = if field.value.is_object() {
        parse_long_syntax(field, &mut mount, report)?
    } else {
        parse_short_syntax(field, &mut mount)?
    };
    put(&mut mount, "Type", kind.as_str());
    match (kind.as_str(), source.as_str()) {
        ("bind", "") => return Err(field.error("source is missing: a bind mount requires a path on the node")),
        ("bind", path) => put(&mut mount, "Source", context.path(path).display().to_string()),
        ("tmpfs", "") => {}
        ("tmpfs", _) => return Err(field.error("a tmpfs mount cannot have a source")),
        ("volume", "") => {}
        ("volume", name) => {
            let volume = volumes.get(name).ok_or_else(|| {
                field
                    .error(format!("undefined volume {name}"))
                    .hint(format!("define it at the top level: volumes: {{{name}: {{}}}}"))
            })?;
            put(&mut mount, "Source", volume.name.as_str());
            let options = child_object(&mut mount, "VolumeOptions");
            options.extend(volume.options.clone());
            if options.is_empty() {
                mount.remove("VolumeOptions");
            }
        }
        (other, _) => {
            return Err(field.error(format!("type {other:?} is not supported: expected bind, volume or tmpfs")));
        }
    }
    Ok(Value::Object(mount))
}

fn parse_short_syntax(field: &Field<'_>, mount: &mut Object) -> Result<(String, String), CliError> {
    let text = field.text()?;
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(field.error(format!("{text:?}: expected SOURCE:TARGET[:OPTIONS]"))),
    };
    if !target.starts_with('/') {
        return Err(field.error(format!("{target:?}: expected an absolute path in the container")));
    }
    put(mount, "Target", target);
    let is_path = source.starts_with(['.', '/', '~']);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => put_if_true(mount, "ReadOnly", true),
            // Read-write is the default. SELinux labelling is left to the engine.
            "rw" | "z" | "Z" => {}
            "nocopy" => put_if_true(child_object(mount, "VolumeOptions"), "NoCopy", true),
            "rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave" if is_path => {
                put(child_object(mount, "BindOptions"), "Propagation", option);
            }
            _ => return Err(field.error(format!("unknown option {option:?}"))),
        }
    }
    Ok((if is_path { "bind" } else { "volume" }.to_owned(), source.to_owned()))
}

fn parse_long_syntax(
    field: &Field<'_>,
    mount: &mut Object,
    report: &mut LoadReport,
) -> Result<(String, String), CliError> {
    let known = ["type", "source", "target", "read_only", "consistency", "bind", "volume", "tmpfs"];
    field.check_keys(&known, &[], report)?;
    let text = |key: &str| field.get(key).map(|value| value.text()).transpose();
    let kind = text("type")?.ok_or_else(|| field.error("type is missing: expected bind, volume or tmpfs"))?;
    put(mount, "Target", text("target")?.ok_or_else(|| field.error("target is missing"))?);
    if let Some(read_only) = field.get("read_only") {
        put_if_true(mount, "ReadOnly", read_only.boolean()?);
    }
    if let Some(consistency) = text("consistency")? {
        put(mount, "Consistency", consistency);
    }
    if let Some(bind) = field.get("bind") {
        bind.check_keys(&["propagation", "create_host_path"], &["selinux"], report)?;
        if let Some(propagation) = bind.get("propagation") {
            put(child_object(mount, "BindOptions"), "Propagation", propagation.text()?);
        }
        if let Some(create) = bind.get("create_host_path") {
            put_if_true(child_object(mount, "BindOptions"), "CreateMountpoint", create.boolean()?);
        }
    }
    if let Some(volume) = field.get("volume") {
        volume.check_keys(&["nocopy", "subpath"], &[], report)?;
        if let Some(nocopy) = volume.get("nocopy") {
            put_if_true(child_object(mount, "VolumeOptions"), "NoCopy", nocopy.boolean()?);
        }
        if let Some(subpath) = volume.get("subpath") {
            put(child_object(mount, "VolumeOptions"), "Subpath", subpath.text()?);
        }
    }
    if let Some(tmpfs) = field.get("tmpfs") {
        tmpfs.check_keys(&["size", "mode"], &[], report)?;
        if let Some(size) = tmpfs.get("size") {
            put(child_object(mount, "TmpfsOptions"), "SizeBytes", size.parsed::<Bytes>()?.0);
        }
        if let Some(mode) = tmpfs.get("mode") {
            put(child_object(mount, "TmpfsOptions"), "Mode", mode.mode()?);
        }
    }
    Ok((kind, text("source")?.unwrap_or_default()))
}

/// Converts a `tmpfs` entry such as `/run:size=64m,mode=1777` to a Docker mount.
pub fn tmpfs(field: &Field<'_>) -> Result<Value, CliError> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    let mut mount = Object::new();
    put(&mut mount, "Type", "tmpfs");
    put(&mut mount, "Target", target);
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) => {
                let size: Bytes = size.parse().map_err(|reason| field.error(reason))?;
                put(child_object(&mut mount, "TmpfsOptions"), "SizeBytes", size.0);
            }
            Some(("mode", mode)) => {
                let mode = u32::from_str_radix(mode, 8)
                    .map_err(|_| field.error("mode: expected an octal mode such as 1777"))?;
                put(child_object(&mut mount, "TmpfsOptions"), "Mode", mode);
            }
            _ => return Err(field.error(format!("unknown option {option:?}: expected size or mode"))),
        }
    }
    Ok(Value::Object(mount))
}
