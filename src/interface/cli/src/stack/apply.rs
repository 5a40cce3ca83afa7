//! The API writes of `peer stack deploy`. Each executes one part of a [`Plan`].

use super::applied::AppliedChanges;
use super::plan::{
    ObjectAction, ObjectPlan, ObjectVersion, ObjectVersions, Plan, ServiceAction, ServicePlan,
};
use crate::client::{ApiError, Client, service_path, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::error_paths::compose_keys::{self, resource_error, service_error};
use crate::spec_diff::BUILT_LABEL;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    CreateResponse, NetworkCreateResponse, Object, ObjectSpec, RenewResponse, Scope, Service,
    ServiceSpec, UpdateResponse, VERSION_OF_LABEL, percent_encode,
};
use peer_compose::{Content, DEPLOY_STAMP_LABEL};
use peer_model::networks::OVERLAY;

/// Sends the changes of one deploy, prints them and records those that took effect.
pub struct Writer<'a> {
    pub client: &'a Client,
    pub applied: &'a mut AppliedChanges,
    /// The timestamp that identifies this deploy.
    pub stamp: String,
    /// Omits the lines of unchanged services.
    pub is_quiet: bool,
}

impl Writer<'_> {
    /// Writes the plan's networks, secrets and configs. Returns the versions for the services.
    pub async fn write_resources(
        &mut self,
        plan: &Plan<'_>,
        console: &mut Console,
    ) -> Result<ObjectVersions, CliError> {
        for network in &plan.networks {
            self.create_network(network, console).await?;
        }

        let mut versions = ObjectVersions::default();
        for object in &plan.objects {
            let version = match &object.action {
                ObjectAction::Create(content) => {
                    self.create_object(object, content, console).await?
                }
                ObjectAction::Renew(existing, content) => {
                    self.renew(object, existing, content, console).await?
                }
                ObjectAction::Relabel(existing, content) => {
                    self.relabel(object, existing, content, console).await?
                }
                ObjectAction::Keep(existing) => ObjectVersion::of(existing),
            };
            versions.insert(object, version);
        }

        Ok(versions)
    }

    async fn create_network(
        &mut self,
        network: &peer_compose::Network,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let name = &network.name;
        let mut request = network.create.clone().unwrap_or_default();

        // Without this scope, the network would belong to one engine, and no service could use it.
        if request.driver.as_deref() != Some(OVERLAY) {
            request.scope = Some(Scope::Swarm);
        }

        console.line(&format!("Creating network {name}"))?;
        let response: NetworkCreateResponse = self
            .client
            .post("/networks/create", &request)
            .await
            .map_err(|error| resource_error(error, &format!("networks.{}", network.short_name)))?;
        self.applied.record(format!("created network {name}"));
        compose_keys::print_network_warnings(&response, console);
        Ok(())
    }

    async fn create_object(
        &mut self,
        plan: &ObjectPlan<'_>,
        content: &Content,
        console: &mut Console,
    ) -> Result<ObjectVersion, CliError> {
        let noun = plan.kind.noun();
        let name = plan.object.name.clone();
        let mut spec = object_spec(content);
        spec.name = Some(name.clone());

        console.line(&format!("Creating {noun} {name}"))?;
        let response: CreateResponse = self
            .client
            .post(&format!("/{}/create", plan.kind.plural()), &spec)
            .await
            .map_err(|error| object_error(error, plan))?;
        self.applied.record(format!("created {noun} {name}"));
        console.print_warnings(&response.warnings);

        Ok(ObjectVersion {
            id: response.id,
            name,
        })
    }

    /// Creates a new version. Services switch to it one by one, as they are deployed.
    async fn renew(
        &mut self,
        plan: &ObjectPlan<'_>,
        existing: &Object,
        content: &Content,
        console: &mut Console,
    ) -> Result<ObjectVersion, CliError> {
        let noun = plan.kind.noun();
        let path = format!("/peer{}/renew", object_path(plan, existing));

        let response: RenewResponse = self
            .client
            .post(
                &with_query(&path, &[("move", "false")]),
                &object_spec(content),
            )
            .await
            .map_err(|error| object_error(error, plan))?;
        self.applied
            .record(format!("created {noun} {}", response.name));
        console.print_warnings(&response.warnings);
        console.line(&format!("Creating {noun} {}", response.name))?;

        Ok(ObjectVersion {
            id: response.id,
            name: response.name,
        })
    }

    async fn relabel(
        &mut self,
        plan: &ObjectPlan<'_>,
        existing: &Object,
        content: &Content,
        console: &mut Console,
    ) -> Result<ObjectVersion, CliError> {
        let noun = plan.kind.noun();
        let name = existing.name();

        // The version keeps its own name, and the label that links it to the first version.
        let mut spec = object_spec(content);
        spec.name = Some(name.to_owned());
        if let Some(base_name) = existing.label(VERSION_OF_LABEL) {
            let labels = spec.labels.get_or_insert_default();
            labels.insert(VERSION_OF_LABEL.to_owned(), base_name.to_owned());
        }

        console.line(&format!("Updating {noun} {name}"))?;
        let version = existing.version.index.to_string();
        let path = format!("{}/update", object_path(plan, existing));
        let response: UpdateResponse = self
            .client
            .post(&with_query(&path, &[("version", &version)]), &spec)
            .await
            .map_err(|error| object_error(error, plan))?;
        self.applied.record(format!("updated {noun} {name}"));
        console.print_warnings(&response.warnings);

        Ok(ObjectVersion::of(existing))
    }

    /// Creates or updates a service, unless the plan keeps it. Returns the revision that the write
    /// selected.
    pub async fn write_service(
        &mut self,
        plan: &ServicePlan,
        versions: &ObjectVersions,
        console: &mut Console,
    ) -> Result<Option<u16>, CliError> {
        let name = &plan.service.name;
        let short_name = &plan.service.short_name;
        if plan.action == ServiceAction::Keep {
            if !self.is_quiet {
                console.line(&format!("Unchanged service {name}"))?;
            }
            return Ok(None);
        }

        let mut spec = versions.spec_of(&plan.service);
        let stamp = self.stamp_for(plan).to_owned();
        spec.labels_mut()
            .insert(DEPLOY_STAMP_LABEL.to_owned(), stamp.clone());
        if plan.is_built {
            spec.labels_mut()
                .insert(BUILT_LABEL.to_owned(), "true".to_owned());
        }
        let auth = plan.auth.as_deref();

        let Some(old) = &plan.old else {
            console.line(&format!("Creating service {name}"))?;
            let response: CreateResponse = self
                .client
                .post_with_auth("/services/create", &spec, auth)
                .await
                .map_err(|error| service_error(error, short_name))?;
            self.applied.record(format!("created service {name}"));
            self.applied
                .services
                .record(name, stamp, response.peer_revision);
            compose_keys::print_warnings(&response.warnings, short_name, console);
            return Ok(response.peer_revision);
        };

        console.line(&format!("Updating service {name}"))?;
        let response = self
            .update(old, &spec, auth)
            .await
            .map_err(|error| service_error(error, short_name))?;
        self.applied.record(format!("updated service {name}"));
        self.applied
            .services
            .record(name, stamp, response.peer_revision);
        compose_keys::print_warnings(&response.warnings, short_name, console);
        Ok(response.peer_revision)
    }

    /// Replaces the spec of the service `old`. Fails if another client has changed it since.
    async fn update(
        &self,
        old: &Service,
        spec: &ServiceSpec,
        auth: Option<&str>,
    ) -> Result<UpdateResponse, ApiError> {
        let client = self.client;
        let conflict = match client
            .post_with_auth(&update_path(old, auth), spec, auth)
            .await
        {
            Err(error) if error.is_out_of_sequence() => error,
            result => return result,
        };

        // This deploy may be the repair of an update that has failed meanwhile.
        let new: Service = client.get(&service_path(&old.id)).await?;
        if !was_only_rolled_back(old, &new) {
            return Err(conflict);
        }
        client
            .post_with_auth(&update_path(&new, auth), spec, auth)
            .await
    }

    /// The same spec keeps its stamp, so that a rollback of this deploy skips the service.
    fn stamp_for<'s>(&'s self, plan: &'s ServicePlan) -> &'s str {
        match (&plan.action, &plan.old) {
            (
                ServiceAction::Retry | ServiceAction::Rerun | ServiceAction::SendCredentials,
                Some(old),
            ) => old
                .spec
                .label(DEPLOY_STAMP_LABEL)
                .unwrap_or(self.stamp.as_str()),
            _ => &self.stamp,
        }
    }

    /// Removes a service that the files no longer contain.
    pub async fn prune(
        &mut self,
        service: &Service,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let name = service.name();

        console.line(&format!("Removing service {name}"))?;
        let response: UpdateResponse = self.client.delete(&service_path(&service.id)).await?;
        self.applied.record(format!("removed service {name}"));
        self.applied.pruned.push(name.to_owned());
        console.print_warnings(&response.warnings);
        Ok(())
    }
}

/// Returns true if `new` is the result of the automatic rollback of the update that `old` shows.
fn was_only_rolled_back(old: &Service, new: &Service) -> bool {
    let (Some(update), Some(rollback)) = (&old.update_status, &new.update_status) else {
        return false;
    };

    // An automatic rollback leaves no previous spec, and keeps the start time of its update.
    rollback.state.is_rollback()
        && new.previous_spec.is_none()
        && rollback.started_at == update.started_at
}

fn object_spec(content: &Content) -> ObjectSpec {
    let mut spec = ObjectSpec {
        labels: Some(content.labels.clone()),
        data: Some(STANDARD.encode(&content.data)),
        driver: content.driver.clone(),
        ..ObjectSpec::default()
    };
    spec.set_template_driver(content.template_driver.clone());
    spec
}

fn object_path(plan: &ObjectPlan<'_>, existing: &Object) -> String {
    format!("/{}/{}", plan.kind.plural(), percent_encode(&existing.id))
}

fn object_error(error: ApiError, plan: &ObjectPlan<'_>) -> CliError {
    let key_path = format!("{}.{}", plan.kind.plural(), plan.object.short_name);
    resource_error(error, &key_path)
}

fn update_path(old: &Service, auth: Option<&str>) -> String {
    let version = old.version.index.to_string();
    let mut parameters = vec![("version", version.as_str())];

    // Without new credentials, the service keeps those that it has.
    if auth.is_none() {
        parameters.push(("registryAuthFrom", "spec"));
    }

    with_query(&format!("{}/update", service_path(&old.id)), &parameters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn service(state: &str, started_at: &str, has_previous_spec: bool) -> Service {
        let status = json!({"State": state, "StartedAt": started_at});
        Service {
            update_status: serde_json::from_value(status).unwrap(),
            previous_spec: has_previous_spec.then(Default::default),
            ..Service::default()
        }
    }

    #[test]
    fn conflict_is_retried_only_after_automatic_rollback_of_known_update() {
        let old = service("updating", "1", true);

        for (new, expected) in [
            (service("rollback_started", "1", false), true),
            (service("rollback_completed", "2", false), false),
            (service("rollback_started", "1", true), false),
            (service("updating", "1", true), false),
        ] {
            assert_eq!(was_only_rolled_back(&old, &new), expected, "{new:?}");
        }
    }
}
