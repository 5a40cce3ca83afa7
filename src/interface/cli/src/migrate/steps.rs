//! The three commands of a migration:
//!
//! - `peer migrate` moves services from Swarm to peer.
//! - `peer migrate revert` takes them back.
//! - `peer migrate finalize` removes the stopped services from Swarm.
//!
//! Each checks the plan, prints it, prompts for confirmation and then acts on whole
//! [groups](crate::migrate).

use super::journal::{self, Phase};
use super::plan::{Group, Progress};
use super::service::ServicePlan;
use super::{MigrateArgs, Migration, cutover, objects, prepare, revert, secret_reader};
use crate::console::Console;
use crate::error::CliError;

/// Prints the plan, and moves the selected groups to peer one after the other.
pub(super) async fn run_move(
    migration: &Migration,
    args: &MigrateArgs,
    console: &mut Console,
) -> Result<(), CliError> {
    let plan = &migration.plan;
    console.print(&plan.render(args.with_registry_auth))?;
    if !plan.problems().is_empty() {
        return Err(
            CliError::new("the migration cannot start; nothing was changed")
                .hint("fix the problems above, or name only the stacks that have none"),
        );
    }

    let groups: Vec<&Group> = plan.pending_groups().collect();
    if groups.is_empty() && !plan.groups.is_empty() {
        return console
            .line("\nThese stacks already run on peer. To finish, run: peer migrate finalize");
    }

    if !may_proceed(migration, args, "Start the migration?", console).await? {
        return Ok(());
    }

    // A move that was killed may have left its services stopped, so it comes before any slow step.
    let (interrupted, fresh): (Vec<&Group>, Vec<&Group>) =
        groups.into_iter().partition(|group| group.is_interrupted());
    for group in &interrupted {
        move_or_revert(migration, group, console).await?;
    }

    // An earlier run has already copied the objects for the interrupted groups. A run without any
    // group still copies them.
    let only_resumes = !interrupted.is_empty() && fresh.is_empty();
    if !only_resumes {
        copy_objects(migration, console).await?;
    }

    for group in fresh {
        move_or_revert(migration, group, console).await?;
    }

    console.note(
        "Check your services. Then run peer migrate finalize, or go back with peer migrate revert.",
    );
    Ok(())
}

/// Copies secrets, node settings, networks and configs. After Ctrl-C, removes the task that reads
/// the secrets, because the cancelled copy cannot do that itself.
async fn copy_objects(migration: &Migration, console: &mut Console) -> Result<(), CliError> {
    let result = or_interrupt(objects::copy(migration, console)).await;
    if result.as_ref().is_err_and(CliError::is_interrupt) {
        secret_reader::remove(&migration.swarm).await?;
    }

    result
}

/// Moves a group to peer. Reverts the group after a failure or Ctrl-C.
async fn move_or_revert(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let moving = async {
        prepare::prepare(migration, group, console).await?;
        cutover::cut_over(migration, group, console).await
    };
    let Err(error) = or_interrupt(moving).await else {
        return Ok(());
    };

    let name = group.name();
    let reason = if error.is_interrupt() {
        "interrupted"
    } else {
        error.message()
    };
    console.note(&format!("{name}: {reason}; reverting"));

    // A new service may have joined a group that an earlier command has moved. Revert only the
    // unfinished services, so that the others keep running on peer.
    let services: Vec<&ServicePlan> = group.unfinished().collect();
    let reverted = or_interrupt(revert::revert(migration, group, &services, console)).await;

    let outcome = match reverted {
        Ok(()) => {
            let names: Vec<&str> = services
                .iter()
                .map(|service| service.name.as_str())
                .collect();
            let names = names.join(", ");
            let hint = error
                .hint_text()
                .unwrap_or("fix the cause, and run the command again");
            CliError::new(format!("{reason}; Swarm still runs {names}")).hint(hint)
        }
        Err(revert_error) => CliError::new(format!(
            "{name} was not moved ({reason}), and the revert is incomplete: {revert_error}"
        ))
        .hint(format!(
            "its services may be stopped; finish with: peer migrate revert {}",
            group.first_stack()
        )),
    };
    Err(outcome.with_code_of(&error))
}

/// Runs `peer migrate revert`.
pub(super) async fn run_revert(
    migration: &Migration,
    args: &MigrateArgs,
    console: &mut Console,
) -> Result<(), CliError> {
    let groups: Vec<&Group> = migration.plan.started_groups().collect();
    if let Some(group) = groups
        .iter()
        .find(|group| group.progress() == Progress::Finalizing)
    {
        return Err(CliError::new(format!(
            "{} cannot be reverted, because it is partly finalized",
            group.name()
        ))
        .hint("finish with: peer migrate finalize"));
    }
    if groups.is_empty() {
        return console.line("There is nothing to revert.");
    }

    for group in &groups {
        revert::check(migration, group).await.map_err(|error| {
            error.hint("nothing was changed; fix the cause, and run the command again")
        })?;
    }

    for group in &groups {
        console.line(&format!(
            "Revert {}: {}",
            group.name(),
            group.service_names()
        ))?;
    }
    let question = "Remove these services from peer, and start them in Swarm?";
    if !may_proceed(migration, args, question, console).await? {
        return Ok(());
    }

    for group in groups {
        let services: Vec<&ServicePlan> = group.services.iter().collect();
        revert::revert(migration, group, &services, console)
            .await
            .map_err(|error| {
                error.hint("the revert is incomplete; fix the cause, and run the command again")
            })?;
    }

    Ok(())
}

/// Runs `peer migrate finalize`.
pub(super) async fn run_finalize(
    migration: &Migration,
    args: &MigrateArgs,
    console: &mut Console,
) -> Result<(), CliError> {
    let Migration { swarm, plan, .. } = migration;

    let groups: Vec<&Group> = plan.started_groups().collect();
    if let Some(group) = groups.iter().find(|group| !group.progress().is_on_peer()) {
        return Err(CliError::new(format!(
            "{} cannot be finalized, because it is not completely moved",
            group.name()
        ))
        .hint("first run peer migrate or peer migrate revert"));
    }
    if groups.is_empty() {
        return console.line("There is nothing to finalize.");
    }

    let services: Vec<&ServicePlan> = groups.iter().flat_map(|group| &group.services).collect();
    for group in &groups {
        console.line(&format!(
            "Finalize {}: {}",
            group.name(),
            group.service_names()
        ))?;
    }
    for service in services.iter().filter(|service| !service.is_on_peer) {
        console.warn(&format!(
            "{} no longer exists on peer, so Swarm has the only copy of its spec",
            service.name
        ));
    }
    let question = "Remove these services from Swarm? This cannot be reverted.";
    if !may_proceed(migration, args, question, console).await? {
        return Ok(());
    }

    // Mark all services before removing any, so that a partly removed group cannot be reverted.
    for service in &services {
        journal::set_phase(swarm, &service.name, Phase::Finalizing).await?;
    }
    for service in &services {
        swarm.remove_service(&service.name).await?;
    }
    secret_reader::remove(swarm).await?;

    console.line(&format!("Removed {} services from Swarm.", services.len()))?;
    if swarm.services().await?.is_empty() {
        console.note(
            "Swarm has no services left. To end it, run on every node: docker swarm leave --force",
        );
    }

    Ok(())
}

/// Returns false for a dry run. Otherwise prompts for confirmation, and fails if it is refused.
async fn may_proceed(
    migration: &Migration,
    args: &MigrateArgs,
    question: &str,
    console: &mut Console,
) -> Result<bool, CliError> {
    // Only a dry run has no lock.
    let Some(lock) = &migration.lock else {
        return Ok(false);
    };
    if args.yes {
        return Ok(true);
    }

    if !console.confirm(question)? {
        return Err(CliError::new("cancelled; nothing was changed"));
    }

    // The lock is not renewed while the prompt is open. Another command may have taken it, and made
    // the plan outdated.
    lock.confirm(&migration.swarm).await?;
    Ok(true)
}

/// Runs `work`, but cancels it and fails on Ctrl-C.
async fn or_interrupt(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::select! {
        result = work => result,
        Ok(()) = tokio::signal::ctrl_c() => Err(CliError::interrupted()),
    }
}
