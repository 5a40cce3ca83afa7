//! Handlers that plan, start and list the deletions of volumes.
//!
//! The leader checks a deletion against its records. These handlers add what only the engines
//! know: which nodes have a copy, and whether a container would keep it from being deleted.

use super::list::list_nodes;
use super::provenance;
use super::standby::{self, EngineName};
use crate::Api;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{DeletionPlan, PlannedVolume};
use peer_core::io::{Request, RequestError, ResourceKind};
use peer_core::permissions;
use peer_engine::volumes::{LocalVolume, VolumeUser};
use peer_model::deletion::DeletionRequest;
use peer_model::spec::STACK_LABEL;
use peer_operations::volumes::VolumeError;
use peer_operations::{Snapshot, SnapshotScope};
use std::collections::BTreeSet;

/// Handles `GET /peer/deletions`.
pub async fn list_deletions(api: &Api) -> ApiResult {
    let deletions = api.agent.query(|core| core.query().pending_deletions());
    let mut deletions = deletions.await?;

    // A volume that is being deleted has no service left, so only its name shows its stack.
    let territory = api.agent.territory().await?;
    if let Some(territory) = territory.filter(|it| it.grant().is_limited()) {
        deletions.retain(|deletion| match deletion.stack.as_str() {
            "" => deletion
                .volumes
                .iter()
                .all(|it| territory.is_unused_name(it)),
            stack => territory.grant().covers(Some(stack)),
        });
    }
    response::ok(&deletions)
}

/// Handles `GET /peer/deletion-plan`.
pub async fn plan_deletion(api: &Api, call: &ParsedRequest) -> ApiResult {
    let plan = match (call.query.text("stack"), call.query.text("volumes")) {
        (Some(stack), None) => plan_stack(api, stack).await?,
        (None, Some(names)) => {
            let names = BTreeSet::from_iter(names.split(',').map(str::to_owned));
            provenance::check_volumes(api, names.clone()).await?;
            plan_volumes(api, names).await?
        }
        _ => {
            return Err(ApiError::invalid(
                "expected either the parameter stack or volumes",
            ));
        }
    };
    response::ok(&plan)
}

/// Handles `DELETE /peer/volumes/NAME`.
pub async fn delete(api: &Api, name: &str) -> ApiResult {
    plan_volumes(api, BTreeSet::from([name.to_owned()])).await?;

    let request = Request::Deletion(DeletionRequest::DeleteVolume(name.to_owned()));
    response::updated(api.agent.request(request).await?)
}

async fn plan_stack(api: &Api, stack: &str) -> Result<DeletionPlan, ApiError> {
    let territory = api.agent.territory().await?;
    if let Some(territory) = &territory {
        permissions::check_stack(territory.grant(), stack)?;
    }

    let name = stack.to_owned();
    let planning = api
        .agent
        .query(move |core| core.query().plan_stack_deletion(&name));

    let mut plan = planning.await??;
    if let Some(territory) = &territory {
        for line in &mut plan.kept {
            *line = territory.conceal(line);
        }
    }

    add_copies(api, &mut plan, Some(stack)).await?;
    Ok(plan)
}

async fn plan_volumes(api: &Api, names: BTreeSet<String>) -> Result<DeletionPlan, ApiError> {
    let volumes = names.iter().map(|name| PlannedVolume {
        name: name.clone(),
        hostnames: Vec::new(),
    });
    let mut plan = DeletionPlan {
        volumes: volumes.collect(),
        ..DeletionPlan::default()
    };

    let checking = api.agent.query(move |core| {
        let query = core.query();
        query
            .check_deletable(&names)
            .map(|()| query.pending_deletions())
    });
    let pending = checking.await??;
    add_copies(api, &mut plan, None).await?;

    for PlannedVolume { name, hostnames } in &plan.volumes {
        let is_pending = pending
            .iter()
            .any(|deletion| deletion.volumes.contains(name));
        if hostnames.is_empty() && !is_pending {
            return Err(RequestError::not_found(ResourceKind::Volume, name).into());
        }
    }
    Ok(plan)
}

/// Adds the nodes that have each volume of `plan`. Fails if a container needs one of the copies,
/// unless its service belongs to `removed_stack`.
async fn add_copies(
    api: &Api,
    plan: &mut DeletionPlan,
    removed_stack: Option<&str>,
) -> Result<(), ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;

    for (node, listed) in list_nodes(api, &snapshot).await {
        let hostname = snapshot.hostname(node);
        if listed.is_none() {
            plan.unreachable.push(hostname.clone());
        }

        for volume in &mut plan.volumes {
            for copy in listed.iter().flat_map(|listed| &listed.volumes) {
                if EngineName::parse(&copy.name).volume == volume.name {
                    check_unused(copy, &hostname, removed_stack, &snapshot)?;
                    volume.hostnames.push(hostname.clone());
                }
            }
        }
    }

    // The node of a binding may be down, or may have lost the data. No engine lists a standby.
    for volume in &mut plan.volumes {
        if let Some(view) = snapshot.volume(&volume.name) {
            volume.hostnames.push(view.hostname.clone());
            for node in standby::nodes(view) {
                volume.hostnames.push(snapshot.hostname(node));
            }
        }
        volume.hostnames.sort();
        volume.hostnames.dedup();
    }
    plan.unreachable.sort();
    Ok(())
}

/// Fails if a container mounts `copy`, and the deletion would not remove that container.
fn check_unused(
    copy: &LocalVolume,
    hostname: &str,
    removed_stack: Option<&str>,
    snapshot: &Snapshot,
) -> Result<(), VolumeError> {
    let stays = |user: &&VolumeUser| match &user.service {
        Some(service) => user.is_running && is_kept_service(service, removed_stack, snapshot),
        None => true,
    };

    match copy.users.iter().find(stays) {
        Some(user) => Err(VolumeError::Mounted {
            volume: copy.name.clone(),
            host: hostname.to_owned(),
            container: user.container.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns true if the service exists, and does not belong to `removed_stack`.
fn is_kept_service(name: &str, removed_stack: Option<&str>, snapshot: &Snapshot) -> bool {
    let mut services = snapshot.listed_services();
    let Some(view) = services.find(|view| view.service.name == name) else {
        return false;
    };

    let stack = view.spec.labels.get(STACK_LABEL);
    removed_stack.is_none() || stack.map(String::as_str) != removed_stack
}
