//! Measurement of the state that remains after many nodes and names have come and gone.

use super::cluster::plan;
use crate::sim::clock::{MS, SECOND};
use crate::sim::plan::{NetworkParams, Op, Plan, ServiceParams};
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
    /// Bytes of all keys and values on disk, except for the audit log and the stored replies. Both
    /// have a fixed maximum length.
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

    let global = ServiceParams {
        replicas: None,
        ..ServiceParams::plain(1, 0)
    };
    let op = Op::Create {
        service: "global".to_owned(),
        spec: global,
    };
    plan.add_op(5_000, 0, op);
    add_temporary_nodes(&mut plan, nodes);
    add_temporary_names(&mut plan, names);

    // One more node joins after the collection.
    let end_ms = wave_start_ms(names.max(nodes / WAVE_SIZE)) + COLLECTION_MS;
    plan.add_op(end_ms + 1, 0, Op::Join { token: None });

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

fn wave_start_ms(wave: usize) -> u64 {
    START_MS + wave as u64 * WAVE_INTERVAL_MS
}

/// Joins nodes in waves, and removes each wave just before the next one.
fn add_temporary_nodes(plan: &mut Plan, count: usize) {
    for n in 0..count {
        let joins_ms = wave_start_ms(n / WAVE_SIZE);
        plan.add_op(joins_ms, 0, Op::Join { token: None });

        let removed_ms = joins_ms + WAVE_INTERVAL_MS * 9 / 10;
        let target = PERMANENT_NODES + n;
        plan.add_op(removed_ms, n % PERMANENT_NODES, Op::RemoveNode { target });
    }
}

/// Creates one service and one network in each wave, and removes them in the next.
fn add_temporary_names(plan: &mut Plan, count: usize) {
    for n in 0..count {
        let node = n % PERMANENT_NODES;
        let name = format!("name-{n}");

        let service = Op::Create {
            service: name.clone(),
            spec: ServiceParams::plain(1, 0),
        };
        let network = Op::CreateNetwork {
            network: name.clone(),
            spec: NetworkParams::default(),
        };
        plan.add_op(wave_start_ms(n), node, service);
        plan.add_op(wave_start_ms(n), node, network);

        let service = Op::RemoveService {
            service: name.clone(),
        };
        let network = Op::RemoveNetwork { network: name };
        plan.add_op(wave_start_ms(n + 1), node, service);
        plan.add_op(wave_start_ms(n + 1), node, network);
    }
}

fn state_size(world: &World) -> StateSize {
    let nodes = &world.cluster.nodes;
    let mut size = StateSize::default();
    for (n, core) in nodes.running_cores().filter(|(n, _)| *n < PERMANENT_NODES) {
        let store = core.inspect().store();
        let audit_entries = store.audit_count();
        let key_records = store.records().filter(|record| is_key(record)).count();
        let members = core.inspect().membership().members().count();
        let disk_bytes = nodes[n]
            .disk
            .image()
            .to_map()
            .iter()
            .filter(|(key, _)| !matches!(key_on_disk(key), Some(Key::Audit(_))))
            .filter(|(key, _)| !key.starts_with(peer_command_log::REPLY_PREFIX))
            .map(|(key, value)| key.len() + value.len())
            .sum();

        size = StateSize {
            records: size.records.max(store.len() - audit_entries - key_records),
            audit_entries: size.audit_entries.max(audit_entries),
            key_records: size.key_records.max(key_records),
            logs: size.logs.max(store.version_vector().len()),
            members: size.members.max(members),
            acks: size.acks.max(store.tracked_acks()),
            disk_bytes: size.disk_bytes.max(disk_bytes),
        };
    }

    size
}

/// Returns whether a record belongs to a cluster key.
fn is_key(record: &Record) -> bool {
    matches!(
        record.key,
        Key::ClusterKey(_) | Key::KeyGrant(..) | Key::CurrentKey
    )
}
