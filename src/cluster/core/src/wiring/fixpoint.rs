//! The loop that forwards outputs between the components after each event, until none remain.

use crate::Core;
use crate::machinery::controller::Notification;
use crate::state::cluster::ClusterState;
use crate::state::outbox::Loopback;
use peer_model::time::{MonoTime, Now};

impl Core {
    /// Forwards outputs between the components until none remain. Each pass has two phases.
    ///
    /// The first phase drains the queues, each before the components that consume its output:
    ///
    /// 1. The outbox releases this node's messages to itself once they are durable.
    /// 2. Membership reports liveness changes, and the lease receives them in one batch.
    /// 3. The lease starts or stops the leader, and the log applies committed entries.
    /// 4. The executor's task statuses are collected and written in one batch.
    /// 5. The store issues the disk writes of all earlier steps, and reports the changed records.
    ///
    /// The second phase makes decisions. It starts only when every component has seen the current
    /// records:
    ///
    /// 6. Certificates are published before the routes that need them. Routes are published before
    ///    any step writes a record, because they learn of that write only in the next pass. They
    ///    also come before the confirmations of deregistrations, which wait for the latest table.
    /// 7. Permit requests come before the leader, which can then respond to its own requests in
    ///    this pass.
    /// 8. The leader decides commands, plans and grants permits. Without a leader, this node may
    ///    start provisional replicas. The node then ends its wait for current records if it can,
    ///    and requests the keys that its tasks lack.
    /// 9. Replies come after the routes, because they report port conflicts.
    ///
    /// After the last pass, the transport receives the bans of removed nodes and the changes of the
    /// member list.
    ///
    /// The order also determines the sequence of effects and random draws. Changing the order
    /// changes every simulator run, so recorded seeds no longer reproduce their failures.
    pub(crate) fn run_to_fixpoint(&mut self, now: Now) {
        self.drain_queues(now);
        loop {
            let decided = self.make_decisions(now);
            let drained = self.drain_queues(now);
            if !decided && !drained {
                break;
            }
        }

        self.cluster
            .members
            .ban_removed(&self.cluster.store, &mut self.outbox);
        self.roster.publish(&self.cluster, &mut self.outbox);
    }

    /// Runs steps 1 to 5 of [`Core::run_to_fixpoint`]. Returns true if any queue had an output.
    fn drain_queues(&mut self, now: Now) -> bool {
        let mut progressed = false;

        for message in self.outbox.release() {
            let me = self.cluster.me();
            match message {
                Loopback::Lease(message) => {
                    self.cluster.handle_lease_message(me, message, now.mono)
                }
                Loopback::Log(message) => self.cluster.handle_log_message(me, message, now.mono),
            }
            progressed = true;
        }

        while let Some(output) = self.cluster.members.detector.poll_output() {
            self.on_membership(output);
            progressed = true;
        }
        let ClusterState {
            members,
            lease,
            store,
            ..
        } = &mut self.cluster;
        let members_changed = members.update_lease(lease, store, now.mono);
        if members_changed {
            self.routes.mark_members_dirty();
        }

        self.cluster.synchronize_consensus(now.mono);
        while let Some(output) = self.cluster.lease.poll_output() {
            self.on_lease(output, now);
            progressed = true;
        }
        progressed |= self.drain_log(now);

        while let Some(output) = self.local.executor.poll_output() {
            self.on_executor(output, now);
            progressed = true;
        }
        self.local
            .write_statuses(&mut self.cluster.store, &mut self.outbox, now);

        progressed |= self.drain_store(now);
        progressed
    }

    /// Handles the store's outputs, and then updates the local tasks whose records have changed.
    /// Returns true if the store had an output.
    pub(crate) fn drain_store(&mut self, now: Now) -> bool {
        let mut progressed = false;
        while let Some(output) = self.cluster.store.poll_output() {
            self.on_store(output, now);
            progressed = true;
        }

        self.local
            .assign_changed(&self.cluster.store, &self.cluster.specs, now);
        progressed
    }

    /// Runs steps 6 to 9 of [`Core::run_to_fixpoint`]. Returns true if any of them made progress.
    fn make_decisions(&mut self, now: Now) -> bool {
        self.update_certificates(now);
        if let Some(files) = self
            .route_files
            .step(&self.cluster, &mut self.outbox, now.mono)
        {
            self.routes.new_files = Some(files);
        }
        let mut progressed = self.update_routing(now);

        progressed |= self.send_to_leader(now);
        // If this node's disk is more than a day old, this fetches the leader's records.
        self.disk_age
            .step(&mut self.cluster, &mut self.rng, &mut self.outbox, now.mono);

        let step = self.leader.step(
            &mut self.cluster,
            &self.routes.restrictions,
            &mut self.rng,
            &mut self.outbox,
            now,
        );
        progressed |= step.progressed;
        for (node, response) in step.responses {
            self.deliver(node, response, now);
        }

        progressed |= self.provisional.step(
            &mut self.cluster,
            self.changes.count(),
            &mut self.rng,
            &mut self.outbox,
            now,
        );

        progressed |= self
            .local
            .check_bindings(&mut self.cluster, &mut self.outbox, now);
        if self.is_sync_wait_over(now.mono) {
            self.local
                .end_sync_wait(&self.cluster.store, &self.cluster.specs, now);
        }
        self.local
            .keys
            .send_requests(&self.cluster, &mut self.outbox, now.mono);

        progressed |= self
            .requests
            .step(&mut self.cluster, &self.routes, &mut self.outbox, now);
        progressed |= self
            .requests
            .queue
            .step(&mut self.cluster, &mut self.outbox, now);
        progressed
    }

    /// Publishes the certificate table if it has changed, and reports new hosts to the leader.
    pub(crate) fn update_certificates(&mut self, now: Now) {
        let has_new_hosts = self.certificates.step(&self.cluster, &mut self.outbox, now);
        if has_new_hosts {
            self.leader.notify(Notification::RouteHostsChanged);
        }
    }

    /// Sends the permit request and the traffic counts that are due. Returns true if it sent a
    /// permit request.
    ///
    /// Only that counts as progress. If this node is the leader, it may respond at once with its
    /// leadership id, and the next pass must repeat the request with that id. The leader handles
    /// the other messages in step 8 of the same pass.
    fn send_to_leader(&mut self, now: Now) -> bool {
        let permit_request =
            self.permits
                .poll_request(&self.cluster, &mut self.local.executor, now);
        let requests_permits = permit_request.is_some();
        if let Some((leader, request)) = permit_request {
            self.deliver(leader, request, now);
        }

        for (leader, message) in self.traffic.poll_messages(&self.cluster, now.mono) {
            self.deliver(leader, message, now);
        }

        requests_permits
    }

    /// Returns true if this node still waits for current records before it starts containers, and
    /// that wait can end now.
    fn is_sync_wait_over(&self, now: MonoTime) -> bool {
        let Some(deadline) = self.local.sync_deadline() else {
            return false;
        };

        deadline <= now || self.has_current_records()
    }

    /// Returns true if this node's records are recent enough to start containers from. That is so
    /// after anti-entropy with a full node, on a leader that has caught up, and on the only member.
    fn has_current_records(&self) -> bool {
        if self.is_synchronized || self.leader.is_ready() {
            return true;
        }

        self.cluster.members.others().next().is_none()
    }

    /// Publishes the changed tables, and then advances the starts and the deregistrations that wait
    /// for them. Returns true if anything made progress.
    fn update_routing(&mut self, now: Now) -> bool {
        let Self {
            cluster,
            outbox,
            routes,
            deregistrations,
            local,
            ..
        } = self;

        let published = routes.publish(cluster, &local.executor, outbox);

        let routed = routes.take_routed_tasks();
        for task in &routed {
            local.executor.handle_routes_applied(*task, now);
        }

        let finished = deregistrations.finish_confirmed(routes, cluster, &mut local.executor, now);
        let confirmed =
            deregistrations.confirm_applied(routes, &cluster.store, &cluster.members, outbox);

        published || !routed.is_empty() || finished || confirmed
    }
}
