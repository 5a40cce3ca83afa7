//! Conversion of the merged files to a [`Stack`].
//!
//! [`Rule`] lists the differences between a project and a stack.

use crate::context::{Context, LoadReport, UnknownKey};
use crate::dialect::Rule;
use crate::error::{ComposeError, LoadError};
use crate::field::Field;
use crate::load::{Stack, is_enabled};
use crate::resources::{self, BRIDGE_DRIVER, Network};
use crate::service::routes;
use crate::service::{self, DeclaredResources, Service, UsedResources};
use crate::{addresses, dependencies, deploy, keys, links, volumes};
use peer_api_types::FileKind;
use peer_model::secrets::ObjectKind;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Converts the merged files to a stack. Its warnings are still in `report`.
pub fn convert(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Stack, LoadError> {
    let defined = section(merged, "services");
    let tree = deployed_part(merged, profiles, context)?;
    keys::check(&Field::new("", &tree), keys::TOP_LEVEL, context, report);

    let enabled = section(&tree, "services");
    let volumes = volumes::volumes(&section(&tree, "volumes"), context)?;
    let mut secrets =
        resources::file_objects(&section(&tree, "secrets"), FileKind::Secret, context)?;
    let mut configs =
        resources::file_objects(&section(&tree, "configs"), FileKind::Config, context)?;
    let mut networks = resources::networks(&section(&tree, "networks"), context)?;

    if defined.map()?.is_empty() {
        report
            .warnings
            .push("the files define no services".to_owned());
    } else if enabled.map()?.is_empty() {
        return Err(ComposeError::NoServices.into());
    }

    let declared = DeclaredResources {
        services: &enabled,
        volumes: &volumes,
        secrets: &secrets,
        configs: &configs,
        networks: &networks,
    };
    let mut used = UsedResources::default();
    let mut services = convert_services(&declared, &mut used, context, report)?;

    // As in Docker, a stack's unused secrets and configs are created, but unused networks are not.
    networks.retain(|network| used.networks.contains(&network.short_name));
    // An object without content is external, and matters only if a service uses it.
    secrets.retain(|file| file.content.is_some() || used.secrets.contains(&file.short_name));
    configs.retain(|file| file.content.is_some() || used.configs.contains(&file.short_name));

    if context.dialect.has(Rule::ConnectsLikeCompose) {
        links::apply(&enabled, &mut services, &mut networks, context)?;
        addresses::apply(&enabled, &mut services, &mut networks, report)?;
    }
    warn_about_shared_bridges(&networks, &services, report);

    if context.dialect.has(Rule::RequiresDependencies) {
        dependencies::remove_inactive(&mut services, &defined);
    }
    let mut services = dependencies::resolve(services, context.dialect, report)?;

    // A restart policy that `depends_on` implies takes precedence.
    if context.dialect.has(Rule::LetsServicesComplete) {
        allow_completions(&mut services, &enabled);
    }

    let mut stack = Stack {
        exposures: BTreeSet::new(),
        dialect: context.dialect,
        name: context.stack.to_owned(),
        builds: BTreeMap::new(),
        image_volumes: BTreeMap::new(),
        services_with_build: BTreeSet::new(),
        networks,
        external_volumes: volumes::external_names(&volumes, &services),
        secrets,
        configs,
        services,
        dir: context.dir.to_owned(),
        file_names: context.selection.names(),
        selection: context.selection.clone(),
        private_files: crate::build::private_files(merged, context),
        // `Loader::load` completes the remaining fields.
        source: String::new(),
        files: Vec::new(),
        variable_files: Vec::new(),
        resolved: Value::Null,
        unenforced: BTreeMap::new(),
        notes: Vec::new(),
        warnings: Vec::new(),
    };
    crate::held::apply(&tree, &mut stack, report);
    Ok(stack)
}

/// Gives the default restart policy to each service that has none. `enabled` has the definitions
/// of the services.
fn allow_completions(services: &mut [Service], enabled: &Field<'_>) {
    for service in services {
        if let Some(field) = enabled.get(&service.short_name) {
            service.has_implied_restart = deploy::allow_completion(&field, &mut service.spec);
        }
    }
}

/// Returns `merged` without the parts that a deploy does not read.
pub fn deployed_part(
    merged: &Value,
    profiles: &[String],
    context: &Context<'_>,
) -> Result<Value, ComposeError> {
    let mut tree = merged.clone();
    let mut enabled = Vec::new();
    for (name, service) in section(merged, "services").entries()? {
        if is_enabled(&service, profiles)? {
            enabled.push(service);
        } else if let Some(services) = tree["services"].as_object_mut() {
            services.remove(name);
        }
    }

    // Docker Compose reads only the resources that an enabled service uses.
    if context.dialect.has(Rule::ReadsOnlyUsedResources) {
        for key in ["networks", "volumes", "secrets", "configs"] {
            let names = enabled.iter().flat_map(|service| references(service, key));
            let names = BTreeSet::from_iter(names);

            if let Some(Value::Object(resources)) = tree.get_mut(key) {
                resources.retain(|name, _| names.contains(name));
            }
        }
    }
    Ok(tree)
}

/// Returns the names in the top-level section `key` that `service` may refer to. The conversion
/// reports invalid entries.
pub fn references(service: &Field<'_>, key: &str) -> Vec<String> {
    let mut names = Vec::new();

    if let Some(mapping) = service.value[key].as_object() {
        names.extend(mapping.keys().cloned());
    }
    for entry in service.optional_items(key).unwrap_or_default() {
        let source = entry.get("source").unwrap_or(entry);
        let text = source.text().unwrap_or_default();
        names.extend(text.split(':').next().map(str::to_owned));
    }

    let credentials = service.value["credential_spec"]["config"].as_str();
    match key {
        "networks" if names.is_empty() => names.push("default".to_owned()),
        "secrets" => names.extend(routes::file_names(service, ObjectKind::Secret)),
        "configs" => {
            names.extend(credentials.map(str::to_owned));
            names.extend(routes::file_names(service, ObjectKind::Config));
        }
        _ => {}
    }
    names
}

/// Warns about each bridge that several services are on. A project has none.
fn warn_about_shared_bridges(networks: &[Network], services: &[Service], report: &mut LoadReport) {
    for network in networks {
        let request = network.create.as_ref();
        if request.and_then(|request| request.driver.as_deref()) != Some(BRIDGE_DRIVER) {
            continue;
        }

        let members = services
            .iter()
            .filter(|service| links::is_on(service, &network.name));
        if members.count() > 1 {
            report.warn(
                &format!("networks.{}.driver", network.short_name),
                "services on a bridge reach each other only if they run on the same node; delete \
                 the key, or use peer deploy",
            );
        }
    }
}

/// Returns a top-level section. A section that is missing or null is an empty mapping.
pub fn section<'a>(merged: &'a Value, key: &str) -> Field<'a> {
    Field::new(key, &merged[key]).or_empty_mapping()
}

/// Converts the enabled services. Fails with one error for each invalid service.
fn convert_services(
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Vec<Service>, LoadError> {
    let mut services = Vec::new();
    let mut errors = Vec::new();
    for (name, field) in declared.services.entries()? {
        match service::convert_service(name, &field, declared, used, context, report) {
            Ok(service) => services.push(service),
            Err(error) => errors.push(error),
        }
    }

    if !errors.is_empty() {
        return Err(LoadError(errors));
    }
    Ok(services)
}

/// Returns the error for a key that Compose files do not have, with a suggestion if there is one.
pub fn unknown_key_error(UnknownKey { path, suggestion }: UnknownKey) -> ComposeError {
    match suggestion {
        Some(suggestion) => ComposeError::MisspelledKey(path, suggestion),
        None => ComposeError::UnknownKey(path),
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

    warnings.dedup();
    warnings
}
