//! Simulated network between agents, with the behaviour of QUIC.
//!
//! A link is one node's side of its connection to another node. It is dialed on first use, which
//! takes a handshake. It carries unreliable datagrams, and reliable messages that are retransmitted
//! until they arrive. It closes after an idle timeout, so it can be half-open for a while after the
//! peer has stopped. A link that is unused and not kept closes without an event. A handshake
//! succeeds only if each side accepts the other's credential.

use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::SimEvent;
use super::metrics::{self, Traffic};
use super::node::Nodes;
use super::plan::{Conditions, Plan};
use super::trace::TimelineEvent;
use crate::rng::Rng;
use peer_core::io::Event;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message};

/// Idle timeout of a connection. This and the handshake timeout match the agent's transport.
const IDLE_TIMEOUT_US: u64 = 15 * SECOND;
const HANDSHAKE_TIMEOUT_US: u64 = 3 * SECOND;
/// How long a handshake waits for the admission of an unlisted peer to arrive.
const ADMISSION_WAIT_US: u64 = SECOND;
/// Idle time after which a link is closed, unless it leads to one of the core's regular peers.
const UNUSED_TIMEOUT_US: u64 = 20 * SECOND;
/// Initial retransmission delay for a lost packet of a reliable message.
const RESEND_US: u64 = 60 * MS;
/// A datagram is dropped if it would wait longer than this on a bandwidth-limited link.
const MAX_QUEUE_DELAY_US: u64 = 200 * MS;
/// Maximum delay of a redelivered message.
const MAX_REDELIVERY_DELAY_US: u64 = 8 * SECOND;
/// Maximum number of messages queued during a handshake. The oldest are dropped first.
const MAX_QUEUED: usize = 1_024;

#[derive(Debug, Default)]
enum LinkState {
    #[default]
    Idle,
    /// The handshake is in progress. Holds the queued messages, each with a flag that is true for a
    /// datagram.
    Dialing(Vec<(bool, Vec<u8>)>),
    Up {
        /// The generation of the peer when the connection was established.
        generation: u32,
    },
}

#[derive(Debug, Default)]
struct Link {
    state: LinkState,
    /// Increases whenever the link is reset, which invalidates its scheduled events.
    epoch: u32,
    /// Reliable messages sent during a partition. They are delivered when it ends.
    undelivered: Vec<Vec<u8>>,
    /// When the idle timeout closes the link, unless connectivity returns first.
    closes_at: Option<u64>,
    /// When a message was last sent in this direction.
    last_sent_at: u64,
    /// Number of active partitions that block this direction.
    cuts: u16,
    /// When the link will have sent everything queued under a bandwidth limit.
    free_at: u64,
}

/// The links between all nodes, and the active network faults.
pub struct Net {
    nodes: usize,
    /// Indexed by `from * nodes + to`. Allocated on first use, because a node in a large cluster
    /// contacts few others.
    links: Vec<Option<Box<Link>>>,
    rng: Rng,
    conditions: Conditions,
    /// False in benchmarks, where a list of all members for each node would not fit in memory.
    pub checks_credentials: bool,
    /// Current packet loss rate in permille.
    pub loss_permille: u32,
    /// Extra one-way latency from a fault.
    pub extra_us: u64,
    /// Bandwidth limit of each link, or 0 for no limit.
    pub bytes_per_s: u64,
    /// Probability in permille that a message is delivered again later.
    pub redeliver_permille: u32,
    /// Network stalls: the node index, and the start and end of the period in which its traffic is
    /// delayed.
    pub stalls: Vec<(usize, u64, u64)>,
    /// Total number of handshakes started.
    pub dials: u64,
    /// Total number of messages sent.
    pub sent: u64,
    /// Total number of bytes sent.
    pub bytes: u64,
    /// The messages sent, by kind.
    pub traffic: Traffic,
}

impl Net {
    /// Creates a network without connections or faults.
    pub fn new(plan: &Plan) -> Self {
        let nodes = plan.total_nodes();
        let links = (0..nodes * nodes).map(|_| None).collect();
        Self {
            nodes,
            links,
            rng: Rng::for_purpose(plan.seed, "net"),
            conditions: plan.conditions.clone(),
            checks_credentials: true,
            loss_permille: plan.conditions.loss_permille,
            extra_us: 0,
            bytes_per_s: 0,
            redeliver_permille: 0,
            stalls: Vec::new(),
            dials: 0,
            sent: 0,
            bytes: 0,
            traffic: Traffic::default(),
        }
    }

    /// Resets the packet loss rate to that of the plan's conditions.
    pub fn end_packet_loss(&mut self) {
        self.loss_permille = self.conditions.loss_permille;
    }

    /// Ends all network faults except partitions.
    pub fn end_degradations(&mut self) {
        self.end_packet_loss();
        self.extra_us = 0;
        self.bytes_per_s = 0;
        self.redeliver_permille = 0;
        self.stalls.clear();
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.links[from * self.nodes + to].get_or_insert_default()
    }

    /// Returns whether the link from `from` to `to` is established and still needed. The transport
    /// closes other links on a timer. The simulator does so when it next uses the link.
    pub fn is_open(&self, nodes: &Nodes, from: usize, to: usize, now: u64) -> bool {
        let link = |a: usize, b: usize| self.links[a * self.nodes + b].as_deref();
        let is_recent =
            |a, b| link(a, b).is_some_and(|link| now < link.last_sent_at + UNUSED_TIMEOUT_US);
        let is_kept = || {
            nodes[from]
                .core
                .as_ref()
                .is_some_and(|c| c.query().regular_peers().contains(&nodes[to].id))
        };
        link(from, to).is_some_and(|link| matches!(link.state, LinkState::Up { .. }))
            && (is_recent(from, to) || is_recent(to, from) || is_kept())
    }

    /// Returns whether a partition blocks traffic from `from` to `to`.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.links[from * self.nodes + to]
            .as_ref()
            .is_some_and(|link| link.cuts > 0)
    }

    /// Returns the end of the longest active stall that affects either node.
    fn stalled_until(&self, from: usize, to: usize, now: u64) -> Option<u64> {
        let active = self.stalls.iter().filter(|(node, began, until)| {
            (*node == from || *node == to) && (*began..*until).contains(&now)
        });
        active.map(|(_, _, until)| *until).max()
    }

    /// Returns the delay that the bandwidth limit adds to a message, or `None` if a datagram is
    /// dropped because the queue is too long.
    fn bandwidth_delay(
        &mut self,
        from: usize,
        to: usize,
        datagram: bool,
        bytes: usize,
        now: u64,
    ) -> Option<u64> {
        if self.bytes_per_s == 0 {
            return Some(0);
        }
        let delay = bytes as u64 * SECOND / self.bytes_per_s;
        let link = self.link(from, to);
        let queue_delay = link.free_at.saturating_sub(now);
        if datagram && queue_delay > MAX_QUEUE_DELAY_US {
            return None;
        }
        link.free_at = now + queue_delay + delay;
        Some(queue_delay + delay)
    }

    /// Returns whether a partition blocks either direction between two nodes.
    pub fn is_cut_any(&self, a: usize, b: usize) -> bool {
        self.is_cut(a, b) || self.is_cut(b, a)
    }

    /// Returns a random one-way latency in microseconds.
    pub fn latency(&mut self) -> u64 {
        let conditions = &self.conditions;
        conditions.min_latency_us + self.rng.exponential(conditions.jitter_us) + self.extra_us
    }

    fn is_packet_lost(&mut self) -> bool {
        self.rng.permille(self.loss_permille)
    }

    /// Sends a datagram or a reliable message, and dials the link first if necessary.
    pub fn send(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        from: usize,
        to: usize,
        datagram: bool,
        bytes: Vec<u8>,
    ) {
        self.sent += 1;
        self.bytes += bytes.len() as u64;
        metrics::count(&mut self.traffic, &bytes);
        if nodes[from].banned.contains_key(&nodes[to].id) {
            return;
        }
        let is_open = self.is_open(nodes, from, to, ctx.now);
        let link = self.link(from, to);
        link.last_sent_at = ctx.now;
        if !is_open && matches!(link.state, LinkState::Up { .. }) {
            (link.state, link.closes_at) = (LinkState::Idle, None);
            link.undelivered.clear();
        }
        match &mut link.state {
            LinkState::Up { generation } => {
                let generation = *generation;
                self.transmit(ctx, nodes, (from, to), generation, datagram, bytes);
            }
            LinkState::Dialing(queue) => {
                queue.push((datagram, bytes));
                if queue.len() > MAX_QUEUED {
                    queue.remove(0);
                }
            }
            LinkState::Idle => {
                self.dials += 1;
                let link = self.link(from, to);
                link.epoch += 1;
                link.state = LinkState::Dialing(vec![(datagram, bytes)]);
                let epoch = link.epoch;
                let mut delay = self.latency() + self.latency() + self.latency();
                while delay < HANDSHAKE_TIMEOUT_US
                    && (self.is_packet_lost() || self.is_packet_lost())
                {
                    delay += 200 * MS;
                }
                ctx.schedule_in(
                    delay,
                    SimEvent::Dialed {
                        from,
                        to,
                        epoch,
                        began: ctx.now,
                    },
                );
            }
        }
    }

    /// Completes or retries a handshake. Returns an event for the core of `from` if the peer
    /// responded with the removal record of `from`.
    pub fn finish_dial(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        from: usize,
        to: usize,
        epoch: u32,
        began: u64,
    ) -> Option<Event> {
        if self.link(from, to).epoch != epoch
            || !matches!(self.link(from, to).state, LinkState::Dialing(_))
        {
            return None;
        }
        let (local_id, peer_id) = (nodes[from].id, nodes[to].id);
        let refused =
            nodes[to].banned.contains_key(&local_id) || nodes[from].banned.contains_key(&peer_id);
        let reachable = nodes[to].core.is_some()
            && !self.is_cut_any(from, to)
            && nodes[to].paused_until <= ctx.now;
        let is_accepted = self.accepts(nodes, from, to);
        let is_trusted = is_accepted && self.accepts(nodes, to, from);
        if !reachable || refused || !is_trusted {
            let until = began
                + if reachable {
                    ADMISSION_WAIT_US
                } else {
                    HANDSHAKE_TIMEOUT_US
                };
            if !refused && until > ctx.now {
                // Retry the handshake with backoff until it times out.
                let backoff = (ctx.now - began).max(50 * MS);
                ctx.schedule_in(
                    backoff.min(until - ctx.now),
                    SimEvent::Dialed {
                        from,
                        to,
                        epoch,
                        began,
                    },
                );
                return None;
            }
            self.link(from, to).state = LinkState::Idle;
            if reachable && !refused {
                ctx.log_verbose(Some(from), || {
                    format!("no link to n{to}: a credential is not accepted")
                });
                ctx.coverage
                    .hit("an unlisted node had its connection rejected");
            }
            if let Some(record) = nodes[to]
                .banned
                .get(&local_id)
                .filter(|_| reachable && is_accepted)
            {
                ctx.log(Some(from), || {
                    format!("n{to} rejected the connection: this node was removed")
                });
                ctx.coverage
                    .hit("a removed node had its connection rejected");
                return Some(Event::RemovalRecord {
                    from: peer_id,
                    bytes: record.clone(),
                });
            }
            return None;
        }
        if self.checks_credentials && !nodes[to].roster.contains(local_id) {
            ctx.coverage
                .hit("a node accepted an unlisted node because of its endorsement");
        }
        let (local_generation, peer_generation) = (nodes[from].generation, nodes[to].generation);
        let link = self.link(from, to);
        let queue = match std::mem::replace(
            &mut link.state,
            LinkState::Up {
                generation: peer_generation,
            },
        ) {
            LinkState::Dialing(queue) => queue,
            _ => Vec::new(),
        };
        link.closes_at = None;
        // The peer uses the same connection. It replaces any connection to an earlier generation of
        // this node.
        let reverse = self.link(to, from);
        if !matches!(reverse.state, LinkState::Dialing(_)) {
            if !matches!(reverse.state, LinkState::Up { generation } if generation == local_generation)
            {
                reverse.undelivered.clear();
            }
            reverse.state = LinkState::Up {
                generation: local_generation,
            };
            reverse.epoch += 1;
            reverse.closes_at = None;
        }
        for (datagram, bytes) in queue {
            self.transmit(ctx, nodes, (from, to), peer_generation, datagram, bytes);
        }
        None
    }

    /// Returns whether `node` accepts the credential of `peer`.
    fn accepts(&self, nodes: &Nodes, node: usize, peer: usize) -> bool {
        if self.checks_credentials {
            nodes[node].accepts(&nodes[peer])
        } else {
            !nodes[node].banned.contains_key(&nodes[peer].id)
        }
    }

    fn transmit(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        (from, to): (usize, usize),
        generation: u32,
        datagram: bool,
        bytes: Vec<u8>,
    ) {
        if nodes[to].generation != generation || nodes[to].core.is_none() {
            ctx.coverage.hit("a link was half-open");
            self.schedule_link_timeout(ctx, from, to, IDLE_TIMEOUT_US);
            return;
        }
        if self.is_cut(from, to) {
            if !datagram {
                self.link(from, to).undelivered.push(bytes);
            }
            self.schedule_link_timeout(ctx, from, to, IDLE_TIMEOUT_US);
            return;
        }
        let mut delay = self.latency();
        let Some(queued) = self.bandwidth_delay(from, to, datagram, bytes.len(), ctx.now) else {
            ctx.coverage.hit("a bandwidth limit dropped a datagram");
            return;
        };
        delay += queued;
        if !self.stalls.is_empty()
            && let Some(until) = self.stalled_until(from, to, ctx.now)
        {
            delay += until - ctx.now;
        }
        let redeliver_permille = self.redeliver_permille;
        if self.rng.permille(redeliver_permille) {
            let later = delay + self.rng.below(MAX_REDELIVERY_DELAY_US);
            ctx.coverage.hit("a message was redelivered later");
            ctx.schedule_in(
                later,
                SimEvent::Deliver {
                    from,
                    to,
                    generation,
                    bytes: bytes.clone(),
                },
            );
        }
        if datagram {
            if self.is_packet_lost() {
                return;
            }
            let duplicate_permille = self.conditions.duplicate_permille;
            if self.rng.permille(duplicate_permille) {
                let later = delay + self.latency();
                ctx.schedule_in(
                    later,
                    SimEvent::Deliver {
                        from,
                        to,
                        generation,
                        bytes: bytes.clone(),
                    },
                );
            }
        } else {
            // Each packet may be lost, and is retransmitted with exponential backoff.
            let packets = 1 + bytes.len() / 1_200;
            let mut wait = RESEND_US;
            for _ in 0..packets.min(8) {
                while wait < 4 * SECOND && self.is_packet_lost() {
                    delay += wait;
                    wait *= 2;
                }
            }
            // Add the transfer time at about 100 MB/s.
            delay += bytes.len() as u64 / 100;
        }
        if ctx.trace.enabled
            && let Some(label) = timeline_label(&bytes)
        {
            let arrives = ctx.now + delay;
            ctx.mark(|| TimelineEvent::Sent {
                from,
                to,
                arrives,
                label,
            });
        }
        ctx.schedule_in(
            delay,
            SimEvent::Deliver {
                from,
                to,
                generation,
                bytes,
            },
        );
    }

    fn schedule_link_timeout(&mut self, ctx: &mut Context, from: usize, to: usize, after: u64) {
        let at = ctx.now + after;
        let link = self.link(from, to);
        if matches!(link.state, LinkState::Up { .. })
            && link.closes_at.is_none_or(|closes_at| closes_at > at)
        {
            link.closes_at = Some(at);
            let epoch = link.epoch;
            ctx.schedule_at(at, SimEvent::LinkTimeout { from, to, epoch });
        }
    }

    /// Closes a link whose idle timeout has expired. Returns the event for the core of `from`.
    pub fn close_timed_out_link(
        &mut self,
        ctx: &Context,
        nodes: &Nodes,
        from: usize,
        to: usize,
        epoch: u32,
    ) -> Option<Event> {
        let now = ctx.now;
        let is_open = self.is_open(nodes, from, to, now);
        let link = self.link(from, to);
        if link.epoch != epoch
            || link.closes_at != Some(now)
            || !matches!(link.state, LinkState::Up { .. })
        {
            return None;
        }
        link.state = LinkState::Idle;
        link.undelivered.clear();
        link.closes_at = None;
        is_open.then(|| Event::LinkLost { node: nodes[to].id })
    }

    /// Blocks the traffic from `from` to `to`.
    pub fn cut(&mut self, ctx: &mut Context, from: usize, to: usize) {
        self.link(from, to).cuts += 1;
        self.schedule_link_timeout(ctx, from, to, IDLE_TIMEOUT_US);
        self.schedule_link_timeout(ctx, to, from, IDLE_TIMEOUT_US);
    }

    /// Undoes one [`Net::cut`]. If no cut remains between the nodes, delivers the blocked messages.
    pub fn reconnect(&mut self, ctx: &mut Context, nodes: &Nodes, from: usize, to: usize) {
        let link = self.link(from, to);
        link.cuts = link.cuts.saturating_sub(1);
        if self.is_cut_any(from, to) {
            return;
        }
        for (a, b) in [(from, to), (to, from)] {
            let (generation, alive) = (nodes[b].generation, nodes[b].core.is_some());
            let link = self.link(a, b);
            let LinkState::Up {
                generation: connected_generation,
            } = link.state
            else {
                continue;
            };
            if connected_generation != generation || !alive {
                continue;
            }
            link.closes_at = None;
            let undelivered = std::mem::take(&mut link.undelivered);
            for bytes in undelivered {
                let delay = self.latency() + self.rng.exponential(500 * MS);
                ctx.schedule_in(
                    delay,
                    SimEvent::Deliver {
                        from: a,
                        to: b,
                        generation,
                        bytes,
                    },
                );
            }
        }
    }

    /// Closes the links of a node whose process has ended. Its peers detect that immediately after
    /// a graceful shutdown. After a crash they may detect it quickly, if the machine reports the
    /// closed port. Otherwise they wait for the idle timeout.
    pub fn close_links_of(
        &mut self,
        ctx: &mut Context,
        node: usize,
        graceful: bool,
        power_loss: bool,
    ) {
        for other in (0..self.nodes).filter(|o| *o != node) {
            let link = self.link(node, other);
            link.state = LinkState::Idle;
            link.epoch += 1;
            link.undelivered.clear();
            link.closes_at = None;
            let after = if graceful {
                self.latency()
            } else if !power_loss && self.rng.permille(500) {
                self.latency() * 2 + self.rng.exponential(SECOND)
            } else {
                IDLE_TIMEOUT_US
            };
            self.schedule_link_timeout(ctx, other, node, after);
        }
    }

    /// Closes the links from `node` to the nodes that it has banned or no longer accepts.
    pub fn close_refused(&mut self, ctx: &mut Context, nodes: &Nodes, node: usize) {
        for other in 0..nodes.len() {
            let link = self.links[node * self.nodes + other].as_deref();
            let is_up = link.is_some_and(|link| matches!(link.state, LinkState::Up { .. }));
            let is_refused =
                is_up && nodes[other].core.is_some() && !self.accepts(nodes, node, other);
            if !is_refused && !nodes[node].banned.contains_key(&nodes[other].id) {
                continue;
            }
            let link = self.link(node, other);
            let was_up = matches!(link.state, LinkState::Up { .. });
            link.state = LinkState::Idle;
            link.epoch += 1;
            link.undelivered.clear();
            if was_up {
                let delay = self.latency();
                self.schedule_link_timeout(ctx, other, node, delay);
            }
        }
    }
}

/// Returns a label for the messages that the timeline shows: election and leave messages.
fn timeline_label(bytes: &[u8]) -> Option<&'static str> {
    match codec::decode(bytes, MAX_MESSAGE_BYTES).ok()? {
        Message::Lease(LeaseMessage::Prepare { .. }) => Some("prepare"),
        Message::Lease(LeaseMessage::Promise { .. }) => Some("promise"),
        Message::Lease(LeaseMessage::Rejected { .. }) => Some("rejected: lease is held"),
        Message::Lease(LeaseMessage::StaleVoterSet { .. }) => Some("rejected: newer voter set"),
        Message::Lease(LeaseMessage::Release { .. }) => Some("release"),
        Message::Leaving => Some("leaving"),
        _ => None,
    }
}
