//! Simulated operators. Each sends a planned request to one node, as the CLI would.

use super::check::addresses::network_id;
use super::check::runs::{active_schedule, is_behind_schedule};
use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::engine::ImageBehavior;
use super::event::SimEvent;
use super::node::Nodes;
use super::plan::{Change, NetworkParams, Op, Plan, PlannedOp, StackCommand};
use super::releases;
use super::requests::{Attempt, deliver_when_awake};
use super::spec;
use super::stacks::{Client, Sender, Sending};
use super::standby::Standbys;
use super::volumes::{self, VolumeMoves};
use peer_core::Core;
use peer_core::inspect::Inspector;
use peer_core::io::{Request, RunSignal};
use peer_crypto::TokenSecret;
use peer_model::canary::CanaryPhase;
use peer_model::https::{AcmeSettingsChange, TLS_LABEL};
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::networks::NetworkSettingsChange;
use peer_model::nodes::{Availability, Liveness};
use peer_model::problem::ConditionKind;
use peer_model::secrets::ObjectKind;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{Mode, OneOff, SCHEDULE_SUSPEND_LABEL};
use peer_model::stacks::ReleaseId;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::BTreeMap;
use std::time::Duration;

/// After the faults have ended, operators wait this long before they promote a release with a
/// defect. The analysis must reject it in that time if it has enough traffic (C7).
const ANALYSIS_WAIT_US: u64 = 40 * SECOND;

/// The operations of a plan.
pub struct Workload {
    ops: Vec<PlannedOp>,
    initial_nodes: usize,
    /// Requests that will be sent again, by operation index.
    retries: BTreeMap<usize, Request>,
    /// The join tokens that the operators have, by their names in the plan.
    tokens: BTreeMap<String, TokenSecret>,
    /// The clients that are uploading the parts of a large release.
    senders: Vec<Sender>,
    /// The volume moves in progress.
    pub moves: VolumeMoves,
    /// The agents and the operator of the standby volumes.
    pub standbys: Standbys,
}

impl Workload {
    /// Schedules the operations of a plan.
    pub fn new(ctx: &mut Context, plan: &Plan) -> Self {
        for (index, op) in plan.ops.iter().enumerate() {
            ctx.schedule_at(op.at_ms * MS, SimEvent::Op(index));
        }

        Self {
            ops: plan.ops.clone(),
            initial_nodes: plan.nodes,
            retries: BTreeMap::new(),
            tokens: BTreeMap::new(),
            senders: Vec::new(),
            moves: VolumeMoves::default(),
            standbys: Standbys::new(ctx, plan),
        }
    }

    /// Runs an operation that is not part of the plan.
    pub fn run_unplanned(&mut self, ctx: &mut Context, cluster: &mut Cluster, node: usize, op: Op) {
        self.ops.push(PlannedOp {
            at_ms: 0,
            node,
            retry_after_ms: None,
            op,
        });
        self.run(ctx, cluster, self.ops.len() - 1);
    }

    /// Runs the planned operation with this index.
    pub fn run(&mut self, ctx: &mut Context, cluster: &mut Cluster, op_index: usize) {
        if ctx.faults_ended {
            return;
        }

        let planned = self.ops[op_index].clone();
        if let Op::Join { token } = &planned.op {
            self.join(ctx, cluster, op_index, token.as_deref());
            return;
        }

        let Some(node) = receiver_of(&planned.op, &cluster.nodes, planned.node, ctx.now) else {
            return;
        };

        match &planned.op {
            Op::RunContainer { container, network } if cluster.nodes[node].router.is_present => {
                log_op(ctx, Some(node), &planned.op);
                let network = network_id(cluster.id, network);
                cluster.nodes[node].standalone.run(container, network);
            }
            Op::RemoveContainer { container } => {
                log_op(ctx, None, &planned.op);
                for node in cluster.nodes.iter_mut() {
                    node.standalone.containers.remove(container);
                }
            }
            Op::MoveVolume {
                volume,
                target,
                copy_ms,
            } if cluster.nodes[node].standby.is_simulated(volume) => {
                let operator = &mut self.standbys.operator;
                operator.move_volume(ctx, cluster, node, volume, *target, *copy_ms);
            }
            Op::FailOverVolume { volume } => {
                self.standbys.operator.fail_over(ctx, cluster, node, volume);
            }
            Op::MoveVolume {
                volume,
                target,
                copy_ms,
            } => self
                .moves
                .start(ctx, cluster, node, volume, *target, *copy_ms),
            Op::ReleaseVolume { volume } => volumes::release(ctx, cluster, node, volume),
            Op::Stack { stack, command } => {
                self.run_stack_command(ctx, cluster, node, op_index, stack, command)
            }
            Op::SendUnknown { target, tag } => {
                releases::send_message(ctx, cluster, node, *target, *tag)
            }
            Op::RequestAllKeys { target } => request_all_keys(ctx, cluster, node, *target),
            Op::AbandonedJoin { token } => {
                if let Some(secret) = self.tokens.get(token) {
                    log_op(ctx, None, &planned.op);
                    let token = secret.public_key(cluster.id);
                    cluster.joins.start_without_machine(ctx, token);
                }
            }
            Op::ReadToken { token, worker } => {
                let core = cluster.nodes[node].core.as_ref();
                let secret = core.and_then(|core| core.query().standing_token(role(*worker)).ok());
                if let Some(secret) = secret {
                    log_op(ctx, Some(node), &planned.op);
                    cluster
                        .check
                        .tokens
                        .record_standing_token(secret.id(cluster.id));
                    self.tokens.insert(token.clone(), secret);
                }
            }
            Op::CreateToken { token, .. } => {
                let secret = TokenSecret(cluster.random_secret());
                self.tokens.insert(token.clone(), secret);
                self.send_request(ctx, cluster, node, op_index);
            }
            Op::EnableAcme { ca } => {
                cluster.ca.params = *ca;
                self.send_request(ctx, cluster, node, op_index);
            }
            _ => self.send_request(ctx, cluster, node, op_index),
        }
    }

    /// Starts the client of a planned command for a stack.
    fn run_stack_command(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        op_index: usize,
        stack: &str,
        command: &StackCommand,
    ) {
        let id = ReleaseId(op_index as u64);
        let core = cluster.nodes[node].core.as_ref();
        let Some(prepared) = core.and_then(|core| Client { core, stack, id }.prepare(command))
        else {
            log_skipped_op(ctx, node, &self.ops[op_index].op);
            return;
        };

        if let Some(intent) = prepared.intent {
            cluster.check.stacks.record_intent(intent);
        }
        self.advance_sender(ctx, cluster, Sender::new(op_index, node, prepared.requests));
    }

    /// Lets each client of a large release send its next request.
    pub fn advance_uploads(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        for sender in std::mem::take(&mut self.senders) {
            self.advance_sender(ctx, cluster, sender);
        }
    }

    fn advance_sender(&mut self, ctx: &mut Context, cluster: &mut Cluster, mut sender: Sender) {
        match sender.advance(ctx, cluster) {
            Sending::Waiting => self.senders.push(sender),
            Sending::Last(request) => {
                self.send_planned(ctx, cluster, sender.node, sender.op_index, *request);
            }
            Sending::Abandoned => {}
        }
    }

    /// Builds the request of a planned operation, and sends it to `node`.
    fn send_request(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        op_index: usize,
    ) {
        let op = &self.ops[op_index].op;
        match build_request(cluster, node, op, &self.tokens) {
            Some(request) => self.send_planned(ctx, cluster, node, op_index, request),
            None => log_skipped_op(ctx, node, op),
        }
    }

    /// Sends the request of a planned operation to `node`, and schedules its retry if it has one.
    fn send_planned(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        op_index: usize,
        request: Request,
    ) {
        let PlannedOp {
            op, retry_after_ms, ..
        } = &self.ops[op_index];

        if let Some(after_ms) = retry_after_ms {
            self.retries.insert(op_index, request.clone());
            ctx.schedule_in(after_ms * MS, SimEvent::RetryOp(op_index));
        }

        log_op(ctx, Some(node), op);
        if let Op::Update { service, .. } = op {
            send_rivals_to_paused_machines(ctx, cluster, service);
        }

        let Cluster {
            requests, check, ..
        } = cluster;
        let attempt = requests.first_attempt(check, node, request, Some(op_index));
        send(ctx, cluster, op, attempt);
    }

    /// Sends the same request again as a new command, to another node if possible.
    pub fn retry(&mut self, ctx: &mut Context, cluster: &mut Cluster, op_index: usize) {
        let Some(request) = self.retries.remove(&op_index) else {
            return;
        };
        if ctx.faults_ended {
            return;
        }

        let planned = &self.ops[op_index];
        let Some(node) = receiver_of(&planned.op, &cluster.nodes, planned.node + 1, ctx.now) else {
            return;
        };

        ctx.coverage.hit("an operator retried a request");
        ctx.log(Some(node), || format!("operator: repeats op {op_index}"));

        let Cluster {
            requests, check, ..
        } = cluster;
        let attempt = requests.first_attempt(check, node, request, Some(op_index));
        send(ctx, cluster, &planned.op, attempt);
    }

    /// Sends a request whose outcome is unknown again with its ticket, to another node if possible.
    pub fn retry_attempt(&self, ctx: &mut Context, cluster: &mut Cluster, attempt: Attempt) {
        let Some(op_index) = attempt.op.filter(|_| !ctx.faults_ended) else {
            return;
        };

        // The receiving node writes an unordered record by itself, so a ticket does not apply.
        if matches!(&attempt.request, Request::WriteUnknown { key, .. } if !key.is_ordered()) {
            return;
        }

        let op = &self.ops[op_index].op;
        let Some(node) = receiver_of(op, &cluster.nodes, attempt.node + 1, ctx.now) else {
            return;
        };

        ctx.log(Some(node), || {
            format!("operator: retries op {op_index} with its ticket")
        });
        send(ctx, cluster, op, Attempt { node, ..attempt });
    }

    /// Starts the next node that was not part of the initial cluster.
    fn join(&self, ctx: &mut Context, cluster: &mut Cluster, op_index: usize, token: Option<&str>) {
        // Joins that are planned for the same time run in the order of the plan.
        let position = (self.ops[op_index].at_ms, op_index);
        let earlier_joins = self
            .ops
            .iter()
            .enumerate()
            .filter(|(index, other)| other.op.is_join() && (other.at_ms, *index) < position);
        let node = self.initial_nodes + earlier_joins.count();

        ctx.log(Some(node), || "joins".to_owned());
        ctx.coverage.hit("a node joined a running cluster");
        cluster.nodes[node].gone = false;

        if let Some(secret) = token.and_then(|token| self.tokens.get(token)) {
            let token = secret.public_key(cluster.id);
            cluster.joins.planned_tokens.insert(node, token);
        }
        ctx.schedule_in(MS, SimEvent::Start { node });
    }
}

fn log_op(ctx: &mut Context, node: Option<usize>, op: &Op) {
    ctx.log(node, || format!("operator: {op:?}"));
}

fn log_skipped_op(ctx: &mut Context, node: usize, op: &Op) {
    ctx.log(Some(node), || format!("operator: nothing to do for {op:?}"));
}

/// Sends an attempt of the request of `op`.
fn send(ctx: &mut Context, cluster: &mut Cluster, op: &Op, attempt: Attempt) {
    // A removal loses replicas, and a demotion can end a lease, so both count as faults.
    if matches!(op, Op::RemoveNode { .. } | Op::Demote { .. }) {
        ctx.mark_disturbed(0);
    }

    cluster.send_attempt(ctx, attempt);
}

/// Sends an update of a service to each machine whose clocks stand still. It is based on that
/// machine's version, and waits in its socket. A former leader then handles it under its old lease.
fn send_rivals_to_paused_machines(ctx: &mut Context, cluster: &mut Cluster, service: &str) {
    let rival = Op::Update {
        service: service.to_owned(),
        change: Change::Force,
    };

    for n in 0..cluster.nodes.len() {
        if !cluster.nodes[n].clock.is_stopped(ctx.now) || cluster.nodes[n].is_worker() {
            continue;
        }
        let Some(request) = build_request(cluster, n, &rival, &BTreeMap::new()) else {
            continue;
        };

        ctx.coverage
            .hit("a paused machine received an outdated update");
        log_op(ctx, Some(n), &rival);

        let Cluster {
            requests,
            check,
            nodes,
            ..
        } = cluster;
        let attempt = requests.first_attempt(check, n, request, None);
        deliver_when_awake(ctx, &nodes[n], requests.begin(attempt));
    }
}

fn role(is_worker: bool) -> Role {
    if is_worker { Role::Worker } else { Role::Full }
}

/// Returns the first responsive node that supports an operation, starting at index `from`. A worker
/// relays an operator's request, so a full node receives it.
fn receiver_of(op: &Op, nodes: &Nodes, from: usize, now: u64) -> Option<usize> {
    nodes.responsive(from, now).find(|n| match op {
        Op::RunContainer { .. } | Op::RemoveContainer { .. } => true,
        Op::RequestAllKeys { .. } => nodes[*n].is_worker(),
        Op::SendUnknown { .. } => nodes[*n].runs_next_release(),
        Op::WriteUnknown { .. } => nodes[*n].runs_next_release() && !nodes[*n].is_worker(),
        _ => !nodes[*n].is_worker(),
    })
}

/// Requests the data keys of all tasks and certificates for the worker `from`, as a hostile agent
/// would.
fn request_all_keys(ctx: &mut Context, cluster: &mut Cluster, from: usize, to: usize) {
    if from == to || to >= cluster.nodes.len() {
        return;
    }
    let Some(core) = &cluster.nodes[from].core else {
        return;
    };

    let tasks = core
        .inspect()
        .store()
        .tasks()
        .filter(|task| task.desired.is_live())
        .map(|task| task.id)
        .collect();

    ctx.log(Some(from), || {
        format!("requests the data keys of all tasks from n{to}")
    });
    ctx.coverage
        .hit("a worker requested the keys of other nodes' tasks");
    let bytes = codec::encode(&Message::DataKeyRequest { tasks });
    cluster
        .net
        .send_reliable(ctx, &cluster.nodes, from, to, bytes);

    let stored = core.inspect().store().certificates();
    let certificates: Vec<_> = stored.map(|certificate| certificate.id.clone()).collect();
    if !certificates.is_empty() {
        let bytes = codec::encode(&Message::CertificateKeyRequest { certificates });
        cluster
            .net
            .send_reliable(ctx, &cluster.nodes, from, to, bytes);
    }
}

/// Promotes the canary releases that wait for an operator, and aborts those that wait for replicas.
pub fn end_waiting_releases(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };

    let inspector = core.inspect();
    let op = inspector
        .store()
        .rollouts()
        .find_map(|rollout| awaited_canary_op(ctx, inspector, rollout));
    let Some(op) = op else {
        return;
    };

    if let Some(request) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        ctx.log(Some(leader), || format!("operator: {request:?}"));
        cluster.request(ctx, leader, request);
    }
}

/// Suspends a schedule, so that the cluster can come to rest. A schedule that is behind stays
/// active, because the leader must catch up with it (J4).
pub fn suspend_schedule(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };

    let now = cluster.nodes[leader].clock.now(ctx.now).wall;
    let job =
        core.inspect().store().services().find(|job| {
            active_schedule(core, job).is_some() && !is_behind_schedule(core, job, now)
        });
    let Some(job) = job else {
        return;
    };

    let op = Op::Update {
        service: job.name.clone(),
        change: Change::Label {
            key: SCHEDULE_SUSPEND_LABEL.to_owned(),
            value: "true".to_owned(),
        },
    };
    if let Some(request) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        log_op(ctx, Some(leader), &op);
        cluster.request(ctx, leader, request);
    }
}

/// Activates a node if none accepts tasks, and the leader reports that a run cannot start. A run
/// that waits without that condition therefore never finishes (J4).
pub fn activate_node_for_blocked_run(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };

    let mut alive = core.query().nodes();
    alive.retain(|view| view.liveness == Liveness::Alive);
    if alive
        .iter()
        .any(|view| view.spec.availability == Availability::Active)
    {
        return;
    }

    let conditions = core.query().conditions();
    if !conditions
        .iter()
        .any(|it| it.kind == ConditionKind::RunBlocked)
    {
        return;
    }

    let op = Op::Availability {
        target: leader,
        to: "active".to_owned(),
    };
    if let Some(request) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        peer_model::probes::hit("an operator activated a node for a blocked run");
        log_op(ctx, Some(leader), &op);
        cluster.request(ctx, leader, request);
    }
}

/// Returns the operation without which the canary release of a rollout does not continue.
fn awaited_canary_op(ctx: &Context, inspector: Inspector<'_>, rollout: &Rollout) -> Option<Op> {
    let canary = rollout.active_canary()?;
    let spec = inspector.parsed_spec(rollout.to)?;
    let command = inspector
        .store()
        .canary_command(rollout.service)
        .filter(|command| command.canary == canary.id);
    if command.is_some_and(|command| command.abort) {
        return None;
    }

    let service = spec.name.clone();
    if spec.mode == Mode::Replicated(0) {
        return Some(Op::AbortCanary { service });
    }

    // A running step waits for a promotion if it has no duration, or too little traffic.
    let step = spec.canary.as_ref()?.steps.get(usize::from(canary.step))?;
    let is_waiting = step.duration.is_none() || rollout.is_held_for_traffic();
    if canary.phase != CanaryPhase::Running || !is_waiting {
        return None;
    }
    if command.is_some_and(|command| command.promoted_steps > canary.step) {
        return None;
    }

    let has_defect = ImageBehavior::from_name(&spec.task.container.image).has_defect();
    if has_defect && !ctx.is_calm_for(ANALYSIS_WAIT_US) {
        return None;
    }

    Some(Op::PromoteCanary {
        service,
        full: false,
    })
}

/// Builds the request for an operation from the node's current state. Returns `None` if the
/// operation does not apply.
fn build_request(
    cluster: &Cluster,
    node: usize,
    op: &Op,
    tokens: &BTreeMap<String, TokenSecret>,
) -> Option<Request> {
    let builder = RequestBuilder {
        cluster,
        core: cluster.nodes[node].core.as_ref()?,
        tokens,
    };

    match op {
        Op::Create { service, spec } => Some(Request::CreateService {
            spec_json: spec::spec_json(service, spec),
            auth: None,
            existing_volumes: Vec::new(),
        }),
        Op::Update { service, change } => builder.update_service(service, change),
        Op::Rollback { service } => {
            let id = builder.service_id(service);
            Some(Request::RollbackService {
                id,
                version: None,
                to: None,
            })
        }
        Op::PromoteCanary { service, full } => {
            let id = builder.service_id(service);
            Some(Request::PromoteCanary {
                id,
                change: None,
                step: None,
                full: *full,
            })
        }
        Op::AbortCanary { service } => {
            let id = builder.service_id(service);
            Some(Request::AbortCanary { id, change: None })
        }
        Op::RemoveService { service } => {
            let id = builder.service_id(service);
            Some(Request::RemoveService { id, created: None })
        }
        Op::Rebalance { service } => builder.rebalance(service),
        Op::RebalancePolicy { to } => Some(Request::SetRebalancePolicy(to.parse().ok()?)),

        Op::CreateJob { service, spec } => Some(Request::CreateService {
            spec_json: spec::job_json(service, spec),
            auth: None,
            existing_volumes: Vec::new(),
        }),
        Op::Trigger { service } => Some(Request::TriggerJob {
            id: builder.service_id(service),
        }),
        Op::CancelRun { job } => {
            let id = builder.service_id(job);
            let store = builder.core.inspect().store();
            let number = store.job_runs(store.service(id)?)?.active()?.number;

            Some(Request::CancelRun { id, number })
        }
        Op::RunCommand {
            service,
            command,
            timeout_s,
            detached,
        } => Some(Request::RunCommand {
            id: builder.service_id(service),
            command: Box::new(OneOff {
                command: spec::arguments(command),
                ..OneOff::default()
            }),
            timeout: Duration::from_secs(*timeout_s),
            is_detached: *detached,
        }),
        Op::AttachCommand { job } => Some(Request::SignalRun {
            id: builder.service_id(job),
            signal: RunSignal::Start,
        }),

        Op::Availability { target, to } => builder.set_availability(*target, to),
        Op::Promote { target } => builder.set_role(*target, Role::Full),
        Op::Demote { target } => builder.set_role(*target, Role::Worker),
        Op::RemoveNode { target } => {
            let id = cluster.nodes.get(*target)?.id;
            Some(Request::RemoveNode { id, force: true })
        }

        Op::CreateNetwork { network, spec } => Some(builder.create_network(network, spec)),
        Op::RemoveNetwork { network } => {
            let kind = ObjectKind::Network;
            let id = network_id(cluster.id, network);
            Some(Request::RemoveObject {
                kind,
                id,
                created: None,
            })
        }
        Op::NetworkSettings {
            pool,
            subnet_prefix_len,
            encrypted,
        } => {
            let change = NetworkSettingsChange {
                address_pools: Some(vec![pool.parse().ok()?]),
                subnet_prefix_len: Some(*subnet_prefix_len),
                encrypted: Some(*encrypted),
                direct_ports: None,
            };
            Some(Request::SetNetworkSettings(change))
        }

        Op::CreateSecret { secret } => Some(builder.create_secret(secret)),
        Op::CreateToken {
            token,
            worker,
            lifetime_s,
            max_uses,
        } => builder.create_token(token, role(*worker), *lifetime_s, *max_uses),
        Op::RevokeToken { token } => {
            let id = tokens.get(token)?.id(cluster.id);
            Some(Request::RevokeToken { id })
        }
        Op::RotateTokens => Some(Request::RotateTokens),
        Op::RotateNodeKeys => Some(Request::RotateNodeKeys),
        Op::RotateClusterKey => Some(Request::RotateClusterKey),

        Op::EnableAcme { .. } => Some(Request::UpdateAcmeSettings(AcmeSettingsChange {
            email: Some("ops@example.test".to_owned()),
            ..AcmeSettingsChange::default()
        })),
        Op::TlsLabel { target, is_set } => builder.set_tls_label(*target, *is_set),

        Op::WriteUnknown { kind, id, version } => {
            releases::build_write(&cluster.nodes[node], *kind, *id, *version)
        }

        // These operations are not a single request to a core.
        Op::AbandonedJoin { .. }
        | Op::ReadToken { .. }
        | Op::RequestAllKeys { .. }
        | Op::Join { .. }
        | Op::RunContainer { .. }
        | Op::RemoveContainer { .. }
        | Op::MoveVolume { .. }
        | Op::FailOverVolume { .. }
        | Op::ReleaseVolume { .. }
        | Op::Stack { .. }
        | Op::SendUnknown { .. } => None,
    }
}

/// The state from which an operator builds a request.
struct RequestBuilder<'a> {
    cluster: &'a Cluster,
    /// The core of the node that receives the request.
    core: &'a Core,
    tokens: &'a BTreeMap<String, TokenSecret>,
}

impl RequestBuilder<'_> {
    fn service_id(&self, name: &str) -> ServiceId {
        ServiceId::from_name(self.cluster.id, name)
    }

    fn secret_id(&self, name: &str) -> ObjectId {
        ObjectId::from_name(self.cluster.id, ObjectKind::Secret, name)
    }

    /// Applies a change to the node's current version of a service.
    fn update_service(&self, service: &str, change: &Change) -> Option<Request> {
        let id = self.service_id(service);
        let view = self.core.query().service(id)?;
        let store = self.core.inspect().store();
        let spec_json = spec::apply_change(&view.spec_json, change, |name| {
            let secret = store.object(ObjectKind::Secret, self.secret_id(name))?;
            Some(secret.public_id())
        })?;

        Some(Request::UpdateService {
            id,
            version: Some(view.index),
            spec_json,
            auth: None,
        })
    }

    /// Requests the moves that the node plans for a service, if there are any.
    fn rebalance(&self, service: &str) -> Option<Request> {
        let id = self.service_id(service);
        let moves = self.core.query().rebalance_plan(&[id]).pop()?.ok()?;
        if moves.is_empty() {
            return None;
        }

        Some(Request::Rebalance { id, moves })
    }

    fn set_availability(&self, target: usize, availability: &str) -> Option<Request> {
        let id = self.cluster.nodes.get(target)?.id;
        let availability: Availability = availability.parse().ok()?;

        Some(Request::UpdateNode {
            id,
            version: None,
            availability: Some(availability),
            labels: None,
            name: None,
            role: None,
        })
    }

    /// Changes the role of an admitted node, unless it already has that role.
    fn set_role(&self, target: usize, role: Role) -> Option<Request> {
        let id = self.cluster.nodes.get(target)?.id;
        if self.core.query().admission(id)?.role == role {
            return None;
        }

        Some(Request::UpdateNode {
            id,
            version: None,
            availability: None,
            labels: None,
            name: None,
            role: Some(role),
        })
    }

    /// Replaces a node's labels. Plans set no other label.
    fn set_tls_label(&self, target: usize, is_set: bool) -> Option<Request> {
        let mut labels = BTreeMap::new();
        if is_set {
            labels.insert(TLS_LABEL.to_owned(), "true".to_owned());
        }

        Some(Request::UpdateNode {
            id: self.cluster.nodes.get(target)?.id,
            version: None,
            availability: None,
            labels: Some(labels),
            name: None,
            role: None,
        })
    }

    fn create_network(&self, name: &str, params: &NetworkParams) -> Request {
        let kind = ObjectKind::Network;
        Request::CreateObject {
            kind,
            spec_json: spec::network_json(name, params),
            data: Vec::new(),
        }
    }

    fn create_secret(&self, name: &str) -> Request {
        let kind = ObjectKind::Secret;
        Request::CreateObject {
            kind,
            spec_json: serde_json::json!({"Name": name}).to_string(),
            data: spec::secret_content(name),
        }
    }

    fn create_token(
        &self,
        name: &str,
        role: Role,
        lifetime_s: u64,
        max_uses: Option<u32>,
    ) -> Option<Request> {
        let secret = *self.tokens.get(name)?;
        Some(Request::CreateToken {
            secret,
            role,
            lifetime: Duration::from_secs(lifetime_s),
            max_uses,
        })
    }
}
