//! The specs of the services of stacks, in a form that is comparable with a manifest.

use crate::sim::check::log::LogChecker;
use crate::sim::spec::has_volume;
use crate::sim::stacks::Intent;
use peer_api_types::ManifestService;
use peer_core::Core;
use peer_model::record::{Key, Record, RevisionId, Value};
use peer_model::services::Revision;
use peer_model::spec::{self, Mode, SCHEDULE_SUSPEND_LABEL, STACK_LABEL, ServiceSpec};
use peer_model::stacks::DEPLOY_STAMP_LABEL;
use std::collections::BTreeMap;

/// A spec with its environment and its secrets in plaintext. It omits what a release leaves to the
/// operator: the number of replicas, the counter of `--force`, and the suspension of a schedule.
#[derive(Debug, PartialEq)]
pub struct PlainSpec {
    spec: ServiceSpec,
    secrets: Vec<Vec<u8>>,
}

impl PlainSpec {
    fn new(mut spec: ServiceSpec, secrets: Vec<Vec<u8>>) -> Self {
        if let Mode::Replicated(replicas) = &mut spec.mode {
            *replicas = 0;
        }
        if let Some(schedule) = &mut spec.schedule {
            schedule.is_suspended = false;
        }
        spec.task.force_update = 0;
        spec.labels.remove(SCHEDULE_SUSPEND_LABEL);
        spec.labels.remove(DEPLOY_STAMP_LABEL);

        // A manifest has names where a revision has ids. A simulated stack has only one network.
        spec.task.container.files.clear();
        for network in &mut spec.task.container.networks {
            network.target.clear();
        }

        Self { spec, secrets }
    }

    /// Returns the spec that a client has submitted for a service.
    pub fn submitted(service: &ManifestService, intent: &Intent) -> Option<Self> {
        let mut api_spec = service.spec.clone();
        let count = api_spec.container_mut().secrets.iter().flatten().count();

        let spec = spec::parse_without_files(api_spec).ok()?;
        Some(Self::new(spec, vec![intent.secret.clone(); count]))
    }

    /// Opens a revision that the entry `index` has added.
    fn open(revision: &Revision, log: &LogChecker, core: &Core, index: u64) -> Option<Self> {
        let open = |value: Value| core.inspect().open_value(value).ok();
        let Value::Revision(revision) = open(Value::Revision(revision.clone()))? else {
            return None;
        };
        let spec = spec::parse(&revision.spec_json).ok()?;

        let mut secrets = Vec::new();
        for file in &spec.task.container.files {
            let record = log.record_at(&Key::Object(file.kind, file.id.object()), index)?;
            if let Value::Object(secret) = open(record.value.clone()?)? {
                secrets.push(secret.data);
            }
        }
        Some(Self::new(spec, secrets))
    }

    /// Returns whether the service is a job or has a volume, so that a rollback could harm it.
    pub fn has_state(&self) -> bool {
        self.spec.mode.is_job() || has_volume(&self.spec)
    }

    /// Returns the name of the service's stack.
    pub fn stack(&self) -> Option<&str> {
        self.spec.labels.get(STACK_LABEL).map(String::as_str)
    }
}

/// The spec of each committed revision of a stack's service.
#[derive(Debug, Default)]
pub struct Specs(BTreeMap<RevisionId, PlainSpec>);

impl Specs {
    /// Adds the new revisions among the `records` of the entry `index`, which `core` has applied.
    pub fn record(&mut self, log: &LogChecker, core: &Core, index: u64, records: &[Record]) {
        for record in records {
            if let Some(Value::Revision(revision)) = &record.value
                && revision.spec_json.contains(STACK_LABEL)
                && !self.0.contains_key(&revision.id)
                && let Some(spec) = PlainSpec::open(revision, log, core, index)
            {
                self.0.insert(revision.id, spec);
            }
        }
    }

    /// Returns the spec of a revision, unless its service belongs to no stack.
    pub fn get(&self, revision: RevisionId) -> Option<&PlainSpec> {
        self.0.get(&revision)
    }
}
