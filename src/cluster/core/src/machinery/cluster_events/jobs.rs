//! Events of [recorded runs](peer_model::jobs). The action of an event is the run's new state.

use super::ClusterEventKind;
use super::builder::EventBuilder;
use peer_api_types::RunState;
use peer_model::ids::ServiceId;
use peer_model::jobs::Run;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_store::Store;
use std::collections::BTreeMap;

/// The last reported state of the runs of each job.
#[derive(Default)]
pub struct RunSnapshots {
    jobs: BTreeMap<ServiceId, Vec<RunSnapshot>>,
}

#[derive(PartialEq)]
struct RunSnapshot {
    number: u64,
    /// Distinguishes the runs of jobs that had the same name.
    revision: RevisionId,
    state: &'static RunState,
    further_instants: u64,
}

impl RunSnapshot {
    fn of(run: &Run) -> Self {
        Self {
            number: run.number,
            revision: run.revision,
            state: run.state(),
            further_instants: run.further_instants,
        }
    }
}

impl RunSnapshots {
    /// Updates the snapshots of the job `id`, and returns an event for each run that has changed.
    pub fn events(&mut self, store: &Store, id: ServiceId) -> Vec<EventBuilder> {
        let old = self.jobs.remove(&id).unwrap_or_default();
        let Some(job) = store.service(id) else {
            return Vec::new();
        };
        let Some(record) = store.job_runs(job) else {
            return Vec::new();
        };
        self.jobs
            .insert(id, record.runs.iter().map(RunSnapshot::of).collect());

        let owner = store.service(record.owner).unwrap_or(job);
        record
            .runs
            .iter()
            .filter(|run| !old.contains(&RunSnapshot::of(run)))
            .map(|run| run_event(owner, job, run))
            .collect()
    }
}

fn run_event(owner: &Service, job: &Service, run: &Run) -> EventBuilder {
    let action = run.state().as_str();
    let mut event = EventBuilder::new(ClusterEventKind::Run, action, owner.public_id())
        .with("name", &owner.name)
        .with("job", &job.name)
        .with("run", run.number);

    if let Some(result) = &run.result {
        event = event.with("message", &result.message);
        if let Some(code) = result.exit_code {
            event = event.with("exitCode", code);
        }
    }

    event
}
