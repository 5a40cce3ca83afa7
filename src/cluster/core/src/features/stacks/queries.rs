//! The state of stacks and releases, as the API and the dashboard show it.
//!
//! A stack is *busy* while it has a running or a waiting release.

use super::history::History;
use super::{Deployed, storage};
use crate::machinery::query::Query;
use crate::state::io::{RequestError, StackError};
use peer_api_types::{
    ChangeAction, Manifest, ReleaseCause, ReleaseChange, ReleaseFailure, ReleaseService,
    ReleaseState, ReleaseStatus, ReleaseSummary, ResourceKind, ServiceState, ServiceStep,
    StackState, StackStatus, StackVariables, VerdictState,
};
use peer_model::services::progress::RolloutVerdict;
use peer_model::stacks::{Cause, Change, Failure, Outcome, Phase, Release, Step, StepState, Verb};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};

impl Query<'_> {
    /// Returns the stacks that have a service, a variable, an active release or a lifetime, by name.
    pub fn stacks(&self) -> Vec<StackStatus> {
        let store = &self.cluster.store;

        let mut services: BTreeMap<&str, Vec<Deployed<'_>>> = BTreeMap::new();
        for deployed in Deployed::all(self.cluster) {
            if let Some(stack) = deployed.stack() {
                services.entry(stack).or_default().push(deployed);
            }
        }
        for stack in store.stacks() {
            let has_state = stack.variables.is_some() || stack.expires.is_some();
            if has_state || History::of(&stack.name, store).is_busy() {
                services.entry(&stack.name).or_default();
            }
        }

        let stacks = services.into_iter();
        Vec::from_iter(stacks.map(|(name, services)| self.stack_status(name, &services)))
    }

    /// Returns a stack that has a service or a record.
    pub fn stack(&self, name: &str) -> Option<StackStatus> {
        let services = Deployed::in_stack(name, self.cluster);
        let exists = !services.is_empty() || self.cluster.store.stack(name).is_some();
        exists.then(|| self.stack_status(name, &services))
    }

    fn stack_status(&self, name: &str, services: &[Deployed<'_>]) -> StackStatus {
        let store = &self.cluster.store;
        let history = History::of(name, store);

        let is_running = |deployed: &Deployed<'_>| {
            if deployed.spec.schedule.is_some() {
                let view = self.service(deployed.service.id);
                return view.is_none_or(|view| view.state() != ServiceState::Failed);
            }

            self.service_progress(deployed.service).tasks.state == VerdictState::Converged
        };
        let state = if history.is_busy() {
            StackState::Deploying
        } else if services.is_empty() {
            StackState::Empty
        } else if services.iter().all(is_running) {
            StackState::Running
        } else {
            StackState::Degraded
        };

        let settings = store.edge_settings();
        let routes = services.iter().flat_map(|deployed| &deployed.spec.routes);
        let urls = BTreeSet::from_iter(routes.map(|route| route.url(&settings)));

        let files = history.current_files().filter(|_| !services.is_empty());
        let expires = store.stack(name).and_then(|stack| stack.expires);
        StackStatus {
            name: name.to_owned(),
            services: services.len() as u64,
            state,
            last_release: history.newest_first().next().map(summary),
            files_of: files.map(|release| release.number),
            urls: urls.into_iter().collect(),
            expires: expires.map(WallTime::rfc3339).unwrap_or_default(),
        }
    }

    /// Returns the kept releases of a stack, oldest first.
    pub fn releases(&self, stack: &str) -> Vec<ReleaseSummary> {
        self.cluster.store.releases(stack).map(summary).collect()
    }

    /// Returns a release and its progress.
    pub fn release(&self, stack: &str, number: u64) -> Result<ReleaseStatus, RequestError> {
        let release = self.find_release(stack, number)?;
        let running = History::of(stack, &self.cluster.store).running();

        Ok(ReleaseStatus {
            summary: summary(release),
            waits_for: running
                .filter(|_| release.phase == Phase::Waiting)
                .map(|running| running.number),
            changes: release.changes.iter().map(change).collect(),
            services: Vec::from_iter(release.steps.iter().map(|it| self.service_of(it, release))),
            failures: release.failures.iter().map(failure).collect(),
            notes: release.notes.clone(),
        })
    }

    fn find_release(&self, stack: &str, number: u64) -> Result<&Release, StackError> {
        let release = self.cluster.store.release(stack, number);
        release.ok_or_else(|| StackError::NoRelease {
            stack: stack.to_owned(),
            number,
        })
    }

    fn service_of(&self, step: &Step, release: &Release) -> ReleaseService {
        let (kind, detail) = match &step.state {
            StepState::Pending(reason) => (ServiceStep::Pending, reason.as_str()),
            StepState::Unchanged(_) => (ServiceStep::Unchanged, ""),
            StepState::Created(_) => (ServiceStep::Created, ""),
            StepState::Updated { .. } if release.cause.is_rollback() => {
                (ServiceStep::RolledBack, "")
            }
            StepState::Updated { .. } | StepState::Repeated(_) => (ServiceStep::Updated, ""),
            StepState::Reverted(_) => (ServiceStep::RolledBack, ""),
            StepState::NotReverted { reason, .. } | StepState::Skipped(reason) => {
                (ServiceStep::Skipped, reason.as_str())
            }
        };

        let revision = step.state.revision();
        let has_converged = |deployed: Deployed<'_>| {
            let progress = self.cluster.store.progress(deployed.service.id);
            // `is_about` drops a verdict from before the service's latest change.
            let latest = progress.filter(|progress| progress.is_about(deployed.service));
            latest.is_some_and(|progress| progress.rollout == RolloutVerdict::Converged)
        };

        ReleaseService {
            name: step.name.clone(),
            step: kind,
            revision: revision.map(|revision| revision.number()),
            detail: detail.to_owned(),
            has_converged: release.is_running()
                && revision.is_some()
                && Deployed::find(&step.name, self.cluster).is_some_and(has_converged),
        }
    }

    /// Returns the manifest of a release in plaintext, without registry credentials. Its secrets and
    /// configs name the versions that the release has selected.
    pub fn release_manifest(&self, stack: &str, number: u64) -> Result<Manifest, RequestError> {
        let release = self.find_release(stack, number)?;
        let mut manifest = storage::open_manifest(release.id, self.cluster)?;

        for (object, version) in manifest.objects.iter_mut().zip(&release.versions) {
            object.version.clone_from(version);
        }

        for service in &mut manifest.services {
            service.registry_auth = None;
            service.existing_volumes.clear();
        }
        Ok(manifest)
    }

    /// Returns a stack's variables in plaintext. A stack that does not exist has none.
    pub fn stack_variables(&self, name: &str) -> Result<StackVariables, RequestError> {
        let stack = storage::stack_record(name, &self.cluster.store);
        let values = storage::open_variables(name, stack.variables.as_ref(), self.cluster)?;

        Ok(StackVariables {
            version: stack.variables_version,
            values: values.into_iter().map(|(name, it)| (name, it.0)).collect(),
        })
    }
}

fn summary(release: &Release) -> ReleaseSummary {
    let (cause, description) = match &release.cause {
        Cause::Deploy => (ReleaseCause::Deploy, "deploy".to_owned()),
        Cause::Variables(names) => {
            let text = format!("variables {}", names.join(", "));
            (ReleaseCause::Variables, text.trim_end().to_owned())
        }
        Cause::RollbackTo(number) => (ReleaseCause::Rollback, format!("rollback to {number}")),
        Cause::Undo(Some(number)) => (ReleaseCause::Rollback, format!("rollback of {number}")),
        Cause::Undo(None) => (ReleaseCause::Rollback, "rollback".to_owned()),
    };
    let first_failure = release.failures.first();

    ReleaseSummary {
        number: release.number,
        id: release.id.to_string(),
        cause,
        description,
        state: state(release.phase),
        client: release.client.client.clone(),
        commit: release.provenance.commit.clone(),
        has_local_changes: release.provenance.has_local_changes,
        files: release.provenance.files.clone(),
        files_of: release.files_of,
        images_from: release.images_from.clone(),
        submitted: release.submitted.rfc3339(),
        ended: release.ended.map(WallTime::rfc3339).unwrap_or_default(),
        error: first_failure
            .map(|it| it.message.clone())
            .unwrap_or_default(),
    }
}

fn state(phase: Phase) -> ReleaseState {
    match phase {
        Phase::Waiting => ReleaseState::Waiting,
        Phase::Running => ReleaseState::Running,
        Phase::Reverting(_) => ReleaseState::RollingBack,
        Phase::Ended(Outcome::Succeeded) => ReleaseState::Succeeded,
        Phase::Ended(Outcome::Applied) => ReleaseState::Applied,
        Phase::Ended(Outcome::Failed) => ReleaseState::Failed,
        Phase::Ended(Outcome::RolledBack) => ReleaseState::RolledBack,
        Phase::Ended(Outcome::Cancelled) => ReleaseState::Cancelled,
        Phase::Ended(Outcome::Replaced) => ReleaseState::Replaced,
        Phase::Ended(Outcome::Overridden) => ReleaseState::Overridden,
    }
}

fn change(change: &Change) -> ReleaseChange {
    ReleaseChange {
        action: match change.verb {
            Verb::Create => ChangeAction::Create,
            Verb::Update => ChangeAction::Update,
            Verb::Remove => ChangeAction::Remove,
            Verb::RollBack => ChangeAction::RollBack,
        },
        kind: change.kind.map_or(ResourceKind::Service, Into::into),
        name: change.name.clone(),
    }
}

fn failure(failure: &Failure) -> ReleaseFailure {
    ReleaseFailure {
        service: failure.service.clone(),
        message: failure.message.clone(),
        hint: failure.hint.clone(),
        verdict: failure.verdict.as_ref().map(RolloutVerdict::to_api),
        task: failure.task.map(|task| task.to_string()),
        hook_run: failure.hook_run,
    }
}
