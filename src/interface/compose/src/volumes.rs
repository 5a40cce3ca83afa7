//! Conversion of top-level volumes and of a service's volume, bind and tmpfs mounts.
//!
//! [`Rule`] lists the differences between a project and a stack.

mod inherited;
mod syntax;
mod tmpfs;

pub use syntax::{is_windows_path, parse, selinux_option, split_short_syntax};

use crate::context::{Context, LoadReport, clean};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{ResolvedName, labels_with_namespace, resolve_name};
use crate::service::DeclaredResources;
use peer_api_types::{Driver, Mount, MountType, StringMap, VolumeOptions, omit_empty};
use peer_model::spec::RELABEL_PREFIX;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use tmpfs::tmpfs;

/// A named volume: its name in the cluster, and the options with which a node creates it if it is
/// missing.
pub struct Volume {
    name: String,
    labels: Option<StringMap>,
    driver: Option<Driver>,
}

impl Volume {
    /// Makes `mount` refer to this volume, and gives it the options that create the volume.
    fn apply_to(&self, mount: &mut Mount) {
        mount.source = Some(self.name.clone());

        let options = mount.volume_options.get_or_insert_default();
        if let Some(labels) = &self.labels {
            options
                .labels
                .get_or_insert_default()
                .extend(labels.clone());
        }
        options.driver_config = self.driver.clone();
    }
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

/// Returns the target of an entry of a service's `volumes`, or `None` if the entry is invalid. Its
/// warnings are discarded, because the conversion reports them.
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
        ("volume", None) => drop_anonymous_options(&mut mount, field, report),
        ("volume", Some(name)) => find_volume(name, volumes, field)?.apply_to(&mut mount),
        // Swarm's cluster volumes. `group:NAME` names a group of them, and no top-level volume.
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

/// Removes the options of an anonymous volume, with a warning if it has any.
fn drop_anonymous_options(mount: &mut Mount, entry: &Field<'_>, report: &mut LoadReport) {
    let dropped = mount.volume_options.take();
    if dropped.is_some_and(|options| options != VolumeOptions::default()) {
        report.warn(
            &entry.path,
            "an anonymous volume gets no options: give it a name",
        );
    }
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
