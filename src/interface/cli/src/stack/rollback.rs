//! Rollback of a stack deploy, for `peer stack rollback` and `--rollback-on-failure`.
//!
//! A deploy writes its timestamp, the *stamp*, to a label of each service that it changes. The
//! stamps of a service's current and previous spec therefore show whether a deploy has changed the
//! service, and whether that change was already rolled back.

use super::applied::AppliedChanges;
use super::hooks::{failed_step_logs_command, hook_state};
use super::images::{BoundServices, may_have_upgraded_data};
use super::{DeployArgs, RollbackArgs, deployed_services, no_such_stack};
use crate::client::{Client, POLL_INTERVAL, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::jobs::one_shot::is_repeated_by_rollback;
use crate::jobs::{has_hook, is_suspended};
use crate::progress::{self, Operation, WaitOptions, WaitTarget};
use jiff::Timestamp;
use peer_api_types::{
    Revision, RunState, Service, ServiceSpec, UpdateResponse, UpdateState, percent_encode,
};
use peer_compose::DEPLOY_STAMP_LABEL;
use std::collections::BTreeMap;

/// Returns the spec's deploy timestamp, taken from the deploying client's clock. Specs from `docker
/// stack deploy` have none.
fn deploy_stamp(spec: &ServiceSpec) -> Option<Timestamp> {
    spec.label(DEPLOY_STAMP_LABEL)?.parse().ok()
}

/// Returns the deploy timestamps of the service's current and previous specs.
fn deploy_stamps(service: &Service) -> [Option<Timestamp>; 2] {
    [
        deploy_stamp(&service.spec),
        service.rollback_spec().and_then(deploy_stamp),
    ]
}

/// The state of a service relative to one deploy.
#[derive(Debug, PartialEq, Eq)]
enum DeployState {
    /// The service has the spec from this deploy.
    AsDeployed,
    /// The change was already reverted: manually, by a stack rollback, or automatically.
    RolledBack,
    /// This deploy did not change the service.
    Untouched,
}

/// `deploy` is the stamp of the deploy, or `None` if no service of the stack has a stamp.
fn deploy_state(service: &Service, deploy: Option<Timestamp>) -> DeployState {
    let [current, previous] = deploy_stamps(service);

    // Without timestamps, only the update status shows that the service was rolled back.
    if deploy.is_none() && service.update_state().is_some_and(UpdateState::is_rollback) {
        return DeployState::RolledBack;
    }

    if current == deploy {
        DeployState::AsDeployed
    } else if previous == deploy {
        DeployState::RolledBack
    } else {
        DeployState::Untouched
    }
}

/// A reason why the rollback of a stack leaves out a service that the deploy has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
    /// The earlier revision would repeat work that must run once, such as a migration.
    RepeatsWork,
    /// A suspended job would run on its schedule again.
    ResumesSchedule,
    /// The earlier image would run on data that the new image may have upgraded.
    DowngradesData,
}

impl Harm {
    /// Returns the harm that a rollback of `service` could do.
    async fn of(
        service: &Service,
        bound: &mut BoundServices,
        client: &Client,
    ) -> Result<Option<Self>, CliError> {
        if is_repeated_by_rollback(service, client).await? {
            return Ok(Some(Self::RepeatsWork));
        }
        if is_suspended(&service.spec) && !service.rollback_spec().is_some_and(is_suspended) {
            return Ok(Some(Self::ResumesSchedule));
        }
        if may_have_upgraded_data(service, bound, client).await? {
            return Ok(Some(Self::DowngradesData));
        }
        Ok(None)
    }

    fn reason(self) -> &'static str {
        match self {
            Self::RepeatsWork => "its earlier revision must not run again",
            Self::ResumesSchedule => "it must stay suspended",
            Self::DowngradesData => "its new image may have upgraded the data in its volume",
        }
    }
}

/// Runs `peer stack rollback`, which reverts the deploy with the newest timestamp.
pub async fn roll_back(
    args: &RollbackArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut services = deployed_services(&args.stack, client).await?;
    if services.is_empty() {
        return Err(no_such_stack(&args.stack));
    }

    // A failed update may have left its stamp only in the history. Without that spec, the deploy
    // before it would look like the latest one.
    for service in services.values_mut() {
        if let Some(spec) = discarded_spec(service, client).await? {
            service.peer_rollback_spec = Some(spec);
        }
    }

    let latest = services.values().flat_map(deploy_stamps).max().flatten();
    let mut rollback = Rollback::default();
    let mut bound = BoundServices::default();
    let mut was_rolled_back = false;
    let mut was_kept = false;
    for (name, service) in &services {
        let mut state = deploy_state(service, latest);
        if latest.is_none() && is_rolled_back_job(service, client).await? {
            state = DeployState::RolledBack;
        }

        match state {
            DeployState::Untouched => continue,
            DeployState::RolledBack => {
                was_rolled_back = true;
                console.note(&already_rolled_back_note(service.name()));
                continue;
            }
            DeployState::AsDeployed if service.rollback_spec().is_none() => {
                console.note(&no_earlier_revision_note(service.name()));
                continue;
            }
            DeployState::AsDeployed => {}
        }

        let Some(harm) = Harm::of(service, &mut bound, client).await? else {
            rollback
                .revert(service, Operation::Rollback, client, console)
                .await?;
            continue;
        };
        was_kept = true;

        let message = format!(
            "service {name} was not rolled back, because {}",
            harm.reason()
        );
        let hint = format!("to roll it back anyway: peer service rollback {name}");

        // A server that keeps its new image may be the one that the operator wanted to revert, so
        // only that harm fails the command.
        if harm == Harm::DowngradesData {
            rollback.errors.push(CliError::new(message).hint(hint));
        } else {
            console.note(&format!("{message}; {hint}"));
        }
    }

    // Repeating a rollback succeeds, because the stack is then in the requested state.
    if rollback.reverted.is_empty() && rollback.errors.is_empty() && !was_rolled_back {
        if was_kept {
            return Err(CliError::new("no service was rolled back"));
        }

        let message = "no service was rolled back, because the last deploy only added services";
        let hint = "to return to earlier services, deploy their files with --prune";
        return Err(CliError::new(message).hint(hint));
    }

    if !args.detach {
        let options = WaitOptions::new(args.quiet, args.timeout);
        rollback.wait(options, client, console).await;
    }
    combine_errors(rollback.errors)
}

/// Returns the spec of the service's latest update, if it was rolled back and is no rollback target.
/// That is the case after an automatic rollback, as in Swarm, and after a failed pre-start hook.
async fn discarded_spec(
    service: &Service,
    client: &Client,
) -> Result<Option<ServiceSpec>, CliError> {
    let is_rolled_back = service.update_state().is_some_and(UpdateState::is_rollback);
    let was_automatic = is_rolled_back && service.previous_spec.is_none();
    let is_own_target = service.rollback_spec() == Some(&service.spec);
    if !was_automatic && !is_own_target {
        return Ok(None);
    }

    reverted_spec(service, client).await
}

/// Returns true if the last change of a job was a rollback. A job has no rollout that shows this.
async fn is_rolled_back_job(service: &Service, client: &Client) -> Result<bool, CliError> {
    if service.job_status.is_none() {
        return Ok(false);
    }

    Ok(reverted_spec(service, client).await?.is_some())
}

/// Returns the latest spec in the service's history from which it was rolled back.
async fn reverted_spec(
    service: &Service,
    client: &Client,
) -> Result<Option<ServiceSpec>, CliError> {
    let path = format!("/peer/services/{}/history", percent_encode(&service.id));
    let history: Vec<Revision> = client.get(&path).await?;
    let reverted = history
        .into_iter()
        .filter(|revision| revision.rolled_back_from)
        .max_by_key(|revision| revision.number);
    Ok(reverted.map(|revision| revision.spec))
}

/// Reverts the deploy that has the timestamp `stamp`, for `--rollback-on-failure`. Returns a hint
/// that describes the state of the stack.
pub async fn revert_failed_deploy(
    args: &DeployArgs,
    stamp: Timestamp,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let stack = &args.compose.stack;
    let changed = applied.services.changed_by_others(stack, client).await?;
    if !changed.is_empty() {
        return Ok(format!(
            "nothing was rolled back, because another command has superseded this deploy and \
             changed {}; if that command did not deploy the latest files, deploy them again",
            changed.join(", ")
        ));
    }

    console.note("The deploy has failed. Reverting its updates.");
    let services = deployed_services(stack, client).await?;
    if services.is_empty() {
        return Ok(format!(
            "the stack has no services; remove its other resources with: peer stack rm {stack}"
        ));
    }

    // A rollback clears the failed step of a hook, so this comes first.
    let details_command = failure_details_command(stack, &services, client).await;

    let mut rollback = Rollback::default();
    let mut bound = BoundServices::default();
    let mut kept = Vec::new();
    for (name, service) in &services {
        if deploy_state(service, Some(stamp)) != DeployState::AsDeployed {
            // This deploy did not cause a paused update here. It has at most retried one.
            if service.update_state().is_some_and(UpdateState::is_paused) {
                kept.push(format!(
                    "{name} (its paused update is from an earlier deploy)"
                ));
            }
            continue;
        }

        if service.rollback_spec().is_none() {
            kept.push(format!("{name} (new)"));
            continue;
        }

        let is_outcome_unknown = match is_hook_outcome_unknown(service, client).await {
            Ok(is_unknown) => is_unknown,
            Err(error) => {
                rollback.errors.push(error.about(name));
                continue;
            }
        };

        if is_outcome_unknown {
            kept.push(format!(
                "{name} (the outcome of its pre-start hook is unknown)"
            ));
        } else if let Some(harm) = Harm::of(service, &mut bound, client).await? {
            kept.push(format!("{name} ({})", harm.reason()));
        } else {
            rollback
                .revert(service, Operation::Revert, client, console)
                .await?;
        }
    }

    let mut reverted = Vec::new();
    for Reverted { service, .. } in &rollback.reverted {
        applied.record(format!("rolled back service {}", service.name()));
        reverted.push(service.name());
    }

    // The rollback gets a new deadline, because the deploy's may have expired.
    rollback.wait(args.wait_options(), client, console).await;
    combine_errors(rollback.errors)?;

    let mut parts = Vec::new();
    if !reverted.is_empty() {
        parts.push(format!("rolled back: {}", reverted.join(", ")));
    }
    if !kept.is_empty() {
        parts.push(format!("not rolled back: {}", kept.join(", ")));
    }
    parts.push(format!("see what failed with: {details_command}"));
    Ok(parts.join("; "))
}

/// Returns the command that shows why a deploy has failed: the logs of the first failed hook step,
/// or else the tasks of the stack. Those do not include the tasks of hooks.
async fn failure_details_command(
    stack: &str,
    services: &BTreeMap<String, Service>,
    client: &Client,
) -> String {
    for service in services.values() {
        if has_hook(&service.spec)
            && let Some(command) = failed_step_logs_command(&service.id, client).await
        {
            return command;
        }
    }

    format!("peer stack ps --no-trunc {stack}")
}

/// Returns true if the service's hook was lost with its node. After a rollback, the next deploy
/// would run that hook again without a decision of the operator.
async fn is_hook_outcome_unknown(service: &Service, client: &Client) -> Result<bool, CliError> {
    if !has_hook(&service.spec) {
        return Ok(false);
    }

    let state = hook_state(&service.id, client).await?;
    Ok(state == Some(RunState::Unknown))
}

/// A service whose rollback the cluster has accepted.
struct Reverted<'a> {
    service: &'a Service,
    /// The revision that the rollback selected.
    revision: Option<u16>,
    operation: Operation,
}

/// The rollbacks of several services. A failure of one does not stop the others.
#[derive(Default)]
struct Rollback<'a> {
    reverted: Vec<Reverted<'a>>,
    errors: Vec<CliError>,
}

impl<'a> Rollback<'a> {
    /// Requests the rollback of `service`. Fails only if the output cannot be written.
    async fn revert(
        &mut self,
        service: &'a Service,
        operation: Operation,
        client: &Client,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let version = service.version.index.to_string();
        let path = with_query(
            &format!("/peer/services/{}/rollback", percent_encode(&service.id)),
            &[("version", &version)],
        );
        let response: UpdateResponse = match client.post_empty(&path).await {
            Ok(response) => response,
            Err(error) => {
                self.errors
                    .push(CliError::from(error).about(service.name()));
                return Ok(());
            }
        };

        self.reverted.push(Reverted {
            service,
            revision: response.peer_revision,
            operation,
        });
        console.print_warnings(&response.warnings);
        console.line(&format!("Rolling back service {}", service.name()))
    }

    /// Waits until the reverted services have converged.
    async fn wait(&mut self, options: WaitOptions, client: &Client, console: &mut Console) {
        let targets: Vec<WaitTarget> = self
            .reverted
            .iter()
            .map(|reverted| WaitTarget {
                id: &reverted.service.id,
                display_name: reverted.service.name(),
                revision: reverted.revision,
                operation: reverted.operation,
                options,
                poll_interval: POLL_INTERVAL,
            })
            .collect();

        if let Err(error) = progress::wait_all(&targets, client, console).await {
            self.errors.push(error);
        }
    }
}

fn already_rolled_back_note(name: &str) -> String {
    format!(
        "service {name} was already rolled back: skipped; to go further back, pick a \
         revision N from peer service history {name} and run: \
         peer service rollback --to N {name}"
    )
}

fn no_earlier_revision_note(name: &str) -> String {
    format!(
        "service {name} has no earlier revision: skipped; to remove it: \
         peer service rm {name}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn deploy_state_distinguishes_deployed_and_rolled_back() {
        let spec_with_stamp = |stamp: Option<&str>| match stamp {
            Some(stamp) => json!({ "Labels": { DEPLOY_STAMP_LABEL: stamp } }),
            None => json!({ "Labels": {} }),
        };
        // The timestamps have different lengths, so they must be compared as times rather than as
        // strings.
        let first = "2026-11-26T20:00:00.12Z";
        let latest = "2026-11-26T20:00:00.5Z";
        let case = |current: Option<&str>,
                    previous: Option<&str>,
                    state: &str,
                    deploy: Option<&str>| {
            let service = json!({ "Spec": spec_with_stamp(current), "PreviousSpec": spec_with_stamp(previous), "UpdateStatus": { "State": state } });
            deploy_state(
                &from_json(service),
                deploy.map(|deploy| deploy.parse().unwrap()),
            )
        };
        assert_eq!(
            case(Some(latest), Some(first), "completed", Some(latest)),
            DeployState::AsDeployed
        );
        assert_eq!(
            case(Some(latest), Some(first), "rolled back twice", Some(latest)),
            DeployState::AsDeployed,
            "forward again"
        );
        assert_eq!(
            case(
                Some(first),
                Some(latest),
                "rollback_completed",
                Some(latest)
            ),
            DeployState::RolledBack
        );
        assert_eq!(
            case(Some(first), None, "", Some(latest)),
            DeployState::Untouched
        );
        assert_eq!(case(None, None, "completed", None), DeployState::AsDeployed);
        assert_eq!(
            case(None, None, "rollback_started", None),
            DeployState::RolledBack
        );
    }
}
