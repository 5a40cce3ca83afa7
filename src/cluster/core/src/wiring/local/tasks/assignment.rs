//! Derivation of a local task's [`Assignment`] from the records.

use super::LocalTasks;
use super::start_blockers::binding_wait;
use crate::features::volumes::earlier::earlier_volumes;
use crate::features::volumes::standby::conversion::ConversionGate;
use crate::machinery::routing::target_moves;
use crate::state::cluster::SpecCache;
use crate::state::cluster::references::Resolver;
use crate::wiring::local::task_keys::waiting_reason;
use peer_executor::{AnonymousVolumes, Assignment};
use peer_model::ids::ServiceId;
use peer_model::record::Key;
use peer_model::secrets::{ResolvedFile, ResolvedNetwork};
use peer_model::services::Service;
use peer_model::spec::{PublishMode, ServiceSpec};
use peer_model::tasks::{Task, TaskStatus};
use peer_model::time::Now;
use peer_store::Store;
use std::sync::Arc;

/// The part of an assignment that describes the container, as far as it is available.
#[derive(Default)]
struct ContainerConfig {
    /// `None` while the spec, or a record that it refers to, has not arrived.
    spec: Option<Arc<ServiceSpec>>,
    /// The registry credentials.
    auth: Option<String>,
    files: Vec<ResolvedFile>,
    networks: Vec<ResolvedNetwork>,
    /// Why the sealed values cannot be opened, so that no container can be created.
    create_blocked: Option<String>,
}

impl LocalTasks {
    /// Derives the assignment of a local task from the records, and passes it to the executor.
    pub(super) fn assign(&mut self, task: &Task, store: &Store, specs: &SpecCache, now: Now) {
        let spec = specs.get(task.revision);
        let service_name = specs
            .service_name(task.service, task.revision, store)
            .unwrap_or_default();

        // The task's record can arrive before the service's. Its own spec then supplies the ports
        // and the routes.
        let service = store.service(task.service);
        let ports = match (service, spec) {
            (Some(service), _) => service.ports.as_slice(),
            (None, Some(spec)) => spec.ports.as_slice(),
            (None, None) => &[],
        };
        let current_spec = service.and_then(|service| specs.get(service.current));
        let latest_spec = current_spec.or(spec);
        let mut route_targets = specs.auth_ports(task.service);
        route_targets.extend(
            latest_spec
                .into_iter()
                .flat_map(|spec| spec.route_targets()),
        );

        // The task receives traffic through the routing mesh only while its service exists.
        let has_ingress_port = ports.iter().any(|port| port.mode == PublishMode::Ingress);
        let ingress = service.is_some() && (has_ingress_port || !route_targets.is_empty());

        let mut config = self.container_config(task, spec, service_name, store);
        if config.create_blocked.is_some() {
            self.keys.start_waiting(task.id, now.mono);
        } else {
            self.keys.stop_waiting(task.id);
        }

        // `claims` omits a volume whose name the cluster has recorded for other data than this
        // service's, and `slot_volumes` includes it. An *exclusive* volume is one that this replica
        // writes to, and that no other may use.
        let claims = specs.claims(task, store);
        let claimed_volumes: Vec<String> = claims.into_iter().map(|claim| claim.name).collect();
        let exclusive_volumes: Vec<String> = specs
            .slot_volumes(task, store)
            .into_iter()
            .filter(|claim| claim.is_exclusive())
            .map(|claim| claim.name)
            .collect();

        let mut inputs = self.inputs_of(task, spec, &config, &claimed_volumes, store);
        let mut start_blocked = self
            .start_blocker(&claimed_volumes, store)
            .or_else(|| binding_wait(task, &claimed_volumes, store));
        if let Some(writer) = self.writer_of_removed_service(task, &exclusive_volumes, store, specs)
        {
            inputs.extend([Key::Task(writer.id), Key::Service(writer.service)]);
            start_blocked = Some("waiting for the task of a removed service to stop".to_owned());
        }

        // If an HTTP route has moved to another port, the old port is probed too until the rollout
        // has succeeded. The service's `Progress` record reports that.
        let moves = target_moves(task, store, specs);
        if task.desired.is_live() && !moves.is_empty() {
            inputs.push(Key::Progress(task.service));
        }
        self.set_inputs(task.id, inputs);

        let readiness = self
            .served_ports
            .readiness(task, ports, route_targets, store)
            .with_previous_targets(moves.iter().map(|each| each.from).collect());

        // A volume whose data is missing also blocks the container's creation, because the engine
        // would create an empty volume with it.
        let mut data_wait = claimed_volumes
            .iter()
            .find(|name| self.missing_volumes.contains(*name))
            .map(|name| format!("waiting for the data of volume {name}"));

        self.awaiting_conversion.remove(&task.id);
        if let Some(spec) = &mut config.spec {
            let gate = self.failed_conversions.gate(task, spec, store, specs);
            if !matches!(gate, ConversionGate::Open) {
                self.awaiting_conversion.insert(task.id);
            }

            match gate {
                ConversionGate::Open => {}
                ConversionGate::Wait(reason) => data_wait = data_wait.or(Some(reason)),
                ConversionGate::Reject(reason) => {
                    // A container that already exists is past the executor's check for this.
                    start_blocked = Some(reason.clone());
                    Arc::make_mut(spec).task.container.rejection = Some(reason);
                }
            }
        }

        let stored_status = store
            .status(task.id)
            .filter(|status| status.node == self.me);
        let assignment = Assignment {
            service_id: store.public_service_id(task),
            task: task.clone(),
            service_name: service_name.to_owned(),
            spec: config.spec,
            auth: config.auth,
            ingress,
            readiness,
            files: config.files,
            networks: config.networks,
            create_blocked: config.create_blocked.or(data_wait.clone()),
            start_blocked: data_wait.or(start_blocked),
            volumes: exclusive_volumes,
            anonymous_volumes: anonymous_volumes(latest_spec, stored_status),
            earlier_volumes: earlier_volumes(task, store, specs).unwrap_or_default(),
            volume_owner: volume_owner(service, current_spec),
            stored_status: stored_status.cloned(),
        };
        self.executor.assign(assignment, now);
    }

    /// Resolves the references of a task's stored `spec`, and opens its sealed values.
    fn container_config(
        &mut self,
        task: &Task,
        spec: Option<&Arc<ServiceSpec>>,
        service_name: &str,
        store: &Store,
    ) -> ContainerConfig {
        let Some(spec) = spec else {
            return ContainerConfig::default();
        };

        // A stopping task no longer needs its secrets, configs and networks.
        if !task.desired.is_live() {
            return ContainerConfig {
                spec: Some(spec.clone()),
                ..ContainerConfig::default()
            };
        }

        // Withhold the spec until all referenced records have arrived, so that the task waits.
        let resolver = Resolver::new(self.cluster, store);
        let Some((files, networks)) = resolver.resolve(task, spec, service_name) else {
            return ContainerConfig::default();
        };

        let mut config = ContainerConfig {
            files,
            networks,
            ..ContainerConfig::default()
        };
        match self.keys.open_task(task, spec, &mut config.files, store) {
            Ok(opened) => {
                config.spec = Some(opened.spec);
                config.auth = opened.auth;
            }
            // Without its keys, the task keeps the stored spec. That is enough to adopt a container
            // that already exists.
            Err(error) => {
                config.spec = Some(spec.clone());
                config.create_blocked = Some(waiting_reason(error));
            }
        }
        config
    }

    /// Returns the keys of the records whose change requires a new assignment of `task`.
    fn inputs_of(
        &self,
        task: &Task,
        spec: Option<&Arc<ServiceSpec>>,
        config: &ContainerConfig,
        volumes: &[String],
        store: &Store,
    ) -> Vec<Key> {
        let mut inputs = Vec::new();

        // A revision's spec never changes, so it is an input only until it has been opened.
        if config.spec.is_none() || config.create_blocked.is_some() {
            inputs.push(Key::Revision(task.service, task.revision));
        }

        if task.desired.is_live() {
            if let Some(spec) = spec {
                inputs.extend(Resolver::new(self.cluster, store).inputs(spec, self.me));
            }
            inputs.extend(volumes.iter().cloned().map(Key::Volume));
            inputs.push(Key::Service(task.service));
        }
        inputs
    }
}

/// Returns whether the container's anonymous volumes are kept, for a task of a service that should
/// run `spec`.
fn anonymous_volumes(
    spec: Option<&Arc<ServiceSpec>>,
    status: Option<&TaskStatus>,
) -> AnonymousVolumes {
    if !spec.is_some_and(|spec| spec.keeps_anonymous_volumes()) {
        return AnonymousVolumes::Disposable;
    }

    let paths = status.map(|status| status.anonymous_volumes.clone());
    AnonymousVolumes::Kept {
        known_paths: paths.unwrap_or_default(),
    }
}

/// For the task of a pre-start hook or a one-off command, returns its *owner*: the service that it
/// runs for, whose tasks must not use its volumes at the same time. Returns `None` for other tasks,
/// and if `spec` allows shared volumes.
fn volume_owner(service: Option<&Service>, spec: Option<&Arc<ServiceSpec>>) -> Option<ServiceId> {
    if spec?.shares_volumes() {
        return None;
    }

    service?.owner
}
