//! Simulated joins. A joining machine takes the same steps as the agent's join service: the leader
//! checks the token, commits its use if it has a limit, and then commits the admission.
//!
//! The machine repeats a failed attempt with the same keys. If the token is refused, its operator
//! runs the command again with the current standing token, which generates new keys.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use super::identity::Identity;
use super::releases::NEXT_RELEASE;
use crate::rng::Rng;
use peer_core::io::{AdmissionError, Candidate, Reply, Request, RequestError, RequestId};
use peer_model::ids::NodeId;
use peer_model::node::Availability;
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

/// A request that the leader's join service has passed to its core.
#[derive(Debug)]
struct OpenRequest {
    id: RequestId,
    /// The leader's index, and the generation of its agent.
    leader: (usize, u32),
    /// The token's role.
    role: Role,
    is_admission: bool,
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
        if !self.attempts.contains_key(&node) {
            let token = self.planned_tokens.remove(&n);
            self.schedule(
                ctx,
                node,
                Attempt {
                    machine: Some(n),
                    token,
                    due_at: 0,
                    request: None,
                },
                0,
            );
        }
    }

    /// Starts the join of a client that never starts an agent.
    pub fn start_without_machine(&mut self, ctx: &mut Context, token: PublicKey) {
        let node = NodeId::from_u128(self.rng.next_u128());
        self.abandoned.push(node);
        self.schedule(
            ctx,
            node,
            Attempt {
                machine: None,
                token: Some(token),
                due_at: 0,
                request: None,
            },
            0,
        );
    }

    /// Passes a core's reply to the attempt that is waiting for it, if any.
    pub fn handle_reply(&mut self, ctx: &mut Context, id: RequestId, reply: &Reply) {
        for (node, attempt) in &mut self.attempts {
            if let Some(request) = attempt.request.as_mut().filter(|request| request.id == id) {
                (request.reply, attempt.due_at) = (Some(reply.clone()), ctx.now);
                ctx.schedule_in(0, SimEvent::Join(*node));
            }
        }
    }

    fn schedule(&mut self, ctx: &mut Context, node: NodeId, attempt: Attempt, after_us: u64) {
        self.attempts.insert(
            node,
            Attempt {
                due_at: ctx.now + after_us,
                ..attempt
            },
        );
        ctx.schedule_in(after_us, SimEvent::Join(node));
    }
}

/// Takes the next step of the join of `node`, if it is due.
pub fn advance(ctx: &mut Context, cluster: &mut Cluster, node: NodeId) {
    if cluster
        .joins
        .attempts
        .get(&node)
        .is_none_or(|attempt| attempt.due_at > ctx.now)
    {
        return;
    }
    let Some(mut attempt) = cluster.joins.attempts.remove(&node) else {
        return;
    };
    let is_wanted = attempt.machine.map_or(!ctx.faults_ended, |n| {
        cluster.nodes[n].id == node && !cluster.nodes[n].gone
    });
    if !is_wanted {
        return cluster
            .joins
            .abandoned
            .extend(attempt.machine.map(|_| node));
    }
    let Some(OpenRequest {
        leader: (leader, generation),
        role,
        is_admission,
        reply,
        ..
    }) = attempt.request.take()
    else {
        return contact_leader(ctx, cluster, node, attempt);
    };
    let is_connected =
        cluster.nodes[leader].is_running(generation) && can_reach(ctx, cluster, &attempt, leader);
    match reply.filter(|_| is_connected) {
        Some(Ok(receipt)) if receipt.pending().is_none() && is_admission => {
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
        Some(Ok(receipt)) if receipt.pending().is_none() => {
            send(ctx, cluster, node, attempt, (leader, role), true)
        }
        Some(Err(error)) => handle_refusal(ctx, cluster, node, attempt, &error),
        Some(Ok(_)) | None => {
            ctx.coverage.hit("a join was interrupted and repeated");
            cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
        }
    }
}

fn can_reach(ctx: &Context, cluster: &Cluster, attempt: &Attempt, other: usize) -> bool {
    cluster.nodes[other].paused_until <= ctx.now
        && attempt
            .machine
            .is_none_or(|n| !cluster.net.is_cut_any(n, other))
}

/// Sends the first request of an attempt to a node that considers itself the leader.
fn contact_leader(ctx: &mut Context, cluster: &mut Cluster, node: NodeId, mut attempt: Attempt) {
    let reachable = cluster
        .nodes
        .running_cores()
        .filter(|(n, _)| can_reach(ctx, cluster, &attempt, *n));
    let leaders: Vec<_> = reachable
        .filter(|(_, core)| core.inspect().is_leading())
        .collect();
    let Some(&(leader, core)) = cluster.joins.rng.pick(&leaders) else {
        return cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
    };
    if let (None, Some(n)) = (attempt.token, attempt.machine) {
        let secret = core.query().standing_token(cluster.nodes[n].planned_role);
        attempt.token = secret.ok().map(|secret| secret.public_key(cluster.id));
    }
    match attempt
        .token
        .map(|token| core.query().check_token(&token, node))
    {
        Some(Ok(valid)) => send(
            ctx,
            cluster,
            node,
            attempt,
            (leader, valid.role),
            !valid.is_limited,
        ),
        Some(Err(error)) => handle_refusal(ctx, cluster, node, attempt, &error),
        None => cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US),
    }
}

/// Sends [`Request::Admit`] if `is_admission` is set, and otherwise [`Request::UseToken`].
fn send(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: NodeId,
    mut attempt: Attempt,
    (leader, role): (usize, Role),
    is_admission: bool,
) {
    let Some(token) = attempt.token else { return };
    let request = if is_admission {
        Request::Admit(Box::new(Candidate {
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
        }))
    } else {
        Request::UseToken { token, node }
    };
    let (id, generation) = (cluster.next_request_id(), cluster.nodes[leader].generation);
    attempt.request = Some(OpenRequest {
        id,
        leader: (leader, generation),
        role,
        is_admission,
        reply: None,
    });
    cluster
        .joins
        .schedule(ctx, node, attempt, REQUEST_TIMEOUT_US);
    cluster.request(ctx, leader, request, None);
}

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
            return cluster.joins.schedule(ctx, node, attempt, RETRY_DELAY_US);
        }
    }
    if let Some(n) = attempt.machine {
        cluster.joins.abandoned.push(node);
        cluster
            .nodes
            .set_id(n, NodeId::from_u128(cluster.joins.rng.next_u128()));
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
    let Some(leader) = cluster
        .nodes
        .leader(ctx.now)
        .filter(|n| cluster.nodes[*n].paused_until <= ctx.now)
    else {
        return;
    };
    let Some(query) = cluster.nodes[leader].core.as_ref().map(|core| core.query()) else {
        return;
    };
    let is_listed = |id: &NodeId| query.node(*id).is_some() && !query.is_removed(*id);
    if let Some(id) = cluster.joins.abandoned.iter().copied().find(is_listed) {
        ctx.log(Some(leader), || {
            format!("operator: removes {id}, which never started")
        });
        cluster.request(ctx, leader, Request::RemoveNode { id, force: false }, None);
    }
}
