//! The condition of a stack that runs a part of a release which has not succeeded.
//!
//! Each service of such a stack can be healthy, although the stack matches no version of its files.

use super::Deployed;
use super::history::History;
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Severity, Subject, SubjectKind};
use peer_model::stacks::{DEPLOY_STAMP_LABEL, Outcome, Phase, Release, Step, StepState};
use std::collections::BTreeSet;

/// Adds the conditions of all stacks. `conditions` must already have those of the services.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let cluster = query.cluster;
    let failing = failing_services(conditions);

    for stack in cluster.store.stacks() {
        let history = History::of(&stack.name, &cluster.store);

        // Search all releases since the last successful one, and not only the latest. The changes
        // of an earlier failed release remain even if a later one was rolled back.
        let incomplete = history
            .newest_first()
            .take_while(|release| !release.has_succeeded())
            .find_map(|release| Incomplete::of(release, cluster));

        if let Some(incomplete) = incomplete
            && !incomplete.is_reported_by(&failing)
        {
            conditions.push(incomplete.condition());
        }
    }
}

/// Returns the names of the services whose own conditions report a failure.
fn failing_services(conditions: &[Condition]) -> BTreeSet<String> {
    conditions
        .iter()
        .filter(|it| it.subject.kind == SubjectKind::Service)
        .filter(|it| it.severity == Severity::Error || it.kind == ConditionKind::RolledBack)
        .map(|it| it.subject.name.clone())
        .collect()
}

/// A release that has failed or was overridden, and some of whose changes remain.
struct Incomplete<'a> {
    release: &'a Release,
    /// The steps with those changes. There is at least one.
    remaining: Vec<&'a Step>,
}

impl<'a> Incomplete<'a> {
    fn of(release: &'a Release, cluster: &ClusterState) -> Option<Self> {
        let Phase::Ended(Outcome::Failed | Outcome::RolledBack | Outcome::Overridden) =
            release.phase
        else {
            return None;
        };

        let steps = release.steps.iter();
        let remaining = Vec::from_iter(steps.filter(|step| remains(step, release, cluster)));
        (!remaining.is_empty()).then_some(Self { release, remaining })
    }

    /// Iterates over the remaining changes that a rollback would undo. A rollback does not remove
    /// the services that the release has created.
    fn updates(&self) -> impl Iterator<Item = &'a Step> {
        let steps = self.remaining.iter().copied();
        steps.filter(|step| !matches!(step.state, StepState::Created(_)))
    }

    /// Returns true if a service that has failed the release has its own condition, and no other
    /// service is left with an update.
    fn is_reported_by(&self, failing: &BTreeSet<String>) -> bool {
        let mut failures = self.release.failures.iter();

        failures.any(|failure| failing.contains(&failure.service))
            && self.updates().all(|step| failing.contains(&step.name))
    }

    fn condition(&self) -> Condition {
        let Release { stack, number, .. } = self.release;

        let ending = match self.release.phase {
            Phase::Ended(Outcome::Overridden) => "was overridden by another command",
            _ => "has failed",
        };
        let first = &self.remaining[0].name;
        let services = match self.remaining.len() - 1 {
            0 => first.clone(),
            others => format!("{first} and {others} more"),
        };

        // Suggest a rollback only for an update that no rollback has tried to undo yet. A repeated
        // rollback would leave out the same services again.
        let can_roll_back = !self.release.cause.is_rollback()
            && self
                .updates()
                .any(|step| matches!(step.state, StepState::Updated { .. }));
        let mut fix =
            format!("see why with `peer stack history --no-trunc {stack}`, and then deploy again");
        if can_roll_back {
            fix += &format!(" or run `peer stack rollback {stack}`");
        }

        Condition::warning(
            ConditionKind::ReleaseIncomplete,
            Subject::stack(stack),
            format!("release {number} {ending}, and its changes remain in {services}"),
            fix,
        )
    }
}

/// Returns true if `release` has changed the step's service, and the service still has that change.
fn remains(step: &Step, release: &Release, cluster: &ClusterState) -> bool {
    if !step.state.is_lasting_change() {
        return false;
    }
    let Some(Deployed { service, spec }) = Deployed::find(&step.name, cluster) else {
        return false;
    };
    if step.state.revision() == Some(service.current) {
        return true;
    }

    // The stamp is a label with the time of the release. An update of single fields keeps it. A
    // rollback and `docker stack deploy` do not.
    spec.labels.get(DEPLOY_STAMP_LABEL) == Some(&release.submitted.rfc3339())
}
