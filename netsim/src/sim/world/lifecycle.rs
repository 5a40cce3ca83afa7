//! Starts and stops agents. An agent starts from the contents of its disk, and loses its memory
//! when it stops.

use super::*;

impl World {
    /// Schedules the start of node `n`'s agent in one millisecond.
    pub fn start_soon(&mut self, n: usize) {
        self.push_in(MS, Ev::Start { node: n });
    }

    pub(in crate::sim) fn start(&mut self, n: usize) {
        if self.nodes[n].core.is_some() || self.nodes[n].gone {
            return;
        }
        if self.nodes[n].disk.image().is_empty() && self.nodes[n].first.is_none() {
            match self.first_boot(n) {
                Some(first) => self.nodes[n].first = Some(first),
                None => return self.push_in(500 * MS, Ev::Start { node: n }),
            }
        }
        if self.nodes[n].put_back && (self.is_cut_from_anyone(n) || self.last_term_is_down_with_its_holder(n)) {
            return self.push_in(500 * MS, Ev::Start { node: n });
        }
        self.nodes[n].put_back = false;
        self.check_boot(n);
        let image = self.nodes[n].disk.image().to_map();
        let first = if image.is_empty() { self.nodes[n].first.clone() } else { None };
        let boot = self.boot(n, image, first);
        let node = &mut self.nodes[n];
        let now = node.clock.now(self.now);
        node.life += 1;
        node.started_at = self.now;
        node.busy_until = 0;
        node.wake_at = u64::MAX;
        node.held = None;
        node.seen_changes = 0;
        node.seen_own = 0;
        node.rollouts.clear();
        node.last_persist = None;
        node.ops.clear();
        node.back_at = None;
        node.down_since = None;
        self.mesh_reset(n);
        match Core::boot(boot, now) {
            Ok(core) => self.nodes[n].core = Some(core),
            Err(error) => return self.violate("boot", || format!("n{n} failed to start from its own disk: {error}")),
        }
        let life = self.nodes[n].life;
        self.trace.say(self.now, Some(n), || format!("started (generation {life})"));
        self.trace.mark(self.now, || Mark::Lives(n, true));
        self.check_booted(n);
        self.engine_attach(n);
        self.after(n);
    }

    /// Returns the configuration with which node `n`'s core boots.
    pub fn boot(&mut self, n: usize, durable: BTreeMap<Vec<u8>, Vec<u8>>, first: Option<FirstBoot>) -> Boot {
        Boot {
            cluster: self.cluster,
            node: self.nodes[n].id,
            boot: self.rng.draw(),
            hostname: format!("n{n}"),
            addr: SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 2377)),
            agent_version: "sim".to_owned(),
            timing: self.timing(),
            delivers: true,
            durable,
            first,
            keep: if self.gauge.is_some() { metrics::keep_once } else { Arc::new },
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
        if n == 0 && self.nodes[n].life == 0 {
            return Some(new(None, "secret"));
        }
        let contacts = (0..self.nodes.len()).filter(|o| *o != n && !self.net.is_cut_any(n, *o));
        let ready = contacts.filter_map(|o| self.nodes[o].core.as_ref()).find(|c| !c.cluster().join_secret.is_empty());
        ready.map(|core| new(Some(core.member_table()), ""))
    }

    /// Ends node `n`'s process. With `power_loss`, the machine reboots and its containers are
    /// killed too.
    pub fn end(&mut self, n: usize, goodbye: bool, power: bool) {
        self.check_ending(n);
        if self.nodes[n].core.take().is_none() {
            return;
        }
        let now = self.now;
        self.trace.mark(now, || Mark::Lives(n, false));
        self.trace.mark(now, || Mark::Holds(n, None));
        let node = &mut self.nodes[n];
        node.disk.crash(&mut self.disk_rng);
        node.held = None;
        node.down_since = Some(now);
        if power {
            node.clock.reboot(now);
        }
        self.asked.retain(|_, asked| asked.node != n);
        self.check_disk(n);
        self.forget_unsaid(n);
        self.links_of_the_dead(n, goodbye, power);
        if power {
            self.engine_power_cut(n);
        }
    }

    /// Notifies node `n` that node `by` rejected its certificate. Node `n` then stops its
    /// containers and exits.
    pub fn told_of_removal(&mut self, n: usize, by: usize) {
        self.trace.say(self.now, Some(n), || format!("n{by} rejected the connection: this node was removed"));
        self.probes.hit("a removed node had its connection rejected");
        let by = self.nodes[by].id;
        self.feed(n, Event::TurnedAway { by });
    }
}
