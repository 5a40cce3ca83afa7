//! Executes the effects of a core. Each effect passes the relevant checks and then goes to a
//! simulated driver.

use super::*;

impl World {
    pub(super) fn execute_effect(&mut self, n: usize, effect: Effect) {
        match effect {
            Effect::Send { to, datagram, bytes, .. } => {
                self.hash.mix_bytes(&bytes);
                self.check_promise_sent(n, to, &bytes);
                self.check_acknowledgement(n, &bytes);
                self.check_message_size(n, datagram, bytes.len());
                if let Some(to) = self.index_of(to) {
                    self.send(n, to, datagram, bytes);
                }
            }
            Effect::Persist { id, writes, is_retry } => self.persist(n, id, writes, is_retry),
            Effect::Engine { op, operation } => self.engine_submit(n, op, operation),
            Effect::Publish { version, table } => self.mesh_publish(n, version, table),
            Effect::AwaitDrained { task, .. } => self.mesh_await_drained(n, task),
            Effect::Reply { id, reply } => self.handle_reply(n, id, reply),
            Effect::Ban(nodes) => {
                self.nodes[n].banned = nodes;
                self.close_banned(n);
            }
            Effect::Notice(notice) => self.handle_notice(n, notice),
            Effect::Stopped => {
                self.trace.log(self.now, Some(n), || "stopped".to_owned());
                if self.nodes[n].removal_noticed {
                    self.nodes[n].gone = true;
                }
                self.stop_process(n, true, false);
                if let Some(at) = self.nodes[n].restart_at {
                    self.schedule_at(at, SimEvent::Start { node: n });
                }
            }
        }
    }

    pub(in crate::sim) fn persist(
        &mut self,
        n: usize,
        id: PersistId,
        writes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
        is_retry: bool,
    ) {
        self.check_persist_id(n, id);
        let mean = self.plan.conditions.disk_latency_us;
        let now = self.now;
        let disk = &mut self.nodes[n].disk;
        let slow = if disk.slow_until > now { self.disk_rng.exponential(disk.slow_us) } else { 0 };
        let generation = self.nodes[n].generation;
        let disk = &mut self.nodes[n].disk;
        for (key, value) in &writes {
            self.hash.mix_bytes(key);
            self.hash.mix_bytes(value.as_deref().unwrap_or_default());
        }
        let writes: Writes = match &mut self.metrics {
            Some(metrics) => {
                writes.into_iter().map(|(k, v)| (metrics.intern_blob(k), v.map(|v| metrics.intern_blob(v)))).collect()
            }
            None => writes.into_iter().map(|(k, v)| (k.into(), v.map(Into::into))).collect(),
        };
        // After a failed write, later writes do not reach the disk until the core retries.
        if is_retry || !disk.has_failed_write {
            if self.metrics.is_none() {
                self.check.disks[n].issue(id, &writes);
            }
            disk.issue(id, writes);
        }
        disk.has_failed_write = disk.full_until > now || disk.has_failed_write && !is_retry;
        // Writes complete in order.
        let at = (now + 50 + self.disk_rng.exponential(mean) + slow).max(disk.busy_until);
        disk.busy_until = at;
        if disk.has_failed_write {
            self.coverage.hit("a disk was full");
            self.schedule_at(at, SimEvent::WriteFailed { node: n, generation, id });
        } else {
            self.schedule_at(at, SimEvent::Written { node: n, generation, id });
        }
    }

    fn handle_notice(&mut self, n: usize, notice: Notice) {
        if self.trace.enabled {
            let text = match &notice {
                Notice::NodeUp(node) => format!("marks {} up", self.name(*node)),
                Notice::NodeDown(node) => format!("marks {} DOWN", self.name(*node)),
                Notice::LeaseAcquired { term } => format!("ACQUIRED the lease, term {term}"),
                Notice::LeaseLost { term } => format!("lost the lease, term {term}"),
                Notice::VoterSetChanged { voters } => {
                    let voters: Vec<usize> = voters.iter().filter_map(|v| self.index_of(*v)).collect();
                    format!("voter set {voters:?}")
                }
                Notice::TaskStatus { task, phase, error } => {
                    let core = self.nodes[n].core.as_ref();
                    let task_and_store =
                        core.and_then(|core| Some((core.inspect().store().task(*task)?, core.inspect().store())));
                    let service = task_and_store
                        .and_then(|(task, store)| Some((store.service(task.service)?.name.clone(), task.slot)));
                    let suffix = service.map(|(name, slot)| format!(" of {name} {slot:?}")).unwrap_or_default();
                    format!("task {task:?}{suffix} {phase} {error}")
                }
                Notice::RolloutState { state, message, .. } => format!("rollout {state}: {message}"),
                Notice::Removed => "was removed from the cluster".to_owned(),
                Notice::Warning(text) => format!("warning: {text}"),
            };
            self.trace.log(self.now, Some(n), || text);
        }
        if let (Notice::NodeDown(node), Some(metrics)) = (&notice, &mut self.metrics) {
            metrics.downs.push((self.now, n, *node));
        }
        match notice {
            Notice::Removed => self.nodes[n].removal_noticed = true,
            Notice::LeaseLost { .. } => {
                self.coverage.hit("a leader lost its lease");
                self.probe_interrupted_drain(n);
                self.check_lease_lost(n);
            }
            Notice::NodeUp(node) => self.check_liveness_notice(n, node, true),
            Notice::NodeDown(node) => {
                self.coverage.hit("a node was marked down");
                self.check_liveness_notice(n, node, false);
            }
            Notice::RolloutState { state: "paused", .. } => self.coverage.hit("an update paused"),
            Notice::RolloutState { state: "rollback_started", message, .. } => {
                let automatic = message.contains("due to failure");
                self.coverage.hit(if automatic {
                    "a rollback started automatically"
                } else {
                    "an operator rolled back"
                });
            }
            Notice::VoterSetChanged { voters } => self.track_voter_set(voters),
            Notice::RolloutState { state: "rollback_completed", .. } => self.coverage.hit("a rollback completed"),
            Notice::RolloutState { state: "completed", .. } => self.coverage.hit("an update completed"),
            Notice::Warning(text) if text.contains("disk was restored") => {
                self.coverage.hit(crate::sim::coverage::DISK_ROLLBACK_DETECTED)
            }
            _ => {}
        }
    }

    fn track_voter_set(&mut self, voters: Vec<NodeId>) {
        let before = std::mem::replace(&mut self.voters, voters);
        if before.len() > self.voters.len() || before.iter().any(|v| !self.voters.contains(v)) {
            self.coverage.hit("a voter was removed from the voter set");
        }
        if !before.is_empty() && before != self.voters {
            self.coverage.hit("the voter set changed");
        }
    }

    /// Hits a coverage probe if node `n`, which has just lost its lease, was draining a node.
    fn probe_interrupted_drain(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let drained: Vec<NodeId> =
            core.query().nodes().iter().filter(|v| v.spec.availability == Availability::Drain).map(|v| v.id).collect();
        if core.inspect().store().tasks().any(|t| t.desired.is_live() && t.node.is_some_and(|n| drained.contains(&n))) {
            self.coverage.hit("the leader lost its lease during a drain");
        }
    }
}
