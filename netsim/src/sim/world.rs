//! The simulator's event loop.
//!
//! [`World`] composes the components of a simulation. Each component owns its state, receives what
//! else it needs as parameters, and schedules its future work in the shared [`Context`].
//!
//! The loop repeats these steps until the cluster has converged or an invariant is violated:
//!
//! 1. Take the earliest event from the queue, and advance the time to it. Events with the same
//!    time keep the order in which they were scheduled.
//! 2. If the event is for an agent process that is paused or busy, schedule it again for later.
//! 3. Pass the event to the component that scheduled it.
//! 4. If that produces an event for a core, call [`Cluster::dispatch`]. It runs the core, executes
//!    the effects and checks the invariants.
//!
//! Once per second, a tick runs the expensive checks, ends the fault phase when it is due, and
//! afterwards checks for convergence.
//!
//! The order of the events and of the draws from each random stream determines the run. Changing
//! either changes the run of every seed, so that a saved plan may no longer reproduce its bug.

use super::check::convergence::ConvergenceChecker;
use super::check::mesh::check_ports_open;
use super::clients::Clients;
use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::event::{MeshSimEvent, SimEvent};
use super::faults::{self, FaultInjector};
use super::metrics::Metrics;
use super::plan::Plan;
use super::traffic::Traffic;
use super::workload::{self, Workload};
use super::{acme, disk_space, joins, releases, router, standalone, volumes};
use peer_core::io::{Event, MeshEvent};

/// How long a converged run waits for the replies to its last requests.
const LAST_REQUESTS_US: u64 = 20 * SECOND;

/// The complete state of a simulation.
pub struct World {
    /// The time, the event queue and the results so far.
    pub ctx: Context,
    /// The machines and the network.
    pub cluster: Cluster,
    /// The operators.
    pub workload: Workload,
    faults: FaultInjector,
    /// The clients of the published ports.
    pub clients: Clients,
    traffic: Traffic,
    /// Decides when the run has finished.
    pub convergence: ConvergenceChecker,
    /// True time at which the fault phase ends.
    faults_end_at: u64,
    /// Number of events processed.
    pub events: u64,
}

impl World {
    /// Creates the simulation for a plan. The nodes start one after another.
    pub fn new(plan: &Plan) -> Self {
        let gap = if plan.nodes <= 10 { 250 * MS } else { 10 * MS };
        Self::with_start_times(plan, |node| node as u64 * gap)
    }

    /// Creates a simulation for benchmarks. All nodes except the founder start together at the time
    /// `after`.
    pub fn for_benchmark(plan: &Plan, after: u64) -> Self {
        let mut world = Self::with_start_times(plan, |node| if node == 0 { 0 } else { after });

        world.cluster.metrics = Some(Metrics::default());
        world.cluster.check.skip_expensive = true;
        world.cluster.net.checks_credentials = false;
        // Disable the checks that apply only to fault-free periods. Sweeps cover those.

        world.ctx.disturbed_until = u64::MAX;
        world
    }

    fn with_start_times(plan: &Plan, start_time: impl Fn(usize) -> u64) -> Self {
        let mut ctx = Context::default();
        ctx.without_exemption = plan.without_exemption;

        let cluster = Cluster::new(plan);
        for node in 0..cluster.nodes.len() {
            ctx.schedule_at(start_time(node), SimEvent::Start { node });
        }

        let workload = Workload::new(&mut ctx, plan);
        let faults = FaultInjector::new(&mut ctx, plan);
        ctx.schedule_at(5 * SECOND, SimEvent::NewClientRequest);
        ctx.schedule_at(SECOND, SimEvent::Tick);

        let faults_end_at = plan.secs * SECOND;
        let convergence =
            ConvergenceChecker::new(faults_end_at, cluster.timing.tombstone_retention);

        Self {
            ctx,
            cluster,
            workload,
            faults,
            clients: Clients::new(plan),
            traffic: Traffic::new(plan),
            convergence,
            faults_end_at,
            events: 0,
        }
    }

    /// Processes events until the cluster has converged or an invariant is violated.
    pub fn run(&mut self) {
        while self.convergence.converged_at.is_none() && self.ctx.violation.is_none() {
            if !self.advance(u64::MAX) {
                break;
            }
        }

        // The last checks make requests of their own.
        let end = self.ctx.now + LAST_REQUESTS_US;
        while self.cluster.requests.has_open_attempts() && self.ctx.violation.is_none() {
            if !self.advance(end) {
                break;
            }
        }
    }

    /// Processes all events up to the true time `end`, unless a violation occurs first.
    pub fn run_to(&mut self, end: u64) {
        while self.ctx.violation.is_none() {
            if !self.advance(end) {
                break;
            }
        }

        self.ctx.now = end;
    }

    /// Processes or defers one event. Returns false if none is due by the true time `end`.
    pub fn advance(&mut self, end: u64) -> bool {
        let Some(event) = self.ctx.next_event(end) else {
            return false;
        };

        if let Some(n) = event.process()
            && let Some(at) = self.cluster.nodes[n].defer(&event, self.ctx.now)
        {
            if at < self.cluster.nodes[n].paused_until {
                self.ctx
                    .coverage
                    .hit("an event kept its order in an extended pause");
            }
            self.ctx.schedule_at(at, event);
            return true;
        }

        self.events += 1;
        self.handle(event);
        true
    }

    /// Passes an event to the component that scheduled it.
    fn handle(&mut self, event: SimEvent) {
        let Self {
            ctx,
            cluster,
            workload,
            faults,
            clients,
            ..
        } = self;
        let Cluster { nodes, net, .. } = cluster;

        match event {
            SimEvent::Start { node } => cluster.start(ctx, node),
            SimEvent::Wake { node, generation } => {
                if let Some(event) = nodes[node].wake(ctx, generation) {
                    cluster.dispatch(ctx, node, event);
                }
            }
            SimEvent::Deliver {
                from,
                to,
                generation,
                bytes,
            } => cluster.deliver(ctx, from, to, generation, bytes),
            SimEvent::Transferred(transfer) => transfer.finish(ctx),
            SimEvent::Dialed {
                from,
                to,
                epoch,
                began,
            } => {
                if let Some(event) = net.finish_dial(ctx, nodes, from, to, epoch, began) {
                    cluster.dispatch(ctx, from, event);
                }
            }
            SimEvent::LinkTimeout { from, to, epoch } => {
                if let Some(event) = net.close_timed_out_link(ctx, nodes, from, to, epoch) {
                    cluster.dispatch(ctx, from, event);
                }
            }
            // Drop the events of an agent process that has ended.
            SimEvent::Written {
                node, generation, ..
            }
            | SimEvent::WriteFailed {
                node, generation, ..
            }
            | SimEvent::Mesh {
                node, generation, ..
            }
            | SimEvent::Report {
                node, generation, ..
            } if !nodes[node].is_running(generation) => {}
            SimEvent::Written { node, id, .. } => cluster.complete_write(ctx, node, id),
            SimEvent::WriteFailed { node, id, .. } => cluster.fail_write(ctx, node, id),
            SimEvent::Mesh { node, event, .. } => self.handle_mesh_event(node, event),
            SimEvent::RouterApply { node } => nodes[node].router.apply(ctx),
            SimEvent::Report { node, event, .. } => cluster.dispatch(ctx, node, *event),
            SimEvent::Engine { node, event } => cluster.engine_event(ctx, node, event),
            SimEvent::EngineRecovered { node } => {
                let (engine, host) = nodes[node].engine_and_host();
                engine.recover(ctx, host);
            }
            SimEvent::NewClientRequest => clients.start_request(ctx, nodes, net),
            SimEvent::ClientTry(id) => clients.try_backend(ctx, nodes, net, id),
            SimEvent::ClientArrive { id, destination } => {
                clients.arrive(ctx, nodes, net, id, destination)
            }
            SimEvent::ClientDone { id, task } => clients.finish(ctx, nodes, id, task),
            SimEvent::Join(node) => joins::advance(ctx, cluster, node),
            SimEvent::Acme(run) => acme::advance(ctx, cluster, *run),
            SimEvent::Op(index) => workload.run(ctx, cluster, index),
            SimEvent::RetryOp(index) => workload.retry(ctx, cluster, index),
            SimEvent::RetryAttempt(attempt) => workload.retry_attempt(ctx, cluster, *attempt),
            SimEvent::Fault(index) => faults.start(ctx, cluster, index),
            SimEvent::EndFault(index) => faults.end(ctx, cluster, index),
            SimEvent::StandbyStep => workload.standbys.step(ctx, cluster),
            SimEvent::Tick => self.tick(),
        }
    }

    fn handle_mesh_event(&mut self, n: usize, event: MeshSimEvent) {
        let Self {
            ctx,
            cluster,
            clients,
            ..
        } = self;

        match event {
            MeshSimEvent::Apply(version, table) => {
                check_ports_open(ctx, &cluster.nodes, n, &table);
                cluster.nodes[n].mesh.apply(ctx, version, table);
                clients.retry_waiting(ctx, &mut cluster.nodes, n);
            }
            MeshSimEvent::Applied(version) => {
                cluster.dispatch(ctx, n, Event::Mesh(MeshEvent::Applied { version }));
            }
            MeshSimEvent::CheckDrained(task) => {
                if let Some(event) = cluster.nodes[n].mesh.check_drained(ctx, task) {
                    cluster.dispatch(ctx, n, event);
                }
            }
        }
    }

    /// Does the work that is due once per second.
    fn tick(&mut self) {
        let Self { ctx, cluster, .. } = self;
        ctx.schedule_in(SECOND, SimEvent::Tick);

        for n in 0..cluster.nodes.len() {
            cluster.nodes[n].check_event_rate(ctx);
            cluster.rotate_key_if_due(ctx, n);
            self.clients.retry_waiting(ctx, &mut cluster.nodes, n);
            self.traffic.send(
                ctx,
                &mut cluster.nodes,
                &cluster.net,
                &mut cluster.check.analysis,
                n,
            );
            router::probe_peers(ctx, &mut cluster.nodes, &cluster.net, n);
            standalone::synchronize(ctx, &mut cluster.nodes[n]);
            disk_space::measure(ctx, &cluster.nodes[n]);
            super::watchdog::enforce(ctx, &mut cluster.nodes[n]);
        }

        cluster.check.each_second(ctx, &mut cluster.nodes);
        self.workload.moves.advance(ctx, cluster);
        self.workload.advance_uploads(ctx, cluster);
        self.faults.advance_recovery(ctx, cluster);

        if self.convergence.converged_at.is_some() {
            return;
        }

        if ctx.faults_ended {
            make_operator_repairs(ctx, cluster);
            self.workload.standbys.operator.repair_lost(ctx, cluster);
            self.convergence.check(ctx, &cluster.nodes, &cluster.check);
            if self.convergence.converged_at.is_some() {
                releases::check_feature_available(ctx, cluster);
            }
        } else if ctx.now >= self.faults_end_at {
            self.faults.end_all(ctx, cluster);
        }
    }
}

/// Takes the actions that are expected of operators, without which a cluster may not converge.
fn make_operator_repairs(ctx: &mut Context, cluster: &mut Cluster) {
    faults::remove_replaced(ctx, cluster);
    joins::remove_abandoned(ctx, cluster);
    faults::power_off_stranded_node(ctx, cluster);
    faults::repair_stranded_worker(ctx, cluster);
    workload::end_waiting_releases(ctx, cluster);
    workload::suspend_schedule(ctx, cluster);
    workload::activate_node_for_blocked_run(ctx, cluster);
    volumes::release_lost(ctx, cluster);
    acme::end_long_backoff(ctx, cluster);
}
