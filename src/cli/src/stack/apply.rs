//! The API writes of `peer stack deploy`.
//!
//! Missing networks, secrets and configs are created first. Each service is then created, or
//! updated if it differs.

use super::compose::{self, FileObject, IMAGE_LABEL, Stack};
use super::error_paths::{self, print_warning, resource_error, service_error};
use super::{ComposeArgs, ResolveImage, diff};
use crate::client::{ApiError, Client, escaped, service_path, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::image;
use crate::json::{Object, child_object, items, put, str_at, string_pairs_at, version_index};
use crate::service::print_warnings;
use crate::table::natural_cmp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Service label with the timestamp of the deploy that last changed it. A stack rollback reverts
/// the services with the newest timestamp.
pub const DEPLOY_STAMP_LABEL: &str = "com.peer.stack.deployed";
const VERSION_OF_LABEL: &str = "com.peer.version-of";

/// Maps the name of each secret and config to the id and name of its current version.
#[derive(Default)]
pub struct ObjectVersions {
    secrets: BTreeMap<String, (String, String)>,
    configs: BTreeMap<String, (String, String)>,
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
        match client.get(&with_query(&format!("/networks/{}", escaped(&network.name)), &[("scope", "swarm")])).await {
            Ok(_) => continue,
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
        let Some(create) = &network.create else {
            return Err(CliError::new(format!(
                "network {:?} is declared as external, but could not be found",
                network.name
            ))
            .hint(format!("create it with: docker network create -d overlay {}", network.name)));
        };
        console.line(&format!("Creating network {}", network.name))?;
        let response = client.post("/networks/create", Some(create)).await;
        let response = response.map_err(|error| resource_error(error, &format!("networks.{}", network.short_name)))?;
        if !str_at(&response, "/Warning").is_empty() {
            print_warning(str_at(&response, "/Warning"), console);
        }
    }
    let mut objects = ObjectVersions::default();
    for (noun, list, versions) in
        [("secret", &stack.secrets, &mut objects.secrets), ("config", &stack.configs, &mut objects.configs)]
    {
        for object in list {
            versions.insert(object.name.clone(), ensure_object(noun, object, client, console).await?);
        }
    }
    Ok(objects)
}

/// Returns the latest version of a secret or config, if it exists. `noun` is "secret" or "config".
pub async fn latest_version(noun: &str, name: &str, client: &Client) -> Result<Option<Value>, CliError> {
    let filters = json!({ "name": { name: true } }).to_string();
    let response = client.get(&with_query(&format!("/{noun}s"), &[("filters", &filters)])).await?;
    let is_version = |object: &&Value| {
        let version_of = string_pairs_at(object, "/Spec/Labels").into_iter().find(|(key, _)| *key == VERSION_OF_LABEL);
        version_of.map_or(str_at(object, "/Spec/Name") == name, |(_, base_name)| base_name == name)
    };
    let by_name = |a: &&Value, b: &&Value| natural_cmp(str_at(a, "/Spec/Name"), str_at(b, "/Spec/Name"));
    Ok(items(&response).iter().filter(is_version).max_by(by_name).cloned())
}

/// Creates a secret or config if it is missing, or a new version if its content changed. Returns
/// the id and name to use.
///
/// Services switch to a new version one by one, as they are deployed.
async fn ensure_object(
    noun: &str,
    object: &FileObject,
    client: &Client,
    console: &mut Console,
) -> Result<(String, String), CliError> {
    let existing = latest_version(noun, &object.name, client).await?;
    let map_error = |error| resource_error(error, &format!("{noun}s.{}", object.short_name));
    let id_and_name =
        |existing: &Value| (str_at(existing, "/ID").to_owned(), str_at(existing, "/Spec/Name").to_owned());
    let (labels, data, templating) = match (&object.content, &existing) {
        (None, Some(existing)) => return Ok(id_and_name(existing)),
        (None, None) => {
            return Err(CliError::new(format!("no such {noun}: {}", object.name))
                .hint(format!("it is declared as external; create it with: peer {noun} create {} FILE", object.name)));
        }
        (Some(content), _) => (&content.labels, STANDARD.encode(&content.data), content.templating()),
    };
    let Some(existing) = existing else {
        console.line(&format!("Creating {noun} {}", object.name))?;
        let spec = json!({ "Name": object.name, "Labels": labels, "Data": data, "Templating": templating });
        let response = client.post(&format!("/{noun}s/create"), Some(&spec)).await.map_err(map_error)?;
        print_warnings(&response, console);
        return Ok((str_at(&response, "/ID").to_owned(), object.name.clone()));
    };
    let (id, name) = id_and_name(&existing);
    let mut merged_labels: BTreeMap<&str, &str> = labels.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    merged_labels
        .extend(string_pairs_at(&existing, "/Spec/Labels").into_iter().filter(|(key, _)| *key == VERSION_OF_LABEL));
    let updated_spec = json!({ "Name": name, "Labels": merged_labels, "Data": data, "Templating": templating });
    let update = with_query(&format!("/{noun}s/{}/update", escaped(&id)), &[("version", &version_index(&existing))]);
    match client.post(&update, Some(&updated_spec)).await {
        Ok(response) => {
            print_warnings(&response, console);
            Ok((id, name))
        }
        // The agent rejects the update if the content changed. The client cannot read a secret to
        // compare it.
        Err(ApiError::Rejected { status: 400, body }) if body.message.starts_with("only updates to Labels") => {
            let renew = with_query(&format!("/peer/{noun}s/{}/renew", escaped(&id)), &[("move", "false")]);
            let content = json!({ "Labels": labels, "Data": data, "Templating": templating });
            let renewed = client.post(&renew, Some(&content)).await;
            let response = renewed.map_err(map_error)?;
            print_warnings(&response, console);
            let name = str_at(&response, "/Name").to_owned();
            console.line(&format!("Creating {noun} {name}"))?;
            Ok((str_at(&response, "/ID").to_owned(), name))
        }
        Err(error) => Err(map_error(error)),
    }
}

/// Returns the service's spec with the ids and versioned names of its secrets and configs filled
/// in.
pub fn spec_with_object_ids(service: &compose::Service, objects: &ObjectVersions) -> Object {
    let mut spec = service.spec.clone();
    let container = child_object(child_object(&mut spec, "TaskTemplate"), "ContainerSpec");
    for (list, id_key, name_key, versions) in [
        ("Secrets", "SecretID", "SecretName", &objects.secrets),
        ("Configs", "ConfigID", "ConfigName", &objects.configs),
    ] {
        for entry in container.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let name = entry.get(name_key).and_then(Value::as_str).unwrap_or_default().to_owned();
            if let (Some((id, name)), Some(entry)) = (versions.get(&name), entry.as_object_mut()) {
                put(entry, id_key, id.as_str());
                put(entry, name_key, name.as_str());
            }
        }
    }
    spec
}

/// Creates the service, or updates `old` if needed. `stamp` identifies this deploy.
pub async fn deploy_service(
    service: &compose::Service,
    old: Option<&Value>,
    objects: &ObjectVersions,
    stamp: &str,
    files: &ComposeArgs,
    client: &Client,
    console: &mut Console,
) -> Result<DeployedService, CliError> {
    let mut spec = spec_with_object_ids(service, objects);
    let desired_image = str_at(&Value::Object(spec.clone()), "/TaskTemplate/ContainerSpec/Image").to_owned();
    let auth =
        if files.with_registry_auth { image::stored_auth(&image::with_default_tag(&desired_image))? } else { None };
    pin_image(&mut spec, old, &desired_image, files.resolve_image, client, console).await;
    let outcome = |id: &str, pending: bool, changed: bool| DeployedService {
        id: id.to_owned(),
        name: service.name.clone(),
        short_name: service.short_name.clone(),
        pending,
        changed,
    };
    let Some(old) = old else {
        put(child_object(&mut spec, "Labels"), DEPLOY_STAMP_LABEL, stamp);
        console.line(&format!("Creating service {}", service.name))?;
        let response = client.post_with_auth("/services/create", Some(&Value::Object(spec)), auth.as_deref()).await;
        let response = response.map_err(|error| service_error(error, &service.short_name))?;
        let pending = error_paths::print_warnings(&response, &service.short_name, console);
        return Ok(outcome(str_at(&response, "/ID"), pending, true));
    };
    let (id, old_spec) = (str_at(old, "/ID"), old.get("Spec").unwrap_or(&Value::Null));
    // Keep the counter of `service update --force`. Changing it would replace all tasks.
    let force_update = old_spec.pointer("/TaskTemplate/ForceUpdate").cloned().unwrap_or(json!(0));
    put(child_object(&mut spec, "TaskTemplate"), "ForceUpdate", force_update);
    let networks = diff::network_names(client).await?;
    let changed = !diff::changes(old_spec, &Value::Object(spec.clone()), &networks).is_empty();
    // Deploying the same spec again retries a paused update.
    let has_paused = str_at(old, "/UpdateStatus/State").ends_with("paused");
    if !changed && !has_paused && auth.is_none() {
        console.line(&format!("Unchanged service {}", service.name))?;
        return Ok(outcome(id, false, false));
    }
    let old_stamp = string_pairs_at(old_spec, "/Labels")
        .into_iter()
        .find(|(key, _)| *key == DEPLOY_STAMP_LABEL)
        .map(|(_, stamp)| stamp);
    put(
        child_object(&mut spec, "Labels"),
        DEPLOY_STAMP_LABEL,
        if changed { stamp } else { old_stamp.unwrap_or(stamp) },
    );
    console.line(&format!("Updating service {}", service.name))?;
    let version = version_index(old);
    let mut parameters = vec![("version", version.as_str())];
    if auth.is_none() {
        parameters.push(("registryAuthFrom", "spec"));
    }
    let update_path = with_query(&format!("{}/update", service_path(id)), &parameters);
    let response = client.post_with_auth(&update_path, Some(&Value::Object(spec)), auth.as_deref()).await;
    let response = response.map_err(|error| service_error(error, &service.short_name))?;
    let pending = error_paths::print_warnings(&response, &service.short_name, console);
    Ok(outcome(id, pending, true))
}

/// Pins the image to a digest according to `--resolve-image`. With `changed`, the old digest is
/// kept while the file names the same image.
async fn pin_image(
    spec: &mut Object,
    old: Option<&Value>,
    desired_image: &str,
    resolve: ResolveImage,
    client: &Client,
    console: &mut Console,
) {
    let labels = old.map(|old| string_pairs_at(old, "/Spec/Labels")).unwrap_or_default();
    let same_image = labels.iter().any(|(key, image)| *key == IMAGE_LABEL && *image == desired_image);
    let old_image = old.map_or("", |old| str_at(old, "/Spec/TaskTemplate/ContainerSpec/Image"));
    let tagged = image::with_default_tag(desired_image);
    let container = child_object(child_object(spec, "TaskTemplate"), "ContainerSpec");
    match resolve {
        ResolveImage::Never => {}
        ResolveImage::Changed if same_image && !old_image.is_empty() => put(container, "Image", old_image),
        _ => {
            put(container, "Image", tagged.as_str());
            let stored = image::stored_auth(&tagged).ok().flatten();
            let mut typed = serde_json::from_value(json!(spec)).unwrap_or_default();
            if let Err(warning) = image::pin_digest(client, &mut typed, stored.as_deref()).await {
                // Warn once per image rather than once per service.
                console.note_once(&warning.to_string());
            }
            *spec = serde_json::from_value(json!(typed)).unwrap_or_default();
        }
    }
}
