//! Startup of the core, either from persisted state or as a new node.
//!
//! A new node either joins a cluster, or creates one as its founder. The lease state holds the
//! node's [promises](crate::state::consensus), which it must never forget.
//!
//! # Invariants
//!
//! - Every start has a higher generation number than the previous one.
//! - A new node's initial state is one atomic disk write, together with that number.
//! - A node that has started before never starts without its lease state, which holds its promises.
//!
//! `Boot::boot_id` is a random id of this generation. `Boot::machine_boot` identifies a boot of the
//! machine instead. `Boot::first_boot` is set only for a new node.

mod founder;
mod hostname;

use crate::Core;
use crate::features::https::CertificatePublisher;
use crate::features::trust::roster::RosterPublisher;
use crate::machinery::cluster_events::ChangeTracker;
use crate::machinery::planning::ProvisionalReplicas;
use crate::machinery::query::StatusAges;
use crate::machinery::queue::RequestQueue;
use crate::machinery::routing::{Deregistrations, Routes};
use crate::state::binding_check::BindingCheck;
use crate::state::cluster::keys::ClusterKeys;
use crate::state::cluster::standby_reports::StandbyReports;
use crate::state::cluster::{ClusterState, Members, SpecCache};
use crate::state::disk;
use crate::state::io::{Boot, Effect, Timing};
use crate::state::outbox::{Outbox, Writes};
use crate::wiring::housekeeping::Housekeeping;
use crate::wiring::leader::Leader;
use crate::wiring::local::{LocalDescription, LocalTasks, PermitClient};
use crate::wiring::replication::{AntiEntropy, DiskAge, Pusher, Resync};
use crate::wiring::requests::OpenRequests;
use crate::wiring::shutdown::Shutdown;
use peer_command_log::Log;
use peer_executor::Executor;
use peer_lease::{DurableState, Lease};
use peer_membership::Membership;
use peer_model::engine::ContainerOwner;
use peer_model::ids::TaskId;
use peer_model::limits;
use peer_model::record::Key;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_store::Store;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The reason why the core could not start from the persisted state.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The store's records could not be loaded.
    #[error("cannot read the stored records: {0}")]
    Store(#[from] peer_store::LoadError),
    /// The command log could not be loaded.
    #[error("cannot read the stored command log: {0}")]
    Log(#[from] peer_command_log::LoadError),
    /// A persisted value outside the store could not be decoded.
    #[error("cannot read the stored {name}: {reason}")]
    Value {
        /// The name of the value, such as "member table".
        name: &'static str,
        /// The decoding error.
        reason: codec::CodecError,
    },
    /// The cluster uses a feature that this agent does not support.
    #[error(transparent)]
    Outdated(#[from] peer_model::wire::version::OutdatedAgent),
    /// The node has started before, but its lease state is missing.
    #[error(
        "the data directory is incomplete: it has been used before but contains no lease state"
    )]
    MissingLeaseState,
}

/// The values outside the store with which a generation starts.
struct StartState {
    /// The number of the new generation.
    generation: u64,
    /// The member table.
    members: Vec<MemberEntry>,
    /// The promises and the voter set.
    lease: DurableState,
    /// When this node last ran.
    active_at: Option<WallTime>,
    /// The machine's boot id when a quorum last confirmed which volumes are on this node.
    confirmed_boot: Option<String>,
    /// Until when the leader has permitted each task with `--stop-after-disconnect` to run, as the
    /// value of a [`MonoTime`].
    permits: BTreeMap<TaskId, u64>,
}

impl Core {
    /// Starts a new generation of this node: reads the disk, creates the components, issues the
    /// first disk write, and passes the stored records to the components. The caller must then
    /// drain [`Core::poll_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the persisted state is incomplete or cannot be decoded, or needs a later release.
    pub fn boot(boot: Boot, now: Now) -> Result<Self, BootError> {
        let last_generation: Option<u64> =
            read_value(&boot, disk::GENERATION, "generation number")?;
        let members = read_value(&boot, disk::MEMBERS, "member table")?;
        let lease = read_lease_state(&boot)?;
        let store = Store::load(boot.node, boot.boot_id, boot.alloc_record, &boot.durable)?;
        boot.protocol.check_minimum(store.min_protocol())?;
        let permits = read_value(&boot, disk::PERMITS, "run permits")?;
        let state = StartState {
            generation: last_generation.unwrap_or(0) + 1,
            members: members.unwrap_or_default(),
            lease,
            active_at: read_value(&boot, disk::ACTIVE_AT, "time of the last run")?,
            confirmed_boot: read_value(&boot, disk::CONFIRMED_BOOT, "id of the last boot")?,
            permits: permits.unwrap_or_default(),
        };

        // The log's seed differs from those of the components in `Self::new`.
        let log = Log::load(boot.node, boot.boot_id ^ 3, &boot.durable)?;
        let discarded = read_value(&boot, disk::DISCARDED, "discarded changes")?;
        let queue = RequestQueue::load(&boot.durable).map_err(|reason| BootError::Value {
            name: "queue",
            reason,
        })?;

        let old_hostname = store
            .description(boot.node)
            .map(|description| description.hostname.clone())
            .filter(|hostname| *hostname != boot.hostname);

        let mut core = Self::new(&boot, &state, store, log, now);
        core.cluster.discarded = discarded.unwrap_or_default();
        core.requests.queue = queue;

        // The voter set may change only after a leader has read the records of a majority of the
        // voters.
        core.cluster.lease.forbid_changes();
        // The node has left the cluster without an entry in its command log that removes it.
        if boot.durable.contains_key(disk::MEMBERSHIP_ENDED) {
            core.end_membership(now);
        }

        let joined_members = core.persist_start(boot, &state, now);
        core.start_components(joined_members.unwrap_or(state.members), state.permits, now);
        if let Some(old_hostname) = old_hostname {
            core.warn_about_new_hostname(&old_hostname);
        }
        Ok(core)
    }

    /// Creates the components, none of which has seen a record yet.
    fn new(boot: &Boot, state: &StartState, store: Store, log: Log, now: Now) -> Self {
        let me = boot.node;
        let timing = boot.timing;

        // Each generator gets its own seed, so that their sequences are independent.
        let seed = boot.boot_id;
        let membership = Membership::new(
            me,
            boot.addr,
            state.generation,
            membership_config(&timing),
            seed ^ 1,
            now.mono,
        );
        let is_first_start = boot.first_boot.is_some();
        let lease = Lease::new(
            me,
            lease_timing(&timing),
            state.lease.clone(),
            is_first_start,
            seed ^ 2,
            now.mono,
        );

        let owner = ContainerOwner {
            cluster: boot.cluster,
            node: me,
        };
        let first_op_id = 1;
        let executor = Executor::new(owner, boot.hostname.clone(), first_op_id, now.mono);
        let binding_check =
            BindingCheck::new(boot.machine_boot.clone(), state.confirmed_boot.as_deref());

        Self {
            description: LocalDescription::new(boot, &store, now),
            cluster: ClusterState {
                id: boot.cluster,
                initial_role: boot.role,
                store,
                specs: SpecCache::default(),
                keys: ClusterKeys::new(me, &boot.secrets),
                discarded: Default::default(),
                vouched_node: None,
                standby_reports: StandbyReports::new(now.mono),
                members: Members::new(me, boot.addr, membership),
                lease,
                log,
            },
            outbox: Outbox::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            pusher: Pusher::default(),
            anti_entropy: AntiEntropy::new(now.mono),
            resync: Resync::default(),
            disk_age: DiskAge::new(state.active_at, now),
            requests: OpenRequests::default(),
            leader: Leader::new(timing.rebalance_delay, timing.tombstone_retention),
            provisional: ProvisionalReplicas::default(),
            disk_monitor: crate::wiring::local::DiskMonitor::default(),
            local: LocalTasks::new(owner, executor, binding_check, now.mono),
            permits: PermitClient::default(),
            routes: Routes::new(boot.cluster, me, &boot.network),
            certificates: CertificatePublisher::default(),
            route_files: Default::default(),
            traffic: crate::features::canary::TrafficReporter::default(),
            roster: RosterPublisher::default(),
            deregistrations: Deregistrations::default(),
            housekeeping: Housekeeping::new(timing.tombstone_retention, now),
            shutdown: Shutdown::default(),
            machine_shutdown: None,
            changes: ChangeTracker::default(),
            status_ages: StatusAges::default(),
            is_synchronized: false,
            last_now: now,
        }
    }

    /// Issues the first disk write: the generation number, and the initial state of a new node.
    /// Returns the member table from the join response, if this node has just joined.
    fn persist_start(
        &mut self,
        mut boot: Boot,
        state: &StartState,
        now: Now,
    ) -> Option<Vec<MemberEntry>> {
        let mut writes = Writes::new();
        let mut joined_members = None;
        if let Some(first_boot) = boot.first_boot.take() {
            writes.push(disk::put(disk::LEASE, &state.lease));

            // `members` comes from the join response. A node without one founds a new cluster.
            if let Some(members) = first_boot.members {
                writes.push(disk::put(disk::MEMBERS, &members));
                joined_members = Some(members);
            } else {
                writes.extend(self.found_cluster(&boot, first_boot, now));
            }
        }

        // The initial state is written atomically. A partial write could lose the cluster key,
        // which no other node has yet.
        self.cluster
            .members
            .persist_generation(state.generation, writes, &mut self.outbox);

        joined_members
    }

    /// Passes the stored records, run permits and members to the components, and runs them.
    fn start_components(
        &mut self,
        members: Vec<MemberEntry>,
        permits: BTreeMap<TaskId, u64>,
        now: Now,
    ) {
        self.refresh_keys();
        let log_hash = self.cluster.log.applied_hash();
        self.cluster.store.set_log_hash(log_hash);

        // The local tasks' networks depend on the description.
        self.description.write(&mut self.cluster.store, now);
        self.update_role(self.cluster.me(), now);

        // To the other components, every record is new. This includes the deletion of a task that
        // may still have a container here.
        let records = self.cluster.store.records();
        let keys: Vec<Key> = records.map(|record| record.key.clone()).collect();
        for key in keys {
            self.on_record_changed(key, now);
        }

        self.local
            .assign_changed(&self.cluster.store, &self.cluster.specs, now);
        for (task, until) in permits {
            self.local
                .executor
                .restore_permit(task, MonoTime(until), now);
        }

        self.cluster.members.restore(members, now.mono);
        self.update_certificates(now);

        // The data plane starts with an empty route table and reports when it has applied it.
        self.outbox.push_now(Effect::UpdateRoutes {
            version: 0,
            table: Arc::default(),
        });
        self.run_to_fixpoint(now);
    }
}

fn membership_config(timing: &Timing) -> peer_membership::Config {
    peer_membership::Config {
        probe_period: timing.probe_period,
        probe_rtt: timing.probe_rtt,
        suspect_to_down: timing.suspect_to_down,
    }
}

fn lease_timing(timing: &Timing) -> peer_lease::Timing {
    peer_lease::Timing {
        grant_duration: timing.lease_grant_duration,
        lease_duration: timing.lease_hold_duration,
        renew_interval: timing.lease_renew_interval,
    }
}

/// Returns the persisted lease state, or the initial one on the first start.
fn read_lease_state(boot: &Boot) -> Result<DurableState, BootError> {
    if let Some(durable) = read_value(boot, disk::LEASE, "lease state")? {
        return Ok(durable);
    }
    let Some(first_boot) = &boot.first_boot else {
        return Err(BootError::MissingLeaseState);
    };

    // The founder is the only voter at first. A joining node starts with an empty set and learns
    // the current set from replicated records.
    let mut voter_set = VoterSet::initial(boot.node);
    let is_joining = first_boot.members.is_some();
    if is_joining {
        voter_set.voters.clear();
    }
    Ok(DurableState::new(voter_set))
}

/// Decodes the persisted value of `key`, if there is one. `name` describes the value in an error.
fn read_value<T: serde::de::DeserializeOwned>(
    boot: &Boot,
    key: &[u8],
    name: &'static str,
) -> Result<Option<T>, BootError> {
    let Some(bytes) = boot.durable.get(key) else {
        return Ok(None);
    };

    match codec::decode(bytes, limits::MAX_MESSAGE_BYTES) {
        Ok(value) => Ok(Some(value)),
        Err(reason) => Err(BootError::Value { name, reason }),
    }
}
