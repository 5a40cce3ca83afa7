//! The API writes of `peer stack deploy`.
//!
//! Missing networks, secrets and configs are created first. Each service is then created, or
//! updated if it differs.

use super::applied::AppliedChanges;
use super::error_paths::{self, resource_error, service_error};
use super::{ComposeArgs, ResolveImage, diff, with_filter};
use crate::client::{ApiError, Client, service_path, with_query};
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

impl ObjectVersion {
    fn of(object: &Object) -> Self {
        Self {
            id: object.id.clone(),
            name: object.name().to_owned(),
        }
    }
}

/// The result of deploying one service.
pub struct DeployedService {
    /// Service id.
    pub id: String,
    /// Service name, including the stack prefix.
    pub name: String,
    /// Service name in the Compose file.
    pub short_name: String,
    /// False if no write was needed.
    pub changed: bool,
    /// The number of the revision that the write selected.
    pub revision: Option<u16>,
}

/// Creates the stack's missing networks, and creates or updates its secrets and configs. Fails if
/// an external one does not exist.
pub async fn ensure_resources(
    stack: &Stack,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<ObjectVersions, CliError> {
    for network in &stack.networks {
        if !is_predefined_network(&network.name) {
            ensure_network(network, applied, client, console).await?;
        }
    }

    let mut objects = ObjectVersions::default();
    for secret in &stack.secrets {
        let version = ensure_object(FileKind::Secret, secret, applied, client, console).await?;
        objects.secrets.insert(secret.name.clone(), version);
    }
    for config in &stack.configs {
        let version = ensure_object(FileKind::Config, config, applied, client, console).await?;
        objects.configs.insert(config.name.clone(), version);
    }

    Ok(objects)
}

/// Creates a network if it is missing. Fails if a missing network is external.
async fn ensure_network(
    network: &peer_compose::Network,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if network_exists(network, client, console).await? {
        return Ok(());
    }

    let name = &network.name;
    let Some(mut request) = network.create.clone() else {
        let message = format!("network {name:?} is declared as external, but could not be found");
        let hint = format!("create it with: peer network create {name}");
        return Err(CliError::new(message).hint(hint));
    };

    // Without this scope, the network would belong to one engine, and no service could use it.
    if request.driver.as_deref() != Some(OVERLAY) {
        request.scope = Some(Scope::Swarm);
    }

    console.line(&format!("Creating network {name}"))?;
    let response: NetworkCreateResponse = client
        .post("/networks/create", &request)
        .await
        .map_err(|error| resource_error(error, &format!("networks.{}", network.short_name)))?;
    applied.record(format!("created network {name}"));
    error_paths::print_network_warnings(&response, console);
    Ok(())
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
            "networks.{}: the change of {} is not applied, because network {} already exists: give \
             the network a new name, or remove the stack first",
            network.short_name,
            changed.join(" and "),
            network.name
        ));
    }

    Ok(true)
}

/// Returns the Compose keys of the settings that differ.
fn changed_settings(existing: &Network, wanted: &NetworkCreateRequest) -> Vec<&'static str> {
    let mut keys = Vec::new();
    if wanted
        .driver
        .as_ref()
        .is_some_and(|driver| *driver != existing.driver)
    {
        keys.push("driver");
    }
    if existing.internal != wanted.internal.unwrap_or(false) {
        keys.push("internal");
    }
    if existing.attachable != wanted.attachable.unwrap_or(false) {
        keys.push("attachable");
    }

    let existing_subnets = subnets(&existing.ipam);
    let wanted_subnets = wanted.ipam.as_ref().map(subnets).unwrap_or_default();
    let lacks_subnet = wanted_subnets
        .iter()
        .any(|subnet| !existing_subnets.contains(subnet));
    if existing.driver == OVERLAY && lacks_subnet {
        keys.push("ipam");
    }

    keys
}

fn subnets(ipam: &Ipam) -> Vec<&str> {
    ipam.config
        .iter()
        .flatten()
        .filter_map(|config| config.subnet.as_deref())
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

    // The filter matches prefixes. A later version has a label with the name of the first.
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
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<ObjectVersion, CliError> {
    let noun = kind.noun();
    let existing = latest_version(kind, &object.name, client).await?;

    let Some(content) = &object.content else {
        return existing.as_ref().map(ObjectVersion::of).ok_or_else(|| {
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
    if let Some(existing) = existing {
        return update_object(kind, object, &existing, &spec, applied, client, console).await;
    }

    console.line(&format!("Creating {noun} {}", object.name))?;
    spec.name = Some(object.name.clone());
    let response: CreateResponse = client
        .post(&format!("/{}/create", kind.plural()), &spec)
        .await
        .map_err(|error| object_error(error, kind, object))?;
    applied.record(format!("created {noun} {}", object.name));
    console.print_warnings(&response.warnings);

    Ok(ObjectVersion {
        id: response.id,
        name: object.name.clone(),
    })
}

/// Gives `existing` the labels of `spec`, or creates a new version if the content differs. Returns
/// the version to use.
async fn update_object(
    kind: FileKind,
    object: &FileObject,
    existing: &Object,
    spec: &ObjectSpec,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<ObjectVersion, CliError> {
    // The version keeps its own name, and the label that links it to the first version.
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

    // The client cannot read a secret to compare it. Instead, the agent rejects this update if the
    // content has changed.
    let path = format!("/{}/{}", kind.plural(), percent_encode(&existing.id));
    let version = existing.version.index.to_string();
    let update = with_query(&format!("{path}/update"), &[("version", &version)]);
    match client.post::<UpdateResponse>(&update, &updated_spec).await {
        Ok(response) => {
            let old_labels = existing.spec.labels.iter().flatten();
            if old_labels.ne(updated_spec.labels.iter().flatten()) {
                applied.record(format!("updated {} {}", kind.noun(), existing.name()));
            }
            console.print_warnings(&response.warnings);
            return Ok(ObjectVersion::of(existing));
        }
        Err(error) if error.is(ErrorCode::ImmutableContent) => {}
        Err(error) => return Err(object_error(error, kind, object)),
    }

    let renew = with_query(&format!("/peer{path}/renew"), &[("move", "false")]);
    let response: RenewResponse = client
        .post(&renew, spec)
        .await
        .map_err(|error| object_error(error, kind, object))?;
    applied.record(format!("created {} {}", kind.noun(), response.name));
    console.print_warnings(&response.warnings);
    console.line(&format!("Creating {} {}", kind.noun(), response.name))?;

    Ok(ObjectVersion {
        id: response.id,
        name: response.name,
    })
}

fn object_error(error: ApiError, kind: FileKind, object: &FileObject) -> CliError {
    resource_error(error, &format!("{}.{}", kind.plural(), object.short_name))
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

    let write = ServiceWrite {
        service,
        spec,
        auth,
        stamp,
    };
    match old {
        None => write.create(client, console).await,
        Some(old) => write.update(old, client, console).await,
    }
}

/// A service of the Compose file that is ready to be sent.
struct ServiceWrite<'a> {
    service: &'a peer_compose::Service,
    /// The spec, with the ids of secrets and configs and the pinned image.
    spec: ServiceSpec,
    /// The registry credentials. Set only with `--with-registry-auth`.
    auth: Option<String>,
    /// The timestamp that identifies this deploy.
    stamp: &'a str,
}

impl ServiceWrite<'_> {
    async fn create(
        mut self,
        client: &Client,
        console: &mut Console,
    ) -> Result<DeployedService, CliError> {
        let peer_compose::Service {
            name, short_name, ..
        } = self.service;
        self.spec
            .labels_mut()
            .insert(DEPLOY_STAMP_LABEL.to_owned(), self.stamp.to_owned());

        console.line(&format!("Creating service {name}"))?;
        let response: CreateResponse = client
            .post_with_auth("/services/create", &self.spec, self.auth.as_deref())
            .await
            .map_err(|error| service_error(error, short_name))?;
        error_paths::print_warnings(&response.warnings, short_name, console);

        Ok(DeployedService {
            id: response.id,
            name: name.clone(),
            short_name: short_name.clone(),
            changed: true,
            revision: response.peer_revision,
        })
    }

    async fn update(
        mut self,
        old: &Service,
        client: &Client,
        console: &mut Console,
    ) -> Result<DeployedService, CliError> {
        let peer_compose::Service {
            name, short_name, ..
        } = self.service;
        let unchanged = DeployedService {
            id: old.id.clone(),
            name: name.clone(),
            short_name: short_name.clone(),
            changed: false,
            revision: None,
        };

        // Keep the counter of `service update --force`. Changing it would replace all tasks.
        let old_task = old.spec.task_template.as_ref();
        let force_update = old_task.and_then(|task| task.force_update);
        self.spec.task_mut().force_update = Some(force_update.unwrap_or(0));

        let networks = crate::network::network_names(client).await?;
        let spec_differs = !diff::changes(&old.spec, &self.spec, &networks).is_empty();
        if !spec_differs && !self.must_send_same_spec(old) {
            console.line(&format!("Unchanged service {name}"))?;
            return Ok(unchanged);
        }

        // The same spec keeps its stamp, so that a rollback of this deploy skips the service.
        let stamp = match old.spec.label(DEPLOY_STAMP_LABEL) {
            Some(old_stamp) if !spec_differs => old_stamp,
            _ => self.stamp,
        };
        self.spec
            .labels_mut()
            .insert(DEPLOY_STAMP_LABEL.to_owned(), stamp.to_owned());

        console.line(&format!("Updating service {name}"))?;
        let response: UpdateResponse = client
            .post_with_auth(&self.update_path(old), &self.spec, self.auth.as_deref())
            .await
            .map_err(|error| service_error(error, short_name))?;
        error_paths::print_warnings(&response.warnings, short_name, console);

        Ok(DeployedService {
            changed: true,
            revision: response.peer_revision,
            ..unchanged
        })
    }

    /// Returns true if `old` needs an update although its spec stays the same.
    fn must_send_same_spec(&self, old: &Service) -> bool {
        // Deploying the same spec again retries a paused update.
        if old.update_state().is_some_and(UpdateState::is_paused) {
            return true;
        }

        // Any update runs a job again, so new credentials alone are not sent for one.
        let is_job = matches!(
            self.spec.mode_kind(),
            Some(ModeKind::ReplicatedJob | ModeKind::GlobalJob)
        );
        self.auth.is_some() && !is_job
    }

    fn update_path(&self, old: &Service) -> String {
        let version = old.version.index.to_string();
        let mut parameters = vec![("version", version.as_str())];

        // Without new credentials, the service keeps those that it has.
        if self.auth.is_none() {
            parameters.push(("registryAuthFrom", "spec"));
        }

        with_query(&format!("{}/update", service_path(&old.id)), &parameters)
    }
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
