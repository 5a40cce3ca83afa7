//! Decides what a deploy changes. `peer stack diff` prints the plan, and `peer stack deploy` applies
//! it. Making a plan changes nothing.

use super::dependency::{has_failed, up_to_date_tasks};
use super::images::{self, BoundServices};
use super::validate::{check_changes, check_services};
use super::volumes::check_data;
use super::{ComposeArgs, deployed_services, with_filter};
use crate::client::{Client, no_such, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference::{CredentialPolicy, Registries};
use crate::jobs::{has_hook, is_scheduled, is_suspended};
use crate::networks::network_names;
use crate::spec_diff::{Difference, differences};
use crate::table::natural_cmp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    ClusterNetworkSettings, CompareResponse, Ipam, ModeKind, Network, NetworkCreateRequest, Node,
    Object, ObjectSpec, Service, ServiceSpec, Task, UpdateState, VERSION_OF_LABEL, percent_encode,
};
use peer_compose::{
    Condition, Content, FileKind, FileObject, RESERVATION_PREFIX, Stack, is_predefined_network,
};
use peer_model::networks::OVERLAY;
use peer_model::spec::{SCHEDULE_LABEL, SCHEDULE_SUSPEND_LABEL};
use std::collections::{BTreeMap, BTreeSet};

/// The changes that make the cluster match the Compose files.
pub struct Plan<'a> {
    /// The networks to create.
    pub networks: Vec<&'a peer_compose::Network>,
    /// The secrets, and then the configs.
    pub objects: Vec<ObjectPlan<'a>>,
    /// The services of the files, each after its dependencies.
    pub services: Vec<ServicePlan>,
    /// The deployed services that the files no longer contain.
    pub obsolete: Vec<Service>,
    /// Lines about the decisions that the files do not show.
    pub notes: Vec<String>,
}

/// The plan for one secret or config.
pub struct ObjectPlan<'a> {
    pub kind: FileKind,
    pub object: &'a FileObject,
    pub action: ObjectAction<'a>,
}

/// The change of a secret or config. An `Object` is its latest version in the cluster.
pub enum ObjectAction<'a> {
    Create(&'a Content),
    /// The content differs, which needs a new version.
    Renew(Object, &'a Content),
    /// Only the labels differ.
    Relabel(Object, &'a Content),
    Keep(Object),
}

/// The plan for one service.
pub struct ServicePlan {
    /// The service as it will be sent, except for the ids of secrets and configs.
    pub service: peer_compose::Service,
    /// The deployed service of the same name.
    pub old: Option<Service>,
    /// The registry credentials that the cluster receives.
    pub auth: Option<String>,
    /// True if this deploy has built the image.
    pub is_built: bool,
    pub action: ServiceAction,
}

/// The change of a service.
#[derive(Debug, PartialEq, Eq)]
pub enum ServiceAction {
    Create,
    Update(Vec<Difference>),
    /// The spec is the same. Sending it again retries a paused update.
    Retry,
    /// The spec is the same, but the service has failed, and another one needs it to complete. It
    /// is sent as a forced update.
    Rerun,
    /// The spec is the same. It is sent with the credentials, which cannot be compared.
    SendCredentials,
    Keep,
}

/// Maps the name of each secret and config to the version that services use.
#[derive(Default)]
pub struct ObjectVersions {
    secrets: BTreeMap<String, ObjectVersion>,
    configs: BTreeMap<String, ObjectVersion>,
}

impl ObjectVersions {
    /// Sets the version of the object in `plan`.
    pub fn insert(&mut self, plan: &ObjectPlan<'_>, version: ObjectVersion) {
        let versions = match plan.kind {
            FileKind::Secret => &mut self.secrets,
            FileKind::Config => &mut self.configs,
        };
        versions.insert(plan.object.name.clone(), version);
    }

    /// Returns the service's spec with references to these versions.
    pub fn spec_of(&self, service: &peer_compose::Service) -> ServiceSpec {
        service.spec_with_ids(|kind, name| {
            let versions = match kind {
                FileKind::Secret => &self.secrets,
                FileKind::Config => &self.configs,
            };
            let version = versions.get(name)?;
            Some((version.id.as_str(), version.name.as_str()))
        })
    }
}

/// One version of a secret or config.
pub struct ObjectVersion {
    pub id: String,
    /// The name, including any version suffix.
    pub name: String,
}

impl ObjectVersion {
    /// Returns the id and the name of `object`.
    pub fn of(object: &Object) -> Self {
        Self {
            id: object.id.clone(),
            name: object.name().to_owned(),
        }
    }
}

/// Compares the stack with the cluster. Fails if an external object is missing, if a network is less
/// restricted than in the files, or if a stack with a hook has an invalid service.
pub async fn plan<'a>(
    stack: &'a Stack,
    args: &ComposeArgs,
    credentials: CredentialPolicy,
    client: &Client,
    console: &mut Console,
) -> Result<Plan<'a>, CliError> {
    // A pre-start hook may run a migration, which cannot be undone, so all services are validated
    // first. A stack without a hook fails one service at a time, as it does in Swarm.
    if stack.services.iter().any(|service| has_hook(&service.spec)) {
        check_services(stack)?;
    }

    let deployed = deployed_services(&args.stack, client).await?;
    check_changes(stack, &deployed)?;
    let obsolete = obsolete_services(stack, &deployed);
    check_data(stack, &deployed, &obsolete, client).await?;
    check_encryption(stack, client).await?;
    let networks = missing_networks(stack, client, console).await?;

    let mut objects = Vec::new();
    for secret in &stack.secrets {
        objects.push(plan_object(FileKind::Secret, secret, client).await?);
    }
    for config in &stack.configs {
        objects.push(plan_object(FileKind::Config, config, client).await?);
    }
    let versions = planned_versions(&objects);

    let names = network_names(client).await?;
    let mut bound = BoundServices::default();
    let mut registries = Registries::new(credentials);
    let mut notes = stack.notes.clone();
    let mut services = Vec::new();
    for service in &stack.services {
        let old = deployed.get(&service.name);
        let image = service.spec.image();
        let mut service = service.clone();

        // A built image is already pinned to the result of its push.
        let is_built = stack.builds_image(image);
        if !is_built {
            let resolve = args.resolve_image;
            let spec = &mut service.spec;
            let note = images::pin(
                spec,
                old,
                resolve,
                &mut registries,
                &mut bound,
                client,
                console,
            );
            notes.extend(note.await?);

            if let Some(warning) = registries.missing_credentials(image) {
                console.warn_once(&warning);
            }
        }
        let auth = registries.auth_to_send(image)?;

        let action = match old {
            None => ServiceAction::Create,
            Some(old) => {
                notes.extend(keep_suspension(&mut service.spec, old));
                keep_force_update(&mut service.spec, old);
                let changes = differences(&old.spec, &versions.spec_of(&service), &names);

                let may_rerun = changes.is_empty() && must_complete(&service, stack);
                if may_rerun && has_failed_permanently(old, client).await? {
                    force_new_tasks(&mut service.spec);
                    ServiceAction::Rerun
                } else {
                    update_action(old, changes, auth.is_some())
                }
            }
        };
        services.push(ServicePlan {
            service,
            old: old.cloned(),
            auth,
            is_built,
            action,
        });
    }

    Ok(Plan {
        networks,
        objects,
        services,
        obsolete,
        notes,
    })
}

/// Keeps a job suspended if the files do not mention it, because an operator may be restoring its
/// database. Returns a note for the plan in that case.
fn keep_suspension(spec: &mut ServiceSpec, old: &Service) -> Option<String> {
    if !is_suspended(&old.spec) || !is_scheduled(spec) {
        return None;
    }
    if spec.label(SCHEDULE_SUSPEND_LABEL).is_some() {
        return None;
    }

    spec.labels_mut()
        .insert(SCHEDULE_SUSPEND_LABEL.to_owned(), "true".to_owned());

    let name = old.name();
    Some(format!(
        "service {name} stays suspended; to resume it: peer service update \
         --schedule-suspend=false {name}"
    ))
}

/// Keeps the counter of `service update --force`. Changing it would replace all tasks.
fn keep_force_update(spec: &mut ServiceSpec, old: &Service) {
    let old_task = old.spec.task_template.as_ref();
    let force_update = old_task.and_then(|task| task.force_update);
    spec.task_mut().force_update = Some(force_update.unwrap_or(0));
}

/// Makes an update replace all tasks, as `service update --force` does.
fn force_new_tasks(spec: &mut ServiceSpec) {
    let task = spec.task_mut();
    task.force_update = Some(task.force_update.unwrap_or(0) + 1);
}

/// Returns true if a service of the stack waits for `service` to complete.
fn must_complete(service: &peer_compose::Service, stack: &Stack) -> bool {
    // A deploy never runs a scheduled job.
    if service.spec.label(SCHEDULE_LABEL).is_some() {
        return false;
    }

    stack
        .services
        .iter()
        .filter_map(|other| other.depends_on.get(&service.short_name))
        .any(|dependency| dependency.condition == Condition::Completed)
}

/// Returns true if a task has failed and is not restarted, and all other tasks have ended too.
async fn has_failed_permanently(service: &Service, client: &Client) -> Result<bool, CliError> {
    let tasks = up_to_date_tasks(&service.id, client).await?;
    let is_final_failure = |task: &Task| task.peer_restarts_exhausted && has_failed(task);
    if !tasks.iter().any(is_final_failure) {
        return Ok(false);
    }

    // A task that was lost with its node is shown as failed, but it may be running there.
    let nodes: Vec<Node> = client.get("/nodes").await?;
    Ok(tasks
        .iter()
        .all(|task| task.status.state.is_terminal() && !is_lost(task, &nodes)))
}

/// Returns true if the task is not restarted, and its node is down or was removed.
fn is_lost(task: &Task, nodes: &[Node]) -> bool {
    let node = nodes.iter().find(|node| node.id == task.node_id);
    task.peer_restarts_exhausted && node.is_none_or(Node::is_down)
}

/// Returns the action for the deployed service `old`, given the `changes` of its spec.
fn update_action(old: &Service, changes: Vec<Difference>, has_auth: bool) -> ServiceAction {
    if !changes.is_empty() {
        return ServiceAction::Update(changes);
    }
    if old.update_state().is_some_and(UpdateState::is_paused) {
        return ServiceAction::Retry;
    }

    // Any update runs a job again, so new credentials alone are not sent for one.
    let is_job = matches!(
        old.spec.mode_kind(),
        Some(ModeKind::ReplicatedJob | ModeKind::GlobalJob)
    );
    if has_auth && !is_job {
        ServiceAction::SendCredentials
    } else {
        ServiceAction::Keep
    }
}

/// Returns the deployed services that the Compose files no longer contain.
fn obsolete_services(stack: &Stack, old_services: &BTreeMap<String, Service>) -> Vec<Service> {
    let desired_names: BTreeSet<&str> = stack
        .services
        .iter()
        .map(|service| service.name.as_str())
        .collect();
    old_services
        .values()
        .filter(|old| !desired_names.contains(old.name()))
        .filter(|old| !stack.disabled_services.contains(old.name()))
        .cloned()
        .collect()
}

/// Fails if a network has the option `encrypted`, but the cluster does not encrypt its traffic.
async fn check_encryption(stack: &Stack, client: &Client) -> Result<(), CliError> {
    let Some(network) = stack
        .networks
        .iter()
        .find(|network| requires_encryption(network))
    else {
        return Ok(());
    };

    let settings: ClusterNetworkSettings = client.get("/peer/network/settings").await?;
    if settings.encrypted != Some(false) {
        return Ok(());
    }

    let message = format!(
        "networks.{}.driver_opts: cannot apply encrypted, because this cluster does not encrypt \
         traffic between nodes",
        network.short_name
    );
    Err(CliError::new(message)
        .hint("delete the option, or run: peer network settings --encryption on"))
}

fn requires_encryption(network: &peer_compose::Network) -> bool {
    let options = network
        .create
        .as_ref()
        .and_then(|create| create.options.as_ref());
    let value = options.and_then(|options| options.get("encrypted"));
    value.is_some_and(|value| value != "false")
}

/// Returns the networks to create. Fails if a missing network is external.
async fn missing_networks<'a>(
    stack: &'a Stack,
    client: &Client,
    console: &mut Console,
) -> Result<Vec<&'a peer_compose::Network>, CliError> {
    let mut missing = Vec::new();
    for network in &stack.networks {
        let name = &network.name;
        if is_predefined_network(name) {
            continue;
        }

        if let Some(existing) = fetch_network(name, client).await? {
            check_existing_network(&existing, network, console)?;
            continue;
        }

        if network.create.is_none() {
            let message =
                format!("network {name:?} is declared as external, but could not be found");
            let hint = format!("create it with: peer network create {name}");
            return Err(CliError::new(message).hint(hint));
        }
        missing.push(network);
    }

    Ok(missing)
}

/// Returns the cluster's network with this name, if it exists.
async fn fetch_network(name: &str, client: &Client) -> Result<Option<Network>, CliError> {
    let path = with_query(
        &format!("/networks/{}", percent_encode(name)),
        &[("scope", "swarm")],
    );
    match client.get::<Network>(&path).await {
        Ok(existing) => Ok(Some(existing)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Compares a network of the files with the `existing` one, which cannot be changed. Fails if the
/// services would be unreachable, lack their address or be less isolated than in the files. Warns
/// about other differences.
fn check_existing_network(
    existing: &Network,
    network: &peer_compose::Network,
    console: &mut Console,
) -> Result<(), CliError> {
    // On a bridge, services reach each other only if they happen to share a node.
    let create = network.create.as_ref();
    let driver = create.and_then(|create| create.driver.as_deref());
    if existing.driver == "bridge" && driver == Some(OVERLAY) {
        let key = &network.short_name;
        let name = &network.name;
        let message = format!(
            "networks.{key}: network {name} exists as a bridge, which does not connect services on \
             different nodes"
        );
        return Err(CliError::new(message).hint(format!(
            "add `name: {name}-2` to networks.{key}; the services then move to a new network and \
             keep their data"
        )));
    }

    if let Some((service, address)) = missing_reservation(existing, network) {
        let message = format!(
            "services.{service}: cannot apply the ipv4_address {address}, because network {} was \
             created without it",
            network.name
        );
        let hint = "delete the key, or run `peer stack rm` first, which keeps the volumes";
        return Err(CliError::new(message).hint(hint));
    }

    if let Some(setting) = missing_restriction(existing, network) {
        let message = format!(
            "networks.{}: cannot apply {setting}, because network {} already exists without it",
            network.short_name, network.name
        );
        let hint = "give the network a new name, to which its services then move";
        return Err(CliError::new(message).hint(hint));
    }

    let changed = network
        .create
        .as_ref()
        .map(|wanted| changed_settings(existing, wanted))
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

    Ok(())
}

/// Returns a service and its fixed address, if the `existing` network does not reserve that address.
fn missing_reservation<'a>(
    existing: &Network,
    wanted: &'a peer_compose::Network,
) -> Option<(&'a str, &'a String)> {
    let reserved = Vec::from_iter(auxiliary_addresses(&existing.ipam).map(|(_, address)| address));

    auxiliary_addresses(wanted.create.as_ref()?.ipam.as_ref()?)
        .filter(|(_, address)| !reserved.contains(address))
        .find_map(|(name, address)| Some((name.strip_prefix(RESERVATION_PREFIX)?, address)))
}

fn auxiliary_addresses(ipam: &Ipam) -> impl Iterator<Item = (&String, &String)> {
    let subnets = ipam.config.iter().flatten();
    subnets.flat_map(|subnet| subnet.auxiliary_addresses.iter().flatten())
}

/// Returns a setting that isolates `wanted`, as it is written in a file, if `existing` lacks it.
fn missing_restriction(existing: &Network, wanted: &peer_compose::Network) -> Option<&'static str> {
    if wanted.internal == Some(true) && !existing.internal {
        return Some("internal: true");
    }
    if wanted.attachable == Some(false) && existing.attachable {
        return Some("attachable: false");
    }
    None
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
async fn latest_version(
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

/// Compares a secret or config with its latest version. Fails if an external one is missing.
async fn plan_object<'a>(
    kind: FileKind,
    object: &'a FileObject,
    client: &Client,
) -> Result<ObjectPlan<'a>, CliError> {
    let name = &object.name;
    let existing = latest_version(kind, name, client).await?;

    let action = match (existing, &object.content) {
        (None, None) => {
            let noun = kind.noun();
            return Err(no_such(noun, name).hint(format!(
                "it is declared as external; create it with: peer {noun} create {name} FILE"
            )));
        }
        (None, Some(content)) => ObjectAction::Create(content),
        (Some(existing), None) => ObjectAction::Keep(existing),
        (Some(existing), Some(content)) => {
            if content_differs(kind, content, &existing, client).await? {
                ObjectAction::Renew(existing, content)
            } else if labels_differ(content, &existing) {
                ObjectAction::Relabel(existing, content)
            } else {
                ObjectAction::Keep(existing)
            }
        }
    };

    Ok(ObjectPlan {
        kind,
        object,
        action,
    })
}

/// Returns the versions that services will use. One that does not exist yet has no id.
fn planned_versions(objects: &[ObjectPlan<'_>]) -> ObjectVersions {
    let mut versions = ObjectVersions::default();
    for plan in objects {
        let version = match &plan.action {
            ObjectAction::Keep(existing) | ObjectAction::Relabel(existing, _) => {
                ObjectVersion::of(existing)
            }
            ObjectAction::Create(_) | ObjectAction::Renew(..) => ObjectVersion {
                id: String::new(),
                name: format!("{} (new version)", plan.object.name),
            },
        };
        versions.insert(plan, version);
    }
    versions
}

/// Compares the labels, except for the one that links a version to the first version.
fn labels_differ(content: &Content, existing: &Object) -> bool {
    let mut labels = existing.spec.labels.clone().unwrap_or_default();
    labels.remove(VERSION_OF_LABEL);
    labels != content.labels
}

/// Returns true if the Compose file gives a secret or config other content than `existing` has.
async fn content_differs(
    kind: FileKind,
    content: &Content,
    existing: &Object,
    client: &Client,
) -> Result<bool, CliError> {
    let old_driver = existing
        .spec
        .templating
        .as_ref()
        .and_then(|driver| driver.name.as_deref())
        .unwrap_or_default();
    if old_driver != content.template_driver.as_deref().unwrap_or_default() {
        return Ok(true);
    }

    // A secret with a driver has no stored content.
    if content.driver.is_some() {
        return Ok(false);
    }

    let data = STANDARD.encode(&content.data);
    if kind == FileKind::Config {
        return Ok(existing.spec.data.as_deref().unwrap_or_default() != data);
    }

    // The agent compares secrets, because the API never returns their content.
    let path = format!("/peer/secrets/{}/compare", percent_encode(&existing.id));
    let request = ObjectSpec {
        data: Some(data),
        ..ObjectSpec::default()
    };
    match client
        .without_retries()
        .post::<CompareResponse>(&path, &request)
        .await
    {
        Ok(response) => Ok(!response.same),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::ResolveImage;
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

    /// Returns the action for a service that runs the digest `1`, if the tag now has `digest`. Its
    /// volume has the state `volume`.
    async fn action_for(
        digest: &'static str,
        resolve_image: ResolveImage,
        volume: &'static str,
    ) -> ServiceAction {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        std::fs::write(
            &file,
            "services: {a: {image: 'shop:1', network_mode: host}}",
        )
        .unwrap();
        let args = ComposeArgs {
            files: vec![file],
            profile: Vec::new(),
            env_file: Vec::new(),
            resolve_image,
            with_registry_auth: false,
            stack: "st".to_owned(),
        };
        let (mut console, _, _) = crate::testing::console(false);
        let stack = args.load(&mut console).unwrap();

        let mut deployed = stack.services[0].spec.clone();
        deployed.container_mut().image = Some("shop:1@sha256:1".to_owned());
        deployed.task_mut().force_update = Some(3);
        let agent = crate::testing::FakeAgent::start(move |request| {
            assert_eq!(request.method, "GET");
            if request.path.starts_with("/distribution") {
                return (200, json!({ "Descriptor": { "digest": digest } }));
            }
            if request.path == "/peer/volumes" {
                let volume = json!({ "State": volume, "Services": ["st_a"] });
                return (200, json!({ "Volumes": [volume] }));
            }
            if request.path.starts_with("/services") {
                return (200, json!([{ "ID": "1", "Spec": deployed }]));
            }
            (200, json!([]))
        });

        let client = agent.client();
        let plan = plan(
            &stack,
            &args,
            CredentialPolicy::Never,
            &client,
            &mut console,
        );
        let mut plan = plan.await.unwrap();
        plan.services.remove(0).action
    }

    #[tokio::test]
    async fn moved_tag_is_a_change_unless_a_volume_or_the_flag_keeps_the_image() {
        let new_digest = Difference {
            path: "TaskTemplate.ContainerSpec.Image".to_owned(),
            old: Some(r#""shop:1@sha256:1""#.to_owned()),
            new: Some(r#""shop:1@sha256:2""#.to_owned()),
        };
        let update = ServiceAction::Update(vec![new_digest]);
        assert_eq!(
            action_for("sha256:2", ResolveImage::Always, "bound").await,
            update
        );
        assert_eq!(
            action_for("sha256:2", ResolveImage::Auto, "unbound").await,
            update
        );

        // An empty digest stands for a failed lookup.
        for (digest, resolve, volume) in [
            ("sha256:1", ResolveImage::Always, "unbound"),
            ("sha256:2", ResolveImage::Changed, "unbound"),
            ("sha256:2", ResolveImage::Never, "unbound"),
            ("sha256:2", ResolveImage::Auto, "bound"),
            ("sha256:2", ResolveImage::Auto, "unavailable"),
            ("", ResolveImage::Auto, "bound"),
            ("", ResolveImage::Auto, "unbound"),
            ("", ResolveImage::Always, "bound"),
        ] {
            assert_eq!(
                action_for(digest, resolve, volume).await,
                ServiceAction::Keep
            );
        }
    }
}
