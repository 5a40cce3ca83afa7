//! The changes that a release makes. Both its validation and its execution use this code.
//!
//! Each change is an operator's request that is validated on behalf of the release's client, and
//! has its own audit entry. The writer records the change in the release.

mod harm;
mod networks;
mod objects;
mod restarts;
mod restore;
mod scope;
mod services;
mod versions;

pub use harm::{has_run_on_volume, may_upgrade_data};

use super::draft::Draft;
use super::plan::Plan;
use crate::machinery::command::audit::AuditDraft;
use crate::machinery::command::versions::require_features;
use crate::machinery::permissions::{self, Territory};
use crate::machinery::trial::{Trial, encoded_len};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::secrets::ObjectKind;
use peer_model::spec::ServiceSpec;
use peer_model::stacks::{Change, Release, Verb};
use peer_model::time::Now;
use std::cell::OnceCell;
use versions::Lookups;

/// An entry of the command log gets no further write once it has this size, or
/// [`MAX_ENTRY_WRITES`].
const FULL_ENTRY_BYTES: usize = 192 * 1024;
/// It bounds the time for which one entry occupies the leader.
const MAX_ENTRY_WRITES: usize = 64;
/// The size of one write. A nearly full entry has room for it, and for the release's record.
const MAX_WRITE_BYTES: usize = 2 * 1024 * 1024;

/// Makes the changes of one release in a trial.
pub struct Writer<'a> {
    trial: Trial<'a>,
    pub release: &'a mut Release,
    draft: &'a Draft,
    /// Built at its first use, because most rounds of a release only wait.
    lookups: Option<Lookups>,
    /// That of the release's grant. It is built at its first use too, and the release's own changes
    /// do not make anything foreign.
    territory: OnceCell<Territory>,
    /// The services that the current step has removed, because they were in its way.
    displaced: Vec<ServiceSpec>,
    /// The details of the changes so far.
    plan: Plan,
    /// The size of the trial when the current entry started.
    entry_start: usize,
    entry_writes: usize,
    now: Now,
}

impl<'a> Writer<'a> {
    /// Continues `release` from the state in its record.
    pub fn new(trial: Trial<'a>, release: &'a mut Release, draft: &'a Draft, now: Now) -> Self {
        Self {
            entry_start: trial.bytes(),
            entry_writes: 0,
            trial,
            release,
            draft,
            lookups: None,
            territory: OnceCell::new(),
            displaced: Vec::new(),
            plan: Plan::default(),
            now,
        }
    }

    /// Returns the cluster's state after the changes so far.
    pub fn cluster(&self) -> &ClusterState {
        self.trial.cluster
    }

    /// Returns true if the changes so far should be committed before the next one is made.
    pub fn is_entry_full(&self) -> bool {
        self.entry_writes >= MAX_ENTRY_WRITES
            || self.trial.bytes() - self.entry_start >= FULL_ENTRY_BYTES
    }

    /// Continues as if the changes so far were committed.
    pub fn start_entry(&mut self) {
        self.entry_start = self.trial.bytes();
        self.entry_writes = 0;
    }

    /// Returns the changes so far, without that of the release's record.
    pub fn into_changes(self) -> Changes {
        self.trial.into_changes()
    }

    /// Discards the changes so far, and returns their details.
    pub fn into_plan(self) -> Plan {
        self.plan
    }

    fn lookups(&mut self) -> &mut Lookups {
        self.lookups
            .get_or_insert_with(|| Lookups::new(self.release, self.draft, self.trial.cluster))
    }

    /// Returns the territory of the release's client, unless that is an administrator.
    fn territory(&self) -> Option<&Territory> {
        let grant = self.release.grant.as_ref()?;
        let build = || Territory::new(grant.clone(), self.cluster());
        Some(self.territory.get_or_init(build))
    }

    /// Applies a valid write, whose warnings concern `part` of the files. `part` is a path such as
    /// `services.web`, or empty.
    fn apply(
        &mut self,
        write: ValidatedWrite,
        change: Change,
        part: &str,
    ) -> Result<(), RequestError> {
        self.territory();
        let cluster = &mut *self.trial.cluster;

        let territory = self.territory.get();
        let mut write = permissions::check_write(Ok(write), territory, cluster, self.now.wall)?;
        write.check_size()?;
        let bytes = encoded_len(&write.changes);
        if bytes > MAX_WRITE_BYTES {
            return Err(RequestError::ChangeTooLarge { bytes });
        }
        require_features(&mut write.changes, cluster)?;

        let audit = AuditDraft::new(audit_action(&change), &self.release.client);
        audit.attach(&mut write, self.release.origin, cluster, self.now);

        self.plan.warn(part, write.warnings);
        self.trial.apply(write.changes);
        self.release.changes.push(change);
        self.entry_writes += 1;
        Ok(())
    }
}

/// Returns the action under which the audit log lists the same change by an operator.
fn audit_action(change: &Change) -> String {
    let noun = change.kind.map_or("service", ObjectKind::as_str);
    let verb = match change.verb {
        Verb::Create => "create",
        Verb::Update => "update",
        Verb::Remove => "remove",
        Verb::RollBack => "rollback",
    };
    format!("{noun}.{verb}")
}
