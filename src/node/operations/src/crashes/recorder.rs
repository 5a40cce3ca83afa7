//! Records each crash of this node's tasks, and reports the kills for lack of memory.

use super::store::{CrashRecord, take_excess};
use super::{CrashService, MAX_LINE_BYTES, MAX_LINES, MEMORY_REPORT_TIME};
use crate::{Selection, SnapshotScope};
use futures_util::stream::{self, BoxStream, StreamExt};
use peer_core::io::RequestError;
use peer_core::view::CrashedAttempt;
use peer_core::work::WorkKind;
use peer_engine::Engine;
use peer_engine::logs::{LogItem, LogRequest};
use peer_io_util::clock;
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::ids::TaskId;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::units::format_size;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// How long the engine may take to list the containers, or to return the lines of one.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between two checks for expired crashes and reports.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// How long a container must keep running after a kill, for the kill not to be its own crash. It is
/// also the pause between two subscriptions to the kills.
const SURVIVAL_TIME: Duration = Duration::from_secs(2);

/// The most kills that are handled together.
const MAX_KILLS: usize = 1_000;

/// A change for the recorder.
enum Input {
    /// All crashes that the statuses of the tasks list.
    Listed(Result<Vec<CrashedAttempt>, RequestError>),
    /// New kills of single processes.
    Survived(Vec<CrashedAttempt>),
}

fn key(crash: &CrashedAttempt) -> (TaskId, u32, bool) {
    (crash.task, crash.attempt, crash.has_survived)
}

impl CrashService {
    /// Records crashes until the agent stops.
    pub async fn record(self) -> Result<(), RequestError> {
        let records = self.store.read_all().await.unwrap_or_default();
        let mut stored = Vec::from_iter(records.into_iter().map(|record| record.attempt));
        let mut handled = BTreeSet::from_iter(stored.iter().map(key));
        let mut has_report = false;

        let mut inputs = stream::select(self.listed_crashes(), self.survived_kills());
        while let Some(input) = inputs.next().await {
            let mut crashes = match input {
                Input::Listed(listed) => {
                    let mut crashes = listed?;
                    let listed = BTreeSet::from_iter(crashes.iter().map(key));
                    handled.extend(stored.iter().map(key));
                    crashes.retain(|it| !handled.contains(&key(it)));
                    handled = listed;
                    crashes
                }
                Input::Survived(kills) => {
                    stored.retain(|it| !kills.iter().any(|kill| key(kill) == key(it)));
                    kills
                }
            };

            // Of many replicas that fail together, only those that will stay are read.
            take_excess(&mut crashes, clock::wall());
            stored.extend(self.write(crashes).await);
            for crash in take_excess(&mut stored, clock::wall()) {
                if let Err(error) = self.store.delete(&crash).await {
                    tracing::debug!(%error, "cannot delete the record of a crash");
                }
            }

            let problems = self.memory_problems(&stored).await?;
            if has_report || !problems.is_empty() {
                has_report = !problems.is_empty();
                let reporter = self.agent.condition().problems();
                reporter.set(ConditionKind::OutOfMemory, problems);
            }
        }
        Ok(())
    }

    fn listed_crashes(&self) -> BoxStream<'_, Input> {
        let work = self
            .agent
            .subscribe(WorkKind::Crashes, |query| query.local_crashes());
        let inputs = stream::unfold(work, |mut work| async {
            let listed = work.next(Some(Instant::now() + EXPIRY_INTERVAL)).await;
            Some((Input::Listed(listed), work))
        });
        inputs.boxed()
    }

    /// Yields the kills that a server with several processes survives. No status shows them.
    fn survived_kills(&self) -> BoxStream<'_, Input> {
        let subscriptions = stream::repeat(()).flat_map(move |()| {
            let pause = stream::once(sleep(SURVIVAL_TIME)).flat_map(|()| stream::empty());
            self.engine.memory_kills(self.owner).chain(pause)
        });
        let batches = subscriptions.ready_chunks(MAX_KILLS);
        batches
            .then(move |ids| self.describe_survivors(ids))
            .boxed()
    }

    async fn describe_survivors(&self, killed: Vec<String>) -> Input {
        let time = clock::wall();
        sleep(SURVIVAL_TIME).await;

        let mut survivors = self.containers().await;
        survivors.retain(|it| {
            killed.contains(&it.id) && matches!(it.state, ContainerState::Running { .. })
        });

        let kills = self.agent.query(move |core| {
            let describe =
                |it: &ObservedContainer| core.query().survived_kill(it.task, it.attempt, time);
            Vec::from_iter(survivors.iter().filter_map(describe))
        });
        Input::Survived(kills.await.unwrap_or_default())
    }

    /// Returns this node's containers, or none if the engine fails.
    async fn containers(&self) -> Vec<ObservedContainer> {
        let listed = timeout(ENGINE_TIMEOUT, self.engine.list(self.owner)).await;
        listed.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Stores `crashes` with the lines that the engine still has, and returns them.
    async fn write(&self, crashes: Vec<CrashedAttempt>) -> Vec<CrashedAttempt> {
        if crashes.is_empty() {
            return crashes;
        }

        let containers = self.containers().await;

        for attempt in &crashes {
            let container = containers
                .iter()
                .find(|it| it.task == attempt.task && it.attempt == attempt.attempt);
            let lines = match container {
                Some(container) => self.last_lines(container).await,
                None => Vec::new(),
            };

            let attempt = attempt.clone();
            if let Err(error) = self.store.write(&CrashRecord { attempt, lines }).await {
                tracing::warn!(%error, "cannot record the crash of a task");
            }
        }
        crashes
    }

    async fn last_lines(&self, container: &ObservedContainer) -> Vec<String> {
        let request = LogRequest {
            tail: Some(MAX_LINES),
            ..LogRequest::all_lines()
        };

        // The channel has room for all lines. Some log drivers cannot be read.
        let (out, mut items) = mpsc::channel(MAX_LINES as usize);
        let reading = self
            .engine
            .container_logs(self.owner, container, &request, &out);
        let _ = timeout(ENGINE_TIMEOUT, reading).await;

        let mut lines = Vec::new();
        while let Ok(LogItem::Line(line)) = items.try_recv() {
            let text = String::from_utf8_lossy(line.text.trim_ascii_end());
            lines.push(text[..text.floor_char_boundary(MAX_LINE_BYTES)].to_owned());
        }
        lines
    }

    /// Returns a problem for each service that was recently killed under its current memory limit.
    async fn memory_problems(
        &self,
        stored: &[CrashedAttempt],
    ) -> Result<Vec<NodeProblem>, RequestError> {
        let now = clock::wall();
        let mut kills = BTreeMap::new();
        for crash in stored {
            if crash.is_out_of_memory() && now.since(crash.time) < MEMORY_REPORT_TIME {
                kills.insert((crash.service, crash.memory_limit), &crash.service_name);
            }
        }
        if kills.is_empty() {
            return Ok(Vec::new());
        }

        let names = Vec::from_iter(kills.values().copied().cloned());
        let selection = Selection::Services(names);
        let snapshot = self
            .agent
            .select(SnapshotScope::SERVICES, selection)
            .await?;

        let mut problems = Vec::new();
        for view in &snapshot.services {
            let limit = view.spec.task.resources.limit_memory;
            if kills.contains_key(&(view.service.public_id(), limit)) {
                problems.push(memory_problem(&view.service.name, limit));
            }
        }
        Ok(problems)
    }
}

fn memory_problem(service: &str, limit: u64) -> NodeProblem {
    let (circumstance, remedy) = match limit {
        0 => (
            "it has no memory limit".to_owned(),
            "free memory on that node",
        ),
        limit => (
            format!("its limit is {}", format_size(limit)),
            "raise its memory limit",
        ),
    };

    NodeProblem::warning(
        ConditionKind::OutOfMemory,
        format!(
            "a process of a task was killed for lack of memory in the last hour ({circumstance})"
        ),
        format!("read its last lines with `peer service crashes {service}`, and {remedy}"),
    )
    .about(Subject::service(service))
}
