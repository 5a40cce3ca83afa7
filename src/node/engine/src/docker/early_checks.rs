//! Health checks of a starting container, before the engine's own first one.
//!
//! The engine waits a whole interval, 30 s by default, before its first check. Only Docker 25 and
//! later can check sooner, and only during a start period, which also postpones each failure. The
//! agent therefore runs the container's check itself, and reports the container as healthy after the
//! first success.
//!
//! These *early checks* never fail a container. The engine's checks run as written, and their result
//! applies as soon as they have one. Until then, the engine does not know of the success, and would
//! ignore failures for the whole start period. The agent therefore continues at the check's interval.

use super::{CALL_TIMEOUT, DockerEngine, lock, observe, to_op_error};
use bollard::exec::{CreateExecOptions, StartExecResults};
use bollard::models::{ContainerConfig, HealthStatusEnum};
use futures_util::StreamExt;
use parking_lot::Mutex;
use peer_io_util::task;
use peer_model::engine::{ContainerState, Health, ObservedContainer, OpError};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The limits of the pause between two early checks.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The pause is this part of the time since the first check, so it delays each program by that part.
const PAUSE_DIVISOR: u32 = 10;
/// The engine's interval and timeout for a check that sets none.
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const INSPECTION_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of checks that may time out before the first success. The engine cannot end them.
const MAX_ABANDONED_CHECKS: u32 = 10;

/// The containers whose health the engine reports as starting, by their ids.
#[derive(Default)]
pub(super) struct EarlyChecks(Mutex<BTreeMap<String, Start>>);

/// One start of a container. A restart by hand begins another.
struct Start {
    pid: i64,
    health: Health,
}

/// A container's health check.
#[derive(Debug, PartialEq)]
struct Check {
    command: Vec<String>,
    interval: Duration,
    timeout: Duration,
    retries: i64,
    /// The pause that the container's `start_interval` sets.
    pause: Option<Duration>,
}

impl Check {
    fn of(config: &ContainerConfig) -> Option<Self> {
        let check = config.healthcheck.as_ref()?;
        let (kind, arguments) = check.test.as_deref()?.split_first()?;

        let mut command = match kind.as_str() {
            "CMD" => Vec::new(),
            "CMD-SHELL" => {
                let shell = config.shell.clone().filter(|shell| !shell.is_empty());
                shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()])
            }
            _ => return None,
        };
        command.extend_from_slice(arguments);

        let duration = |nanos: Option<i64>| {
            let nanos = u64::try_from(nanos?).ok().filter(|nanos| *nanos > 0);
            nanos.map(Duration::from_nanos)
        };
        Some(Self {
            command,
            interval: duration(check.interval).unwrap_or(DEFAULT_DURATION),
            timeout: duration(check.timeout).unwrap_or(DEFAULT_DURATION),
            retries: observe::retries_of(check),
            pause: duration(check.start_interval),
        })
    }

    /// Returns the pause after a check that has failed after `cost`, and `waited` after the first
    /// one. A costly check leaves the program at least half of the time.
    fn pause_after(&self, cost: Duration, waited: Duration) -> Duration {
        let own = (waited / PAUSE_DIVISOR).max(cost);
        self.pause.unwrap_or(own.clamp(MIN_PAUSE, MAX_PAUSE))
    }
}

impl DockerEngine {
    /// Begins the early checks of the starting `containers`, and gives them the health so far.
    pub(super) fn apply_early_checks(&self, containers: &mut [ObservedContainer]) {
        let mut starts = lock(&self.inner.early_checks.0);
        let mut earlier = std::mem::take(&mut *starts);

        for container in containers {
            let ContainerState::Running { health } = &mut container.state else {
                continue;
            };
            let (Health::Starting, Some(pid)) = (*health, container.pid) else {
                continue;
            };

            let id = container.id.clone();
            match earlier.remove(&id).filter(|start| start.pid == pid) {
                Some(start) => *health = start.health,
                None => {
                    task::spawn(self.clone().check_early(id.clone(), pid));
                }
            }

            let health = *health;
            starts.insert(id, Start { pid, health });
        }
    }

    /// Checks a container until it is unhealthy. Returns `None` if the checks have ended before.
    async fn check_early(self, id: String, pid: i64) -> Option<()> {
        let first = Instant::now();

        let mut abandoned = 0;
        let check = loop {
            let check = self.awaited_check(&id, pid).await?;
            let started = Instant::now();

            match timeout(check.timeout, self.run_check(&id, &check.command)).await {
                Ok(Ok(true)) => break check,
                Ok(_) => {}
                Err(_) if abandoned == MAX_ABANDONED_CHECKS => return None,
                Err(_) => abandoned += 1,
            }
            sleep(check.pause_after(started.elapsed(), first.elapsed())).await;
        };
        self.set_early_health(&id, pid, Health::Healthy);

        let mut failures = 0;
        while failures < check.retries {
            // The engine's first check normally ends this.
            sleep(check.interval).await;
            self.awaited_check(&id, pid).await?;

            match timeout(check.timeout, self.run_check(&id, &check.command)).await {
                Ok(Ok(true)) => failures = 0,
                Ok(Err(OpError::Unreachable(_))) => {}
                _ => failures += 1,
            }
        }

        self.awaited_check(&id, pid).await?;
        self.set_early_health(&id, pid, Health::Unhealthy);
        Some(())
    }

    fn set_early_health(&self, id: &str, pid: i64, health: Health) {
        let mut starts = lock(&self.inner.early_checks.0);
        if let Some(start) = starts.get_mut(id).filter(|start| start.pid == pid) {
            start.health = health;
            self.inner.cache.late_result.notify_one();
        }
    }

    /// Returns the check of a container that still runs as `pid`, and has no result yet.
    async fn awaited_check(&self, id: &str, pid: i64) -> Option<Check> {
        // An engine that is busy or restarts may still run the container.
        let inspect = loop {
            match self.inspect(id).await {
                Ok(inspect) => break inspect?,
                Err(_) => sleep(INSPECTION_RETRY_DELAY).await,
            }
        };
        let state = inspect.state.as_ref()?;

        let is_starting = state.health.as_ref()?.status == Some(HealthStatusEnum::STARTING)
            || observe::awaits_check_after_pause(&inspect);
        if !is_starting || !observe::is_running(&inspect) || state.pid != Some(pid) {
            return None;
        }

        Check::of(inspect.config.as_ref()?)
    }

    /// Returns true if `command` exits with 0.
    async fn run_check(&self, id: &str, command: &[String]) -> Result<bool, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        let options = CreateExecOptions {
            cmd: Some(command.to_vec()),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..CreateExecOptions::default()
        };

        let running = async {
            let exec = client.create_exec(id, options).await?.id;
            if let StartExecResults::Attached { mut output, .. } =
                client.start_exec(&exec, None).await?
            {
                while let Some(Ok(_)) = output.next().await {}
            }
            client.inspect_exec(&exec).await
        };
        let ended = running.await.map_err(|error| to_op_error(&error))?;
        Ok(ended.running == Some(false) && ended.exit_code == Some(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(config: serde_json::Value) -> Option<Check> {
        Check::of(&serde_json::from_value(config).unwrap())
    }

    #[test]
    fn check_runs_the_command_that_the_engine_would() {
        let command = |test: &[&str], shell: &[&str]| {
            let config = json!({"Healthcheck": {"Test": test}, "Shell": shell});
            check(config).map(|check| check.command.join("|"))
        };

        assert_eq!(command(&["CMD", "a", "b c"], &[]).unwrap(), "a|b c");
        assert_eq!(
            command(&["CMD-SHELL", "a b"], &[]).unwrap(),
            "/bin/sh|-c|a b"
        );
        assert_eq!(
            command(&["CMD-SHELL", "a"], &["bash", "-ec"]).unwrap(),
            "bash|-ec|a"
        );
        assert_eq!(command(&["NONE"], &[]), None);
    }

    #[tokio::test]
    async fn failed_inspection_does_not_end_the_checks() {
        let container = json!({
            "State": {"Status": "running", "Running": true, "Pid": 7, "Health": {"Status": "starting"}},
            "Config": {"Healthcheck": {"Test": ["CMD", "a"]}},
        });
        let mut responses = [(500, "{}".to_owned()), (200, container.to_string())].into_iter();
        let dir = tempfile::tempdir().unwrap();
        let engine = super::super::fake::start(dir.path(), move |_| responses.next().unwrap());

        assert_eq!(engine.awaited_check("c", 7).await.unwrap().command, ["a"]);
    }

    #[test]
    fn pause_grows_with_the_wait_and_the_cost_unless_the_file_sets_it() {
        let ms = Duration::from_millis;
        let plain = check(json!({"Healthcheck": {"Test": ["CMD", "a"]}})).unwrap();
        assert_eq!(plain.pause_after(ms(20), ms(20)), MIN_PAUSE);
        assert_eq!(plain.pause_after(ms(20), ms(9_000)), ms(900));
        assert_eq!(plain.pause_after(ms(2_000), ms(2_000)), ms(2_000));
        assert_eq!(plain.pause_after(ms(20), ms(900_000)), MAX_PAUSE);

        let config =
            json!({"Healthcheck": {"Test": ["CMD", "a"], "StartInterval": 7_000_000_000_u64}});
        assert_eq!(
            check(config).unwrap().pause_after(ms(20), ms(20)),
            ms(7_000)
        );
    }
}
