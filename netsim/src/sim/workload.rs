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
use super::plan::{NetworkParams, Op, Plan, PlannedOp};
use super::releases;
use super::requests::PendingRequest;
use super::spec;
use super::volumes::{self, VolumeMoves};
use peer_core::io::Request;
use peer_crypto::TokenSecret;
use peer_model::canary::CanaryPhase;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::network::NetworkSettings;
use peer_model::node::{Availability, Liveness};
use peer_model::object::ObjectKind;
use peer_model::record::Key;
use peer_model::spec::Mode;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::BTreeMap;
use std::time::Duration;

/// After the faults have ended, operators wait this long before they promote a release with a defect.
/// The analysis must reject it in that time if it has enough traffic (C7).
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
            return self.join(ctx, cluster, op_index, token.as_deref());
        }
        let Some(node) = receiver_of(&planned.op, &cluster.nodes, planned.node, ctx.now) else {
            return;
        };
        match &planned.op {
            Op::RunContainer { container, network } if cluster.nodes[node].router.is_present => {
                ctx.log(Some(node), || format!("operator: {:?}", planned.op));
                return cluster.nodes[node]
                    .standalone
                    .run(container, network_id(cluster.id, network));
            }
            Op::RemoveContainer { container } => {
                ctx.log(None, || format!("operator: {:?}", planned.op));
                return cluster
                    .nodes
                    .iter_mut()
                    .for_each(|node| _ = node.standalone.containers.remove(container));
            }
            Op::MoveVolume {
                volume,
                target,
                copy_ms,
            } => {
                return self
                    .moves
                    .start(ctx, cluster, node, volume, *target, *copy_ms);
            }
            Op::ReleaseVolume { volume } => return volumes::release(ctx, cluster, node, volume),
            Op::SendUnknown { target, tag } => {
                return releases::send_message(ctx, cluster, node, *target, *tag);
            }
            Op::RequestAllKeys { target } => return request_all_keys(ctx, cluster, node, *target),
            Op::AbandonedJoin { token } => {
                let Some(secret) = self.tokens.get(token) else {
                    return;
                };
                ctx.log(None, || format!("operator: {:?}", planned.op));
                return cluster
                    .joins
                    .start_without_machine(ctx, secret.public_key(cluster.id));
            }
            Op::ReadToken { token, worker } => {
                let query = cluster.nodes[node].core.as_ref().map(|core| core.query());
                let Some(secret) = query.and_then(|query| query.standing_token(role(*worker)).ok())
                else {
                    return;
                };
                ctx.log(Some(node), || format!("operator: {:?}", planned.op));
                cluster
                    .check
                    .tokens
                    .record_standing_token(secret.id(cluster.id));
                self.tokens.insert(token.clone(), secret);
                return;
            }
            Op::CreateToken { token, .. } => {
                _ = self
                    .tokens
                    .insert(token.clone(), TokenSecret(cluster.random_secret()))
            }
            _ => {}
        }
        let Some((request, key)) = build_request(cluster, node, &planned.op, &self.tokens) else {
            ctx.log(Some(node), || {
                format!("operator: nothing to do for {:?}", planned.op)
            });
            return;
        };
        if matches!(planned.op, Op::RemoveNode { .. } | Op::Demote { .. }) {
            if is_removal_unsafe(cluster, node, &request)
                && ctx.is_exempt(Exemption::RemovalDuringFailure)
            {
                ctx.log(Some(node), || {
                    format!(
                        "operator: skips {:?}, because it could lose the quorum",
                        planned.op
                    )
                });
                return;
            }
            // A removal loses replicas, and a demotion can end a lease, so both count as faults.
            ctx.mark_disturbed(0);
        }
        if let Some(after) = planned.retry_after_ms {
            self.retries
                .insert(op_index, (request.clone(), key.clone()));
            ctx.schedule_in(after * MS, SimEvent::RetryOp(op_index));
        }
        ctx.log(Some(node), || format!("operator: {:?}", planned.op));
        submit(ctx, cluster, node, op_index, request, key);
    }

    /// Sends the same request again, to another node if possible.
    pub fn retry(&mut self, ctx: &mut Context, cluster: &mut Cluster, op_index: usize) {
        let Some((request, key)) = self.retries.remove(&op_index).filter(|_| !ctx.faults_ended)
        else {
            return;
        };
        let planned = &self.ops[op_index];
        let Some(node) = receiver_of(&planned.op, &cluster.nodes, planned.node + 1, ctx.now) else {
            return;
        };
        if matches!(planned.op, Op::RemoveNode { .. } | Op::Demote { .. }) {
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
        let earlier = self.ops.iter().enumerate().filter(|(n, o)| {
            o.op.is_join() && (o.at_ms, *n) < (self.ops[op_index].at_ms, op_index)
        });
        let node = self.initial_nodes + earlier.count();
        ctx.log(Some(node), || "joins".to_owned());
        ctx.coverage.hit("a node joined a running cluster");
        cluster.nodes[node].gone = false;
        let secret = token.and_then(|token| self.tokens.get(token));
        cluster
            .joins
            .planned_tokens
            .extend(secret.map(|secret| (node, secret.public_key(cluster.id))));
        ctx.schedule_in(MS, SimEvent::Start { node });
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

/// Sends a request for the data keys of all tasks from the worker `from`, as a hostile agent would.
fn request_all_keys(ctx: &mut Context, cluster: &mut Cluster, from: usize, to: usize) {
    let Some(core) = cluster.nodes[from]
        .core
        .as_ref()
        .filter(|_| from != to && to < cluster.nodes.len())
    else {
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
    cluster.net.send(
        ctx,
        &cluster.nodes,
        from,
        to,
        false,
        codec::encode(&Message::DataKeyRequest { tasks }),
    );
}

/// Creates a network again that was removed although a service needs it, as an operator would.
///
/// A node refuses to remove a network that is in use, but another node may have accepted the
/// service at the same time.
pub fn recreate_missing_network(ctx: &mut Context, cluster: &mut Cluster) {
    let Some(leader) = cluster.nodes.leader(ctx.now) else {
        return;
    };
    let Some(inspector) = cluster.nodes[leader]
        .core
        .as_ref()
        .map(|core| core.inspect())
    else {
        return;
    };
    let store = inspector.store();
    let live = store.tasks().filter(|task| task.desired.is_live());
    let specs = live.filter_map(|task| inspector.parsed_spec(task.revision));
    let names = specs
        .flat_map(|spec| &spec.task.container.networks)
        .map(|reference| &reference.target);
    let exists = |name: &String| {
        store
            .objects(ObjectKind::Network)
            .any(|network| network.name == *name)
    };
    let Some(name) = names.filter(|name| !exists(name)).min() else {
        return;
    };
    if !ctx.is_exempt(Exemption::RemovedNetworkInUse) {
        return;
    }
    let op = Op::CreateNetwork {
        network: name.clone(),
        spec: NetworkParams::default(),
    };
    ctx.log(Some(leader), || format!("operator: {op:?}"));
    if let Some((request, _)) = build_request(cluster, leader, &op, &BTreeMap::new()) {
        cluster.request(ctx, leader, request, None);
    }
}

/// Promotes the canary releases that wait for an operator, and aborts those that wait for replicas.
pub fn end_waiting_releases(ctx: &mut Context, cluster: &mut Cluster) {
    let Some(leader) = cluster.nodes.leader(ctx.now) else {
        return;
    };
    let Some(inspector) = cluster.nodes[leader]
        .core
        .as_ref()
        .map(|core| core.inspect())
    else {
        return;
    };
    let store = inspector.store();
    let op = store.rollouts().find_map(|rollout| {
        let (canary, spec) = (rollout.active_canary()?, inspector.parsed_spec(rollout.to)?);
        let command = store
            .canary_command(rollout.service)
            .filter(|command| command.canary == canary.id);
        let service = spec.name.clone();
        if spec.mode == Mode::Replicated(0) {
            return command
                .is_none_or(|command| !command.abort)
                .then_some(Op::AbortCanary { service });
        }
        let is_waiting = canary.phase == CanaryPhase::Running
            && spec
                .canary
                .as_ref()?
                .steps
                .get(usize::from(canary.step))?
                .duration
                .is_none()
            && command
                .is_none_or(|command| !command.abort && command.promoted_steps <= canary.step);
        let has_defect = ImageBehavior::from_name(&spec.task.container.image).has_defect();
        let is_due = !has_defect || ctx.is_calm_for(ANALYSIS_WAIT_US);
        (is_waiting && is_due).then_some(Op::PromoteCanary {
            service,
            full: false,
        })
    });
    if let Some((request, _)) = op
        .as_ref()
        .and_then(|op| build_request(cluster, leader, op, &BTreeMap::new()))
    {
        ctx.log(Some(leader), || format!("operator: {request:?}"));
        cluster.request(ctx, leader, request, None);
    }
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
    if matches!(request, Request::RemoveNode { id, .. } if core.inspect().lease().voter_set().voters.iter().eq([id]))
        && core.inspect().membership().worker_count() > 0
    {
        return true;
    }
    let appears_up = |id: &NodeId| {
        core.inspect()
            .membership()
            .member_generation(*id)
            .is_some_and(|(_, liveness)| liveness <= Liveness::Suspect)
    };
    let is_behind = cluster.nodes.running_cores().any(|(_, other)| {
        other.inspect().lease().voter_set().id > core.inspect().lease().voter_set().id
    });
    let replacement_due = cluster.nodes.iter().any(|node| node.writes_rejected);
    is_behind
        || replacement_due
        || cluster
            .nodes
            .replaced
            .iter()
            .any(|id| core.inspect().lease().voter_set().voters.contains(id) && appears_up(id))
}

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
    let core = cluster.nodes[node].core.as_ref()?;
    let id = |name: &str| ServiceId::from_name(cluster.id, name);
    let target = |n: usize| cluster.nodes.get(n).map(|node| node.id);
    let secret_id = |name: &str| ObjectId::from_name(cluster.id, ObjectKind::Secret, name);
    Some(match op {
        Op::Create { service, spec } => {
            let spec_json = spec::spec_json(service, spec);
            (
                Request::CreateService {
                    spec_json,
                    auth: None,
                },
                Key::Service(id(service)),
            )
        }
        Op::Update { service, change } => {
            let view = core.query().service(id(service))?;
            let secret = |name: &str| {
                core.inspect()
                    .store()
                    .object(ObjectKind::Secret, secret_id(name))
            };
            let spec_json = spec::apply_change(&view.spec_json, change, |name| {
                Some(secret(name)?.public_id())
            })?;
            let version = Some(view.index);
            let id = id(service);
            (
                Request::UpdateService {
                    id,
                    version,
                    spec_json,
                    auth: None,
                },
                Key::Service(id),
            )
        }
        Op::Rollback { service } => {
            let id = id(service);
            (
                Request::RollbackService {
                    id,
                    version: None,
                    to: None,
                },
                Key::Service(id),
            )
        }
        Op::PromoteCanary { service, full } => {
            let id = id(service);
            (
                Request::PromoteCanary {
                    id,
                    change: None,
                    step: None,
                    full: *full,
                },
                Key::CanaryCommand(id),
            )
        }
        Op::AbortCanary { service } => {
            let id = id(service);
            (
                Request::AbortCanary { id, change: None },
                Key::CanaryCommand(id),
            )
        }
        Op::RemoveService { service } => {
            let id = id(service);
            (Request::RemoveService { id }, Key::Service(id))
        }
        Op::Availability { target: n, to } => {
            let id = target(*n)?;
            let availability: Availability = to.parse().ok()?;
            let request = Request::UpdateNode {
                id,
                version: None,
                availability: Some(availability),
                labels: None,
                name: None,
                role: None,
            };
            (request, Key::NodeSpec(id))
        }
        Op::CreateNetwork { network, spec } => {
            let (kind, spec_json) = (ObjectKind::Network, spec::network_json(network, spec));
            let key = Key::Object(kind, network_id(cluster.id, network));
            (
                Request::CreateObject {
                    kind,
                    spec_json,
                    data: Vec::new(),
                },
                key,
            )
        }
        Op::RemoveNetwork { network } => {
            let (kind, id) = (ObjectKind::Network, network_id(cluster.id, network));
            (Request::RemoveObject { kind, id }, Key::Object(kind, id))
        }
        &Op::NetworkSettings {
            ref pool,
            subnet_prefix_len,
            encrypted,
        } => {
            let address_pools = vec![pool.parse().ok()?];
            let settings = NetworkSettings {
                address_pools,
                subnet_prefix_len,
                encrypted,
                direct_ports: false,
            };
            (Request::SetNetworkSettings(settings), Key::NetworkSettings)
        }
        Op::Rebalance { service } => {
            let id = id(service);
            let moves = core
                .query()
                .rebalance_plan(&[id])
                .pop()?
                .ok()
                .filter(|moves| !moves.is_empty())?;
            (Request::Rebalance { id, moves }, Key::Rebalance(id))
        }
        Op::RebalancePolicy { to } => (
            Request::SetRebalancePolicy(to.parse().ok()?),
            Key::RebalancePolicy,
        ),
        Op::CreateSecret { secret } => {
            let (kind, spec_json) = (
                ObjectKind::Secret,
                serde_json::json!({"Name": secret}).to_string(),
            );
            let request = Request::CreateObject {
                kind,
                spec_json,
                data: spec::secret_content(secret),
            };
            (request, Key::Object(kind, secret_id(secret)))
        }
        &Op::CreateToken {
            ref token,
            worker,
            lifetime_s,
            max_uses,
        } => {
            let (secret, lifetime) = (*tokens.get(token)?, Duration::from_secs(lifetime_s));
            let request = Request::CreateToken {
                secret,
                role: role(worker),
                lifetime,
                max_uses,
            };
            (request, Key::JoinToken(secret.id(cluster.id)))
        }
        Op::RevokeToken { token } => {
            let id = tokens.get(token)?.id(cluster.id);
            (Request::RevokeToken { id }, Key::JoinToken(id))
        }
        Op::RotateTokens => (Request::RotateTokens, Key::Cluster),
        Op::RotateNodeKeys => (Request::RotateNodeKeys, Key::Cluster),
        Op::RotateClusterKey => (Request::RotateClusterKey, Key::KeyRotation),
        Op::Promote { target: n } | Op::Demote { target: n } => {
            let (id, role) = (target(*n)?, role(matches!(op, Op::Demote { .. })));
            let role = Some(
                core.query()
                    .admission(id)
                    .filter(|admission| admission.role != role)
                    .map(|_| role)?,
            );
            let request = Request::UpdateNode {
                id,
                version: None,
                availability: None,
                labels: None,
                name: None,
                role,
            };
            (request, Key::Admission(id))
        }
        Op::AbandonedJoin { .. } | Op::ReadToken { .. } | Op::RequestAllKeys { .. } => return None,
        Op::Join { .. } | Op::RunContainer { .. } | Op::RemoveContainer { .. } => return None,
        Op::MoveVolume { .. } | Op::ReleaseVolume { .. } | Op::SendUnknown { .. } => return None,
        Op::WriteUnknown { kind, id, version } => {
            releases::build_write(&cluster.nodes[node], *kind, *id, *version)?
        }
        Op::RemoveNode { target: n } => {
            let id = target(*n)?;
            (Request::RemoveNode { id, force: true }, Key::NodeSpec(id))
        }
    })
}
