//! Conversion of top-level volumes and of a service's volume, bind and tmpfs mounts.
//!
//! A *project* is read by `peer deploy`, with the rules of Docker Compose. A *stack* is read by
//! `peer stack deploy`, with those of `docker stack deploy`. [`Rule`] lists the differences.

mod inherited;

use crate::context::{Context, LoadReport, clean};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{ResolvedName, labels_with_namespace, resolve_name};
use crate::service::DeclaredResources;
use peer_api_types::{
    BindOptions, Driver, Mount, MountType, StringMap, TmpfsOptions, VolumeOptions, omit_empty,
};
use peer_model::spec::RELABEL_PREFIX;
use peer_model::units::Bytes;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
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
) -> Result<BTreeMap<String, Volume>, ComposeError> {
    let mut volumes = BTreeMap::new();
    for (short_name, field) in section.entries()? {
        let volume = volume(short_name, &field.or_empty_mapping(), context)?;
        volumes.insert(short_name.to_owned(), volume);
    }
    Ok(volumes)
}

fn volume(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<Volume, ComposeError> {
    field.expect_mapping()?;

    let ResolvedName { name, is_external } = resolve_name(short_name, field, context)?;
    if is_external {
        return Ok(Volume {
            name,
            labels: None,
            driver: None,
        });
    }

    let labels = labels_with_namespace(field, context)?;
    let driver = Driver {
        name: field.non_empty("driver")?,
        options: field.optional("driver_opts", Field::labels)?,
        ..Driver::default()
    };
    Ok(Volume {
        name,
        labels: Some(labels),
        driver: omit_empty(driver),
    })
}

/// Returns the names of the external `volumes` that one of the `services` mounts.
pub fn external_names(
    volumes: &BTreeMap<String, Volume>,
    services: &[crate::Service],
) -> BTreeSet<String> {
    let containers = services
        .iter()
        .filter_map(|service| service.spec.container());
    let mounts = containers.flat_map(|container| container.mounts.iter().flatten());
    let sources = BTreeSet::from_iter(mounts.filter_map(|mount| mount.source.as_ref()));

    // Only an external volume lacks labels. Every other one has the label of its stack.
    volumes
        .values()
        .filter(|volume| volume.labels.is_none() && sources.contains(&volume.name))
        .map(|volume| volume.name.clone())
        .collect()
}

/// Converts a service's `volumes`, `volumes_from` and `tmpfs` to mounts.
pub fn mounts(
    service: &Field<'_>,
    declared: &DeclaredResources<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Mount>, ComposeError> {
    let mut mounts = listed_mounts(service, declared.volumes, context, report)?;

    // The table of keys refuses `volumes_from` in a stack.
    if context.dialect.has(Rule::AppliesKeysOfCompose) {
        inherited::add_mounts(service, &mut mounts, declared, context, report)?;
    }

    let tmpfs_path = format!("{}.tmpfs", service.path);
    for entry in service.one_or_many("tmpfs")? {
        let converted = tmpfs(&entry, &mounts, context, report);
        if let Some(mount) = report.apply_or_refuse(&tmpfs_path, converted) {
            mounts.push(mount);
        }
    }

    Ok(mounts)
}

/// Converts the entries of a service's `volumes`.
fn listed_mounts(
    service: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Mount>, ComposeError> {
    let mut mounts: Vec<Mount> = Vec::new();
    for entry in service.optional_items("volumes")? {
        let mount = mount(&entry, volumes, context, report)?;

        // In Docker Compose, an entry replaces an earlier one with the same target.
        match mounts.iter_mut().find(|other| other.target == mount.target) {
            Some(earlier) if context.dialect.has(Rule::MountsLikeCompose) => *earlier = mount,
            _ => mounts.push(mount),
        }
    }
    Ok(mounts)
}

/// Returns the target of an entry of a service's `volumes`, or `None` if the entry is invalid.
pub fn target(entry: &Field<'_>) -> Option<String> {
    parse(entry, &mut LoadReport::default()).ok()?.target
}

/// Converts an entry of a service's `volumes`, and resolves its source.
fn mount(
    field: &Field<'_>,
    volumes: &BTreeMap<String, Volume>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let mut mount = parse(field, report)?;

    // Docker Compose gives each mount one form, whatever its syntax.
    if context.dialect.has(Rule::MountsLikeCompose) {
        normalize(&mut mount, field)?;
    }

    let kind = mount.kind.clone().unwrap_or_default();
    let source = mount.source.clone();

    match (kind.as_str(), source.as_deref()) {
        ("bind", None) => return Err(field.error(KeyError::BindWithoutSource)),
        ("bind", Some(path)) if is_windows_path(path) => {}
        ("bind", Some(path)) => {
            mount.source = Some(bind_source(path, context));

            // A stack ignores the SELinux options `z` and `Z`.
            if !context.dialect.has(Rule::MountsLikeCompose) && selinux_option(field).is_some() {
                report.warn(
                    &field.path,
                    "the path is not relabelled, so SELinux may deny access to it",
                );
            }
        }
        ("tmpfs", Some(_)) => return Err(field.error(KeyError::TmpfsWithSource)),
        ("tmpfs" | "npipe" | "image", _) => {}
        // Only docker stack deploy drops the options of an anonymous volume.
        ("volume", None) if context.dialect.has(Rule::MountsLikeCompose) => {}
        ("volume", None) => {
            let dropped = mount.volume_options.take();
            if dropped.is_some_and(|options| options != VolumeOptions::default()) {
                report.warn(
                    &field.path,
                    "an anonymous volume gets no options: give it a name",
                );
            }
        }
        ("volume", Some(name)) => {
            let volume = find_volume(name, volumes, field)?;
            mount.source = Some(volume.name.clone());

            let options = mount.volume_options.get_or_insert_default();
            if let Some(labels) = &volume.labels {
                options
                    .labels
                    .get_or_insert_default()
                    .extend(labels.clone());
            }
            options.driver_config = volume.driver.clone();
        }
        ("cluster", Some(name)) => {
            if !name.starts_with("group:") {
                mount.source = Some(find_volume(name, volumes, field)?.name.clone());
            }
            mount.extra.insert("ClusterOptions".to_owned(), json!({}));
        }
        (kind, _) => return Err(field.error(KeyError::UnsupportedMountType(kind.to_owned()))),
    }

    Ok(mount)
}

/// Gives a project's mount a clean target, and only the options of its own type.
fn normalize(mount: &mut Mount, entry: &Field<'_>) -> Result<(), ComposeError> {
    if let Some(target) = &mut mount.target
        && target.starts_with('/')
    {
        *target = clean(Path::new(target)).display().to_string();
    }
    mount.consistency = None;

    let bind = mount.bind_options.take();
    let volume = mount.volume_options.take();
    let tmpfs = mount.tmpfs_options.take();
    match mount.kind {
        Some(MountType::Bind) => {
            let mut bind = bind.unwrap_or_default();
            bind.create_mountpoint = omit_empty(creates_host_path(entry)?);
            mount.bind_options = omit_empty(bind);
        }
        Some(MountType::Tmpfs) => mount.tmpfs_options = tmpfs,
        _ => mount.volume_options = volume.and_then(omit_empty),
    }
    Ok(())
}

/// Returns true if Docker Compose creates a missing source. That is the default in the short
/// syntax, and in the long one if it has a `bind` key.
fn creates_host_path(entry: &Field<'_>) -> Result<bool, ComposeError> {
    let Some(bind) = entry.get("bind") else {
        return Ok(!entry.value.is_object());
    };

    let create = bind.optional("create_host_path", Field::boolean)?;
    Ok(create.unwrap_or(true))
}

/// Returns the option `z` or `Z` of an entry, if it has one.
pub fn selinux_option(entry: &Field<'_>) -> Option<String> {
    let parts = split_short_syntax(entry.value.as_str().unwrap_or_default());
    let options = match parts.as_slice() {
        [_, _, options] => options,
        _ => entry.value["bind"]["selinux"].as_str()?,
    };

    let option = options.split(',').rfind(|name| matches!(*name, "z" | "Z"));
    option.map(str::to_owned)
}

/// Returns the container labels that make a node relabel the sources of bind mounts for SELinux. A
/// mount has no field for that.
pub fn relabel_labels(service: &Field<'_>) -> Result<StringMap, ComposeError> {
    let mut labels = StringMap::new();
    for entry in service.optional_items("volumes")? {
        let mut mount = parse(&entry, &mut LoadReport::default())?;
        normalize(&mut mount, &entry)?;

        if mount.kind == Some(MountType::Bind)
            && let Some((target, option)) = mount.target.zip(selinux_option(&entry))
        {
            labels.insert(format!("{RELABEL_PREFIX}{target}"), option);
        }
    }
    Ok(labels)
}

/// Resolves the source of a bind mount. In a project, a relative path stays relative and starts with
/// a dot. No agent accepts it, so the deploy must replace that mount.
fn bind_source(path: &str, context: &Context<'_>) -> String {
    if !context.dialect.has(Rule::MountsLikeCompose) || path.starts_with(['/', '~']) {
        return context.path(path).display().to_string();
    }

    Path::new(".").join(path).display().to_string()
}

/// Returns the top-level volume `name`. An error refers to `entry`.
fn find_volume<'a>(
    name: &str,
    volumes: &'a BTreeMap<String, Volume>,
    entry: &Field<'_>,
) -> Result<&'a Volume, ComposeError> {
    volumes
        .get(name)
        .ok_or_else(|| entry.error(KeyError::UndefinedVolume(name.to_owned())))
}

/// Returns true for `C:\dir` and `\\server\share`.
pub fn is_windows_path(path: &str) -> bool {
    match path.as_bytes() {
        [b'\\', b'\\', ..] => true,
        [drive, b':', b'/' | b'\\', ..] => drive.is_ascii_alphabetic(),
        _ => false,
    }
}

/// Parses an entry of a service's `volumes`. The source is not resolved.
pub fn parse(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    if field.value.is_object() {
        parse_long_syntax(field, report)
    } else {
        parse_short_syntax(field, report)
    }
}

/// Splits an entry at its colons. As in Docker, a colon after a single letter belongs to a Windows
/// drive and does not split.
pub fn split_short_syntax(text: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(':') {
        match parts.last_mut() {
            Some(drive) if is_drive_letter(drive) => *drive = format!("{drive}:{part}"),
            _ => parts.push(part.to_owned()),
        }
    }
    parts
}

fn is_drive_letter(text: &str) -> bool {
    text.chars().count() == 1 && text.chars().all(char::is_alphabetic)
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. A source is either a path or the name of a volume.
fn parse_short_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let parts = split_short_syntax(&text);
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", target, ""),
        [source, target] => (source.as_str(), target, ""),
        [source, target, options] => (source.as_str(), target, options.as_str()),
        _ => return Err(field.error(KeyError::InvalidMount(text))),
    };

    if let Some((first, _)) = text.split_once(':')
        && is_drive_letter(first)
    {
        report.warn(
            &field.path,
            "a single letter is a Windows drive, as in docker stack deploy: give a volume a \
             longer name",
        );
    }

    let is_path =
        source.starts_with(['.', '/', '~']) || source.starts_with(r"\\") || source.contains(':');
    let kind = if is_path {
        MountType::Bind
    } else {
        MountType::Volume
    };
    let mut mount = Mount {
        kind: Some(kind),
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
            // The other valid options change nothing here, and `restrictions` refuses the rest.
            _ => {}
        }
    }

    Ok(mount)
}

fn parse_long_syntax(field: &Field<'_>, report: &mut LoadReport) -> Result<Mount, ComposeError> {
    let Some(kind) = field.keyword("type")? else {
        return Err(field.error(KeyError::MissingMountType));
    };

    Ok(Mount {
        kind: Some(kind),
        source: field.non_empty("source")?,
        target: field.non_empty("target")?,
        read_only: field
            .optional("read_only", Field::boolean)?
            .and_then(omit_empty),
        consistency: field.non_empty("consistency")?,
        bind_options: field.optional("bind", |options| bind_options(options, report))?,
        volume_options: field.optional("volume", volume_options)?,
        tmpfs_options: field.optional("tmpfs", |options| tmpfs_options(options, report))?,
        ..Mount::default()
    })
}

fn bind_options(field: &Field<'_>, report: &mut LoadReport) -> Result<BindOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    let propagation = field.non_empty("propagation")?;
    let mut create_mountpoint = None;
    if let Some(create) = field.get("create_host_path") {
        create_mountpoint = match create.boolean() {
            // This is the default, so the spec stays the same as Docker's.
            Ok(false) => None,
            converted => report.apply_or_refuse(&create.path, converted),
        };
    }

    let mut options = BindOptions {
        propagation,
        create_mountpoint,
        ..BindOptions::default()
    };

    if let Some(recursive) = field.get("recursive") {
        let flag = match recursive.text()?.as_str() {
            "" | "enabled" => return Ok(options),
            "disabled" => "NonRecursive",
            "writable" => "ReadOnlyNonRecursive",
            "readonly" => "ReadOnlyForceRecursive",
            _ => return Err(recursive.error(KeyError::InvalidRecursion)),
        };
        options.extra.insert(flag.to_owned(), json!(true));
        report.record_applied(&recursive.path);
    }
    Ok(options)
}

fn volume_options(field: &Field<'_>) -> Result<VolumeOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    Ok(VolumeOptions {
        no_copy: field
            .optional("nocopy", Field::boolean)?
            .and_then(omit_empty),
        subpath: field.non_empty("subpath")?,
        labels: field.optional("labels", Field::labels)?,
        ..VolumeOptions::default()
    })
}

fn tmpfs_options(field: &Field<'_>, report: &mut LoadReport) -> Result<TmpfsOptions, ComposeError> {
    let value = field.lenient_map()?;
    let field = Field::new(&field.path, &value);

    let size_bytes = field.optional("size", Field::bytes)?.and_then(omit_empty);
    let mode = match field.get("mode") {
        Some(mode) => report.apply_or_refuse(&mode.path, mode.mode()),
        None => None,
    };

    Ok(TmpfsOptions {
        size_bytes,
        mode,
        ..TmpfsOptions::default()
    })
}

/// Converts a `tmpfs` entry such as `/run:size=64m,mode=1777` to a mount. `others` are the
/// service's other mounts.
fn tmpfs(
    field: &Field<'_>,
    others: &[Mount],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Mount, ComposeError> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
    if !target.starts_with('/') {
        return Err(field.error(KeyError::RelativeMountTarget(target.to_owned())));
    }

    let is_taken = others
        .iter()
        .filter_map(|other| other.target.as_ref())
        .any(|other| Path::new(other) == Path::new(target));
    if is_taken {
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
                let Bytes(size) = size
                    .parse::<Bytes>()
                    .map_err(|reason| field.error(reason))?;
                mount.tmpfs_options.get_or_insert_default().size_bytes = Some(size);
            }
            ("mode", mode) => {
                let mode = u32::from_str_radix(mode, 8)
                    .map_err(|_| field.error(KeyError::InvalidTmpfsMode))?;
                mount.tmpfs_options.get_or_insert_default().mode = Some(mode);
            }
            ("ro" | "rw", _) => mount.read_only = omit_empty(option == "ro"),
            // The engine mounts every tmpfs with these.
            ("noexec" | "nosuid" | "nodev", _) => {}
            // A stack does not get this option, so that it keeps its spec.
            ("exec", _) if context.dialect.has(Rule::MountsLikeCompose) => {
                let options = mount.tmpfs_options.get_or_insert_default();
                options
                    .extra
                    .insert("Options".to_owned(), json!([["exec"]]));
            }
            ("uid" | "gid", _) => report.warn(
                &field.path,
                format!("{option} is left out, so the directory belongs to root; use mode=1777"),
            ),
            _ => report.warn(
                &field.path,
                format!("ignoring the unsupported option {option:?}"),
            ),
        }
    }

    Ok(mount)
}
