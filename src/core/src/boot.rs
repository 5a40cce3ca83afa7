//! Startup of the core, either from persisted state or as a new node.

use super::io::{Boot, Effect};
use super::*;
use peer_model::voter_set::Electorate;
use peer_model::record::ClusterSettings;
use peer_model::wire::message::MemberEntry;
use rand::SeedableRng;

/// The reason why the core could not start from the persisted state.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The store's records could not be loaded.
    #[error("cannot read the stored records: {0}")]
    Store(#[from] peer_store::LoadError),
    #[error("cannot read the stored {what}: {why}")]
    /// A persisted value outside the store could not be decoded.
    Value {
        /// The name of the value, such as "member table".
        what: &'static str,
        /// The decoding error.
        why: codec::CodecError,
    },
    /// The node has started before, but its lease state is missing.
    #[error("the data directory is incomplete: it has been used before but contains no lease state")]
    NotWhole,
}

impl Core {
    /// Starts a new generation of this node. The caller must then drain [`Core::poll_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the persisted state is incomplete or cannot be decoded.
    pub fn boot(boot: Boot, now: Now) -> Result<Self, BootError> {
        let me = boot.node;
        let bump = read::<u64>(&boot, DISK_BUMP, "generation number")?.unwrap_or(0) + 1;
        let members = read::<Vec<MemberEntry>>(&boot, DISK_MEMBERS, "member table")?.unwrap_or_default();
        let durable = match (read::<peer_lease::Durable>(&boot, DISK_LEASE, "lease state")?, &boot.first) {
            (Some(durable), _) => durable,
            (None, Some(first)) => peer_lease::Durable {
                promised: Term::ZERO,
                electorate: first_electorate(me, first.members.is_none()),
                round_used: 0,
                floor: Term::ZERO,
                put_back: false,
            },
            (None, None) => return Err(BootError::NotWhole),
        };
        let doubt = read::<(Term, bool)>(&boot, DISK_VOWS, "lease state")?;
        let (floor, put_back) = doubt.unwrap_or((Term::ZERO, false));
        let durable = peer_lease::Durable { floor, put_back, ..durable };
        let store = Store::load(me, boot.boot, boot.keep, &boot.durable)?;
        let permits = read::<BTreeMap<TaskId, u64>>(&boot, DISK_PERMITS, "run permits")?.unwrap_or_default();
        let seed = boot.boot;
        let timing = boot.timing;
        let membership_config = peer_membership::Config {
            probe_period: timing.probe_period,
            probe_rtt: timing.probe_rtt,
            suspect_to_down: timing.suspect_to_down,
        };
        let lease_timing = peer_lease::Timing {
            acceptor: timing.lease_acceptor,
            holder: timing.lease_holder,
            renew: timing.lease_renew,
        };
        let joined = match store.get(&Key::NodeFact(me)) {
            Some(Value::NodeFact(fact)) => fact.joined,
            _ => now.wall,
        };
        let fact = NodeFact {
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
            boot: boot.boot,
            joined,
            blocked_ports: BTreeMap::new(),
        };
        let owner = peer_model::engine::Owner { cluster: boot.cluster, node: me };
        let mut core = Self {
            cluster: boot.cluster,
            me,
            addr: boot.addr,
            outbox: Outbox::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            membership: Membership::new(me, boot.addr, bump, membership_config, seed ^ 1, now.mono),
            bump_persist: PersistId(0),
            lease: Lease::new(me, lease_timing, durable.clone(), boot.first.is_some(), seed ^ 2, now.mono),
            worker: Worker::new(owner, boot.hostname.clone(), 1, now.mono),
            store,
            fact,
            leading: None,
            specs: BTreeMap::new(),
            statuses: Vec::new(),
            deliveries: node_ports::Deliveries::new(boot.delivers, seed),
            pending: Vec::new(),
            word_takes: quorum_probe::WordTakes::at_most(timing.probe_rtt),
            withdrawals: deregister::Withdrawals::default(),
            questions: fencing::Questions::default(),
            routes: routing::Routes::new(me),
            removed: BTreeSet::new(),
            turned_away_by: BTreeSet::new(),
            ban_due: false,
            tombstone_retention: timing.tombstone_retention,
            steady: clock_jump::Steady::new(now),
            strays: orphans::Strays::default(),
            members_persisted: Vec::new(),
            passing: replication::Passing::default(),
            greeted: (now.mono, 0),
            next_exchange: now.mono + idle_backoff::EXCHANGE_EVERY,
            young_until: now.mono + YOUTH,
            started: now.wall,
            next_tidy: now.mono + TIDY_EVERY,
            stopping: None,
            suspicions: 0,
            refuted: 0,
            chronicle: None,
            changes: 0,
            stir: idle_backoff::Stir::new(now.mono),
            liveness_dirty: true,
            liveness_news: BTreeSet::new(),
            told_of_all: None,
            last_now: now,
        };
        // The voter set may change only after a leader has caught up with a majority of the voters.
        core.lease.forbid_changes();
        core.start(bump, durable, members, boot.first, permits, now);
        Ok(core)
    }

    fn start(
        &mut self,
        bump: u64,
        durable: peer_lease::Durable,
        members: Vec<MemberEntry>,
        first: Option<io::FirstBoot>,
        permits: BTreeMap<TaskId, u64>,
        now: Now,
    ) {
        let mut writes = vec![(DISK_BUMP.to_vec(), Some(codec::encode(&bump)))];
        if first.is_some() {
            writes.push((DISK_LEASE.to_vec(), Some(codec::encode(&durable))));
        }
        let mut seeds = members;
        if let Some(first) = first {
            if let Some(members) = first.members {
                writes.push((DISK_MEMBERS.to_vec(), Some(codec::encode(&members))));
                seeds = members;
            } else {
                let settings = ClusterSettings { created: now.wall, join_secret: first.join_secret };
                self.store.write(vec![(Key::Cluster, Some(Value::Cluster(settings)))], Term::ZERO, now);
            }
            let policy =
                NodePolicy { availability: first.availability, labels: first.labels, ..NodePolicy::new(self.me) };
            self.store.write(vec![(Key::NodePolicy(self.me), Some(Value::NodePolicy(policy)))], Term::ZERO, now);
        }
        // The initial state is written atomically. A partial write could lose the join secret,
        // which no other node has yet.
        let mut said = Vec::new();
        while let Some(output) = self.store.poll_output() {
            match output {
                peer_store::Output::Persist(more) => writes.extend(more),
                other => said.push(other),
            }
        }
        self.bump_persist = self.outbox.persist(writes);
        said.into_iter().for_each(|output| self.on_store(output, now));
        self.adopt_records(now);
        self.remember_leave(permits, now);
        self.membership.restore(seeds, now.mono);
        self.write_fact(now);
        // The data plane starts with an empty route table and reports when it has applied it.
        self.outbox.push_now(Effect::Publish { version: 0, table: Arc::default() });
        self.settle(now);
    }

    /// Initializes the subsystems from the records that earlier generations persisted.
    fn adopt_records(&mut self, now: Now) {
        let removed: Vec<NodeId> = self.store.nodes().into_iter().filter(|n| self.policy(*n).removed).collect();
        for node in removed {
            self.check_removal(node, now);
        }
        if let Some(Value::Electorate(electorate)) = self.store.get(&Key::Electorate) {
            self.lease.learn(electorate.clone(), now.mono);
        }
        if let Some(term) = self.store.records().map(|r| r.stamp.term).max() {
            self.lease.saw_term(term, now.mono);
        }
        let revisions: Vec<_> = self.store.all_revisions().collect();
        for (service, revision) in revisions {
            self.spec(service, revision);
        }
        for task in self.store.tasks() {
            self.routes.task_changed(task.id, &self.store);
        }
        for status in self.store.statuses().filter(|s| s.node == self.me) {
            self.deliveries.remember(status);
        }
        for service in self.store.services() {
            self.routes.service_changed(service.id);
        }
        let mine: Vec<TaskId> = self.store.tasks().filter(|t| t.node == Some(self.me)).map(|t| t.id).collect();
        for task in mine {
            self.assign(task, now);
        }
        // A task that was removed while the agent was stopped may still have a container here.
        let buried: Vec<TaskId> = self.store.buried_tasks().collect();
        for task in buried {
            self.worker.forget(task, now);
        }
    }
}

/// Returns the initial voter set. The founder is the only voter at first. A joining node starts
/// with an empty set and learns the real one from replicated records.
fn first_electorate(me: NodeId, founds: bool) -> Electorate {
    let mut electorate = Electorate::first(me);
    if !founds {
        electorate.voters.clear();
    }
    electorate
}

fn read<T: serde::de::DeserializeOwned>(boot: &Boot, key: &[u8], what: &'static str) -> Result<Option<T>, BootError> {
    let bytes = boot.durable.get(key);
    bytes.map(|b| codec::decode(b, limits::MAX_MESSAGE_BYTES)).transpose().map_err(|why| BootError::Value { what, why })
}
