//! Startup of the core, either from persisted state or as a new node.

use crate::cluster::{ClusterKeys, ClusterState, Conflicts, Members, RosterPublisher, SpecCache};
use crate::cluster_events::ChangeTracker;
use crate::housekeeping::Housekeeping;
use crate::io::{Boot, Effect, FirstBoot};
use crate::leader::Leader;
use crate::local::{LocalDescription, LocalTasks, PermitClient};
use crate::outbox::Outbox;
use crate::planning::ProvisionalReplicas;
use crate::replication::{AntiEntropy, Pusher, Resync};
use crate::requests::PendingWrites;
use crate::requests::audit::AuditOutcomes;
use crate::routing::{Deregistrations, Routes};
use crate::shutdown::Shutdown;
use crate::{Core, disk};
use peer_executor::Worker;
use peer_lease::{DurableState, Lease};
use peer_membership::Membership;
use peer_model::ids::TaskId;
use peer_model::limits;
use peer_model::node::NodeSpec;
use peer_model::record::{ClusterSettings, Key, Term, Value};
use peer_model::time::{MonoTime, Now};
use peer_model::trust::{Admission, NodeKeys, Role};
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

impl Core {
    /// Starts a new generation of this node. The caller must then drain [`Core::poll_effect`].
    ///
    /// # Errors
    ///
    /// Fails if the persisted state is incomplete or cannot be decoded, or needs a later release.
    pub fn boot(boot: Boot, now: Now) -> Result<Self, BootError> {
        let me = boot.node;
        let generation =
            read_value::<u64>(&boot, disk::GENERATION, "generation number")?.unwrap_or(0) + 1;
        let members = read_value::<Vec<MemberEntry>>(&boot, disk::MEMBERS, "member table")?
            .unwrap_or_default();
        let durable = read_lease_state(&boot)?;
        let store = Store::load(me, boot.boot_id, boot.alloc_record, &boot.durable)?;
        boot.protocol.check_minimum(store.min_protocol())?;
        let permits = read_value::<BTreeMap<TaskId, u64>>(&boot, disk::PERMITS, "run permits")?
            .unwrap_or_default();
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
        let owner = peer_model::engine::ContainerOwner {
            cluster: boot.cluster,
            node: me,
        };
        let membership = Membership::new(
            me,
            boot.addr,
            generation,
            membership_config,
            seed ^ 1,
            now.mono,
        );
        let worker = Worker::new(owner, boot.hostname.clone(), 1, now.mono);
        let mut core = Self {
            description: LocalDescription::new(&boot, &store, now),
            audit: AuditOutcomes::load(me, &store),
            cluster: ClusterState {
                id: boot.cluster,
                initial_role: boot.role,
                store,
                specs: SpecCache::default(),
                keys: ClusterKeys::new(me, &boot.secrets),
                conflicts: Conflicts::default(),
                members: Members::new(me, boot.addr, membership),
                lease: Lease::new(
                    me,
                    lease_timing,
                    durable.clone(),
                    boot.first_boot.is_some(),
                    seed ^ 2,
                    now.mono,
                ),
            },
            outbox: Outbox::default(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            pusher: Pusher::default(),
            anti_entropy: AntiEntropy::new(now.mono),
            resync: Resync::default(),
            pending_writes: PendingWrites::default(),
            leader: Leader::new(timing.rebalance_delay, timing.tombstone_retention),
            provisional: ProvisionalReplicas::default(),
            disk_monitor: crate::local::DiskMonitor::default(),
            local: LocalTasks::new(owner, worker, now.mono),
            permits: PermitClient::default(),
            routes: Routes::new(boot.cluster, me, &boot.network),
            traffic: crate::canary::TrafficReporter::default(),
            roster: RosterPublisher::default(),
            deregistrations: Deregistrations::default(),
            housekeeping: Housekeeping::new(timing.tombstone_retention, now),
            shutdown: Shutdown::default(),
            changes: ChangeTracker::new(now.wall),
            is_synchronized: false,
            last_now: now,
        };
        // The voter set may change only after a leader has caught up with a majority of the voters.
        core.cluster.lease.forbid_changes();
        if boot.durable.contains_key(disk::MEMBERSHIP_ENDED) {
            core.end_membership(now);
        }
        let mut first_boot = boot.first_boot;
        if let Some(founder) = first_boot
            .as_mut()
            .filter(|first_boot| first_boot.members.is_none())
        {
            let encryption = peer_crypto::encryption_public_key(&boot.secrets.encryption_key);
            let admission = Admission {
                node: me,
                role: Role::Full,
                keys: NodeKeys {
                    signing: boot.signing_key,
                    encryption,
                },
                hostname: boot.hostname,
                admitted_by: me,
                token: None,
                source: None,
                admitted: now.wall,
            };
            founder
                .initial_values
                .push((Key::Admission(me), Value::Admission(admission)));
        }
        core.start(generation, durable, members, first_boot, permits, now);
        Ok(core)
    }

    /// Persists the new generation and a new node's initial state, then starts the components.
    fn start(
        &mut self,
        generation: u64,
        durable: DurableState,
        members: Vec<MemberEntry>,
        first_boot: Option<FirstBoot>,
        permits: BTreeMap<TaskId, u64>,
        now: Now,
    ) {
        let me = self.cluster.me();
        let mut writes = Vec::new();
        let mut seeds = members;
        if let Some(first_boot) = first_boot {
            writes.push(disk::put(disk::LEASE, &durable));
            if let Some(members) = first_boot.members {
                writes.push(disk::put(disk::MEMBERS, &members));
                seeds = members;
            } else {
                let mut values = BTreeMap::from([
                    (Key::Cluster, Value::Cluster(ClusterSettings::new(now.wall))),
                    (
                        Key::NetworkSettings,
                        Value::NetworkSettings(first_boot.network_settings),
                    ),
                ]);
                self.cluster.keys.found(&mut self.cluster.store, now);
                for (key, value) in first_boot.initial_values {
                    match self.cluster.keys.seal_value(value) {
                        Ok(value) => _ = values.insert(key, value),
                        Err(error) => self
                            .outbox
                            .warn(format!("skipped the initial record {key:?}: {error}")),
                    }
                }
                let values = values
                    .into_iter()
                    .map(|(key, value)| (key, Some(value)))
                    .collect();
                self.cluster.store.write(values, Term::ZERO, now);
            }
            // The leader writes a worker's spec when it admits the worker.
            if !self.cluster.is_worker(me) {
                let node_spec = NodeSpec {
                    availability: first_boot.availability,
                    labels: first_boot.labels,
                    ..NodeSpec::new(me)
                };
                self.cluster.store.write(
                    vec![(Key::NodeSpec(me), Some(Value::NodeSpec(node_spec)))],
                    Term::ZERO,
                    now,
                );
            }
        }
        // The initial state is written atomically. A partial write could lose the cluster key,
        // which no other node has yet.
        while let Some(output) = self.cluster.store.poll_output() {
            if let peer_store::Output::Persist(store_writes) = output {
                writes.extend(store_writes);
            }
        }
        self.cluster
            .members
            .persist_generation(generation, writes, &mut self.outbox);
        self.refresh_keys();
        // The local tasks' networks depend on the description.
        self.description.write(&mut self.cluster.store, now);
        self.update_role(me, now);
        // To the other components, every record is new. This includes the tombstone of a task that
        // may still have a container here.
        let keys: Vec<Key> = self
            .cluster
            .store
            .records()
            .map(|record| record.key.clone())
            .collect();
        keys.into_iter()
            .for_each(|key| self.on_record_changed(key, now));
        self.local
            .assign_changed(&self.cluster.store, &self.cluster.specs, now);
        for (task, until) in permits {
            self.local.worker.restore_permit(task, MonoTime(until), now);
        }
        self.cluster.members.restore(seeds, now.mono);
        self.cluster.inherit_voter_set(&mut self.outbox, now.mono);
        // The data plane starts with an empty route table and reports when it has applied it.
        self.outbox.push_now(Effect::Publish {
            version: 0,
            table: Arc::default(),
        });
        self.run_to_fixpoint(now);
    }
}

/// Returns the persisted lease state, or the initial one on the first start.
fn read_lease_state(boot: &Boot) -> Result<DurableState, BootError> {
    if let Some(durable) = read_value(boot, disk::LEASE, "lease state")? {
        return Ok(durable);
    }
    // The founder is the only voter at first. A joining node starts with an empty set and learns
    // the current set from replicated records.
    let mut voter_set = VoterSet::initial(boot.node);
    if boot
        .first_boot
        .as_ref()
        .ok_or(BootError::MissingLeaseState)?
        .members
        .is_some()
    {
        voter_set.voters.clear();
    }
    Ok(DurableState::new(voter_set))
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
