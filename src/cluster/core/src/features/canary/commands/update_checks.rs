//! Checks that an update of a service can be carried out as a canary release.
//!
//! In a canary release, the new revision runs beside the stable one, so the stable tasks must keep
//! working under the new spec.

use crate::state::cluster::SpecCache;
use crate::state::io::RequestError;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{CANARY_LABEL, PublishedPort, ServiceSpec};
use peer_store::Store;
use std::collections::BTreeSet;

/// Refuses an update with a canary policy if the tasks that it replaces cannot keep running beside
/// the new ones. The spec parser has checked the new tasks.
///
/// For example, the old tasks may run at most once, or write to a volume that is bound to one task.
pub fn check_running_tasks(
    service: &Service,
    new: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    if new.canary.is_none() {
        return Ok(());
    }

    // The mode, the endpoint mode and most labels change without replacing the tasks, so the old
    // tasks run with the new values of those. `running` describes the old tasks after the update.
    let obstacle = replaced_specs(service, new, store, specs).find_map(|old| {
        let running = ServiceSpec {
            task: old.task.clone(),
            ports: old.ports.clone(),
            ..new.clone()
        };
        running.canary_obstacle()
    });
    let Some(obstacle) = obstacle else {
        return Ok(());
    };

    let reason = format!(
        "a canary release runs two revisions side by side, but the running revision {obstacle}: \
         make this update without the label, and add it afterwards"
    );
    Err(RequestError::invalid_field(
        &format!("Labels.{CANARY_LABEL}"),
        reason,
    ))
}

/// Refuses an update that starts or continues a canary release if it lacks a port or a route of the
/// stable revision. Both apply to all tasks at once, so no step would limit the damage.
///
/// `stable_in_progress` is the stable revision of the release in progress, if there is one.
pub fn check_stable_ports(
    service: &Service,
    stable_in_progress: Option<RevisionId>,
    new: &ServiceSpec,
    ports: &[PublishedPort],
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    if new.canary.is_none() {
        return Ok(());
    }
    let stable = stable_in_progress.unwrap_or(service.current);
    let Some(stable_spec) = specs.get(stable) else {
        return Ok(());
    };
    if stable_in_progress.is_none() && !starts_release(service, stable_spec, new, store, specs) {
        return Ok(());
    }

    let kept: BTreeSet<_> = ports
        .iter()
        .map(|port| (port.protocol, port.published, port.target))
        .collect();
    for port in specs.ports_of(service, stable).iter() {
        // During a release, a preview port reaches only the canary tasks, so the stable revision
        // does not need it.
        let is_kept = kept.contains(&(port.protocol, port.published, port.target));
        if !is_kept && !stable_spec.port_options(port).preview {
            return Err(lost_port_error(port, ports));
        }
    }

    check_stable_routes(stable_spec, new)
}

/// Fails if `new` removes or retargets a route that forwards to the tasks of `stable`.
fn check_stable_routes(stable: &ServiceSpec, new: &ServiceSpec) -> Result<(), RequestError> {
    let kept: BTreeSet<_> = new
        .routes
        .iter()
        .filter_map(|route| Some((route.address(), route.proxy()?.target)))
        .collect();

    for route in &stable.routes {
        let Some(proxy) = route.proxy().filter(|proxy| !proxy.options.preview) else {
            continue;
        };

        if !kept.contains(&(route.address(), proxy.target)) {
            let reason = format!(
                "the update removes or retargets the route for {}, which the stable revision \
                 serves during the canary release: change the route in a separate update before or \
                 after the release, or remove the label {CANARY_LABEL} (--canary off)",
                route.address()
            );
            let field = format!("Labels.{}", route.label_key());
            return Err(RequestError::invalid_field(&field, reason));
        }
    }
    Ok(())
}

/// Returns true if an update from `old` to `new`, which has a canary policy, starts a release.
///
/// `old` is the spec of the revision that the service should run now. During a rollout, that is the
/// rollout's target, so live tasks can be older than `old`.
fn starts_release(
    service: &Service,
    old: &ServiceSpec,
    new: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> bool {
    // If the update needs no other tasks than a rollout in progress is already creating, that
    // rollout continues without canary steps.
    let is_rolling_out = store
        .rollout(service.id)
        .is_some_and(|rollout| rollout.to == service.current && rollout.state.is_active());
    if is_rolling_out && !new.needs_replacement(old) {
        return false;
    }

    replaced_specs(service, new, store, specs).next().is_some()
}

/// Returns the error for a port of the stable revision that is not among the new `ports`.
fn lost_port_error(lost: &PublishedPort, ports: &[PublishedPort]) -> RequestError {
    let is_published = ports
        .iter()
        .any(|port| port.protocol == lost.protocol && port.published == lost.published);
    let verb = if is_published { "retargets" } else { "removes" };

    RequestError::invalid_port(format!(
        "the update {verb} port {}/{}, which the stable revision serves during the canary release: \
         change the port in a separate update before or after the release, or remove the label \
         {CANARY_LABEL} (--canary off)",
        lost.published,
        lost.protocol.as_str()
    ))
}

/// Iterates over the specs of the live tasks that `new` replaces.
pub(crate) fn replaced_specs<'a>(
    service: &'a Service,
    new: &'a ServiceSpec,
    store: &Store,
    specs: &'a SpecCache,
) -> impl Iterator<Item = &'a ServiceSpec> {
    let live = store
        .tasks_of(service.id)
        .filter(|task| task.desired.is_live());
    let revisions: BTreeSet<RevisionId> = live.map(|task| task.revision).collect();

    // Skip the revisions of a removed service that had the same name, and therefore the same id.
    let running = revisions
        .into_iter()
        .filter(|id| !service.is_revision_of_predecessor(*id));
    running
        .filter_map(|id| Some(specs.get(id)?.as_ref()))
        .filter(|old| new.needs_replacement(old))
}
