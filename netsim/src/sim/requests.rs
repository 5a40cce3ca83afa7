//! The operators' requests, from their first attempt to their last reply.
//!
//! Every request has a ticket, so that the checks can find its entry in the command log. Operators
//! repeat most planned requests whose outcome is unknown, with that ticket and through another
//! node. After an acknowledged write, they read through other nodes.

use super::check::Checkers;
use super::check::history::check_barrier;
use super::clock::MS;
use super::context::Context;
use super::event::SimEvent;
use super::node::{Node, Nodes};
use crate::rng::Rng;
use peer_core::io::{
    BarrierKind, Event, Reply, Request, RequestError, RequestId, RequestOptions, StackError, Ticket,
};
use peer_model::audit::Actor;
use peer_model::command_log::LogPosition;
use peer_model::ids::CommandId;
use std::collections::BTreeMap;

/// The probability in permille that an operator repeats a request whose outcome is unknown.
const RETRY_PERMILLE: u32 = 750;
/// The longest time before that attempt.
const MAX_RETRY_DELAY_US: u64 = 4_000 * MS;

/// One attempt of a request that changes something.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// Index of the node that receives the request.
    pub node: usize,
    /// The request.
    pub request: Request,
    /// The ticket, which all attempts of the request share.
    pub ticket: Ticket,
    /// Index of the operation in the plan, if the request is one.
    pub op: Option<usize>,
}

/// A read that waits for its barrier.
#[derive(Debug)]
struct Read {
    node: usize,
    /// The latest write that was acknowledged when the read began.
    required: Option<LogPosition>,
}

/// Allocates request ids and matches replies to requests.
#[derive(Debug)]
pub struct Requests {
    attempts: BTreeMap<RequestId, Attempt>,
    reads: BTreeMap<RequestId, Read>,
    replies: BTreeMap<RequestId, Reply>,
    last_id: u64,
    /// Random stream for retries and reads.
    rng: Rng,
}

impl Requests {
    /// Creates the state of a run with this seed.
    pub fn new(seed: u64) -> Self {
        Self {
            attempts: BTreeMap::new(),
            reads: BTreeMap::new(),
            replies: BTreeMap::new(),
            last_id: 0,
            rng: Rng::for_purpose(seed, "requests"),
        }
    }

    /// Returns the id that the next request will get.
    pub fn next_id(&self) -> RequestId {
        RequestId(self.last_id + 1)
    }

    fn allocate_id(&mut self) -> RequestId {
        self.last_id += 1;
        RequestId(self.last_id)
    }

    /// Returns whether a request that changes something still waits for its reply.
    pub fn has_open_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// Returns whether an attempt still waits for its reply.
    pub fn is_open(&self, id: RequestId) -> bool {
        self.attempts.contains_key(&id)
    }

    /// Returns the reply to a request, once it has arrived.
    pub fn reply(&self, id: RequestId) -> Option<&Reply> {
        self.replies.get(&id)
    }

    /// Returns the first attempt of a new request, and informs the checks about it.
    pub fn first_attempt(
        &mut self,
        check: &mut Checkers,
        node: usize,
        request: Request,
        op: Option<usize>,
    ) -> Attempt {
        let command = CommandId::from_u128(self.rng.next_u128());
        check.history.record_request(command, &request);
        check.keys.record_request(&request);

        Attempt {
            node,
            request,
            ticket: Ticket {
                command,
                since: None,
            },
            op,
        }
    }

    /// Returns the event that passes an attempt to its node's core.
    pub fn begin(&mut self, attempt: Attempt) -> Event {
        let id = self.allocate_id();
        let actor = Actor {
            client: "operator".to_owned(),
            source: "simulator".to_owned(),
        };
        let event = Event::Request {
            id,
            request: attempt.request.clone(),
            options: RequestOptions {
                client: None,
                actor: Some(actor),
                ticket: Some(attempt.ticket),
                fingerprint: None,
                queue: false,
            },
        };

        self.attempts.insert(id, attempt);
        event
    }

    /// Ends the requests to a node whose process has ended. Their outcome is unknown.
    pub fn abandon(&mut self, ctx: &mut Context, node: usize) {
        self.reads.retain(|_, read| read.node != node);

        for (id, attempt) in std::mem::take(&mut self.attempts) {
            if attempt.node != node {
                self.attempts.insert(id, attempt);
                continue;
            }

            // Without a reply, the client has no later index before which the request is undecided.
            let ticket = Ticket {
                since: attempt.ticket.since.or(Some(0)),
                ..attempt.ticket
            };
            self.consider_retry(ctx, attempt, ticket);
        }
    }

    /// Handles and checks a reply of node `n`.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        check: &mut Checkers,
        n: usize,
        id: RequestId,
        reply: Reply,
    ) {
        check.ids.check_single_reply(ctx, n, id);
        let Some(core) = &nodes[n].core else {
            return;
        };

        if let Some(read) = self.reads.remove(&id)
            && reply.is_ok()
        {
            ctx.coverage.hit("a read passed its barrier");
            check_barrier(ctx, n, core, read.required);
        }

        let Some(attempt) = self.attempts.remove(&id) else {
            return;
        };
        log_reply(ctx, &attempt, &reply);
        check.check_reply(ctx, n, core, attempt.ticket.command, &reply);

        match &reply {
            Ok(_) if attempt.op.is_some() && !check.skip_expensive => {
                self.start_reads(ctx, nodes, check.history.acknowledged());
            }
            Err(RequestError::OutcomeUnknown { ticket }) => {
                self.consider_retry(ctx, attempt, *ticket);
            }
            _ => {}
        }
        self.replies.insert(id, reply);
    }

    /// Schedules another attempt of a planned request, unless its operator gives up.
    fn consider_retry(&mut self, ctx: &mut Context, attempt: Attempt, ticket: Ticket) {
        if attempt.op.is_none() || !self.rng.permille(RETRY_PERMILLE) {
            return;
        }

        let retry = Box::new(Attempt { ticket, ..attempt });
        let delay_us = self.rng.below(MAX_RETRY_DELAY_US);
        ctx.schedule_in(delay_us, SimEvent::RetryAttempt(retry));
    }

    /// Reads through one random node, and through every paused node as soon as it resumes.
    fn start_reads(&mut self, ctx: &mut Context, nodes: &Nodes, required: Option<LogPosition>) {
        let chosen = self.rng.index(nodes.len());
        for (n, _) in nodes.running_cores() {
            if n != chosen && !nodes[n].is_paused(ctx.now) {
                continue;
            }

            let id = self.allocate_id();
            self.reads.insert(id, Read { node: n, required });

            let event = Event::Request {
                id,
                request: Request::Barrier(BarrierKind::Read),
                options: RequestOptions::default(),
            };
            deliver_when_awake(ctx, &nodes[n], event);
        }
    }
}

/// Passes a request to a node's current agent as soon as that is not paused.
pub fn deliver_when_awake(ctx: &mut Context, node: &Node, event: Event) {
    let report = SimEvent::Report {
        node: node.index,
        generation: node.generation,
        event: Box::new(event),
    };
    ctx.schedule_in(0, report);
}

/// Adds a reply to the event log, and hits its coverage probes.
fn log_reply(ctx: &mut Context, attempt: &Attempt, reply: &Reply) {
    match reply {
        Ok(_) if attempt.ticket.since.is_some() => ctx.coverage.hit("a retried request succeeded"),
        Ok(_) => {}
        Err(RequestError::OutcomeUnknown { .. }) => {
            ctx.coverage.hit("the outcome of a request was unknown")
        }
        Err(RequestError::NoQuorum { .. }) => ctx.coverage.hit("a request found no quorum"),
        Err(RequestError::OutOfSequence) => ctx.coverage.hit("a write lost a race"),
        Err(RequestError::Stack(StackError::Refused(_))) => {
            ctx.coverage.hit("a release was refused")
        }
        Err(_) => ctx.coverage.hit("a write was rejected"),
    }

    ctx.log(Some(attempt.node), || {
        let name = match attempt.op {
            Some(op) => format!("op {op}"),
            None => "request".to_owned(),
        };
        match reply {
            Ok(receipt) => {
                let warnings: Vec<_> = receipt.warnings.iter().map(|w| &w.message).collect();
                format!("{name} succeeded, warnings: {warnings:?}")
            }
            Err(error) => format!("{name} failed: {error}"),
        }
    });
}
