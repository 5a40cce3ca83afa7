//! Docker's `Service` object.

use super::networks::NetworkIndex;
use super::raw_object::RawObject;
use super::{job_iteration, port_config, spec, version};
use peer_api_types::{Endpoint, JobStatus, Service, ServiceStatus, UpdateStatus};
use peer_core::view::ServiceView;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::EndpointMode;

/// Renders a service. `with_status` adds task counts. For `insert_defaults`, see [`spec::spec`].
pub fn service(
    view: &ServiceView,
    networks: &NetworkIndex<'_>,
    with_status: bool,
    insert_defaults: bool,
) -> Service<RawObject, RawObject> {
    let mut rendered_spec = spec::spec(&view.spec_json, insert_defaults);

    // A service with an `owner` is an internal job, which runs a pre-start hook or a one-off
    // command of that other service. Its stored spec has the owner's name, for templates.
    if view.service.owner.is_some() {
        rendered_spec.set("Name", &view.service.name);
    }

    Service {
        id: view.service.public_id().to_string(),
        version: version(view.index),
        created_at: view.service.created.rfc3339(),
        updated_at: view.service.updated.rfc3339(),
        endpoint: endpoint(view, &rendered_spec, networks),
        spec: rendered_spec,
        previous_spec: view
            .previous
            .as_ref()
            .map(|(_, text)| spec::spec(text, false)),
        peer_rollback_spec: view
            .rollback_json
            .as_deref()
            .map(|text| spec::spec(text, false)),
        update_status: update_status(view),
        service_status: with_status.then_some(ServiceStatus {
            running_tasks: view.running.into(),
            desired_tasks: view.desired.into(),
            completed_tasks: view.completed.into(),
        }),
        job_status: view.spec.mode.is_job().then(|| job_status(view)),
        peer_port_conflicts: view.port_conflicts.values().cloned().collect(),
        peer_remaining_moves: Some(view.remaining_moves).filter(|moves| *moves > 0),
        peer_run_state: view.current_run.as_ref().map(|run| run.state().clone()),
        peer_awaited_step: view.awaited_step.clone(),
        peer_progress: with_status.then(|| view.progress.clone()),
        peer_state: with_status.then(|| view.state()),
        peer_canary: view.canary.clone(),
        ..Service::default()
    }
}

fn job_status(view: &ServiceView) -> JobStatus {
    // Without a current run, the revision identifies the job's iteration.
    let Some(run) = &view.current_run else {
        return JobStatus {
            job_iteration: job_iteration(view.service.current, None),
            last_execution: view.service.current.hlc.wall().rfc3339(),
        };
    };

    JobStatus {
        job_iteration: job_iteration(run.revision, Some(run.number)),
        last_execution: run.started.unwrap_or(run.scheduled).rfc3339(),
    }
}

fn endpoint(
    view: &ServiceView,
    spec: &RawObject,
    networks: &NetworkIndex<'_>,
) -> Endpoint<RawObject> {
    // `Networks` at the top of a spec is the older place of `TaskTemplate.Networks`.
    let template = spec.object("TaskTemplate").unwrap_or_default();
    let has_network = template.get("Networks").is_some() || spec.get("Networks").is_some();
    let is_vip = view.spec.endpoint_mode == EndpointMode::Vip;

    // Swarm copies the spec only if it has to allocate a port or a virtual IP.
    let mut requested = spec.object("EndpointSpec").unwrap_or_default();
    let has_allocation = requested.get("Ports").is_some() || (has_network && is_vip);
    if !has_allocation {
        requested = RawObject::default();
    }

    let vip_networks: &[_] = if is_vip {
        &view.spec.task.container.networks
    } else {
        &[]
    };
    Endpoint {
        spec: requested,
        ports: view.service.ports.iter().map(port_config).collect(),
        virtual_ips: networks.virtual_ips(&view.virtual_ips, vip_networks),
        ..Endpoint::default()
    }
}

/// Returns the status of the current spec's rollout. An earlier rollout must be hidden, because the
/// docker CLI would treat its `completed` state as the end of the update that it just sent.
fn update_status(view: &ServiceView) -> Option<UpdateStatus> {
    if view.spec.schedule.is_some() {
        return Some(schedule_update_status(view));
    }

    let rollout = view
        .rollout
        .as_ref()
        .filter(|rollout| rollout.to == view.service.current)?;
    // A rollout without `from` has no earlier revision. It is shown only if it went wrong.
    if rollout.from.is_none() && !rollout.state.is_paused() && !view.service.rolled_back {
        // The initial deployment of a service is not an update.
        return None;
    }

    let state = reported_state(rollout.state, view.service.rolled_back);
    Some(UpdateStatus {
        state: state.to_api().clone(),
        started_at: Some(rollout.started.rfc3339()),
        completed_at: rollout.completed.map(|at| at.rfc3339()),
        message: if rollout.message.is_empty() {
            default_message(state).to_owned()
        } else {
            rollout.message.clone()
        },
        peer_failed_task_id: rollout.failed_task().map(|task| task.to_string()),
    })
}

/// Returns the status of the last change of a scheduled job, which is complete once it is stored.
/// The docker CLI ends its wait on this state. It would otherwise wait for the job's next run.
fn schedule_update_status(view: &ServiceView) -> UpdateStatus {
    let updated = view.service.updated.rfc3339();

    UpdateStatus {
        state: RolloutState::Completed.to_api().clone(),
        started_at: Some(updated.clone()),
        completed_at: Some(updated),
        message: "the change applies to the job's next run".to_owned(),
        peer_failed_task_id: None,
    }
}

/// Maps the state to its rollback equivalent after a manual rollback, as Docker does.
fn reported_state(state: RolloutState, rolled_back: bool) -> RolloutState {
    match state {
        RolloutState::Updating if rolled_back => RolloutState::RollbackStarted,
        RolloutState::Paused if rolled_back => RolloutState::RollbackPaused,
        RolloutState::Completed if rolled_back => RolloutState::RollbackCompleted,
        state => state,
    }
}

/// Returns Swarm's message for a rollout state.
fn default_message(state: RolloutState) -> &'static str {
    match state {
        RolloutState::Updating => "update in progress",
        RolloutState::Paused => "update paused",
        RolloutState::Completed => "update completed",
        RolloutState::RollbackStarted => "rollback in progress",
        RolloutState::RollbackPaused => "rollback paused",
        RolloutState::RollbackCompleted => "rollback completed",
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use serde_json::{Value, json};

    fn rendered(view: &ServiceView) -> Value {
        serde_json::to_value(service(view, &NetworkIndex::default(), true, false)).unwrap()
    }

    #[test]
    fn service_matches_recorded_swarm_response() {
        let view = views::service("greeters", 5);
        let service = rendered(&view);
        assert_eq!(service["ID"], view.service.public_id().to_string());
        assert_eq!(service["Version"]["Index"], view.index.0);
        assert_eq!(service["Spec"]["Name"], "greeters");
        assert_eq!(service["Spec"]["Mode"]["Replicated"]["Replicas"], 5);
        assert_eq!(
            service["Endpoint"],
            json!({
                "Spec": { "Mode": "vip", "Ports": [{ "Protocol": "tcp", "TargetPort": 5000, "PublishMode": "ingress" }] },
                "Ports": [{ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": 30000, "PublishMode": "ingress" }],
            })
        );
        assert_eq!(
            service["ServiceStatus"],
            json!({ "RunningTasks": 5, "DesiredTasks": 5, "CompletedTasks": 0 })
        );
        for absent in ["PreviousSpec", "UpdateStatus", "PeerPortConflicts"] {
            assert_eq!(service.get(absent), None);
        }
    }

    #[test]
    fn update_status_covers_only_current_spec() {
        let mut view = views::service("web", 2);
        view.rollout = Some(views::rollout(&view, RolloutState::Completed));
        assert_eq!(rendered(&view)["UpdateStatus"]["State"], "completed");
        assert_eq!(
            rendered(&view)["UpdateStatus"]["Message"],
            "update completed"
        );
        assert!(rendered(&view)["UpdateStatus"]["CompletedAt"].is_string());
        view.service.current.hlc.0 += 1;
        assert_eq!(
            rendered(&view).get("UpdateStatus"),
            None,
            "the next update must not look finished at once"
        );
    }

    #[test]
    fn manual_rollback_is_reported_as_rollback() {
        let mut view = views::service("web", 2);
        view.service.rolled_back = true;
        view.rollout = Some(views::rollout(&view, RolloutState::Updating));
        assert_eq!(rendered(&view)["UpdateStatus"]["State"], "rollback_started");
        assert_eq!(rendered(&view)["UpdateStatus"].get("CompletedAt"), None);
    }

    #[test]
    fn initial_deployment_has_no_update_status() {
        let mut view = views::service("web", 2);
        let mut rollout = views::rollout(&view, RolloutState::Updating);
        rollout.from = None;
        view.rollout = Some(rollout);
        assert_eq!(rendered(&view).get("UpdateStatus"), None);
    }
}
