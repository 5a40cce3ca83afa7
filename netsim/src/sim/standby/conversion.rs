//! The conversions of a simulated agent.
//!
//! The agent copies the data while the task runs, holds the volumes if a container uses them, and
//! switches its ledger once none runs. The real agent blocks the start of containers during the
//! last copy, so the simulator makes it in one instant. The agent then reports the switch, and
//! repeats that until the bindings agree with the ledger.

use super::Work;
use super::request::OpenRequest;
use super::storage::Location;
use crate::rng::Rng;
use crate::sim::clock::{MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::context::Context;
use crate::sim::node::Node;
use crate::sim::plan::StandbyConditions;
use peer_core::io::{Event, VolumeChange};
use peer_core::view::{RequestedStorage, StandbyWork};
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::record::RevisionId;
use peer_model::volumes::HoldPurpose;
use peer_model::volumes::standby::{CopyId, StandbyChange};
use std::collections::BTreeMap;

/// The pause before a failed conversion is repeated without a deploy.
const RETRY_US: u64 = 40 * SECOND;

/// The conversions of one run of an agent.
#[derive(Default)]
pub struct Converter {
    request: Option<OpenRequest>,
    attempt: Option<Attempt>,
    failures: BTreeMap<String, Failure>,
}

#[derive(Clone, Copy)]
struct Attempt {
    /// When the first copy is complete.
    copied_at: u64,
    /// The copy that a random fault makes fail.
    failing_copy: Option<Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The copy while the task runs.
    First,
    /// The copy after the task has stopped.
    Last,
}

struct Failure {
    at: u64,
    revision: Option<RevisionId>,
}

impl Converter {
    /// Takes the next step on node `n`.
    pub fn step(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        work: &Work,
        conditions: &StandbyConditions,
        rng: &mut Rng,
    ) {
        // The next step reads the bindings that the reply has changed.
        if let Some(request) = &mut self.request {
            if request.poll(ctx, cluster).is_some() {
                self.request = None;
            }
            return;
        }

        let node = &cluster.nodes[n];
        let is_able = !node.is_worker() && conditions.has_btrfs(n);
        let mut own = work.clone();
        own.retain(|_, item| item.binding.node == node.id && node.standby.follows(&item.binding));

        if is_able && let Some((switched, change)) = unreported_switch(node, &own) {
            let request = OpenRequest::update_standby(ctx, cluster, n, &switched, change);
            self.request = Some(request);
            return;
        }

        self.clear_failures(ctx, cluster, n, &own, is_able);
        let due = self.due_volumes(&cluster.nodes[n], &own);
        if due.is_empty() {
            self.attempt = None;
            self.resume(ctx, cluster, n, own);
            return;
        }
        if !is_able {
            return self.fail(ctx, cluster, n, &due);
        }

        let attempt = *self
            .attempt
            .get_or_insert_with(|| Attempt::new(ctx, conditions, rng));
        if attempt.copied_at <= ctx.now {
            self.finish(ctx, cluster, n, due, attempt, rng);
        }
    }

    /// Returns the volumes that must be converted next. They all go in the same direction.
    fn due_volumes(&self, node: &Node, own: &Work) -> Work {
        let mut due = own.clone();
        due.retain(|name, item| needs_conversion(node, item) && !self.failures.contains_key(name));

        let first_location = due.keys().next().map(|name| node.standby.location(name));
        due.retain(|name, _| Some(node.standby.location(name)) == first_location);
        due
    }

    /// Stops the tasks after the first copy, and then switches the ledger.
    fn finish(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        mut due: Work,
        attempt: Attempt,
        rng: &mut Rng,
    ) {
        let node = &cluster.nodes[n];
        if attempt.failing_copy == Some(Stage::First) || node.disk.full_until > ctx.now {
            return self.fail(ctx, cluster, n, &due);
        }

        // The agent needs its engine to list the containers.
        if !node.engine.up || node.engine.hung_until > ctx.now {
            return;
        }
        let has_other_hold = |item: &StandbyWork| item.binding.hold.is_some() && !is_held(item);
        if due.values().any(has_other_hold) {
            return;
        }

        if is_in_use(node, &due) {
            due.retain(|_, item| !is_held(item));
            if !due.is_empty() {
                let hold = VolumeChange::Hold(HoldPurpose::Convert);
                self.request = Some(OpenRequest::update_volumes(ctx, cluster, n, &due, hold));
            }
            return;
        }

        if attempt.failing_copy == Some(Stage::Last) {
            return self.fail(ctx, cluster, n, &due);
        }

        self.attempt = None;
        switch(ctx, &mut cluster.nodes[n], &due, rng);
    }

    /// Ends the holds of conversions that have failed, or are no longer requested.
    fn resume(&mut self, ctx: &mut Context, cluster: &mut Cluster, n: usize, mut own: Work) {
        own.retain(|_, item| is_held(item));
        if own.is_empty() || cluster.nodes[n].is_worker() {
            return;
        }

        let resume = VolumeChange::Resume;
        self.request = Some(OpenRequest::update_volumes(ctx, cluster, n, &own, resume));
    }

    fn fail(&mut self, ctx: &mut Context, cluster: &mut Cluster, n: usize, volumes: &Work) {
        ctx.coverage.hit("a conversion failed");
        self.attempt = None;

        for (name, item) in volumes {
            ctx.log(Some(n), || format!("fails to convert {name}"));
            let failure = Failure {
                at: ctx.now,
                revision: item.revision,
            };
            self.failures.insert(name.clone(), failure);
        }
        self.report_failures(ctx, cluster, n);
    }

    /// Forgets the failures after which another attempt is due, or none is needed.
    fn clear_failures(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        own: &Work,
        is_able: bool,
    ) {
        let count = self.failures.len();
        self.failures.retain(|name, failure| {
            let is_same_deploy = own
                .get(name)
                .is_some_and(|item| item.revision == failure.revision);
            let is_retry_due = is_able && ctx.now >= failure.at + RETRY_US;
            is_same_deploy && !is_retry_due
        });

        if self.failures.len() != count {
            self.report_failures(ctx, cluster, n);
        }
    }

    fn report_failures(&self, ctx: &mut Context, cluster: &mut Cluster, n: usize) {
        let kind = ConditionKind::StandbyConversionFailed;
        let problem = NodeProblem::error(kind.clone(), "the conversion failed", "deploy again");
        let problems = self
            .failures
            .keys()
            .map(|name| problem.clone().about(Subject::volume(name)))
            .collect();

        cluster.dispatch(ctx, n, Event::Problems { kind, problems });
    }
}

impl Attempt {
    fn new(ctx: &Context, conditions: &StandbyConditions, rng: &mut Rng) -> Self {
        let fails = !ctx.faults_ended && rng.permille(conditions.conversion_failure_permille);
        let stage = if rng.permille(500) {
            Stage::First
        } else {
            Stage::Last
        };

        Self {
            copied_at: ctx.now + conditions.full_copy_ms * MS,
            failing_copy: fails.then_some(stage),
        }
    }
}

/// Returns the volumes whose ledger differs from their binding, and the change that reports it.
fn unreported_switch(node: &Node, own: &Work) -> Option<(Work, StandbyChange)> {
    let mut switched = own.clone();
    switched.retain(|name, item| node.standby.location(name) != Location::of(&item.binding));

    let location = node.standby.location(switched.keys().next()?);
    switched.retain(|name, _| node.standby.location(name) == location);

    let change = match location {
        Location::Engine => StandbyChange::Disable,
        Location::Primary(copy) => StandbyChange::Enable(copy),
    };
    Some((switched, change))
}

fn needs_conversion(node: &Node, item: &StandbyWork) -> bool {
    let is_plain = node.standby.location(&item.binding.name) == Location::Engine;
    match item.storage {
        RequestedStorage::Standby { .. } => is_plain,
        RequestedStorage::Plain => !is_plain,
        RequestedStorage::Unchanged => false,
    }
}

/// Returns true if the volume is held for a conversion.
fn is_held(item: &StandbyWork) -> bool {
    let hold = item.binding.hold;
    hold.is_some_and(|hold| hold.purpose == HoldPurpose::Convert)
}

/// Returns true if a running container on the node writes to one of the `volumes`.
pub fn is_in_use(node: &Node, volumes: &Work) -> bool {
    node.engine
        .containers
        .values()
        .filter(|container| container.is_running())
        .flat_map(|container| container.plan.written_volumes())
        .any(|name| volumes.contains_key(&name))
}

/// Moves the volumes to the storage that they request. A volume joins the primary of its group.
fn switch(ctx: &mut Context, node: &mut Node, due: &Work, rng: &mut Rng) {
    for (name, item) in due {
        let location = match &item.storage {
            RequestedStorage::Standby { group } => {
                ctx.coverage.hit("a volume was converted into a primary");
                primary_of_group(node, group.iter())
                    .unwrap_or_else(|| Location::Primary(CopyId(rng.next_u64())))
            }
            RequestedStorage::Plain | RequestedStorage::Unchanged => {
                ctx.coverage.hit("a volume was converted back");
                Location::Engine
            }
        };

        ctx.log(Some(node.index), || {
            format!("switches {name} to {location:x?}")
        });
        node.standby.switch(item, location);
    }
}

/// Returns the primary that has a volume of `group`, if that volume is still bound to the node.
fn primary_of_group<'a>(node: &Node, group: impl Iterator<Item = &'a String>) -> Option<Location> {
    let store = node.core.as_ref()?.inspect().store();
    group
        .filter_map(|name| store.volume(name))
        .filter(|binding| binding.node == node.id && node.standby.follows(binding))
        .map(|binding| node.standby.location(&binding.name))
        .find(|location| *location != Location::Engine)
}
