//! The API writes of `peer stack deploy`.
//!
//! Missing networks, secrets and configs are created first. Each service is then created, or
//! updated if it differs.

use super::error_paths::{self, resource_error, service_error};
use super::{ComposeArgs, ResolveImage, diff, with_filter};
use crate::client::{Client, service_path, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::image;
use crate::table::natural_cmp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    CreateResponse, ErrorCode, Ipam, ModeKind, Network, NetworkCreateRequest,
    NetworkCreateResponse, Object, ObjectSpec, RenewResponse, Scope, Service, ServiceSpec,
    UpdateResponse, UpdateState, VERSION_OF_LABEL, percent_encode,
};
use peer_compose::{
    DEPLOY_STAMP_LABEL, FileKind, FileObject, IMAGE_LABEL, Stack, is_predefined_network,
};
use peer_model::network::OVERLAY;
use std::collections::BTreeMap;

/// Maps the name of each secret and config to its current version.
#[derive(Default)]
pub struct ObjectVersions {
    secrets: BTreeMap<String, ObjectVersion>,
    configs: BTreeMap<String, ObjectVersion>,
}

impl ObjectVersions {
    /// Returns the id and the full name of the current version.
    fn get(&self, kind: FileKind, name: &str) -> Option<(&str, &str)> {
        let versions = if kind == FileKind::Secret {
            &self.secrets
        } else {
            &self.configs
        };
        versions
            .get(name)
            .map(|version| (&*version.id, &*version.name))
    }
}

/// One version of a secret or config.
struct ObjectVersion {
    id: String,
    /// The name, including any version suffix.
    name: String,
}

/// The result of deploying one service.
pub struct DeployedService {
    /// Service id.
    pub id: String,
    /// Service name, including the stack prefix.
    pub name: String,
    /// Service name in the Compose file.
    pub short_name: String,
    /// True if the write is pending without a quorum. The command must not wait for this service.
    pub pending: bool,
    /// False if no write was needed.
    pub changed: bool,
}

/// Creates the stack's missing networks, and creates or updates its secrets and configs. Fails if
/// an external one does not exist.
pub async fn ensure_resources(
    stack: &Stack,
    client: &Client,
    console: &mut Console,
) -> Result<ObjectVersions, CliError> {
    for network in &stack.networks {
        if is_predefined_network(&network.name) || network_exists(network, client, console).await? {
            continue;
        }
        let Some(create) = &network.create else {
            return Err(CliError::new(format!(
                "network {:?} is declared as external, but could not be found",
                network.name
            ))
            .hint(format!(
                "create it with: peer network create {}",
                network.name
            )));
        };
        console.line(&format!("Creating network {}", network.name))?;
        let mut create = create.clone();
        if create.driver.as_deref() != Some(OVERLAY) {
            // Otherwise the network would belong to one engine, and no service could use it.
            create.scope = Some(Scope::Swarm);
        }
        let response = client
            .post::<NetworkCreateResponse>("/networks/create", &create)
            .await;
        let response = response
            .map_err(|error| resource_error(error, &format!("networks.{}", network.short_name)))?;
        error_paths::print_network_warnings(&response, console);
    }
    let mut objects = ObjectVersions::default();
    for (kind, list, versions) in [
        (FileKind::Secret, &stack.secrets, &mut objects.secrets),
        (FileKind::Config, &stack.configs, &mut objects.configs),
    ] {
        for object in list {
            versions.insert(
                object.name.clone(),
                ensure_object(kind, object, client, console).await?,
            );
        }
    }
    Ok(objects)
}

/// Returns whether a stack's network exists. Warns if its settings differ from the file's, because
/// a network cannot be changed.
pub async fn network_exists(
    network: &peer_compose::Network,
    client: &Client,
    console: &mut Console,
) -> Result<bool, CliError> {
    let path = with_query(
        &format!("/networks/{}", percent_encode(&network.name)),
        &[("scope", "swarm")],
    );
    let existing: Network = match client.get(&path).await {
        Ok(existing) => existing,
        Err(error) if error.is_not_found() => return Ok(false),
        Err(error) => return Err(error.into()),
    };
    let changed = network
        .create
        .as_ref()
        .map(|wanted| changed_settings(&existing, wanted))
        .unwrap_or_default();
    if !changed.is_empty() {
        console.warn(&format!(
            "networks.{}: the change of {} is not applied, because network {} already exists: give the network a new name, or remove the stack first",
            network.short_name,
            changed.join(" and "),
            network.name
        ));
    }
    Ok(true)
}

/// Returns the Compose keys of the settings that differ.
fn changed_settings(existing: &Network, wanted: &NetworkCreateRequest) -> Vec<&'static str> {
    let subnets = |ipam: &Ipam| {
        ipam.config
            .iter()
            .flatten()
            .filter_map(|config| config.subnet.clone())
            .collect()
    };
    let existing_subnets: Vec<String> = subnets(&existing.ipam);
    let differences = [
        (
            "driver",
            wanted
                .driver
                .as_ref()
                .is_some_and(|driver| *driver != existing.driver),
        ),
        (
            "internal",
            existing.internal != wanted.internal.unwrap_or(false),
        ),
        (
            "attachable",
            existing.attachable != wanted.attachable.unwrap_or(false),
        ),
        (
            "ipam",
            existing.driver == OVERLAY
                && wanted
                    .ipam
                    .iter()
                    .flat_map(subnets)
                    .any(|subnet| !existing_subnets.contains(&subnet)),
        ),
    ];
    differences
        .into_iter()
        .filter_map(|(key, differs)| differs.then_some(key))
        .collect()
}

/// Returns the latest version of a secret or config, if it exists.
pub async fn latest_version(
    kind: FileKind,
    name: &str,
    client: &Client,
) -> Result<Option<Object>, CliError> {
    let objects: Vec<Object> = client
        .get(&with_filter(&format!("/{}", kind.plural()), "name", name))
        .await?;
    let versions = objects
        .into_iter()
        .filter(|object| object.label(VERSION_OF_LABEL).unwrap_or(object.name()) == name);
    Ok(versions.max_by(|a, b| natural_cmp(a.name(), b.name())))
}

/// Creates a secret or config if it is missing, or a new version if its content changed. Returns
/// the version to use.
///
/// Services switch to a new version one by one, as they are deployed.
async fn ensure_object(
    kind: FileKind,
    object: &FileObject,
    client: &Client,
    console: &mut Console,
) -> Result<ObjectVersion, CliError> {
    let (noun, plural) = (kind.noun(), kind.plural());
    let existing = latest_version(kind, &object.name, client).await?;
    let map_error = |error| resource_error(error, &format!("{plural}.{}", object.short_name));
    let version_of = |existing: &Object| ObjectVersion {
        id: existing.id.clone(),
        name: existing.name().to_owned(),
    };
    let Some(content) = &object.content else {
        return existing.as_ref().map(version_of).ok_or_else(|| {
            CliError::new(format!("no such {noun}: {}", object.name)).hint(format!(
                "it is declared as external; create it with: peer {noun} create {} FILE",
                object.name
            ))
        });
    };
    let mut spec = ObjectSpec {
        labels: Some(content.labels.clone()),
        data: Some(STANDARD.encode(&content.data)),
        driver: content.driver.clone(),
        ..ObjectSpec::default()
    };
    spec.set_template_driver(content.template_driver.clone());
    let Some(existing) = existing else {
        console.line(&format!("Creating {noun} {}", object.name))?;
        spec.name = Some(object.name.clone());
        let response: CreateResponse = client
            .post(&format!("/{plural}/create"), &spec)
            .await
            .map_err(map_error)?;
        console.print_warnings(&response.warnings);
        return Ok(ObjectVersion {
            id: response.id,
            name: object.name.clone(),
        });
    };
    let mut updated_spec = ObjectSpec {
        name: Some(existing.name().to_owned()),
        ..spec.clone()
    };
    if let Some(base_name) = existing.label(VERSION_OF_LABEL) {
        updated_spec
            .labels
            .get_or_insert_default()
            .insert(VERSION_OF_LABEL.to_owned(), base_name.to_owned());
    }
    let path = format!("/{plural}/{}", percent_encode(&existing.id));
    let update = with_query(
        &format!("{path}/update"),
        &[("version", &existing.version.index.to_string())],
    );
    match client.post::<UpdateResponse>(&update, &updated_spec).await {
        Ok(response) => {
            console.print_warnings(&response.warnings);
            Ok(version_of(&existing))
        }
        // The agent rejects the update if the content changed. The client cannot read a secret to
        // compare it.
        Err(error) if error.is(ErrorCode::ImmutableContent) => {
            let renew = with_query(&format!("/peer{path}/renew"), &[("move", "false")]);
            let response: RenewResponse = client.post(&renew, &spec).await.map_err(map_error)?;
            console.print_warnings(&response.warnings);
            console.line(&format!("Creating {noun} {}", response.name))?;
            Ok(ObjectVersion {
                id: response.id,
                name: response.name,
            })
        }
        Err(error) => Err(map_error(error)),
    }
}

/// Creates the service, or updates `old` if needed. `stamp` identifies this deploy.
pub async fn deploy_service(
    service: &peer_compose::Service,
    old: Option<&Service>,
    objects: &ObjectVersions,
    stamp: &str,
    compose: &ComposeArgs,
    client: &Client,
    console: &mut Console,
) -> Result<DeployedService, CliError> {
    let mut spec = service.spec_with_ids(|kind, name| objects.get(kind, name));
    let auth = if compose.with_registry_auth {
        image::stored_auth(spec.image())?
    } else {
        None
    };
    pin_image(&mut spec, old, compose.resolve_image, client, console).await;
    let outcome = |id: &str, pending: bool, changed: bool| DeployedService {
        id: id.to_owned(),
        name: service.name.clone(),
        short_name: service.short_name.clone(),
        pending,
        changed,
    };
    let Some(old) = old else {
        spec.labels_mut()
            .insert(DEPLOY_STAMP_LABEL.to_owned(), stamp.to_owned());
        console.line(&format!("Creating service {}", service.name))?;
        let response = client
            .post_with_auth::<CreateResponse>("/services/create", &spec, auth.as_deref())
            .await;
        let response = response.map_err(|error| service_error(error, &service.short_name))?;
        let pending = error_paths::print_warnings(&response.warnings, &service.short_name, console);
        return Ok(outcome(&response.id, pending, true));
    };
    // Keep the counter of `service update --force`. Changing it would replace all tasks.
    let force_update = old
        .spec
        .task_template
        .as_ref()
        .and_then(|task| task.force_update);
    spec.task_mut().force_update = Some(force_update.unwrap_or(0));
    let networks = crate::network::network_names(client).await?;
    let changed = !diff::changes(&old.spec, &spec, &networks).is_empty();
    // Deploying the same spec again retries a paused update.
    let is_paused = old.update_state().is_some_and(UpdateState::is_paused);
    // Any update runs a job again, so new credentials alone are not sent for one.
    let is_job = matches!(
        spec.mode_kind(),
        Some(ModeKind::ReplicatedJob | ModeKind::GlobalJob)
    );
    if !changed && !is_paused && (auth.is_none() || is_job) {
        console.line(&format!("Unchanged service {}", service.name))?;
        return Ok(outcome(&old.id, false, false));
    }
    let stamp = if changed {
        stamp
    } else {
        old.spec.label(DEPLOY_STAMP_LABEL).unwrap_or(stamp)
    };
    spec.labels_mut()
        .insert(DEPLOY_STAMP_LABEL.to_owned(), stamp.to_owned());
    console.line(&format!("Updating service {}", service.name))?;
    let version = old.version.index.to_string();
    let mut parameters = vec![("version", version.as_str())];
    if auth.is_none() {
        parameters.push(("registryAuthFrom", "spec"));
    }
    let update_path = with_query(&format!("{}/update", service_path(&old.id)), &parameters);
    let response = client
        .post_with_auth::<UpdateResponse>(&update_path, &spec, auth.as_deref())
        .await;
    let response = response.map_err(|error| service_error(error, &service.short_name))?;
    let pending = error_paths::print_warnings(&response.warnings, &service.short_name, console);
    Ok(outcome(&old.id, pending, true))
}

/// Pins the image to a digest according to `--resolve-image`. With `changed` and `never`, the old
/// digest is kept while the file names the same image.
async fn pin_image(
    spec: &mut ServiceSpec,
    old: Option<&Service>,
    resolve: ResolveImage,
    client: &Client,
    console: &mut Console,
) {
    let same_image = old.is_some_and(|old| old.spec.label(IMAGE_LABEL) == spec.label(IMAGE_LABEL));
    let old_image = old.map_or("", |old| old.spec.image());
    match resolve {
        ResolveImage::Changed | ResolveImage::Never if same_image && !old_image.is_empty() => {
            spec.container_mut().image = Some(old_image.to_owned());
        }
        ResolveImage::Never => {}
        _ => {
            let stored = image::stored_auth(spec.image()).ok().flatten();
            if let Err(warning) = image::pin_digest(client, spec, stored.as_deref()).await {
                // Warn once per image rather than once per service.
                console.note_once(&warning.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn network_differs_only_in_settings_that_the_file_changes() {
        let subnet = |subnet: &str| json!({ "Config": [{ "Subnet": subnet }] });
        let existing: Network = from_json(
            json!({ "Driver": "overlay", "Attachable": true, "IPAM": subnet("10.9.0.0/24") }),
        );
        let changed = |wanted| changed_settings(&existing, &from_json(wanted));
        assert!(changed(json!({ "Attachable": true })).is_empty());
        assert!(changed(json!({ "Attachable": true, "IPAM": subnet("10.9.0.0/24") })).is_empty());
        let all =
            changed(json!({ "Driver": "bridge", "Internal": true, "IPAM": subnet("10.8.0.0/24") }));
        assert_eq!(all, ["driver", "internal", "attachable", "ipam"]);
    }
}
