//! Conversion of top-level volumes and of a service's volume, bind and tmpfs mounts.

use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{labels_with_namespace, resolve_name};
use peer_api_types::{
    BindOptions, Driver, Mount, MountType, StringMap, TmpfsOptions, VolumeOptions, omit_empty,
};
use peer_model::units::Bytes;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::Path;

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
        let field = if field.value.is_null() {
            Field::new(field.path, &empty)
        } else {
            field
        };
        field.check_keys(
            &["name", "external", "driver", "driver_opts", "labels"],
            &[],
            report,
        )?;
        let (name, external) = resolve_name(short_name, &field, context)?;
        let mut volume = Volume {
            name,
            labels: None,
            driver: None,
        };
        if !external {
            volume.labels = Some(labels_with_namespace(&field, context)?);
            let driver = Driver {
                name: field.non_empty("driver")?,
                options: field.optional("driver_opts", Field::labels)?,
                ..Driver::default()
            };
            volume.driver = omit_empty(driver);
        }
        volumes.insert(short_name.to_owned(), volume);
    }
    Ok(volumes)
}

/// Converts a service's `volumes` and `tmpfs` to mounts.
pub fn mounts(
    service: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Mount>, ComposeError> {
    let mut mounts = Vec::new();
    for entry in service.optional_items("volumes")? {
        mounts.push(mount(&entry, volumes, context, report)?);
    }
    for entry in service.one_or_many("tmpfs")? {
        let mount = tmpfs(&entry, &mounts, report);
        mounts.extend(report.apply_or_skip(&format!("{}.tmpfs", service.path), mount));
    }
    Ok(mounts)
}

/// Returns the target of an entry of a service's `volumes`, or `None` if the entry is invalid.
pub fn target(entry: &Field<'_>) -> Option<String> {
    parse(entry, &mut LoadReport::default()).ok()?.target
}

fn mount(
    field: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let mut mount = parse(field, report)?;
    let declared = |name: &str| {
        volumes
            .get(name)
            .ok_or_else(|| field.error(KeyError::UndefinedVolume(name.to_owned())))
    };
    match (
        mount.kind.clone().unwrap_or_default().as_str(),
        mount.source.clone().as_deref(),
    ) {
        ("bind", None) => return Err(field.error(KeyError::BindWithoutSource)),
        ("bind", Some(path)) if is_windows_path(path) => {}
        ("bind", Some(path)) => mount.source = Some(context.path(path).display().to_string()),
        ("tmpfs", Some(_)) => return Err(field.error(KeyError::TmpfsWithSource)),
        ("tmpfs" | "npipe" | "image", _) => {}
        // Docker drops the options of an anonymous volume.
        ("volume", None) => {
            report.ignored.extend(
                mount
                    .volume_options
                    .take()
                    .and_then(omit_empty)
                    .map(|_| format!("{}.volume", field.path)),
            );
        }
        ("volume", Some(name)) => {
            let volume = declared(name)?;
            mount.source = Some(volume.name.clone());
            let options = mount.volume_options.get_or_insert_default();
            (options.labels, options.driver_config) =
                (volume.labels.clone(), volume.driver.clone());
        }
        ("cluster", Some(name)) => {
            if !name.starts_with("group:") {
                mount.source = Some(declared(name)?.name.clone());
            }
            mount.extra.insert("ClusterOptions".to_owned(), json!({}));
        }
        (kind, _) => return Err(field.error(KeyError::UnsupportedMountType(kind.to_owned()))),
    }
    Ok(mount)
}

/// Returns true for `C:\dir` and `\\server\share`.
fn is_windows_path(path: &str) -> bool {
    matches!(path.as_bytes(), [b'\\', b'\\', ..] | [b'a'..=b'z' | b'A'..=b'Z', b':', b'/' | b'\\', ..])
}

/// Parses an entry of a service's `volumes`. The source is not resolved.
fn parse(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    if field.value.is_object() {
        parse_long_syntax(field, report)
    } else {
        parse_short_syntax(field, report)
    }
}

fn parse_short_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    // As in Docker, a colon after a single letter belongs to a Windows drive.
    let is_drive = |part: &str| part.chars().count() == 1 && part.chars().all(char::is_alphabetic);
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if is_drive(drive) => *drive = format!("{drive}:{part}"),
            _ => parts.push(part.to_owned()),
        }
    }
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", target, ""),
        [source, target] => (source.as_str(), target, ""),
        [source, target, options] => (source.as_str(), target, options.as_str()),
        _ => return Err(field.error(KeyError::InvalidMount(text))),
    };
    if text
        .split_once(':')
        .is_some_and(|(first, _)| is_drive(first))
    {
        report.warn(
            &field.path,
            "a single letter is a Windows drive, as in docker stack deploy: give a volume a longer name",
        );
    }
    let is_path =
        source.starts_with(['.', '/', '~']) || source.starts_with(r"\\") || source.contains(':');
    let mut mount = Mount {
        kind: Some(if is_path {
            MountType::Bind
        } else {
            MountType::Volume
        }),
        source: omit_empty(source.to_owned()),
        target: Some(target.clone()),
        ..Mount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = Some(true),
            "rw" => mount.read_only = None,
            "nocopy" if !is_path => {
                mount.volume_options.get_or_insert_default().no_copy = Some(true)
            }
            "rprivate" | "private" | "rshared" | "shared" | "rslave" | "slave" if is_path => {
                mount.bind_options.get_or_insert_default().propagation = Some(option.to_owned());
            }
            _ => report.warn(
                &field.path,
                format!("ignoring the unsupported option {option:?}"),
            ),
        }
    }
    Ok(mount)
}

fn parse_long_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let known = [
        "type",
        "source",
        "target",
        "read_only",
        "consistency",
        "bind",
        "volume",
        "tmpfs",
    ];
    field.check_keys(&known, &[], report)?;
    Ok(Mount {
        kind: Some(
            field
                .keyword("type")?
                .ok_or_else(|| field.error(KeyError::MissingMountType))?,
        ),
        source: field.non_empty("source")?,
        target: field.non_empty("target")?,
        read_only: field
            .optional("read_only", Field::boolean)?
            .and_then(omit_empty),
        consistency: field.non_empty("consistency")?,
        bind_options: field.optional("bind", |options| bind_options(options, report))?,
        volume_options: field.optional("volume", |options| volume_options(options, report))?,
        tmpfs_options: field.optional("tmpfs", |options| tmpfs_options(options, report))?,
        ..Mount::default()
    })
}

fn bind_options(field: &Field<'_>, report: &mut LoadReport) -> Result<BindOptions, ComposeError> {
    let value = field.lenient_map(&["propagation", "create_host_path"], report)?;
    let field = Field::new(&field.path, &value);
    let create = field
        .get("create_host_path")
        .filter(|create| !matches!(create.boolean(), Ok(false)));
    Ok(BindOptions {
        propagation: field.non_empty("propagation")?,
        create_mountpoint: create
            .and_then(|create| report.apply_or_skip(&create.path, create.boolean())),
        ..BindOptions::default()
    })
}

fn volume_options(
    field: &Field<'_>,
    report: &mut LoadReport,
) -> Result<VolumeOptions, ComposeError> {
    let value = field.lenient_map(&["nocopy", "subpath"], report)?;
    let field = Field::new(&field.path, &value);
    Ok(VolumeOptions {
        no_copy: field
            .optional("nocopy", Field::boolean)?
            .and_then(omit_empty),
        subpath: field.non_empty("subpath")?,
        ..VolumeOptions::default()
    })
}

fn tmpfs_options(field: &Field<'_>, report: &mut LoadReport) -> Result<TmpfsOptions, ComposeError> {
    let value = field.lenient_map(&["size", "mode"], report)?;
    let field = Field::new(&field.path, &value);
    Ok(TmpfsOptions {
        size_bytes: field.optional("size", Field::bytes)?.and_then(omit_empty),
        mode: field
            .get("mode")
            .and_then(|mode| report.apply_or_skip(&mode.path, mode.mode())),
        ..TmpfsOptions::default()
    })
}

/// Converts a `tmpfs` entry such as `/run:size=64m,mode=1777` to a mount. `others` are the
/// service's other mounts.
fn tmpfs(
    field: &Field<'_>,
    others: &[Mount],
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    if !target.starts_with('/') {
        return Err(field.error(KeyError::RelativeMountTarget(target.to_owned())));
    }
    if others
        .iter()
        .filter_map(|other| other.target.as_ref())
        .any(|other| Path::new(other) == Path::new(target))
    {
        return Err(field.error(KeyError::DuplicateMountTarget(target.to_owned())));
    }
    let mut mount = Mount {
        kind: Some(MountType::Tmpfs),
        target: Some(target.to_owned()),
        ..Mount::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", size) => {
                let size = size
                    .parse::<Bytes>()
                    .map_err(|reason| field.error(reason))?;
                mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size.0);
            }
            ("mode", mode) => {
                let mode = u32::from_str_radix(mode, 8)
                    .map_err(|_| field.error(KeyError::InvalidTmpfsMode))?;
                mount.tmpfs_options.get_or_insert_default().mode = Some(mode);
            }
            ("ro" | "rw", _) => mount.read_only = omit_empty(option == "ro"),
            _ => report.warn(
                &field.path,
                format!("ignoring the unsupported option {option:?}"),
            ),
        }
    }
    Ok(mount)
}
