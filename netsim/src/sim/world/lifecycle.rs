//! Starts and stops agents. An agent starts from the contents of its disk, and loses its memory
//! when it stops.

use super::*;

impl World {
    /// Schedules the start of node `n`'s agent in one millisecond.
    pub fn start_soon(&mut self, n: usize) {
        self.schedule_in(MS, SimEvent::Start { node: n });
    }

    pub(in crate::sim) fn start(&mut self, n: usize) {
        if self.nodes[n].core.is_some() || self.nodes[n].gone {
            return;
        }
        if self.nodes[n].disk.image().is_empty() && self.nodes[n].first_boot.is_none() {
            match self.first_boot(n) {
                Some(first) => self.nodes[n].first_boot = Some(first),
                None => return self.schedule_in(500 * MS, SimEvent::Start { node: n }),
            }
        }
        if self.nodes[n].starts_from_snapshot
            && (self.is_cut_from_any_node(n) || self.only_crashed_leader_has_last_term(n))
        {
            return self.schedule_in(500 * MS, SimEvent::Start { node: n });
        }
        self.nodes[n].starts_from_snapshot = false;
        self.check_boot_image(n);
        let image = self.nodes[n].disk.image().to_map();
        let first = if image.is_empty() { self.nodes[n].first_boot.clone() } else { None };
        let boot = self.boot_config(n, image, first);
        let node = &mut self.nodes[n];
        let now = node.clock.now(self.now);
        node.generation += 1;
        node.started_at = self.now;
        node.busy_until = 0;
        node.wake_at = u64::MAX;
        node.leader_term = None;
        node.checked_changes = 0;
        node.checked_seq = 0;
        node.rollouts.clear();
        node.last_persist = None;
        node.ops.clear();
        node.restart_at = None;
        node.down_since = None;
        self.mesh_reset(n);
        match Core::boot(boot, now) {
            Ok(core) => self.nodes[n].core = Some(core),
            Err(error) => {
                return self.report_violation("boot", || format!("n{n} failed to start from its own disk: {error}"));
            }
        }
        let generation = self.nodes[n].generation;
        self.trace.log(self.now, Some(n), || format!("started (generation {generation})"));
        self.trace.mark(self.now, || TimelineEvent::AgentRunning(n, true));
        self.check_loaded_records(n);
        self.engine_attach(n);
        self.after_event(n);
    }

    /// Returns the configuration with which node `n`'s core boots.
    pub fn boot_config(&mut self, n: usize, durable: BTreeMap<Vec<u8>, Vec<u8>>, first: Option<FirstBoot>) -> Boot {
        Boot {
            cluster: self.cluster,
            node: self.nodes[n].id,
            boot_id: self.rng.next_u64(),
            hostname: format!("n{n}"),
            addr: SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 2377)),
            agent_version: "sim".to_owned(),
            timing: self.timing(),
            node_ports_enabled: true,
            durable,
            first_boot: first,
            alloc_record: if self.metrics.is_some() { metrics::intern_record } else { Arc::new },
        }
    }

    /// Returns the first-boot settings. Node 0 founds the cluster, and every other machine joins
    /// through a reachable member. Returns `None` if there is no such member yet.
    fn first_boot(&self, n: usize) -> Option<FirstBoot> {
        let new = |members, join_secret: &str| FirstBoot {
            members,
            join_secret: join_secret.to_owned(),
            availability: Availability::Active,
            labels: BTreeMap::new(),
        };
        if n == 0 && self.nodes[n].generation == 0 {
            return Some(new(None, "secret"));
        }
        let contacts = (0..self.nodes.len()).filter(|o| *o != n && !self.net.is_cut_any(n, *o));
        let ready =
            contacts.filter_map(|o| self.nodes[o].core.as_ref()).find(|c| !c.query().cluster().join_secret.is_empty());
        ready.map(|core| new(Some(core.query().member_table()), ""))
    }

    /// Ends node `n`'s process. With `power_loss`, the machine reboots and its containers are
    /// killed too.
    pub fn stop_process(&mut self, n: usize, graceful: bool, power_loss: bool) {
        self.on_process_end(n);
        if self.nodes[n].core.take().is_none() {
            return;
        }
        let now = self.now;
        self.trace.mark(now, || TimelineEvent::AgentRunning(n, false));
        self.trace.mark(now, || TimelineEvent::Lease(n, None));
        let node = &mut self.nodes[n];
        node.disk.crash(&mut self.disk_rng);
        node.leader_term = None;
        node.down_since = Some(now);
        if power_loss {
            node.clock.reboot(now);
        }
        self.pending_requests.retain(|_, request| request.node != n);
        self.check_disk(n);
        self.forget_unpersisted_statuses(n);
        self.close_links_of(n, graceful, power_loss);
        if power_loss {
            self.engine_power_cut(n);
        }
    }

    /// Notifies node `n` that node `by` rejected its certificate. Node `n` then stops its
    /// containers and exits.
    pub fn reject_removed_node(&mut self, n: usize, by: usize) {
        self.trace.log(self.now, Some(n), || format!("n{by} rejected the connection: this node was removed"));
        self.coverage.hit("a removed node had its connection rejected");
        let by = self.nodes[by].id;
        self.dispatch(n, Event::RejectedAsRemoved { by });
    }
}
