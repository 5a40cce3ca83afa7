//! The acceptance of a new release: its checks against the stack's history and variables, and the
//! write that adds it.

use super::data::last_left_volume;
use super::draft::Draft;
use super::history::{self, History};
use super::storage::{self, stack_record};
use super::{Deployed, checks, plan, project};
use crate::machinery::command::audit::printable;
use crate::machinery::command::definition::Context;
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, StackError};
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_STACK_FILES;
use peer_model::spec::parse_without_files;
use peer_model::stacks::{
    Basis, Cause, Failure, Options, Outcome, Phase, Provenance, Release, ReleaseId, Stack,
    Submission, Variables, is_valid_stack_name,
};
use peer_model::time::{Now, WallTime};
use peer_model::trust::grant::Grant;
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of changed variables that the history names.
const MAX_NAMED_VARIABLES: usize = 16;

/// The client of a request, and the node that has accepted it.
pub(super) struct Submitter {
    pub client: Actor,
    pub origin: NodeId,
    /// The client's rights, unless it is an administrator.
    pub grant: Option<Grant>,
}

impl Submitter {
    pub fn of(context: &Context<'_>) -> Self {
        let client = context.actor.cloned().unwrap_or_else(Actor::agent);
        Self {
            client: Actor {
                client: printable(&client.client),
                source: printable(&client.source),
            },
            origin: context.origin,
            grant: context.grant.cloned(),
        }
    }
}

/// A new release that fits the stack's history and variables. Its changes are not validated yet.
pub(super) struct Accepted {
    /// The stack's record after the submission.
    pub stack: Stack,
    pub release: Release,
}

impl Accepted {
    /// Returns the next release of the stack `name`, with no files.
    pub fn next(
        name: &str,
        id: ReleaseId,
        cause: Cause,
        options: Options,
        submitter: Submitter,
        cluster: &ClusterState,
        now: WallTime,
    ) -> Self {
        let mut stack = stack_record(name, &cluster.store);
        stack.last_release += 1;

        let release = Release {
            stack: name.to_owned(),
            number: stack.last_release,
            id,
            cause,
            client: submitter.client,
            origin: submitter.origin,
            provenance: Provenance::default(),
            files_of: None,
            options,
            images: BTreeSet::new(),
            earlier_variables: None,
            submitted: now,
            ended: None,
            phase: Phase::Waiting,
            waited: Duration::ZERO,
            versions: Vec::new(),
            steps: Vec::new(),
            to_prune: Vec::new(),
            changes: Vec::new(),
            failures: Vec::new(),
            notes: Vec::new(),
            grant: submitter.grant,
            interrupted: BTreeSet::new(),
            images_from: None,
        };
        Self { stack, release }
    }

    /// Checks a submission against the stack's history and variables.
    pub fn new(
        name: &str,
        submission: &Submission,
        draft: &Draft,
        submitter: Submitter,
        cluster: &mut ClusterState,
        now: Now,
    ) -> Result<Self, RequestError> {
        let Submission { id, options, .. } = *submission;
        let cause = Cause::Deploy;
        let mut accepted = Self::next(name, id, cause, options, submitter, cluster, now.wall);
        accepted.release.files_of = Some(accepted.release.number);

        let origin = draft.manifest.images_from.clone();
        accepted.release.images_from = origin.filter(|it| is_valid_stack_name(&it.stack));

        if submission.variables_version != accepted.stack.variables_version {
            return Err(StackError::Outdated(name.to_owned()).into());
        }

        match &submission.basis {
            Basis::Files {
                provenance,
                is_forced,
                ttl,
            } => {
                accepted.set_files(provenance, *is_forced, cluster)?;
                if !is_forced {
                    project::check_same(name, &draft.manifest.project, cluster)?;
                }
                accepted.set_lifetime(*ttl, draft, cluster, now.wall)?;
            }
            Basis::Variables { files_of, values } => {
                accepted.change_variables(*files_of, values, draft, cluster)?;
            }
            Basis::Rollback(number) => accepted.return_to(*number, draft, cluster)?,
        }
        Ok(accepted)
    }

    /// Fails if the stack was deployed from other files, as after a forgotten argument.
    fn set_files(
        &mut self,
        provenance: &Provenance,
        is_forced: bool,
        cluster: &ClusterState,
    ) -> Result<(), StackError> {
        let name = &self.stack.name;
        let files = provenance.files.iter().take(MAX_STACK_FILES);
        let files = Vec::from_iter(files.map(|file| printable(file)));

        let history = History::of(name, &cluster.store);
        let latest = history.waiting().or(history.running());
        let has_services = !Deployed::in_stack(name, cluster).is_empty();
        let latest = latest.or(history.in_force().filter(|_| has_services));

        // The volumes of a removed stack still have the data of those files.
        let left = || last_left_volume(name, &cluster.store).map(|volume| &volume.files);
        let known = latest
            .map(|release| &release.provenance.files)
            .or_else(left);

        let known = known.map_or(&[][..], Vec::as_slice);
        if !is_forced && !known.is_empty() && known != files {
            return Err(StackError::OtherFiles {
                stack: name.clone(),
                known: known.join(", "),
                given: files.join(", "),
            });
        }

        self.release.provenance = Provenance {
            files,
            commit: printable(&provenance.commit),
            has_local_changes: provenance.has_local_changes,
        };
        Ok(())
    }

    /// Starts, renews or ends the lifetime of a preview.
    fn set_lifetime(
        &mut self,
        ttl: Option<Duration>,
        draft: &Draft,
        cluster: &ClusterState,
        now: WallTime,
    ) -> Result<(), StackError> {
        let name = &self.stack.name;
        let is_preview = self.stack.expires.is_some();

        let Some(ttl) = ttl else {
            if is_preview {
                let note = format!("stack {name} no longer expires, because --ttl is not set");
                self.release.add_note(note);
            }
            self.stack.expires = None;
            return Ok(());
        };

        if !is_preview && let Some(node) = absent_node_with_volume(draft, cluster) {
            return Err(StackError::Refused(format!(
                "the node {} is down, and may have volumes of stack {name} that --ttl would delete: \
                 wait for that node, or remove it with `peer node rm --force`",
                cluster.store.hostname(node)
            )));
        }

        // Variables that were set before the first deploy are the preview's own.
        let has_used_variables = self.stack.variables.is_some() && self.release.number > 1;
        if !is_preview && (has_used_variables || has_services_or_data(name, draft, cluster)) {
            return Err(StackError::NoPreview(name.clone()));
        }

        let millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.stack.expires = Some(WallTime(now.0.saturating_add(millis)));
        Ok(())
    }

    /// Sets the variables with which the client has interpolated the files of a release again.
    fn change_variables(
        &mut self,
        files_of: u64,
        values: &Variables,
        draft: &Draft,
        cluster: &mut ClusterState,
    ) -> Result<(), RequestError> {
        let name = self.stack.name.clone();

        // It is not known yet which files an active release will leave.
        let history = History::of(&name, &cluster.store);
        let current = history.current_files().filter(|_| !history.is_busy());
        let Some(current) = current.filter(|current| current.number == files_of) else {
            return Err(StackError::Outdated(name).into());
        };
        self.adopt_files(current);

        // A return to this release needs the images of the services that it does not write.
        for service in &draft.manifest.untouched_services {
            if let Ok(spec) = parse_without_files(service.spec.clone()) {
                let images = spec.images().into_iter();
                let kept = images.filter(|image| current.images.contains(*image));
                self.release.images.extend(kept.map(str::to_owned));
            }
        }

        let old = storage::open_variables(&name, self.stack.variables.as_ref(), cluster)?;
        let names = BTreeSet::from_iter(old.keys().chain(values.keys()));
        let changed = names
            .into_iter()
            .filter(|it| old.get(*it) != values.get(*it));
        let named = changed.take(MAX_NAMED_VARIABLES).map(|it| printable(it));

        self.release.cause = Cause::Variables(named.collect());
        self.release.earlier_variables = Some(storage::seal_variables(&name, &old, cluster)?);
        storage::set_variables(&mut self.stack, values, cluster)
    }

    /// Makes the release use the files of `source`. The leader has checked only their result, so an
    /// administrator's release of another client's files has no more rights than that client.
    pub fn adopt_files(&mut self, source: &Release) {
        self.release.provenance = source.provenance.clone();
        if self.release.grant.is_none() {
            self.release.grant = source.grant.clone();
        }
    }

    /// Makes the release a rollback to the one with this number.
    fn return_to(
        &mut self,
        number: u64,
        draft: &Draft,
        cluster: &ClusterState,
    ) -> Result<(), StackError> {
        let stack = self.stack.name.clone();
        let Some(target) = cluster.store.release(&stack, number) else {
            return Err(StackError::NoRelease { stack, number });
        };

        // A rollback runs no hook, so the hooks of its target must have run.
        if !target.has_succeeded() {
            return Err(StackError::NotSucceeded { stack, number });
        }

        let history = History::of(&stack, &cluster.store);
        let source = history.files_of(target);
        let writers = [
            source.unwrap_or(target),
            history.whole_release_of(source.unwrap_or(target)),
        ];
        let unconfirmed = |release| checks::unconfirmed_hook(release, draft, cluster);
        if let Some(service) = writers.into_iter().find_map(unconfirmed) {
            return Err(StackError::Refused(format!(
                "the pre-start hook of {service} is not known to have succeeded in release \
                 {number}, and a rollback runs no hook: deploy those files again, or choose \
                 another release from `peer stack history {stack}`"
            )));
        }

        self.release.cause = Cause::RollbackTo(number);
        self.adopt_files(source.unwrap_or(target));
        self.release.provenance = target.provenance.clone();
        self.release.options.rolls_back = false;
        Ok(())
    }

    /// Validates all changes of the release, and returns the write that adds it. The release starts
    /// in that write, unless it must wait.
    pub fn commit(
        self,
        draft: &Draft,
        mut trial: Trial<'_>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let Self { stack, release } = self;

        let ended = end_predecessors(&release, trial.cluster, now.wall);
        trial.apply(ended);

        let started = plan::start(&release, draft, trial.cluster, now)?;
        let history = History::of(&stack.name, &trial.cluster.store);
        let release = match history.running() {
            None => started,
            Some(_) => Release {
                images: started.images,
                ..release
            },
        };
        let trimmed = history.trim();

        let receipt = format!("{}.{}", release.number, release.id);
        let key = release.key();

        let mut changes = trial.into_changes();
        changes.extend(trimmed);
        changes.push(stack.into_change());
        changes.push(release.into_change());
        Ok(ValidatedWrite::new(receipt, key, changes))
    }
}

/// Returns the changes that end the release that waits before `new`. A rollback also stops the
/// running one, because an operator needs it now.
fn end_predecessors(new: &Release, cluster: &ClusterState, now: WallTime) -> Changes {
    let store = &cluster.store;
    let history = History::of(&new.stack, store);
    let mut changes = Changes::new();

    if let Some(waiting) = history.waiting() {
        let reason = format!("release {} replaced it before it started", new.number);
        let release = with_failure(waiting, reason);
        changes.extend(history::end(release, Outcome::Replaced, store, now));
    }

    if let Some(running) = history.running()
        && new.cause.is_rollback()
    {
        let reason = format!("the rollback in release {} stopped it", new.number);
        let release = with_failure(running, reason);
        changes.extend(history::end(release, Outcome::Cancelled, store, now));
    }
    changes
}

pub(super) fn with_failure(release: &Release, message: String) -> Release {
    let mut release = release.clone();
    release.failures.push(Failure {
        message,
        ..Failure::default()
    });
    release
}

/// Returns a node that could not be searched for the volumes of `draft`, and may therefore have
/// one.
fn absent_node_with_volume(draft: &Draft, cluster: &ClusterState) -> Option<NodeId> {
    let services = draft.manifest.services.iter();
    let nodes = services.flat_map(|service| service.existing_volumes.values());
    nodes
        .flat_map(|it| it.parse())
        .find(|node| !cluster.members.is_reachable(*node) && *node != cluster.me())
}

/// Returns true if the expiry of the stack `name` would remove something that exists already.
fn has_services_or_data(name: &str, draft: &Draft, cluster: &ClusterState) -> bool {
    if History::of(name, &cluster.store).is_busy() {
        return true;
    }
    if !Deployed::in_stack(name, cluster).is_empty() {
        return true;
    }

    if last_left_volume(name, &cluster.store).is_some() {
        return true;
    }

    // `peer stack rm` keeps the volumes.
    let services = draft.manifest.services.iter();
    let found = services.flat_map(|service| service.existing_volumes.keys());
    let bound = cluster.store.volumes().map(|binding| &binding.name);

    let prefix = format!("{name}_");
    found.chain(bound).any(|volume| volume.starts_with(&prefix))
}
