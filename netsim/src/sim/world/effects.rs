//! Executes the effects of a core. Each effect passes the relevant checks and then goes to a
//! simulated driver.

use super::*;

impl World {
    pub(super) fn carry_out(&mut self, n: usize, effect: Effect) {
        match effect {
            Effect::Send { to, datagram, bytes, .. } => {
                self.hash.bytes(&bytes);
                self.check_sent(n, to, &bytes);
                self.check_acknowledged(n, &bytes);
                self.check_size_sent(n, datagram, bytes.len());
                if let Some(to) = self.index_of(to) {
                    self.send(n, to, datagram, bytes);
                }
            }
            Effect::Persist { id, writes, again } => self.persist(n, id, writes, again),
            Effect::Engine { op, what } => self.engine_ask(n, op, what),
            Effect::Publish { version, table } => self.mesh_publish(n, version, table),
            Effect::AwaitDrained { task, .. } => self.mesh_await(n, task),
            Effect::Reply { id, reply } => self.answered(n, id, reply),
            Effect::Ban(nodes) => {
                self.nodes[n].banned = nodes;
                self.close_banned(n);
            }
            Effect::Notice(notice) => self.noticed(n, notice),
            Effect::Stopped => {
                self.trace.say(self.now, Some(n), || "stopped".to_owned());
                if self.nodes[n].told_removed {
                    self.nodes[n].gone = true;
                }
                self.end(n, true, false);
                if let Some(at) = self.nodes[n].back_at {
                    self.push_at(at, Ev::Start { node: n });
                }
            }
        }
    }

    pub(in crate::sim) fn persist(
        &mut self,
        n: usize,
        id: PersistId,
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        again: bool,
    ) {
        self.check_persist(n, id);
        let mean = self.plan.weather.disk_us;
        let now = self.now;
        let disk = &mut self.nodes[n].disk;
        let slow = if disk.slow_until > now { self.disk_rng.around(disk.slow_us) } else { 0 };
        let life = self.nodes[n].life;
        let disk = &mut self.nodes[n].disk;
        for (key, value) in &writes {
            self.hash.bytes(key);
            self.hash.bytes(value.as_deref().unwrap_or_default());
        }
        let writes: Writes = match &mut self.gauge {
            Some(gauge) => writes.into_iter().map(|(k, v)| (gauge.blob(k), v.map(|v| gauge.blob(v)))).collect(),
            None => writes.into_iter().map(|(k, v)| (k.into(), v.map(Into::into))).collect(),
        };
        // After a failed write, later writes do not reach the disk until the core retries.
        if again || !disk.has_gap {
            if self.gauge.is_none() {
                self.check.disks[n].issue(id, &writes);
            }
            disk.issue(id, writes);
        }
        disk.has_gap = disk.full_until > now || disk.has_gap && !again;
        // Writes complete in order.
        let at = (now + 50 + self.disk_rng.around(mean) + slow).max(disk.busy_until);
        disk.busy_until = at;
        if disk.has_gap {
            self.probes.hit("a disk was full");
            self.push_at(at, Ev::WriteFailed { node: n, life, id });
        } else {
            self.push_at(at, Ev::Written { node: n, life, id });
        }
    }

    fn noticed(&mut self, n: usize, notice: Notice) {
        if self.trace.on {
            let text = match &notice {
                Notice::NodeUp(node) => format!("marks {} up", self.name(*node)),
                Notice::NodeDown(node) => format!("marks {} DOWN", self.name(*node)),
                Notice::LeaseAcquired { term } => format!("ACQUIRED the lease, term {term}"),
                Notice::LeaseLost { term } => format!("lost the lease, term {term}"),
                Notice::ElectorateChanged { voters } => {
                    let voters: Vec<usize> = voters.iter().filter_map(|v| self.index_of(*v)).collect();
                    format!("voter set {voters:?}")
                }
                Notice::TaskStatus { task, phase, error } => {
                    let core = self.nodes[n].core.as_ref();
                    let of = core.and_then(|core| Some((core.store().task(*task)?, core.store())));
                    let service =
                        of.and_then(|(task, store)| Some((store.service(task.service)?.name.clone(), task.slot)));
                    let of = service.map(|(name, slot)| format!(" of {name} {slot:?}")).unwrap_or_default();
                    format!("task {task:?}{of} {phase} {error}")
                }
                Notice::RolloutState { state, message, .. } => format!("rollout {state}: {message}"),
                Notice::Removed => "was removed from the cluster".to_owned(),
                Notice::Warning(text) => format!("warning: {text}"),
            };
            self.trace.say(self.now, Some(n), || text);
        }
        if let (Notice::NodeDown(node), Some(gauge)) = (&notice, &mut self.gauge) {
            gauge.downs.push((self.now, n, *node));
        }
        match notice {
            Notice::Removed => self.nodes[n].told_removed = true,
            Notice::LeaseLost { .. } => {
                self.probes.hit("a leader lost its lease");
                self.probe_drains(n);
                self.check_lost(n);
            }
            Notice::NodeUp(node) => self.check_seen(n, node, true),
            Notice::NodeDown(node) => {
                self.probes.hit("a node was marked down");
                self.check_seen(n, node, false);
            }
            Notice::RolloutState { state: "paused", .. } => self.probes.hit("an update paused"),
            Notice::RolloutState { state: "rollback_started", message, .. } => {
                let by_itself = message.contains("due to failure");
                self.probes.hit(if by_itself { "a rollback started automatically" } else { "an operator rolled back" });
            }
            Notice::ElectorateChanged { voters } => self.probe_electorate(voters),
            Notice::RolloutState { state: "rollback_completed", .. } => self.probes.hit("a rollback completed"),
            Notice::RolloutState { state: "completed", .. } => self.probes.hit("an update completed"),
            Notice::Warning(text) if text.contains("disk was restored") => self.probes.hit(crate::sim::coverage::REWOUND),
            _ => {}
        }
    }

    fn probe_electorate(&mut self, voters: Vec<NodeId>) {
        let before = std::mem::replace(&mut self.voters, voters);
        if before.len() > self.voters.len() || before.iter().any(|v| !self.voters.contains(v)) {
            self.probes.hit("a voter was removed from the voter set");
        }
        if !before.is_empty() && before != self.voters {
            self.probes.hit("the voter set changed");
        }
    }

    /// Hits a coverage probe if node `n`, which has just lost its lease, was draining a node.
    fn probe_drains(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let drained: Vec<NodeId> =
            core.nodes().iter().filter(|v| v.policy.availability == Availability::Drain).map(|v| v.id).collect();
        if core.store().tasks().any(|t| t.desired.is_live() && t.node.is_some_and(|n| drained.contains(&n))) {
            self.probes.hit("the leader lost its lease during a drain");
        }
    }
}
