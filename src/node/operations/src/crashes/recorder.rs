//! Records each crash of this node's tasks, and reports the kills for lack of memory.

use super::store::{CrashRecord, take_excess};
use super::{CrashService, MAX_LINE_BYTES, MAX_LINES, MEMORY_REPORT_TIME};
use crate::{Selection, SnapshotScope};
use peer_core::io::RequestError;
use peer_core::view::CrashedAttempt;
use peer_core::work::WorkKind;
use peer_engine::Engine;
use peer_engine::logs::{LogItem, LogRequest};
use peer_io_util::clock;
use peer_model::engine::ObservedContainer;
use peer_model::ids::TaskId;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::units::format_size;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// How long the engine may take to list the containers, or to return the lines of one.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest time between two checks for expired crashes and reports.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

fn key(crash: &CrashedAttempt) -> (TaskId, u32) {
    (crash.task, crash.attempt)
}

impl CrashService {
    /// Records crashes until the agent stops.
    pub async fn record(self) -> Result<(), RequestError> {
        let records = self.store.read_all().await.unwrap_or_default();
        let mut stored = Vec::from_iter(records.into_iter().map(|record| record.attempt));
        let mut handled = BTreeSet::from_iter(stored.iter().map(key));
        let mut has_report = false;

        let mut work = self
            .agent
            .subscribe(WorkKind::Crashes, |query| query.local_crashes());
        loop {
            let deadline = (!stored.is_empty()).then(|| Instant::now() + EXPIRY_INTERVAL);
            let mut crashes = work.next(deadline).await?;

            let listed = BTreeSet::from_iter(crashes.iter().map(key));
            let known = BTreeSet::from_iter(stored.iter().map(key));
            crashes.retain(|it| !handled.contains(&key(it)) && !known.contains(&key(it)));
            handled = listed;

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
    }

    /// Stores `crashes` with the lines that the engine still has, and returns them.
    async fn write(&self, crashes: Vec<CrashedAttempt>) -> Vec<CrashedAttempt> {
        if crashes.is_empty() {
            return crashes;
        }

        let listed = timeout(ENGINE_TIMEOUT, self.engine.list(self.owner)).await;
        let containers = listed.ok().and_then(Result::ok).unwrap_or_default();

        for attempt in &crashes {
            let container = containers
                .iter()
                .find(|it| (it.task, it.attempt) == key(attempt));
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
        format!("a task was killed for lack of memory in the last hour ({circumstance})"),
        format!("read its last lines with `peer service crashes {service}`, and {remedy}"),
    )
    .about(Subject::service(service))
}
