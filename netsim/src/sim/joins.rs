//! Simulated joins. A joining machine takes the same steps as the agent's join service: the leader
//! checks the token, and then commits the admission.
//!
//! The machine repeats a failed attempt with the same keys. If the token is refused, its operator
//! runs the command again with the current standing token, which generates new keys.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::identity::Identity;
use super::node::AgentProcess;
use super::releases::NEXT_RELEASE;
use crate::rng::Rng;
use peer_core::io::{AdmissionError, Candidate, Reply, Request, RequestError, RequestId};
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::trust::{PublicKey, Role, TokenState};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The delay before an attempt is repeated, and the timeout of a request, as in the real client.
const RETRY_DELAY_US: u64 = 200 * MS;
const REQUEST_TIMEOUT_US: u64 = 10 * SECOND;

/// The joins in progress.
#[derive(Debug)]
pub struct Joins {
    attempts: BTreeMap<NodeId, Attempt>,
    /// The token that the operator has given to each machine that has not begun to join.
    pub planned_tokens: BTreeMap<usize, PublicKey>,
    /// The ids that may have been admitted, but with which no agent will start.
    abandoned: Vec<NodeId>,
    /// Random stream for node ids and for the choice of a leader.
    rng: Rng,
}

/// The state of one join.
#[derive(Debug)]
struct Attempt {
    /// The joining machine, or `None` for a client that never starts an agent.
    machine: Option<usize>,
    /// `None` until the operator has obtained a standing token.
    token: Option<PublicKey>,
    /// The true time of the next step.
    due_at: u64,
    request: Option<OpenRequest>,
}

impl Attempt {
    fn new(machine: Option<usize>, token: Option<PublicKey>) -> Self {
        Self {
            machine,
            token,
            due_at: 0,
            request: None,
        }
    }
}

/// A request that the leader's join service has passed to its core.
#[derive(Debug)]
struct OpenRequest {
    id: RequestId,
    leader: AgentProcess,
    /// The token's role.
    role: Role,
    reply: Option<Reply>,
}

impl Joins {
    /// Creates the state of a run with this seed.
    pub fn new(seed: u64) -> Self {
        let rng = Rng::for_purpose(seed, "joins");
        Self {
            attempts: BTreeMap::new(),
            planned_tokens: BTreeMap::new(),
            abandoned: Vec::new(),
            rng,
        }
    }

    /// Starts the join of machine `n` under the id `node`, unless it is in progress.
    pub fn start(&mut self, ctx: &mut Context, n: usize, node: NodeId) {
        if self.attempts.contains_key(&node) {
            return;
        }

        let token = self.planned_tokens.remove(&n);
        self.schedule(ctx, node, Attempt::new(Some(n), token), 0);
    }

    /// Starts the join of a client that never starts an agent.
    pub fn start_without_machine(&mut self, ctx: &mut Context, token: PublicKey) {
        let node = NodeId::from_u128(self.rng.next_u128());
        self.abandoned.push(node);
        self.schedule(ctx, node, Attempt::new(None, Some(token)), 0);
    }

    /// Passes a core's reply to the attempt that is waiting for it, if any.
    pub fn handle_reply(&mut self, ctx: &mut Context, id: RequestId, reply: &Reply) {
        for (node, attempt) in &mut self.attempts {
            if let Some(request) = attempt.request.as_mut().filter(|request| request.id == id) {
                request.reply = Some(reply.clone());
                attempt.due_at = ctx.now;
                ctx.schedule_in(0, SimEvent::Join(*node));
            }
        }
    }

    /// Stores an attempt, and schedules its next step.
    fn schedule(&mut self, ctx: &mut Context, node: NodeId, mut attempt: Attempt, after_us: u64) {
        attempt.due_at = ctx.now + after_us;
        self.attempts.insert(node, attempt);
        ctx.schedule_in(after_us, SimEvent::Join(node));
    }
}

/// Takes the next step of the join of `node`, if it is due.
pub fn advance(ctx: &mut Context, cluster: &mut Cluster, node: NodeId) {
    // The timeout of a request stays in the event queue after its reply has arrived.
    let attempt = cluster.joins.attempts.get(&node);
    if attempt.is_none_or(|attempt| attempt.due_at > ctx.now) {
        return;
    }
    let Some(mut attempt) = cluster.joins.attempts.remove(&node) else {
        return;
    };

    match attempt.machine {
        // The machine was replaced or has left the cluster since the join began.
        Some(n) if cluster.nodes[n].id != node || cluster.nodes[n].gone => {
            cluster.joins.abandoned.push(node);
            return;
        }
        // A client without a machine gives up when the faults end.
        None if ctx.faults_ended => return,
        _ => {}
    }

    match attempt.request.take() {
        Some(request) => finish_request(ctx, cluster, node, attempt, request),
        None => contact_leader(ctx, cluster, node, attempt),
    }
}

/// Continues a join whose request has a reply or has timed out.
fn finish_request(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: NodeId,
    attempt: Attempt,
    request: OpenRequest,
) {
    let OpenRequest {
        leader,
        role,
        reply,
        ..
    } = request;
    let is_connected = cluster.nodes[leader.node].is_running(leader.generation)
        && can_reach(ctx, cluster, &attempt, leader.node);

    match reply.filter(|_| is_connected) {
        Some(Ok(_)) => complete(ctx, cluster, node, &attempt, leader.node, role),
        Some(Err(RequestError::OutcomeUnknown { .. })) | None => {
            ctx.coverage.hit("a join was interrupted and repeated");
            cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
        }
        Some(Err(error)) => handle_refusal(ctx, cluster, node, attempt, &error),
    }
}

/// Starts the agent of a machine whose admission is committed.
fn complete(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: NodeId,
    attempt: &Attempt,
    leader: usize,
    role: Role,
) {
    ctx.log(Some(leader), || {
        format!("admitted {} as {role:?}", cluster.nodes.name(node))
    });
    ctx.coverage.hit(if role == Role::Full {
        "a full node was admitted"
    } else {
        "a worker was admitted"
    });

    if let Some(n) = attempt.machine {
        cluster.enroll(n, leader, role);
        cluster.start(ctx, n);
    }
}

/// Returns whether the joining client can reach node `other`. No partition affects a client without
/// a machine.
fn can_reach(ctx: &Context, cluster: &Cluster, attempt: &Attempt, other: usize) -> bool {
    let is_cut = attempt
        .machine
        .is_some_and(|n| cluster.net.is_cut_any(n, other));
    !is_cut && !cluster.nodes[other].is_paused(ctx.now)
}

/// Sends the request of an attempt to a node that considers itself the leader.
fn contact_leader(ctx: &mut Context, cluster: &mut Cluster, node: NodeId, mut attempt: Attempt) {
    let reachable = cluster
        .nodes
        .running_cores()
        .filter(|(n, _)| can_reach(ctx, cluster, &attempt, *n));
    let leaders: Vec<_> = reachable
        .filter(|(_, core)| core.inspect().is_leading())
        .collect();
    let Some(&(leader, core)) = cluster.joins.rng.pick(&leaders) else {
        cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
        return;
    };

    if attempt.token.is_none()
        && let Some(n) = attempt.machine
    {
        let secret = core.query().standing_token(cluster.nodes[n].planned_role);
        attempt.token = secret.ok().map(|secret| secret.public_key(cluster.id));
    }
    let Some(token) = attempt.token else {
        cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
        return;
    };

    match core.query().check_token(&token, node) {
        Ok(valid) => send(ctx, cluster, node, attempt, leader, valid.role),
        Err(error) => handle_refusal(ctx, cluster, node, attempt, &error),
    }
}

/// Sends the request for the admission to the leader, and schedules its timeout.
fn send(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: NodeId,
    mut attempt: Attempt,
    leader: usize,
    role: Role,
) {
    let Some(token) = attempt.token else { return };

    let request = Request::Admit(Box::new(Candidate {
        node,
        keys: Identity::new(node, role).keys(),
        token,
        hostname: attempt
            .machine
            .map_or_else(|| "absent".to_owned(), |n| format!("n{n}")),
        source: Ipv4Addr::LOCALHOST.into(),
        protocol: attempt
            .machine
            .map_or(NEXT_RELEASE, |n| cluster.nodes[n].installed_release),
        availability: Availability::Active,
        labels: BTreeMap::new(),
    }));

    // Store the attempt first, because the core may reply while it handles the request.
    attempt.request = Some(OpenRequest {
        id: cluster.requests.next_id(),
        leader: cluster.nodes[leader].process(),
        role,
        reply: None,
    });
    cluster
        .joins
        .schedule(ctx, node, attempt, REQUEST_TIMEOUT_US);
    cluster.request(ctx, leader, request);
}

/// Starts again under a new node id if the token or the id was refused. Repeats the attempt after
/// any other error.
fn handle_refusal(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: NodeId,
    attempt: Attempt,
    error: &RequestError,
) {
    ctx.log_verbose(attempt.machine, || format!("join refused: {error}"));

    match error {
        RequestError::Admission(AdmissionError::InvalidToken(state)) => {
            ctx.coverage.hit(refusal_probe(*state))
        }
        RequestError::Admission(AdmissionError::UnknownToken) => {
            ctx.coverage.hit("an unknown token was refused")
        }
        RequestError::Admission(AdmissionError::NodeIdInUse(_)) => {}
        _ => {
            if let (RequestError::OutdatedAgent(_), Some(n)) = (error, attempt.machine) {
                cluster.nodes[n].installed_release = NEXT_RELEASE;
            }
            cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
            return;
        }
    }

    if let Some(n) = attempt.machine {
        cluster.joins.abandoned.push(node);
        let new_id = NodeId::from_u128(cluster.joins.rng.next_u128());
        cluster.nodes.set_id(n, new_id);
        ctx.schedule_in(RETRY_DELAY_US, SimEvent::Start { node: n });
    }
}

fn refusal_probe(state: TokenState) -> &'static str {
    use TokenState::*;
    match state {
        Expired => "an expired token was refused",
        UsedUp => "a used-up token was refused",
        Valid | Revoked | Rotated => "a revoked or rotated token was refused",
    }
}

/// Removes one listed node that was admitted but never started, as an operator would. Such a node
/// is a member that has not announced a release, so it blocks new features.
pub fn remove_abandoned(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };
    if cluster.nodes[leader].is_paused(ctx.now) {
        return;
    }

    let query = core.query();
    let is_listed = |id: &NodeId| query.node(*id).is_some() && !query.is_removed(*id);
    if let Some(id) = cluster.joins.abandoned.iter().copied().find(is_listed) {
        ctx.log(Some(leader), || {
            format!("operator: removes {id}, which never started")
        });
        cluster.request(ctx, leader, Request::RemoveNode { id, force: false });
    }
}
