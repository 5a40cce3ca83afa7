//! Conversion of the merged files to a [`Stack`].

use crate::context::{Context, LoadReport, UnknownKey};
use crate::error::{ComposeError, LoadError};
use crate::field::{self, Field};
use crate::load::{Stack, is_enabled};
use crate::resources::{self, FileKind};
use crate::service::{self, DeclaredResources, Service, UsedResources};
use crate::{dependencies, volumes};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Converts the merged files to a stack. Its warnings are still in `report`.
pub fn convert(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Stack, LoadError> {
    check_top_level_keys(merged, report)?;

    let volumes = volumes::volumes(&section(merged, "volumes"), context, report)?;
    let mut secrets = resources::file_objects(
        &section(merged, "secrets"),
        FileKind::Secret,
        context,
        report,
    )?;
    let mut configs = resources::file_objects(
        &section(merged, "configs"),
        FileKind::Config,
        context,
        report,
    )?;
    let mut networks = resources::networks(&section(merged, "networks"), context, report)?;

    let declared = DeclaredResources {
        volumes: &volumes,
        secrets: &secrets,
        configs: &configs,
        networks: &networks,
    };
    let mut used = UsedResources::default();
    let services = convert_services(
        &section(merged, "services"),
        profiles,
        &declared,
        &mut used,
        context,
        report,
    )?;

    // As in Docker, unused secrets and configs are created, but unused networks are not.
    networks.retain(|network| used.networks.contains(&network.short_name));
    secrets.retain(|file| file.content.is_some() || used.secrets.contains(&file.short_name));
    configs.retain(|file| file.content.is_some() || used.configs.contains(&file.short_name));

    let services = dependencies::resolve(services, report)?;
    Ok(Stack {
        name: context.stack.to_owned(),
        builds: BTreeMap::new(),
        services_with_build: BTreeSet::new(),
        networks,
        external_volumes: volumes::external_names(&volumes, &services),
        secrets,
        configs,
        services,
        notes: Vec::new(),
        warnings: Vec::new(),
    })
}

/// Like [`Field::check_keys`], for the top level, where a key's path is only its name.
fn check_top_level_keys(merged: &Value, report: &mut LoadReport) -> Result<(), ComposeError> {
    let known = [
        "version", "name", "services", "networks", "volumes", "secrets", "configs",
    ];

    for key in Field::new("", merged).map()?.keys() {
        if !known.contains(&key.as_str()) && !key.starts_with("x-") {
            report.unknown.push(UnknownKey {
                path: key.clone(),
                suggestion: field::suggest_key(key, &known),
            });
        }
    }
    Ok(())
}

/// Returns a top-level section. A section that is missing or null is an empty mapping.
pub fn section<'a>(merged: &'a Value, key: &str) -> Field<'a> {
    Field::new(key, &merged[key]).or_empty_mapping()
}

/// Converts the services that `profiles` enable. Fails with one error for each invalid service.
fn convert_services(
    section: &Field<'_>,
    profiles: &[String],
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Service>, LoadError> {
    let entries = section.entries()?;
    if entries.is_empty() {
        report
            .warnings
            .push("the files define no services".to_owned());
        return Ok(Vec::new());
    }

    let mut services = Vec::new();
    let mut errors = Vec::new();
    for (name, field) in entries {
        if !is_enabled(&field, profiles)? {
            continue;
        }

        match service::convert_service(name, &field, declared, used, context, report) {
            Ok(service) => services.push(service),
            Err(error) => errors.push(error),
        }
    }

    if !errors.is_empty() {
        return Err(LoadError(errors));
    }
    if services.is_empty() {
        return Err(ComposeError::NoServices.into());
    }
    Ok(services)
}

/// Valid Compose keys that `peer` does not support.
const NOT_SUPPORTED: [&str; 6] = [
    "include",
    "volumes_from",
    "device_cgroup_rules",
    "storage_opt",
    "runtime",
    "blkio_config",
];

pub fn unknown_key_error(UnknownKey { path, suggestion }: UnknownKey) -> ComposeError {
    if let Some(suggestion) = suggestion {
        return ComposeError::MisspelledKey(path, suggestion);
    }

    let key = path.rsplit('.').next().unwrap_or_default();
    if NOT_SUPPORTED.contains(&key) {
        ComposeError::UnsupportedKey(path)
    } else {
        ComposeError::UnknownKey(path)
    }
}

/// Returns the warnings to show to the user.
pub fn warnings(mut report: LoadReport) -> Vec<String> {
    let mut warnings = report.warnings;

    report.applied.dedup();
    if !report.applied.is_empty() {
        warnings.push(format!(
            "applying options that docker stack deploy ignores, so changing tools replaces the \
             tasks: {}",
            report.applied.join(", ")
        ));
    }

    if !report.ignored.is_empty() {
        warnings.push(format!(
            "ignoring options that have no effect in a cluster: {}",
            report.ignored.join(", ")
        ));
    }

    warnings.dedup();
    warnings
}
