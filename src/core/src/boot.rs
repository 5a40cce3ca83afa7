//! Startup of the core, either from persisted state or as a new node.

use super::io::{Boot, Effect};
use super::*;
use peer_model::record::ClusterSettings;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::MemberEntry;
use rand::SeedableRng;

/// The reason why the core could not start from the persisted state.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The store's records could not be loaded.
    #[error("cannot read the stored records: {0}")]
    Store(#[from] peer_store::LoadError),
    #[error("cannot read the stored {name}: {reason}")]
    /// A persisted value outside the store could not be decoded.
    Value {
        /// The name of the value, such as "member table".
        name: &'static str,
        /// The decoding error.
        reason: codec::CodecError,
    },
    /// The node has started before, but its lease state is missing.
    #[error("the data directory is incomplete: it has been used before but contains no lease state")]
    MissingLeaseState,
}

impl Core {
    /// Starts a new generation of this node. The caller must then drain [`Core::poll_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the persisted state is incomplete or cannot be decoded.
    pub fn boot(boot: Boot, now: Now) -> Result<Self, BootError> {
        let me = boot.node;
        let generation = read_value::<u64>(&boot, DISK_GENERATION, "generation number")?.unwrap_or(0) + 1;
        let members = read_value::<Vec<MemberEntry>>(&boot, DISK_MEMBERS, "member table")?.unwrap_or_default();
        let durable =
            match (read_value::<peer_lease::DurableState>(&boot, DISK_LEASE, "lease state")?, &boot.first_boot) {
                (Some(durable), _) => durable,
                (None, Some(first_boot)) => peer_lease::DurableState {
                    promised: Term::ZERO,
                    voter_set: initial_voter_set(me, first_boot.members.is_none()),
                    round_used: 0,
                    promise_floor: Term::ZERO,
                    restored: false,
                },
                (None, None) => return Err(BootError::MissingLeaseState),
            };
        let recovery_state = read_value::<(Term, bool)>(&boot, DISK_PROMISE_FLOOR, "lease state")?;
        let (floor, restored) = recovery_state.unwrap_or((Term::ZERO, false));
        let durable = peer_lease::DurableState { promise_floor: floor, restored, ..durable };
        let store = Store::load(me, boot.boot_id, boot.alloc_record, &boot.durable)?;
        let permits = read_value::<BTreeMap<TaskId, u64>>(&boot, DISK_PERMITS, "run permits")?.unwrap_or_default();
        let seed = boot.boot_id;
        let timing = boot.timing;
        let membership_config = peer_membership::Config {
            probe_period: timing.probe_period,
            probe_rtt: timing.probe_rtt,
            suspect_to_down: timing.suspect_to_down,
        };
        let lease_timing = peer_lease::Timing {
            grant_duration: timing.lease_grant_duration,
            lease_duration: timing.lease_hold_duration,
            renew_interval: timing.lease_renew_interval,
        };
        let joined = match store.get(&Key::NodeDescription(me)) {
            Some(Value::NodeDescription(description)) => description.joined,
            _ => now.wall,
        };
        let description = NodeDescription {
            id: me,
            hostname: boot.hostname.clone(),
            addr: boot.addr,
            os: String::new(),
            arch: String::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            agent_version: boot.agent_version.clone(),
            engine_version: String::new(),
            engine_labels: BTreeMap::new(),
            engine: EngineState::Unknown,
            boot_id: boot.boot_id,
            joined,
            blocked_ports: BTreeMap::new(),
        };
        let owner = peer_model::engine::ContainerOwner { cluster: boot.cluster, node: me };
        let mut core = Self {
            cluster: boot.cluster,
            me,
            addr: boot.addr,
            outbox: Outbox::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            membership: Membership::new(me, boot.addr, generation, membership_config, seed ^ 1, now.mono),
            generation_persist: PersistId(0),
            lease: Lease::new(me, lease_timing, durable.clone(), boot.first_boot.is_some(), seed ^ 2, now.mono),
            worker: Worker::new(owner, boot.hostname.clone(), 1, now.mono),
            store,
            description,
            leader_state: None,
            specs: BTreeMap::new(),
            unwritten_statuses: Vec::new(),
            node_ports: node_ports::NodePortAllocator::new(boot.node_ports_enabled, seed),
            pending_writes: Vec::new(),
            quorum_rtt: quorum_probe::QuorumRtt::with_initial_timeout(timing.probe_rtt),
            deregistrations: deregister::Deregistrations::default(),
            permit_client: fencing::PermitClient::default(),
            routes: routing::Routes::new(me),
            removed: BTreeSet::new(),
            rejected_by: BTreeSet::new(),
            ban_due: false,
            tombstone_retention: timing.tombstone_retention,
            clock_jumps: clock_jump::ClockJumpDetector::new(now),
            orphans: orphans::OrphanTracker::default(),
            members_persisted: Vec::new(),
            relay_queue: replication::RelayQueue::default(),
            eager_sync_window: (now.mono, 0),
            next_anti_entropy: now.mono + idle_backoff::ANTI_ENTROPY_INTERVAL,
            startup_until: now.mono + STARTUP_PERIOD,
            started: now.wall,
            next_housekeeping: now.mono + HOUSEKEEPING_INTERVAL,
            stop_deadline: None,
            suspicions: 0,
            refuted: 0,
            event_recorder: None,
            change_count: 0,
            last_activity: idle_backoff::LastActivity::new(now.mono),
            liveness_dirty: true,
            liveness_changed: BTreeSet::new(),
            synced_removal_count: None,
            last_now: now,
        };
        // The voter set may change only after a leader has caught up with a majority of the voters.
        core.lease.forbid_changes();
        core.start(generation, durable, members, boot.first_boot, permits, now);
        Ok(core)
    }

    fn start(
        &mut self,
        generation: u64,
        durable: peer_lease::DurableState,
        members: Vec<MemberEntry>,
        first_boot: Option<io::FirstBoot>,
        permits: BTreeMap<TaskId, u64>,
        now: Now,
    ) {
        let mut writes = vec![(DISK_GENERATION.to_vec(), Some(codec::encode(&generation)))];
        if first_boot.is_some() {
            writes.push((DISK_LEASE.to_vec(), Some(codec::encode(&durable))));
        }
        let mut seeds = members;
        if let Some(first_boot) = first_boot {
            if let Some(members) = first_boot.members {
                writes.push((DISK_MEMBERS.to_vec(), Some(codec::encode(&members))));
                seeds = members;
            } else {
                let settings = ClusterSettings { created: now.wall, join_secret: first_boot.join_secret };
                self.store.write(vec![(Key::Cluster, Some(Value::Cluster(settings)))], Term::ZERO, now);
            }
            let node_spec =
                NodeSpec { availability: first_boot.availability, labels: first_boot.labels, ..NodeSpec::new(self.me) };
            self.store.write(vec![(Key::NodeSpec(self.me), Some(Value::NodeSpec(node_spec)))], Term::ZERO, now);
        }
        // The initial state is written atomically. A partial write could lose the join secret,
        // which no other node has yet.
        let mut other_outputs = Vec::new();
        while let Some(output) = self.store.poll_output() {
            match output {
                peer_store::Output::Persist(store_writes) => writes.extend(store_writes),
                other => other_outputs.push(other),
            }
        }
        self.generation_persist = self.outbox.persist(writes);
        other_outputs.into_iter().for_each(|output| self.on_store(output, now));
        self.load_records(now);
        self.restore_permits(permits, now);
        self.membership.restore(seeds, now.mono);
        self.write_description(now);
        // The data plane starts with an empty route table and reports when it has applied it.
        self.outbox.push_now(Effect::Publish { version: 0, table: Arc::default() });
        self.run_to_fixpoint(now);
    }

    /// Initializes the subsystems from the records that earlier generations persisted.
    fn load_records(&mut self, now: Now) {
        let removed: Vec<NodeId> = self.store.nodes().into_iter().filter(|n| self.node_spec(*n).removed).collect();
        for node in removed {
            self.check_removal(node, now);
        }
        if let Some(Value::VoterSet(voter_set)) = self.store.get(&Key::VoterSet) {
            self.lease.learn_voter_set(voter_set.clone(), now.mono);
        }
        if let Some(term) = self.store.records().map(|r| r.stamp.term).max() {
            self.lease.observe_term(term, now.mono);
        }
        let revisions: Vec<_> = self.store.all_revisions().collect();
        for (service, revision) in revisions {
            self.spec(service, revision);
        }
        for task in self.store.tasks() {
            self.routes.task_changed(task.id, &self.store);
        }
        for status in self.store.statuses().filter(|s| s.node == self.me) {
            self.node_ports.restore(status);
        }
        for service in self.store.services() {
            self.routes.service_changed(service.id);
        }
        let local_tasks: Vec<TaskId> = self.store.tasks().filter(|t| t.node == Some(self.me)).map(|t| t.id).collect();
        for task in local_tasks {
            self.assign(task, now);
        }
        // A task that was removed while the agent was stopped may still have a container here.
        let deleted_tasks: Vec<TaskId> = self.store.deleted_tasks().collect();
        for task in deleted_tasks {
            self.worker.remove_task(task, now);
        }
    }
}

/// Returns the initial voter set. The founder is the only voter at first. A joining node starts
/// with an empty set and learns the real one from replicated records.
fn initial_voter_set(me: NodeId, is_founder: bool) -> VoterSet {
    let mut voter_set = VoterSet::initial(me);
    if !is_founder {
        voter_set.voters.clear();
    }
    voter_set
}

fn read_value<T: serde::de::DeserializeOwned>(
    boot: &Boot,
    key: &[u8],
    name: &'static str,
) -> Result<Option<T>, BootError> {
    let bytes = boot.durable.get(key);
    bytes
        .map(|b| codec::decode(b, limits::MAX_MESSAGE_BYTES))
        .transpose()
        .map_err(|reason| BootError::Value { name, reason })
}
