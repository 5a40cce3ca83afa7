//! The wait for several services at once, with one progress line each.

use super::hints::{FIX_LINE, HINT_LINE, interrupt_hint, show_advice};
use super::watcher::ServiceWatcher;
use super::{ProgressDisplay, WaitTarget, print_task_log};
use crate::client::{Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::tasks::error;

/// Waits for several services, with one progress line each. Waits for all of them even if some
/// fail, and combines the failures into one error.
pub async fn wait_all(
    targets: &[WaitTarget<'_>],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    tokio::select! {
            result = watch_all(targets, client, console) => return result,
            _ = tokio::signal::ctrl_c() => {}
    }

    console.line("Operation continuing in background.")?;
    Err(CliError::interrupted())
}

/// One of several services that a command waits for.
struct WatchedService<'a> {
    watcher: ServiceWatcher<'a>,
    /// The result of the wait, or `None` while it continues.
    outcome: Option<Result<(), CliError>>,
    has_shown_log: bool,
}

impl WatchedService<'_> {
    /// Prints the log of a task that keeps crashing, once. `display` continues below it.
    async fn show_crash_log(&mut self, display: &mut ProgressDisplay, console: &mut Console) {
        let target = self.watcher.target;
        if self.has_shown_log || target.options.quiet {
            return;
        }
        let Some(task) = &self.watcher.crashes.crashed_task else {
            return;
        };

        let name = target.display_name;
        console.note(&format!(
            "A task of {name} keeps crashing, and is restarted."
        ));
        print_task_log(name, task, self.watcher.client, console).await;

        display.start_below();
        self.has_shown_log = true;
    }

    fn status_line(&self) -> String {
        match &self.outcome {
            Some(Ok(())) if self.watcher.canary.active().is_some() => self.watcher.summary(),
            Some(Ok(())) if self.watcher.next_run.is_some() => self.watcher.summary(),
            Some(Ok(())) => "converged".to_owned(),
            // Further lines have the output of a hook.
            Some(Err(error)) => error.message().lines().next().unwrap_or("").to_owned(),
            None => self.watcher.summary(),
        }
    }
}

/// Polls each service until all waits have a result.
async fn watch_all(
    targets: &[WaitTarget<'_>],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // Each watcher's own display is quiet. It only supplies the summary for the shared display.
    let mut services: Vec<WatchedService> = targets
        .iter()
        .map(|target| WatchedService {
            watcher: ServiceWatcher::new(target, ProgressDisplay::new(true), client),
            outcome: None,
            has_shown_log: false,
        })
        .collect();
    let mut display = ProgressDisplay::new(targets.iter().all(|target| target.options.quiet));

    while services.iter().any(|service| service.outcome.is_none()) {
        for service in &mut services {
            if service.outcome.is_none() {
                service.outcome = service.watcher.step(console).await;
                service.show_crash_log(&mut display, console).await;
                display.set(service.watcher.target.display_name, &service.status_line());
            }
        }

        show_hints(&mut display, &services);
        display.draw(console)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let mut errors = Vec::new();
    for service in services {
        match service.outcome {
            Some(Ok(())) => service.watcher.print_closing_lines(console),
            Some(Err(error)) => errors.push(error.about(service.watcher.target.display_name)),
            None => {}
        }
    }

    combine_errors(errors)
}

/// Shows each hint for the first service that needs it. Setting it for each service would change
/// the line, and so print it again, on every poll.
fn show_hints(display: &mut ProgressDisplay, services: &[WatchedService]) {
    if let Some(service) = services.iter().find(|service| service.watcher.stalled) {
        display.set(
            HINT_LINE,
            &interrupt_hint(service.watcher.target.display_name),
        );
    }

    let advice = services
        .iter()
        .find_map(|service| service.watcher.problems.volume_advice.as_ref());
    if let Some(advice) = advice {
        show_advice(display, advice);
    }

    for service in services {
        if let Some(advice) = error::advice(&service.watcher.problems.full_task_error) {
            display.set(FIX_LINE, advice);
        }
    }
}
