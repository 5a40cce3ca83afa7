//! Load balancer: round robin, source affinity, and an optional preference for local replicas.
//!
//! If there is a split, the balancer first selects the canary group or the stable group by weight,
//! and applies its rules within that group.

use peer_model::ids::TaskId;
use peer_model::spec::PortOptions;
use peer_routing::{Backend, BackendAddress, Backends, Split, SplitCursor};
use std::net::IpAddr;

/// The selection state of one published port or route destination.
#[derive(Default)]
pub struct LoadBalancer {
    /// Decides which of the successive connections make up the canary's share.
    split_cursor: SplitCursor,
    /// The last selection in the stable group, or among all backends if the port has no split.
    previous_stable: Option<TaskId>,
    previous_canary: Option<TaskId>,
}

impl LoadBalancer {
    /// Selects one of a port's `backends` that is not in `tried`. Returns `None` if there is none.
    ///
    /// A retry prefers the stable group. A canary that fails therefore fails no request that can be
    /// retried, and a failing stable task does not increase the canary's share.
    pub fn select<'a>(
        &mut self,
        (backends, split): (&'a Backends, Option<&'a Split>),
        options: &PortOptions,
        client: IpAddr,
        tried: &[TaskId],
    ) -> Option<&'a Backend> {
        let Some(split) = split else {
            let backend = select_backend(backends, options, self.previous_stable, client, tried)?;
            self.previous_stable = Some(backend.task);
            return Some(backend);
        };

        // Only a first attempt counts towards the canary's share.
        let mut prefers_canary = false;
        if tried.is_empty() {
            prefers_canary = self.next_is_canary(split, options, client);
        }

        let stable = (&split.stable, &mut self.previous_stable);
        let canary = (&split.canary, &mut self.previous_canary);
        let groups = if prefers_canary {
            [canary, stable]
        } else {
            [stable, canary]
        };

        // Fall back to the other group if the preferred one has no replica left.
        for (backends, previous) in groups {
            if let Some(backend) = select_backend(backends, options, *previous, client, tried) {
                *previous = Some(backend.task);
                return Some(backend);
            }
        }

        None
    }

    /// Decides whether a new connection from `client` belongs to the canary's share.
    fn next_is_canary(&mut self, split: &Split, options: &PortOptions, client: IpAddr) -> bool {
        if options.sticky_source {
            // The hash is the same on every node and in every step, so a client that has reached
            // the canary stays there as the share grows.
            return percentile_of(client) < u64::from(split.percent);
        }

        self.split_cursor.next_is_canary(split.percent)
    }
}

/// Selects a backend that is not in `tried`, or returns `None` if there is none.
/// Round robin continues after `previous`, the last selection.
fn select_backend<'a>(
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
        return backends
            .iter()
            .filter(is_eligible)
            .max_by_key(|b| rendezvous_hash(client, b.task));
    }

    backends.iter_after(previous).find(is_eligible)
}

/// Returns a number below 100 that depends only on `client`.
fn percentile_of(client: IpAddr) -> u64 {
    // The task id is an arbitrary constant, so that the result does not depend on any replica.
    rendezvous_hash(client, TaskId::from_u128(0)) % 100
}

/// Returns the rendezvous hash of `client` and `task`.
fn rendezvous_hash(client: IpAddr, task: TaskId) -> u64 {
    let client_bits = match client.to_canonical() {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    };

    let mut hash: u64 = 0x9e37_79b9_7f4a_7c15;
    for bits in [client_bits, task.as_u128()] {
        for half in [bits as u64, (bits >> 64) as u64] {
            hash = mix(hash.wrapping_mul(31) ^ mix(half.wrapping_add(hash)));
        }
    }
    hash
}

/// The finalizer of SplitMix64. Every input bit affects every output bit.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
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
            BackendAddress::Remote {
                agent: SocketAddr::new(localhost, 1),
                ingress_ip: None,
            }
        };
        Backend {
            task: TaskId::from_u128(task),
            node: NodeId::from_u128(1),
            target: 80,
            address,
        }
    }

    fn client(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn prefer_local_rotates_local_replicas_and_falls_back_to_remote() {
        let backends = Backends::from([
            backend(1, false),
            backend(2, true),
            backend(3, false),
            backend(4, true),
        ]);
        let options = PortOptions {
            prefer_local: true,
            ..PortOptions::default()
        };
        let mut counts = BTreeMap::<u128, usize>::new();
        let mut previous = None;
        for _ in 0..100 {
            let chosen = select_backend(&backends, &options, previous, client(1), &[]).unwrap();
            previous = Some(chosen.task);
            *counts.entry(chosen.task.as_u128()).or_default() += 1;
        }
        assert_eq!(counts, BTreeMap::from([(2, 50), (4, 50)]));
        let local_tasks = [TaskId::from_u128(2), TaskId::from_u128(4)];
        assert_eq!(
            select_backend(&backends, &options, None, client(1), &local_tasks[..1])
                .unwrap()
                .task
                .as_u128(),
            4
        );
        assert!(
            [1, 3].contains(
                &select_backend(&backends, &options, None, client(1), &local_tasks)
                    .unwrap()
                    .task
                    .as_u128()
            )
        );
    }

    /// With 10,000 clients and ten replicas, each replica gets 1,000 clients, within 10%.
    #[test]
    fn sticky_source_spreads_evenly_and_moves_only_clients_of_removed_replica() {
        let options = PortOptions {
            sticky_source: true,
            ..PortOptions::default()
        };
        let ten: Backends = (1..=10).map(|n| backend(n, false)).collect();
        let nine: Backends = ten
            .iter()
            .filter(|b| b.task.as_u128() != 4)
            .cloned()
            .collect();
        let mut counts = BTreeMap::<u128, usize>::new();
        for n in 0..10_000 {
            let task_for = |backends: &Backends, previous| {
                select_backend(
                    backends,
                    &options,
                    Some(TaskId::from_u128(previous)),
                    client(n),
                    &[],
                )
                .unwrap()
                .task
                .as_u128()
            };
            let before = task_for(&ten, 0);
            let after = task_for(&nine, 7);
            assert_eq!(
                before,
                task_for(&ten, 5),
                "the previous selection must not affect sticky selection"
            );
            assert!(
                before == after || before == 4,
                "client {n} moved from {before} to {after}"
            );
            *counts.entry(before).or_default() += 1;
        }
        assert!(
            counts.values().all(|count| (900..1_100).contains(count)),
            "{counts:?}"
        );
    }

    /// Tasks 1 to 3 are stable, and 4 and 5 are canaries. The odd ones are local.
    fn split(percent: u8) -> Split {
        let group = |tasks: &[u128]| {
            tasks
                .iter()
                .map(|task| backend(*task, task % 2 == 1))
                .collect()
        };
        Split {
            percent,
            stable: group(&[1, 2, 3]),
            canary: group(&[4, 5]),
        }
    }

    /// Selects a task for each of `count` different clients.
    fn selections(split: &Split, options: PortOptions, count: u32, tried: &[u128]) -> Vec<u128> {
        let mut balancer = LoadBalancer::default();
        let all = split.stable.union(&split.canary);
        let tried: Vec<TaskId> = tried.iter().copied().map(TaskId::from_u128).collect();
        let select = |n| balancer.select((&all, Some(split)), &options, client(n), &tried);
        (0..count)
            .filter_map(select)
            .map(|backend| backend.task.as_u128())
            .collect()
    }

    #[test]
    fn split_interleaves_groups_and_rotates_within_each() {
        assert_eq!(
            selections(&split(25), PortOptions::default(), 12, &[]),
            [1, 2, 3, 4, 1, 2, 3, 5, 1, 2, 3, 4]
        );
        assert_eq!(
            selections(&split(100), PortOptions::default(), 3, &[]),
            [4, 5, 4]
        );
        let prefer_local = PortOptions {
            prefer_local: true,
            ..PortOptions::default()
        };
        assert_eq!(
            selections(&split(50), prefer_local, 6, &[]),
            [1, 5, 3, 5, 1, 5]
        );
        let remote_canary = Split {
            canary: [backend(4, false)].into(),
            ..split(50)
        };
        assert_eq!(
            selections(&remote_canary, prefer_local, 4, &[]),
            [1, 4, 3, 4],
            "the weight comes first"
        );
    }

    #[test]
    fn empty_group_yields_its_share_and_retry_prefers_stable_group() {
        let options = PortOptions::default();
        assert_eq!(
            selections(
                &Split {
                    canary: Backends::default(),
                    ..split(90)
                },
                options,
                3,
                &[]
            ),
            [1, 2, 3]
        );
        assert_eq!(
            selections(
                &Split {
                    stable: Backends::default(),
                    ..split(10)
                },
                options,
                3,
                &[]
            ),
            [4, 5, 4]
        );
        assert_eq!(selections(&split(100), options, 2, &[4]), [1, 2]);
        assert_eq!(selections(&split(50), options, 2, &[1]), [2, 3]);
        assert_eq!(selections(&split(50), options, 2, &[1, 2, 3]), [4, 5]);
    }

    #[test]
    fn sticky_clients_are_split_by_weight_and_move_only_towards_a_growing_canary() {
        let sticky = PortOptions {
            sticky_source: true,
            ..PortOptions::default()
        };
        let [before, after] =
            [10, 50].map(|percent| selections(&split(percent), sticky, 10_000, &[]));
        let canary_clients = |tasks: &[u128]| tasks.iter().filter(|task| **task >= 4).count();
        assert!(
            (900..1_100).contains(&canary_clients(&before)),
            "{}",
            canary_clients(&before)
        );
        assert!(
            (4_800..5_200).contains(&canary_clients(&after)),
            "{}",
            canary_clients(&after)
        );
        assert!(
            before
                .iter()
                .zip(&after)
                .all(|(before, after)| before == after || (*before < 4 && *after >= 4))
        );
    }
}
