//! The execution of one running release.
//!
//! It writes the networks, secrets and configs, and then each service as soon as its [`gates`] are
//! open. It waits until all services have converged or failed, and prunes last, so that a failed
//! release removes nothing that it need not. After a failure, it rolls back its updates, and waits
//! for those services.
//!
//! A *round* is one call of `Runner::advance`. Its changes form one entry of the command log.
//!
//! A new leader starts with a new runner. It counts the crashes of tasks from zero, and continues
//! the timeout from the release's last write.

mod crashes;
mod gates;
mod observation;

use super::draft::Draft;
use super::history::{self, History};
use super::storage::{self, stack_record};
use super::writer::Writer;
use super::{notes, undo};
use crate::machinery::controller::Context;
use crate::machinery::routing::Restrictions;
use crate::machinery::trial::Trial;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use crashes::Crashes;
use gates::{Gate, Gates};
use observation::{Observation, Observer, Standing};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::DEFAULT_RELEASE_TIMEOUT;
use peer_model::stacks::{Cause, Failure, Outcome, Phase, Release, ReleaseId, StepState};
use peer_model::time::{MonoTime, Now, WallTime};
use std::time::Duration;

/// The in-memory state of a running release. It is not replicated, and a new leader rebuilds it.
pub struct Runner {
    id: ReleaseId,
    phase: Phase,
    draft: Draft,
    gates: Gates,
    /// One for each step.
    watches: Vec<Watch>,
    /// The time of this phase that counts towards the timeout.
    waited: Duration,
    last_round: MonoTime,
}

/// What the rounds so far have shown about the service of one step.
#[derive(Default)]
struct Watch {
    /// The service in the latest round. `None` if the release does not wait for it.
    latest: Option<Observation>,
    /// True once the service has converged. The wait does not resume if it replaces a task later.
    has_converged: bool,
    crashes: Crashes,
}

/// What a round has decided.
enum Decision {
    Continue,
    /// The release has failed, and its `failures` list the reasons. It is rolled back if its
    /// options request that, and otherwise ends.
    Fail,
    End(Outcome),
}

/// The inputs of a round, apart from the records.
#[derive(Clone, Copy)]
struct Round<'a> {
    restrictions: &'a Restrictions,
    /// The number of the release that waits for this one.
    successor: Option<u64>,
    now: Now,
}

impl Runner {
    /// Prepares the current phase of a running release.
    pub fn new(
        release: &Release,
        cluster: &ClusterState,
        now: MonoTime,
    ) -> Result<Self, RequestError> {
        let draft = match release.cause {
            Cause::Undo(_) => undo::draft_of(release, cluster)?,
            _ => storage::open_draft(release.id, cluster)?,
        };

        Ok(Self {
            id: release.id,
            phase: release.phase,
            gates: Gates::new(release, &draft.manifest),
            draft,
            watches: release.steps.iter().map(|_| Watch::default()).collect(),
            waited: release.waited,
            last_round: now,
        })
    }

    /// Returns true if this runner was made for the current phase of `release`.
    pub fn continues(&self, release: &Release) -> bool {
        self.id == release.id && self.phase == release.phase
    }

    /// Runs one round, and returns the changes of its entry. There are none if it only waits.
    pub fn advance(&mut self, stored: Release, context: &mut Context<'_>) -> Changes {
        let cluster = &mut *context.cluster;
        let successor = History::of(&stored.stack, &cluster.store).waiting();
        let round = Round {
            restrictions: context.restrictions,
            successor: successor.map(|release| release.number),
            now: context.now,
        };

        // The writer borrows the draft while the round changes the rest of this runner.
        let draft = std::mem::take(&mut self.draft);
        let mut release = stored.clone();
        let mut writer = Writer::new(Trial::new(cluster), &mut release, &draft, round.now);

        self.observe_all(&writer, round);
        let decision = match self.phase {
            Phase::Reverting(outcome) => self.revert(outcome, &mut writer, round),
            _ => self.deploy(&mut writer, round),
        };

        let mut changes = writer.into_changes();
        self.draft = draft;

        if !matches!(decision, Decision::Continue) || release != stored {
            release.waited = self.waited;
            changes.extend(record(release, decision, cluster, round.now.wall));
        }
        changes
    }

    /// Looks at all awaited services, and counts the time since the last round.
    fn observe_all(&mut self, writer: &Writer<'_>, round: Round<'_>) {
        // Every change triggers a round, so the previous round's observations were true until now.
        let mut observed = self.watches.iter().filter_map(|it| it.latest.as_ref());
        if !observed.any(Observation::suspends_timeout) {
            self.waited += round.now.mono.since(self.last_round);
        }
        self.last_round = round.now.mono;

        for position in 0..self.watches.len() {
            self.observe(position, writer, round);
        }
    }

    fn observe(&mut self, position: usize, writer: &Writer<'_>, round: Round<'_>) {
        let step = &writer.release.steps[position];
        let watch = &mut self.watches[position];

        // During a rollback, the release waits only for the services that it has reverted.
        let is_awaited =
            self.phase == Phase::Running || matches!(step.state, StepState::Reverted(_));
        let revision = step.state.revision().filter(|_| is_awaited);
        let observer = Observer {
            cluster: writer.cluster(),
            restrictions: round.restrictions,
            now: round.now,
        };

        watch.latest = revision.map(|revision| observer.observe(&step.name, revision));
        watch.has_converged |= watch.latest.as_ref().is_some_and(Observation::is_done);
        if watch.latest.is_some() {
            watch
                .crashes
                .observe(&step.name, writer.cluster(), round.now.mono);
        }
    }

    /// Runs a round of the phase [`Phase::Running`].
    fn deploy(&mut self, writer: &mut Writer<'_>, round: Round<'_>) -> Decision {
        if let Some(failure) = self.find_override(writer.release) {
            writer.release.add_failure(failure);
            return Decision::End(Outcome::Overridden);
        }

        if let Err(failure) = self.write(writer, round) {
            writer.release.add_failure(*failure);
            return Decision::Fail;
        }
        if writer.is_entry_full() {
            return Decision::Continue;
        }

        let release = &mut *writer.release;
        let is_written = release.steps.iter().all(|step| !step.state.is_pending());
        let is_done = is_written && (release.options.is_detached || self.is_settled(release));
        if !is_done {
            return self.give_up_if_late(release, round);
        }

        if !release.options.is_detached {
            self.report_failed_services(release);
        }
        report_empty_rollback(release);
        if !release.failures.is_empty() {
            return Decision::Fail;
        }
        prune(writer)
    }

    /// Writes the objects, and the services whose gates are open, until the entry is full.
    fn write(&mut self, writer: &mut Writer<'_>, round: Round<'_>) -> Result<(), Box<Failure>> {
        if writer.has_missing_objects() {
            writer.write_objects().map_err(Failure::from)?;
        }

        for position in 0..self.watches.len() {
            if writer.is_entry_full() {
                break;
            }
            if !writer.release.steps[position].state.is_pending() {
                continue;
            }

            let now = round.now.mono;
            match self.gates.check(position, writer, &self.watches, now) {
                Gate::Open => {
                    writer.write_step(position).map_err(Failure::from)?;
                    self.observe(position, writer, round);
                }
                Gate::Closed(reason) => {
                    writer.release.steps[position].state = StepState::Pending(reason);
                }
                Gate::Failed(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Returns the failure of a release in which another command has changed a service.
    fn find_override(&self, release: &Release) -> Option<Failure> {
        if is_injected(Bug::ReleaseIgnoresOverride) {
            return None;
        }

        let (step, _) = release.steps.iter().zip(&self.watches).find(|(_, watch)| {
            let standing = watch.latest.as_ref().map(|latest| &latest.standing);
            standing == Some(&Standing::Overridden)
        })?;

        let name = &step.name;
        Some(Failure {
            service: name.clone(),
            message: format!(
                "the stack does not run this release, because another command has changed or \
                 removed service {name}; nothing was rolled back"
            ),
            hint: "if these files are the latest, deploy them again".to_owned(),
            ..Failure::default()
        })
    }

    /// Iterates over the positions and the watches of the awaited services that have not converged.
    fn unconverged(&self) -> impl Iterator<Item = (usize, &Watch, &Observation)> {
        let watches = self.watches.iter().enumerate();
        watches
            .filter(|(_, watch)| !watch.has_converged)
            .filter_map(|(position, watch)| Some((position, watch, watch.latest.as_ref()?)))
    }

    /// Returns true if each awaited service has converged or failed.
    fn is_settled(&self, release: &Release) -> bool {
        self.unconverged().all(|(position, watch, latest)| {
            latest.standing != Standing::InProgress || exceeds_crash_limit(position, watch, release)
        })
    }

    /// Adds a failure for each service that has failed.
    fn report_failed_services(&self, release: &mut Release) {
        for (position, watch, latest) in self.unconverged() {
            let name = &release.steps[position].name;

            let failure = if exceeds_crash_limit(position, watch, release) {
                Some(watch.crashes.limit_failure(name))
            } else {
                latest.failure(name, &watch.crashes)
            };
            if let Some(failure) = failure {
                release.add_failure(failure);
            }
        }
    }

    /// Fails after the timeout. A release that keeps a newer one waiting also fails as soon as a
    /// service is stuck, because the newer one is probably the fix.
    fn give_up_if_late(&self, release: &mut Release, round: Round<'_>) -> Decision {
        // A release without a timeout gets one as soon as a newer release waits for it.
        let fallback = round.successor.map(|_| DEFAULT_RELEASE_TIMEOUT);
        let timeout = release.options.timeout.or(fallback);
        let is_late = timeout.is_some_and(|timeout| self.waited >= timeout);

        let now = round.now.mono;
        let is_stuck = |watch: &Watch, latest: &Observation| {
            latest.standing == Standing::InProgress && watch.crashes.is_stuck(now)
        };
        let mut unconverged = self.unconverged();
        // The number of the waiting release, if this one gives up in its favour.
        let yields_to = round
            .successor
            .filter(|_| unconverged.any(|(_, watch, latest)| is_stuck(watch, latest)));
        if !is_late && yields_to.is_none() {
            return Decision::Continue;
        }

        self.report_failed_services(release);
        for (position, watch, latest) in self.unconverged() {
            if latest.standing != Standing::InProgress {
                continue;
            }

            let name = &release.steps[position].name;
            let message = match yields_to {
                None => format!("timed out waiting for service {name} to converge"),
                Some(next) if watch.crashes.is_stuck(now) => {
                    format!("stopped waiting for service {name}, because release {next} waits")
                }
                Some(_) => continue,
            };
            release.add_failure(watch.crashes.failure(name, message));
        }

        report_unwritten_service(release);
        Decision::Fail
    }

    /// Runs a round of the phase [`Phase::Reverting`].
    fn revert(&mut self, outcome: Outcome, writer: &mut Writer<'_>, round: Round<'_>) -> Decision {
        // In the reverse order, each service gets back the ports that a later one has taken.
        for position in (0..self.watches.len()).rev() {
            if writer.is_entry_full() {
                return Decision::Continue;
            }

            let step = &writer.release.steps[position];
            if let StepState::Updated {
                revision,
                // Without `before`, the service has never run, so there is nothing to return to.
                before: Some(before),
            } = step.state
            {
                let observer = Observer {
                    cluster: writer.cluster(),
                    restrictions: round.restrictions,
                    now: round.now,
                };

                if observer.observe(&step.name, revision).standing == Standing::Overridden {
                    let reason = "another command has changed it".to_owned();
                    writer.release.steps[position].state =
                        StepState::NotReverted { before, reason };
                } else {
                    writer.revert_step(position, before);
                    self.observe(position, writer, round);
                }
            }
        }

        let release = &mut *writer.release;
        let known_failures = release.failures.len();
        if self.is_settled(release) {
            self.report_failed_services(release);
        } else if matches!(self.give_up_if_late(release, round), Decision::Continue) {
            return Decision::Continue;
        }

        // Without the verdict, the CLI prints this message instead of its own description.
        for failure in &mut release.failures[known_failures..] {
            failure.message.insert_str(0, "the rollback failed too: ");
            failure.verdict = None;
        }

        let is_rolled_back = outcome == Outcome::Failed && release.has_reverted_services();
        Decision::End(if is_rolled_back {
            Outcome::RolledBack
        } else {
            outcome
        })
    }
}

/// Returns true if the service is new, and has kept crashing for longer than the release allows.
fn exceeds_crash_limit(position: usize, watch: &Watch, release: &Release) -> bool {
    let is_new = matches!(release.steps[position].state, StepState::Created(_));
    is_new && release.options.limits_crashes && watch.crashes.is_overdue()
}

/// Adds a failure if a rollback has left out all of its services.
fn report_empty_rollback(release: &mut Release) {
    let is_skipped = |step: &peer_model::stacks::Step| matches!(step.state, StepState::Skipped(_));
    let is_empty = !release.steps.is_empty() && release.steps.iter().all(is_skipped);

    if is_empty && release.to_prune.is_empty() && release.failures.is_empty() {
        release.add_failure(Failure {
            message: "no service was rolled back".to_owned(),
            ..Failure::default()
        });
    }
}

/// Adds a failure for the first service that a release which gives up has not written.
fn report_unwritten_service(release: &mut Release) {
    if release.phase != Phase::Running {
        return;
    }

    let waiting = release.steps.iter().find_map(|step| match &step.state {
        StepState::Pending(reason) if !reason.is_empty() => Some((&step.name, reason)),
        _ => None,
    });
    let message = match waiting {
        Some((name, reason)) => format!("service {name} was not deployed: it was {reason}"),
        None if release.failures.is_empty() => "the release has timed out".to_owned(),
        None => return,
    };

    release.add_failure(Failure {
        message,
        ..Failure::default()
    });
}

/// Removes the obsolete services, and then ends a release that has had no failure.
fn prune(writer: &mut Writer<'_>) -> Decision {
    while let Some(name) = writer.release.to_prune.first().cloned() {
        if writer.is_entry_full() {
            return Decision::Continue;
        }

        if let Err(error) = writer.prune(&name) {
            writer
                .release
                .add_failure(super::Refusal::from(error).into());
            return Decision::End(Outcome::Failed);
        }
    }

    for note in notes::about_new_volumes(writer.release, writer.cluster()) {
        writer.release.add_note(note);
    }

    if writer.release.options.is_detached {
        Decision::End(Outcome::Applied)
    } else {
        Decision::End(Outcome::Succeeded)
    }
}

/// Returns the changes that store a release after a round.
fn record(
    mut release: Release,
    decision: Decision,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Changes {
    let outcome = match decision {
        Decision::Continue => return vec![release.into_change()],
        Decision::Fail if release.options.rolls_back => {
            release.phase = Phase::Reverting(Outcome::Failed);
            release.waited = Duration::ZERO;
            return vec![release.into_change()];
        }
        Decision::Fail => Outcome::Failed,
        Decision::End(outcome) => outcome,
    };

    let mut changes = Changes::new();
    if is_undone(&release, outcome) {
        changes.extend(restore_variables(&mut release, cluster, now));
    } else if release.earlier_variables.is_some() && !release.failures.is_empty() {
        let note = "the variables keep their new values, because a service has them";
        release.add_note(note.to_owned());
    }

    changes.extend(history::end(release, outcome, &cluster.store, now));
    changes
}

/// Returns true if the stack does not run a release that ends with `outcome`.
fn is_undone(release: &Release, outcome: Outcome) -> bool {
    match outcome {
        Outcome::Succeeded | Outcome::Applied => false,
        Outcome::Cancelled => true,
        _ => release.has_reverted_services() || !release.has_changed_services(),
    }
}

/// Returns the changes that give a stack the variables from before `release`, if it has set any. They
/// also end a waiting release, whose manifest has the values of this one.
fn restore_variables(release: &mut Release, cluster: &mut ClusterState, now: WallTime) -> Changes {
    let Some(sealed) = &release.earlier_variables else {
        return Changes::new();
    };

    let mut stack = stack_record(&release.stack, &cluster.store);
    let restored = storage::open_variables(&stack.name, Some(sealed), cluster)
        .and_then(|values| storage::set_variables(&mut stack, &values, cluster));
    if restored.is_err() {
        return Changes::new();
    }

    release.add_note("the variables have their earlier values again".to_owned());
    let mut changes = vec![stack.into_change()];

    if let Some(waiting) = History::of(&release.stack, &cluster.store).waiting() {
        let mut waiting = waiting.clone();
        waiting.add_failure(Failure {
            message: format!(
                "it was prepared with the variables of release {}, which were rolled back; it has \
                 changed nothing",
                release.number
            ),
            hint: "deploy again, which uses the earlier values".to_owned(),
            ..Failure::default()
        });
        changes.extend(history::end(waiting, Outcome::Failed, &cluster.store, now));
    }
    changes
}
