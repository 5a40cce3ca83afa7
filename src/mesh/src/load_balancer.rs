//! Load balancer: round robin, source affinity, and an optional preference for local replicas.

use peer_model::ids::TaskId;
use peer_model::spec::PortOptions;
use peer_routing::{Backend, BackendAddress};
use std::net::IpAddr;

/// Selects a backend that is not in `tried`, or returns `None` if there is none.
/// `round_robin_index` must increase with every selection for the port.
pub fn select_backend<'a>(
    backends: &'a [Backend],
    options: &PortOptions,
    round_robin_index: usize,
    client: IpAddr,
    tried: &[TaskId],
) -> Option<&'a Backend> {
    let is_local = |b: &Backend| matches!(b.address, BackendAddress::Local(_));
    let untried = |b: &Backend| !tried.contains(&b.task);
    let only_local = options.prefer_local && backends.iter().any(|b| is_local(b) && untried(b));
    let is_eligible = |b: &&Backend| untried(b) && (!only_local || is_local(b));
    if options.sticky_source {
        // Rendezvous hashing gives the same result on every node. Adding or removing a replica
        // moves only that replica's clients.
        return backends.iter().filter(is_eligible).max_by_key(|b| rendezvous_hash(client, b.task));
    }
    if only_local {
        // Rotate among the eligible backends only. Skipping forward would overload a backend that
        // follows many ineligible ones.
        let count = backends.iter().filter(is_eligible).count();
        return backends.iter().filter(is_eligible).nth(round_robin_index % count.max(1));
    }
    (0..backends.len())
        .filter_map(|n| backends.get(round_robin_index.wrapping_add(n) % backends.len()))
        .find(is_eligible)
}

/// Returns the rendezvous hash of `client` and `task`. Uses the SplitMix64 finalizer, so every
/// input bit affects every output bit.
fn rendezvous_hash(client: IpAddr, task: TaskId) -> u64 {
    let mix = |mut x: u64| {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    let bits = match client.to_canonical() {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let halves = [bits, task.as_u128()].into_iter().flat_map(|x| [x as u64, (x >> 64) as u64]);
    halves.fold(0x9e37_79b9_7f4a_7c15, |seed, half| mix(seed.wrapping_mul(31) ^ mix(half.wrapping_add(seed))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    fn backend(task: u128, local: bool) -> Backend {
        let localhost = IpAddr::from([127, 0, 0, 1]);
        let address = if local {
            BackendAddress::Local(localhost)
        } else {
            BackendAddress::Remote { agent: SocketAddr::new(localhost, 1), ingress_ip: None }
        };
        Backend { task: TaskId::from_u128(task), node: NodeId::from_u128(1), target: 80, address }
    }

    fn client(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn prefer_local_rotates_local_replicas_and_falls_back_to_remote() {
        let backends = [backend(1, false), backend(2, true), backend(3, false), backend(4, true)];
        let options = PortOptions { prefer_local: true, ..PortOptions::default() };
        let mut counts = BTreeMap::<u128, usize>::new();
        for round_robin_index in 0..100 {
            let chosen = select_backend(&backends, &options, round_robin_index, client(1), &[]).unwrap();
            *counts.entry(chosen.task.as_u128()).or_default() += 1;
        }
        assert_eq!(counts, BTreeMap::from([(2, 50), (4, 50)]));
        let local_tasks = [TaskId::from_u128(2), TaskId::from_u128(4)];
        assert_eq!(select_backend(&backends, &options, 0, client(1), &local_tasks[..1]).unwrap().task.as_u128(), 4);
        assert!(
            [1, 3].contains(&select_backend(&backends, &options, 0, client(1), &local_tasks).unwrap().task.as_u128())
        );
    }

    /// With 10,000 clients and ten replicas, each replica gets 1,000 clients, within 10%.
    #[test]
    fn sticky_source_spreads_evenly_and_moves_only_clients_of_removed_replica() {
        let options = PortOptions { sticky_source: true, ..PortOptions::default() };
        let ten: Vec<Backend> = (1..=10).map(|n| backend(n, false)).collect();
        let nine: Vec<Backend> = ten.iter().filter(|b| b.task.as_u128() != 4).cloned().collect();
        let mut counts = BTreeMap::<u128, usize>::new();
        for n in 0..10_000 {
            let task_for = |backends: &[Backend], round_robin_index| {
                select_backend(backends, &options, round_robin_index, client(n), &[]).unwrap().task.as_u128()
            };
            let (before, after) = (task_for(&ten, 0), task_for(&nine, 7));
            assert_eq!(before, task_for(&ten, 5), "the round-robin index must not affect sticky selection");
            assert!(before == after || before == 4, "client {n} moved from {before} to {after}");
            *counts.entry(before).or_default() += 1;
        }
        assert!(counts.values().all(|count| (900..1_100).contains(count)), "{counts:?}");
    }
}
