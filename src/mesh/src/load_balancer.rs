//! Load balancer: round robin, source affinity, and an optional preference for local replicas.

use peer_model::ids::TaskId;
use peer_model::spec::PortOptions;
use peer_routing::{Backend, BackendAddress, Backends};
use std::net::IpAddr;

/// Selects a backend that is not in `tried`, or returns `None` if there is none.
/// Round robin continues after `previous`, the port's last selection.
pub fn select_backend<'a>(
    backends: &'a Backends,
    options: &PortOptions,
    previous: Option<TaskId>,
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
    backends.iter_after(previous).find(is_eligible)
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
        let backends = Backends::from([backend(1, false), backend(2, true), backend(3, false), backend(4, true)]);
        let options = PortOptions { prefer_local: true, ..PortOptions::default() };
        let mut counts = BTreeMap::<u128, usize>::new();
        let mut previous = None;
        for _ in 0..100 {
            let chosen = select_backend(&backends, &options, previous, client(1), &[]).unwrap();
            previous = Some(chosen.task);
            *counts.entry(chosen.task.as_u128()).or_default() += 1;
        }
        assert_eq!(counts, BTreeMap::from([(2, 50), (4, 50)]));
        let local_tasks = [TaskId::from_u128(2), TaskId::from_u128(4)];
        assert_eq!(select_backend(&backends, &options, None, client(1), &local_tasks[..1]).unwrap().task.as_u128(), 4);
        assert!(
            [1, 3]
                .contains(&select_backend(&backends, &options, None, client(1), &local_tasks).unwrap().task.as_u128())
        );
    }

    /// With 10,000 clients and ten replicas, each replica gets 1,000 clients, within 10%.
    #[test]
    fn sticky_source_spreads_evenly_and_moves_only_clients_of_removed_replica() {
        let options = PortOptions { sticky_source: true, ..PortOptions::default() };
        let ten: Backends = (1..=10).map(|n| backend(n, false)).collect();
        let nine: Backends = ten.iter().filter(|b| b.task.as_u128() != 4).cloned().collect();
        let mut counts = BTreeMap::<u128, usize>::new();
        for n in 0..10_000 {
            let task_for = |backends: &Backends, previous| {
                select_backend(backends, &options, Some(TaskId::from_u128(previous)), client(n), &[])
                    .unwrap()
                    .task
                    .as_u128()
            };
            let (before, after) = (task_for(&ten, 0), task_for(&nine, 7));
            assert_eq!(before, task_for(&ten, 5), "the previous selection must not affect sticky selection");
            assert!(before == after || before == 4, "client {n} moved from {before} to {after}");
            *counts.entry(before).or_default() += 1;
        }
        assert!(counts.values().all(|count| (900..1_100).contains(count)), "{counts:?}");
    }
}
