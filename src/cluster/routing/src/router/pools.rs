//! The backends of one service, and the choice of those that receive a frontend's traffic.
//!
//! During a canary release, a frontend's backends form two *groups*, stable and canary, and the
//! split gives each its share.
//!
//! The backends are kept in *pools*, one for each frontend, group and node liveness. Within a
//! group, only the best pool is used.

use super::layout::PortLayout;
use crate::{Backends, CanaryTraffic, Endpoint, Frontend, RouteTable, Split};
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::Liveness;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The part of the route table that one service contributes.
#[derive(Debug, Default)]
pub(super) struct ServiceRoutes {
    pub(super) layout: PortLayout,
    /// The endpoints that can be a backend or a local target.
    pub(super) endpoints: BTreeMap<TaskId, Box<Endpoint>>,
    /// The ready backends of each frontend, by group and by the liveness of their nodes. No entry
    /// is empty.
    pub(super) backends: BTreeMap<PoolKey, Backends>,
    pub(super) canary: Option<CanaryTraffic>,
}

/// Identifies a pool: the backends of one frontend that are in the same group, and whose nodes have
/// the same liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolKey {
    pub(super) frontend: Frontend,
    pub(super) group: Group,
    pub(super) liveness: Liveness,
}

/// The side of a [`Split`] that a task is on. Without a release, all tasks are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    Stable,
    Canary,
}

/// The backends of one pool, and the liveness of their nodes.
#[derive(Clone, Copy)]
struct Pool<'a> {
    liveness: Liveness,
    backends: &'a Backends,
}

/// The pools that receive a frontend's traffic.
struct UsedPools<'a> {
    stable: Option<Pool<'a>>,
    canary: Option<Pool<'a>>,
}

impl ServiceRoutes {
    /// Returns the pool of `group` whose nodes have the best liveness.
    fn best_pool(&self, frontend: Frontend, group: Group) -> Option<Pool<'_>> {
        let key = |liveness| PoolKey {
            frontend,
            group,
            liveness,
        };

        let mut pools = self
            .backends
            .range(key(Liveness::Alive)..=key(Liveness::Down));
        let (key, backends) = pools.next()?;
        Some(Pool {
            liveness: key.liveness,
            backends,
        })
    }

    /// Selects the pools that receive the traffic of `frontend`. `is_preview` is true for a preview
    /// port or route.
    fn used_pools(&self, frontend: Frontend, is_preview: bool) -> UsedPools<'_> {
        let stable = self.best_pool(frontend, Group::Stable);
        let canary = self.best_pool(frontend, Group::Canary);
        let only_stable = UsedPools {
            stable,
            canary: None,
        };

        let Some(traffic) = self.canary else {
            return only_stable;
        };
        if traffic.is_aborted {
            return only_stable;
        }
        if is_preview {
            return UsedPools {
                stable: None,
                canary,
            };
        }
        if traffic.percent == 0 {
            return only_stable;
        }

        // The canary group is not used while its nodes are less healthy than the stable group's.
        if let (Some(stable), Some(canary)) = (stable, canary)
            && canary.liveness > stable.liveness
        {
            return only_stable;
        }

        UsedPools { stable, canary }
    }

    /// Writes the backends and the split of `frontend` to `table`.
    pub(super) fn route(&self, frontend: Frontend, table: &mut RouteTable) {
        let is_preview = self.layout.is_preview(frontend);
        let used = self.used_pools(frontend, is_preview);

        let stable = used
            .stable
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        let canary = used
            .canary
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        let all = stable.union(&canary);

        let traffic = self.canary.filter(|_| !is_preview);
        let split = traffic.map(|traffic| Split {
            percent: traffic.percent,
            stable,
            canary,
        });
        table.set_backends(frontend, all, split);

        // The agent of an away node is restarting, so connections to it must not stay open.
        let uses_away_node = [used.stable, used.canary]
            .iter()
            .flatten()
            .any(|pool| pool.liveness == Liveness::Away);
        if uses_away_node {
            table.no_keep_alive.insert(frontend);
        } else {
            table.no_keep_alive.remove(&frontend);
        }
    }

    /// Replaces the backends of an endpoint that has changed from `old` to `new`. Returns the
    /// frontends whose backends have changed.
    pub(super) fn update_backends(
        &mut self,
        old: Option<&Endpoint>,
        new: Option<&Endpoint>,
        me: NodeId,
    ) -> Vec<Frontend> {
        let mut changed = Vec::new();
        for (frontend, routed) in self.layout.frontends() {
            let before = old.and_then(|endpoint| endpoint.backend(frontend, &routed, me));
            let after = new.and_then(|endpoint| endpoint.backend(frontend, &routed, me));
            if before == after {
                continue;
            }

            if let Some((key, backend)) = before
                && let Entry::Occupied(mut pool) = self.backends.entry(key)
            {
                pool.get_mut().remove(backend.task);
                if pool.get().is_empty() {
                    pool.remove();
                }
            }
            if let Some((key, backend)) = after {
                self.backends.entry(key).or_default().insert(backend);
            }
            changed.push(frontend);
        }
        changed
    }
}
