//! Measurement of the state that remains after many nodes and names have come and gone.

use super::cluster::plan;
use crate::sim::clock::{MS, SECOND};
use crate::sim::plan::{NetworkParams, Op, PlannedOp, ServiceParams};
use crate::sim::world::World;
use peer_core::inspect::key_on_disk;
use peer_model::record::{Key, Record};

/// The nodes that stay. They are enough for a full voter set.
const PERMANENT_NODES: usize = 5;
/// The number of nodes that join together.
const WAVE_SIZE: usize = 5;
const WAVE_INTERVAL_MS: u64 = 1_000;
const START_MS: u64 = 30_000;
const TOMBSTONE_RETENTION_S: u64 = 15;
/// Enough time for all steps of the collection, each of which waits for messages in flight.
const COLLECTION_MS: u64 = 420_000;

/// The size of a node's state. Each field is the maximum of all permanent nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateSize {
    /// Records, including tombstones, other than those of the next two fields.
    pub records: usize,
    /// Entries of the audit log.
    pub audit_entries: usize,
    /// Records of cluster keys and their grants, including tombstones.
    pub key_records: usize,
    /// Entries of the version vector.
    pub logs: usize,
    /// Entries of the member table.
    pub members: usize,
    /// Remembered acknowledgements of other nodes.
    pub acks: usize,
    /// Bytes of all keys and values on disk, except for the audit log.
    pub disk_bytes: usize,
}

/// The result of [`measure`].
#[derive(Debug)]
pub struct Churn {
    /// The state before the first join.
    pub before: StateSize,
    /// The state after the collection.
    pub after: StateSize,
    /// The number of nodes that a node bans if it joins after the collection.
    pub banned_by_new_node: usize,
    /// The invariant that was violated, if any.
    pub violation: Option<String>,
}

/// Joins and removes `nodes` nodes while a global service runs. Meanwhile, creates and removes
/// `names` services and networks, each with its own name.
pub fn measure(nodes: usize, names: usize, seed: u64) -> Churn {
    let mut plan = plan(PERMANENT_NODES, seed);
    plan.conditions.tombstone_retention_s = Some(TOMBSTONE_RETENTION_S);
    let mut add = |at_ms, node, op| {
        plan.ops.push(PlannedOp {
            at_ms,
            node,
            retry_after_ms: None,
            op,
        })
    };
    let global = ServiceParams {
        replicas: None,
        ..ServiceParams::plain(1, 0)
    };
    add(
        5_000,
        0,
        Op::Create {
            service: "global".to_owned(),
            spec: global,
        },
    );
    let start_of = |wave: usize| START_MS + wave as u64 * WAVE_INTERVAL_MS;
    for n in 0..nodes {
        let at = start_of(n / WAVE_SIZE);
        add(at, 0, Op::Join { token: None });
        add(
            at + WAVE_INTERVAL_MS * 9 / 10,
            n % PERMANENT_NODES,
            Op::RemoveNode {
                target: PERMANENT_NODES + n,
            },
        );
    }
    for n in 0..names {
        let (at, node, name) = (start_of(n), n % PERMANENT_NODES, format!("name-{n}"));
        let network = NetworkParams {
            subnet: None,
            internal: false,
            attachable: false,
        };
        add(
            at,
            node,
            Op::Create {
                service: name.clone(),
                spec: ServiceParams::plain(1, 0),
            },
        );
        add(
            at,
            node,
            Op::CreateNetwork {
                network: name.clone(),
                spec: network,
            },
        );
        add(
            at + WAVE_INTERVAL_MS,
            node,
            Op::RemoveService {
                service: name.clone(),
            },
        );
        add(
            at + WAVE_INTERVAL_MS,
            node,
            Op::RemoveNetwork { network: name },
        );
    }
    let end_ms = start_of(names.max(nodes / WAVE_SIZE)) + COLLECTION_MS;
    add(end_ms + 1, 0, Op::Join { token: None });

    let mut world = World::for_benchmark(&plan, SECOND);
    world.run_to((START_MS - 1) * MS);
    let before = state_size(&world);
    world.run_to(end_ms * MS);
    let after = state_size(&world);
    world.run_to(end_ms * MS + 10 * SECOND);
    let banned_by_new_node = world.cluster.nodes[PERMANENT_NODES + nodes].banned.len();
    Churn {
        before,
        after,
        banned_by_new_node,
        violation: world.ctx.violation.as_ref().map(|v| format!("{v:?}")),
    }
}

fn state_size(world: &World) -> StateSize {
    let mut size = StateSize::default();
    for (n, core) in world
        .cluster
        .nodes
        .running_cores()
        .filter(|(n, _)| *n < PERMANENT_NODES)
    {
        let (store, disk) = (
            core.inspect().store(),
            world.cluster.nodes[n].disk.image().to_map(),
        );
        let is_key = |record: &&Record| {
            matches!(
                record.key,
                Key::ClusterKey(_) | Key::KeyGrant(..) | Key::CurrentKey
            )
        };
        let (audit_entries, key_records) =
            (store.audit_count(), store.records().filter(is_key).count());
        let disk = disk
            .iter()
            .filter(|(key, _)| !matches!(key_on_disk(key), Some(Key::Audit(_))));
        size = StateSize {
            records: size.records.max(store.len() - audit_entries - key_records),
            audit_entries: size.audit_entries.max(audit_entries),
            key_records: size.key_records.max(key_records),
            logs: size.logs.max(store.version_vector().len()),
            members: size
                .members
                .max(core.inspect().membership().members().count()),
            acks: size.acks.max(store.tracked_acks()),
            disk_bytes: size
                .disk_bytes
                .max(disk.map(|(key, value)| key.len() + value.len()).sum()),
        };
    }
    size
}
