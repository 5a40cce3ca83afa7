//! Simulated operators. Each sends a planned request to one node, as the CLI would. Accepted writes
//! are recorded so that the checks can verify their durability.

use super::check::addresses::network_id;
use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::engine::ImageBehavior;
use super::event::SimEvent;
use super::exemptions::Exemption;
use super::node::Nodes;
use super::plan::{Change, NetworkParams, Op, Plan, PlannedOp};
use super::releases;
use super::requests::PendingRequest;
use super::spec;
use super::volumes::{self, VolumeMoves};
use peer_core::Core;
use peer_core::inspect::Inspector;
use peer_core::io::Request;
use peer_crypto::TokenSecret;
use peer_model::canary::CanaryPhase;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::network::NetworkSettings;
use peer_model::node::{Availability, Liveness};
use peer_model::object::ObjectKind;
use peer_model::record::Key;
use peer_model::rollout::Rollout;
use peer_model::spec::Mode;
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
    retries: BTreeMap<usize, (Request, Key)>,
    /// The join tokens that the operators have, by their names in the plan.
    tokens: BTreeMap<String, TokenSecret>,
    /// The volume moves in progress.
    pub moves: VolumeMoves,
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
            moves: VolumeMoves::default(),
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
            } => self
                .moves
                .start(ctx, cluster, node, volume, *target, *copy_ms),
            Op::ReleaseVolume { volume } => volumes::release(ctx, cluster, node, volume),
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
            _ => self.send_request(ctx, cluster, node, op_index),
        }
    }

    /// Sends the request of a planned operation to `node`, and schedules its retry if it has one.
    fn send_request(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        op_index: usize,
    ) {
        let PlannedOp {
            op, retry_after_ms, ..
        } = &self.ops[op_index];
        let Some((request, key)) = build_request(cluster, node, op, &self.tokens) else {
            ctx.log(Some(node), || format!("operator: nothing to do for {op:?}"));
            return;
        };

        if may_remove_voter(op) {
            if is_removal_unsafe(cluster, node, &request)
                && ctx.is_exempt(Exemption::RemovalDuringFailure)
            {
                ctx.log(Some(node), || {
                    format!("operator: skips {op:?}, because it could lose the quorum")
                });
                return;
            }

            // A removal loses replicas, and a demotion can end a lease, so both count as faults.
            ctx.mark_disturbed(0);
        }

        if let Some(after_ms) = retry_after_ms {
            self.retries
                .insert(op_index, (request.clone(), key.clone()));
            ctx.schedule_in(after_ms * MS, SimEvent::RetryOp(op_index));
        }

        log_op(ctx, Some(node), op);
        submit(ctx, cluster, node, op_index, request, key);
    }

    /// Sends the same request again, to another node if possible.
    pub fn retry(&mut self, ctx: &mut Context, cluster: &mut Cluster, op_index: usize) {
        let Some((request, key)) = self.retries.remove(&op_index) else {
            return;
        };
        if ctx.faults_ended {
            return;
        }

        let planned = &self.ops[op_index];
        let Some(node) = receiver_of(&planned.op, &cluster.nodes, planned.node + 1, ctx.now) else {
            return;
        };

        if may_remove_voter(&planned.op) {
            if is_removal_unsafe(cluster, node, &request)
                && ctx.is_exempt(Exemption::RemovalDuringFailure)
            {
                return;
            }
            ctx.mark_disturbed(0);
        }

        ctx.coverage.hit("an operator retried a request");
        ctx.log(Some(node), || format!("operator: retries op {op_index}"));
        submit(ctx, cluster, node, op_index, request, key);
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

fn may_remove_voter(op: &Op) -> bool {
    matches!(op, Op::RemoveNode { .. } | Op::Demote { .. })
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

/// Sends a request for the data keys of all tasks from the worker `from`, as a hostile agent would.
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
}

/// Creates a network again that was removed although a service needs it, as an operator would.
///
/// A node refuses to remove a network that is in use, but another node may have accepted the
/// service at the same time.
pub fn recreate_missing_network(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };
    let Some(name) = first_missing_network(core.inspect()) else {
        return;
    };
    if !ctx.is_exempt(Exemption::RemovedNetworkInUse) {
        return;
    }

    let op = Op::CreateNetwork {
        network: name.clone(),
        spec: NetworkParams::default(),
    };
    log_op(ctx, Some(leader), &op);
    if let Some((request, _)) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        cluster.request(ctx, leader, request, None);
    }
}

/// Returns the alphabetically first network that a live task needs, but that does not exist.
fn first_missing_network(inspector: Inspector<'_>) -> Option<&String> {
    let store = inspector.store();
    let exists = |name: &String| {
        store
            .objects(ObjectKind::Network)
            .any(|network| network.name == *name)
    };

    store
        .tasks()
        .filter(|task| task.desired.is_live())
        .filter_map(|task| inspector.parsed_spec(task.revision))
        .flat_map(|spec| &spec.task.container.networks)
        .map(|reference| &reference.target)
        .filter(|name| !exists(name))
        .min()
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

    if let Some((request, _)) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        ctx.log(Some(leader), || format!("operator: {request:?}"));
        cluster.request(ctx, leader, request, None);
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

    // Only a running step without a duration waits for a promotion.
    let step = spec.canary.as_ref()?.steps.get(usize::from(canary.step))?;
    if canary.phase != CanaryPhase::Running || step.duration.is_some() {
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

/// Returns whether a node removal through `node` could destroy the quorum although `node` considers
/// it safe.
///
/// A node refuses to remove a voter that the majority needs, but it can only use its own view.
/// That view is unreliable in these cases:
///
/// - A voter's machine was just lost and still appears to be up. Losing a second voter before
///   the first loss is detected is the same as losing both at once, and only `recover` can fix
///   that (seed 20180, profile swarm, 600 s, four voters).
/// - The voter set has changed and `node` has not received the change. A removed node is banned
///   immediately, so it can no longer vote (seed 31185, profile storm, 600 s, two voters).
/// - A node's writes are rejected because its clock was days ahead, so that node is about to be
///   lost too.
/// - The node is the only voter, because the others are workers. A partition can then leave it as a
///   second leader, or let only workers receive its removal (seed 41, profile storm, and seed 43,
///   profile swarm).
fn is_removal_unsafe(cluster: &Cluster, node: usize, request: &Request) -> bool {
    let Some(core) = cluster.nodes[node].core.as_ref() else {
        return false;
    };
    let voter_set = core.inspect().lease().voter_set();
    let membership = core.inspect().membership();

    let removes_only_voter = matches!(
    request,
    Request::RemoveNode { id, .. } if voter_set.voters.iter().eq([id])
    );
    if removes_only_voter && membership.worker_count() > 0 {
        return true;
    }

    let has_outdated_voter_set = cluster
        .nodes
        .running_cores()
        .any(|(_, other)| other.inspect().lease().voter_set().id > voter_set.id);
    if has_outdated_voter_set {
        return true;
    }

    if cluster.nodes.iter().any(|node| node.writes_rejected) {
        return true;
    }

    // A voter's machine was replaced, and the node has not detected that yet.
    cluster
        .nodes
        .replaced
        .iter()
        .filter(|id| voter_set.voters.contains(id))
        .filter_map(|id| membership.member_generation(*id))
        .any(|(_, liveness)| liveness <= Liveness::Suspect)
}

/// Sends the request of the operation with the index `op`, so that its reply is checked.
fn submit(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: usize,
    op: usize,
    request: Request,
    key: Key,
) {
    let pending = PendingRequest {
        node,
        op,
        sent_at: ctx.now,
        key,
    };
    cluster.request(ctx, node, request, Some(pending));
}

/// Builds the request for an operation from the node's current state, and returns it with the
/// key that it writes. Returns `None` if the operation does not apply.
fn build_request(
    cluster: &Cluster,
    node: usize,
    op: &Op,
    tokens: &BTreeMap<String, TokenSecret>,
) -> Option<(Request, Key)> {
    let builder = RequestBuilder {
        cluster,
        core: cluster.nodes[node].core.as_ref()?,
        tokens,
    };

    match op {
        Op::Create { service, spec } => {
            let request = Request::CreateService {
                spec_json: spec::spec_json(service, spec),
                auth: None,
            };
            Some((request, Key::Service(builder.service_id(service))))
        }
        Op::Update { service, change } => builder.update_service(service, change),
        Op::Rollback { service } => {
            let id = builder.service_id(service);
            let request = Request::RollbackService {
                id,
                version: None,
                to: None,
            };
            Some((request, Key::Service(id)))
        }
        Op::PromoteCanary { service, full } => {
            let id = builder.service_id(service);
            let request = Request::PromoteCanary {
                id,
                change: None,
                step: None,
                full: *full,
            };
            Some((request, Key::CanaryCommand(id)))
        }
        Op::AbortCanary { service } => {
            let id = builder.service_id(service);
            let request = Request::AbortCanary { id, change: None };
            Some((request, Key::CanaryCommand(id)))
        }
        Op::RemoveService { service } => {
            let id = builder.service_id(service);
            Some((Request::RemoveService { id }, Key::Service(id)))
        }
        Op::Rebalance { service } => builder.rebalance(service),
        Op::RebalancePolicy { to } => {
            let request = Request::SetRebalancePolicy(to.parse().ok()?);
            Some((request, Key::RebalancePolicy))
        }

        Op::Availability { target, to } => builder.set_availability(*target, to),
        Op::Promote { target } => builder.set_role(*target, Role::Full),
        Op::Demote { target } => builder.set_role(*target, Role::Worker),
        Op::RemoveNode { target } => {
            let id = cluster.nodes.get(*target)?.id;
            Some((Request::RemoveNode { id, force: true }, Key::NodeSpec(id)))
        }

        Op::CreateNetwork { network, spec } => Some(builder.create_network(network, spec)),
        Op::RemoveNetwork { network } => {
            let kind = ObjectKind::Network;
            let id = network_id(cluster.id, network);
            Some((Request::RemoveObject { kind, id }, Key::Object(kind, id)))
        }
        Op::NetworkSettings {
            pool,
            subnet_prefix_len,
            encrypted,
        } => {
            let settings = NetworkSettings {
                address_pools: vec![pool.parse().ok()?],
                subnet_prefix_len: *subnet_prefix_len,
                encrypted: *encrypted,
                direct_ports: false,
            };
            Some((Request::SetNetworkSettings(settings), Key::NetworkSettings))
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
            Some((Request::RevokeToken { id }, Key::JoinToken(id)))
        }
        Op::RotateTokens => Some((Request::RotateTokens, Key::Cluster)),
        Op::RotateNodeKeys => Some((Request::RotateNodeKeys, Key::Cluster)),
        Op::RotateClusterKey => Some((Request::RotateClusterKey, Key::KeyRotation)),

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
        | Op::ReleaseVolume { .. }
        | Op::SendUnknown { .. } => None,
    }
}

/// The state from which an operator builds a request. The methods return the request and the key
/// that it writes.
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
    fn update_service(&self, service: &str, change: &Change) -> Option<(Request, Key)> {
        let id = self.service_id(service);
        let view = self.core.query().service(id)?;
        let store = self.core.inspect().store();
        let spec_json = spec::apply_change(&view.spec_json, change, |name| {
            let secret = store.object(ObjectKind::Secret, self.secret_id(name))?;
            Some(secret.public_id())
        })?;

        let request = Request::UpdateService {
            id,
            version: Some(view.index),
            spec_json,
            auth: None,
        };
        Some((request, Key::Service(id)))
    }

    /// Requests the moves that the node plans for a service, if there are any.
    fn rebalance(&self, service: &str) -> Option<(Request, Key)> {
        let id = self.service_id(service);
        let moves = self.core.query().rebalance_plan(&[id]).pop()?.ok()?;
        if moves.is_empty() {
            return None;
        }

        Some((Request::Rebalance { id, moves }, Key::Rebalance(id)))
    }

    fn set_availability(&self, target: usize, availability: &str) -> Option<(Request, Key)> {
        let id = self.cluster.nodes.get(target)?.id;
        let availability: Availability = availability.parse().ok()?;

        let request = Request::UpdateNode {
            id,
            version: None,
            availability: Some(availability),
            labels: None,
            name: None,
            role: None,
        };
        Some((request, Key::NodeSpec(id)))
    }

    /// Changes the role of an admitted node, unless it already has that role.
    fn set_role(&self, target: usize, role: Role) -> Option<(Request, Key)> {
        let id = self.cluster.nodes.get(target)?.id;
        if self.core.query().admission(id)?.role == role {
            return None;
        }

        let request = Request::UpdateNode {
            id,
            version: None,
            availability: None,
            labels: None,
            name: None,
            role: Some(role),
        };
        Some((request, Key::Admission(id)))
    }

    fn create_network(&self, name: &str, params: &NetworkParams) -> (Request, Key) {
        let kind = ObjectKind::Network;
        let request = Request::CreateObject {
            kind,
            spec_json: spec::network_json(name, params),
            data: Vec::new(),
        };
        let id = network_id(self.cluster.id, name);
        (request, Key::Object(kind, id))
    }

    fn create_secret(&self, name: &str) -> (Request, Key) {
        let kind = ObjectKind::Secret;
        let request = Request::CreateObject {
            kind,
            spec_json: serde_json::json!({"Name": name}).to_string(),
            data: spec::secret_content(name),
        };
        (request, Key::Object(kind, self.secret_id(name)))
    }

    fn create_token(
        &self,
        name: &str,
        role: Role,
        lifetime_s: u64,
        max_uses: Option<u32>,
    ) -> Option<(Request, Key)> {
        let secret = *self.tokens.get(name)?;
        let request = Request::CreateToken {
            secret,
            role,
            lifetime: Duration::from_secs(lifetime_s),
            max_uses,
        };
        Some((request, Key::JoinToken(secret.id(self.cluster.id))))
    }
}
