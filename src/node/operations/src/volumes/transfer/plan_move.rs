//! The checks of a move, of a [rebind](super), and of the moves that empty a node. They change
//! nothing.

use super::lineage::PlannedLineage;
use super::queries::{check_copy, check_not_lost, find, find_source, losses, pre_copy_obstacle};
use super::{MAX_CANDIDATES, Method, PlannedCopy, PreCopyPlan, Source, Transfer};
use crate::Snapshot;
use crate::volumes::hold::check_interruptible;
use crate::volumes::placement::{
    Candidate, PlannedTask, check_node, group, rank_nodes, scheduler_nodes, services_of_all,
};
use crate::volumes::protocol::Endpoint;
use crate::volumes::server::{check_replaceable, needs_staging};
use crate::volumes::space::{NewCopy, SpacePlan};
use crate::volumes::{Coordinator, VolumeError};
use peer_api_types::VolumeMove;
use peer_core::view::VolumeView;
use peer_engine::volumes::{PreCopyRole, VolumeSettings};
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::volumes::names::{directory_of, is_inside};
use peer_model::volumes::standby::CopyId;
use peer_model::volumes::{DataLoss, VolumeBinding};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The most volumes of a move with a pre-copy. Each keeps a request open until the end.
const MAX_PRE_COPIES: usize = 8;

impl Transfer {
    /// Checks the move of a volume and its group. Without `node`, selects a destination.
    pub async fn plan_move(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: Option<NodeId>,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let bound = snapshot
            .volume(name)
            .ok_or_else(|| VolumeError::NotBound(name.to_owned()))?;

        let mut planner = MovePlanner::new(coordinator, snapshot);
        let destinations = match node {
            Some(node) => vec![check_node(snapshot, &group(snapshot, bound), name, node)?],
            None => planner.destinations(bound),
        };
        planner.plan(bound, destinations, replace).await
    }

    /// Checks a move that binds a volume and its group to the copies that `node` already has.
    pub async fn plan_rebind(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        node: NodeId,
    ) -> Result<Self, VolumeError> {
        // A volume without a binding has no group, and is bound alone.
        let volumes = snapshot
            .volume(name)
            .map(|bound| group(snapshot, bound))
            .unwrap_or_default();

        let destination = check_node(snapshot, &volumes, name, node)?;

        let names: BTreeSet<&str> = volumes
            .iter()
            .map(|view| view.binding.name.as_str())
            .chain([name])
            .collect();

        // A node reports a volume that was removed and created again as lost, until the volume has
        // a new binding. If that has happened to the named volume, `recreated` has its name, and it
        // is bound again although its node stays the same.
        let losses = losses(coordinator, &destination).await?;
        let recreated = (losses.get(name) == Some(&DataLoss::Replaced)).then_some(name);

        let mut copies = Vec::new();
        for name in names {
            check_copy(coordinator, &destination, name).await?;

            let bound_to = snapshot.volume(name).map(|view| view.binding.node);
            if bound_to != Some(node) || recreated == Some(name) {
                copies.push(PlannedCopy {
                    name: name.to_owned(),
                    settings: VolumeSettings::default(),
                    bound_to,
                    source: Source::Destination,
                    lineage: None,
                });
            }
        }

        Ok(Self {
            name: name.to_owned(),
            destination,
            replace: false,
            copies,
            pre_copy: PreCopyPlan::NotApplicable,
            method: Method::UnderHold,
        })
    }
}

/// Selects a destination for every volume that is bound to `node`. Fails unless all of them fit
/// together. It changes nothing.
pub async fn plan_drain(
    coordinator: &Coordinator,
    snapshot: &Snapshot,
    node: NodeId,
) -> Result<Vec<VolumeMove>, VolumeError> {
    let mut planner = MovePlanner::new(coordinator, snapshot);

    // The volumes with the fewest destinations choose first, and among them the largest.
    let mut remaining = Vec::new();
    for view in &snapshot.volumes {
        if view.binding.node != node {
            continue;
        }

        let name = &view.binding.name;
        let source = Endpoint::of_volume(snapshot, name)?;
        let bytes = planner.space.size_of(coordinator, &source, name).await?;
        let order = (planner.destinations(view).len(), Reverse(bytes));
        remaining.push((order, view));
    }
    remaining.sort_by_key(|(order, _)| *order);

    let mut moves = Vec::new();
    let mut planned = BTreeSet::new();
    for (_, view) in remaining {
        let name = &view.binding.name;

        // The volume moves with the group of an earlier one.
        if planned.contains(name) {
            continue;
        }

        let destinations = planner.destinations(view);
        let replace = false;
        let transfer = planner.plan(view, destinations, replace).await?;
        moves.push(VolumeMove {
            volume: name.clone(),
            node_id: transfer.destination.node.to_string(),
        });
        planned.extend(transfer.copies.into_iter().map(|copy| copy.name));
    }

    Ok(moves)
}

/// Checks the moves of one request, each in view of the earlier ones.
struct MovePlanner<'a> {
    coordinator: &'a Coordinator,
    snapshot: &'a Snapshot,
    /// The disk space that the earlier moves need.
    space: SpacePlan,
    /// The tasks that the earlier moves will start on their destinations.
    tasks: Vec<PlannedTask<'a>>,
}

impl<'a> MovePlanner<'a> {
    fn new(coordinator: &'a Coordinator, snapshot: &'a Snapshot) -> Self {
        Self {
            coordinator,
            snapshot,
            space: SpacePlan::default(),
            tasks: Vec::new(),
        }
    }

    /// Returns the other nodes that can run the tasks of `bound` and its group, best first.
    fn destinations(&self, bound: &VolumeView) -> Vec<Endpoint> {
        let volumes = group(self.snapshot, bound);
        let mut candidates =
            rank_nodes(self.snapshot, &volumes, &[&bound.binding.name], &self.tasks);

        // A standby already has the data.
        let standbys = volumes
            .iter()
            .filter_map(|view| view.standby.as_ref()?.node);
        let standbys: BTreeSet<NodeId> = standbys.collect();
        // Otherwise the volumes spread, because unlike other tasks, theirs are never rebalanced.
        candidates.sort_by_cached_key(|Candidate { node, .. }| {
            let volumes = self.snapshot.volumes.iter();
            let bound = volumes.filter(|it| it.binding.node == *node && !it.tasks.is_empty());
            let planned = self.tasks.iter().filter(|task| task.node == *node);
            (!standbys.contains(node), bound.count() + planned.count())
        });

        candidates
            .into_iter()
            .filter(|candidate| candidate.node != bound.binding.node)
            .filter_map(|candidate| candidate.endpoint.ok())
            .take(MAX_CANDIDATES)
            .collect()
    }

    /// Plans the move of `bound` and its group to the first of `destinations` that can take them.
    async fn plan(
        &mut self,
        bound: &VolumeView,
        destinations: Vec<Endpoint>,
        replace: bool,
    ) -> Result<Transfer, VolumeError> {
        let name = &bound.binding.name;
        let volumes = group(self.snapshot, bound);
        for view in &volumes {
            check_interruptible(view)?;
        }

        let mut last_error = VolumeError::NoDestination(name.clone());
        for destination in destinations {
            let copies = match self.plan_copies(&volumes, &destination, replace).await {
                Ok(copies) => copies,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };

            for service in services_of_all(self.snapshot, &volumes) {
                self.tasks.push(PlannedTask {
                    node: destination.node,
                    service,
                });
            }
            return Ok(Transfer {
                name: name.clone(),
                pre_copy: self.plan_pre_copy(&copies, &destination).await?,
                destination,
                replace,
                copies,
                method: Method::UnderHold,
            });
        }

        Err(last_error)
    }

    /// Decides whether a move begins with a pre-copy.
    async fn plan_pre_copy(
        &self,
        copies: &[PlannedCopy],
        destination: &Endpoint,
    ) -> Result<PreCopyPlan, VolumeError> {
        if copies
            .iter()
            .all(|copy| matches!(copy.source, Source::Standby { .. }))
        {
            return Ok(PreCopyPlan::NotApplicable);
        }
        if copies.len() > MAX_PRE_COPIES {
            let reason = format!("the task has more than {MAX_PRE_COPIES} volumes");
            return Ok(PreCopyPlan::Impossible(reason));
        }

        if copies.iter().any(|copy| directory_of(&copy.name).is_some()) {
            let reason = "the task has a host directory".to_owned();
            return Ok(PreCopyPlan::Impossible(reason));
        }

        let mut nodes = Vec::new();
        for copy in copies {
            if let Source::Node(source) = &copy.source {
                nodes.push((source, PreCopyRole::Source));
            }
        }
        nodes.dedup();
        nodes.push((destination, PreCopyRole::Destination));

        for (node, role) in nodes {
            if let Some(obstacle) = pre_copy_obstacle(self.coordinator, node, role).await? {
                let reason = format!("on {}, {obstacle}", node.host);
                return Ok(PreCopyPlan::Impossible(reason));
            }
        }

        Ok(PreCopyPlan::Possible)
    }

    /// Checks the copies of `volumes` to `destination`, and reserves their space there.
    async fn plan_copies(
        &mut self,
        volumes: &[&VolumeView],
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Vec<PlannedCopy>, VolumeError> {
        let coordinator = self.coordinator;
        let copies =
            PlannedCopy::for_group(coordinator, self.snapshot, volumes, destination, replace)
                .await?;

        // A worker may not read from other nodes, so it receives the data as an upload.
        let is_to_worker = self
            .snapshot
            .node(destination.node)
            .is_some_and(|node| node.role == Role::Worker);
        let reads_source = !is_to_worker;

        let mut new_copies = Vec::new();
        for PlannedCopy { name, source, .. } in &copies {
            let Source::Node(source) = source else {
                continue;
            };
            let existing = find(coordinator, destination, name).await?;
            new_copies.push(NewCopy {
                name,
                bytes: self.space.size_of(coordinator, source, name).await?,
                is_staged: existing.is_some_and(|volume| needs_staging(&volume, reads_source)),
            });
        }

        self.space
            .reserve(coordinator, destination, &new_copies)
            .await?;
        Ok(copies)
    }
}

impl PlannedCopy {
    /// Checks the move of each of the `volumes` that is not on the destination yet.
    async fn for_group(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        volumes: &[&VolumeView],
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Vec<Self>, VolumeError> {
        let mut copies = Vec::new();
        for VolumeView { binding, .. } in volumes {
            // A directory inside another one on the same node is copied as a part of that one.
            let has_parent = volumes.iter().any(|other| {
                other.binding.node == binding.node && is_inside(&binding.name, &other.binding.name)
            });

            if binding.node == destination.node {
                check_not_lost(coordinator, destination, &binding.name).await?;
            } else if let Some(replication) = binding.replication {
                let primary = replication.primary;
                let copy =
                    Self::for_handover(coordinator, snapshot, &binding.name, primary, destination);
                copies.push(copy.await?);
            } else if has_parent {
                copies.push(Self {
                    name: binding.name.clone(),
                    settings: VolumeSettings::default(),
                    bound_to: Some(binding.node),
                    source: Source::Parent(binding.node),
                    lineage: None,
                });
            } else {
                let copy = Self::for_move(coordinator, snapshot, binding, destination, replace);
                copies.push(copy.await?);
            }
        }

        // A common order keeps two moves of one group from blocking each other.
        copies.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(copies)
    }

    /// Checks that the volume `name` can continue in a standby of its `primary` on the destination.
    async fn for_handover(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        name: &str,
        primary: CopyId,
        destination: &Endpoint,
    ) -> Result<Self, VolumeError> {
        let source = Endpoint::of_volume(snapshot, name)?;
        find_source(coordinator, &source, name).await?;

        // The scheduler has checked this only if a service has the label.
        let nodes = scheduler_nodes(snapshot);
        let node = nodes.get(&destination.node);
        if let Some(reason) = node.and_then(|node| node.standby_obstacle()) {
            return Err(VolumeError::NoStandbySupport {
                host: destination.host.clone(),
                reason: reason.to_owned(),
            });
        }

        Ok(Self {
            name: name.to_owned(),
            settings: VolumeSettings::default(),
            bound_to: Some(source.node),
            source: Source::Standby {
                primary,
                node: source.node,
            },
            lineage: None,
        })
    }

    /// Checks that the volume of `binding` can be read on its node and written on the destination.
    async fn for_move(
        coordinator: &Coordinator,
        snapshot: &Snapshot,
        binding: &VolumeBinding,
        destination: &Endpoint,
        replace: bool,
    ) -> Result<Self, VolumeError> {
        let name = &binding.name;
        let source = Endpoint::of_volume(snapshot, name)?;
        let settings = find_source(coordinator, &source, name).await?.settings;
        if !settings.is_stored_by_engine() {
            return Err(VolumeError::External {
                volume: name.to_owned(),
                host: source.host,
            });
        }

        let lineage = PlannedLineage::read(coordinator, binding, &source, destination).await;
        if let Some(existing) = find(coordinator, destination, name).await? {
            let may_overwrite = replace || lineage.replaces_outdated_copy;
            check_replaceable(&existing, &destination.host, may_overwrite)
                .map_err(|error| error.for_move_from(&source.host))?;
        }

        Ok(Self {
            name: name.to_owned(),
            settings,
            bound_to: Some(source.node),
            source: Source::Node(source),
            lineage: Some(lineage),
        })
    }
}
