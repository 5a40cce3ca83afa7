//! Simulated network between agents, with the behaviour of QUIC.
//!
//! A link is one node's side of its connection to another node. It is dialed on first use, which
//! takes a handshake. It carries unreliable datagrams, and reliable messages that are retransmitted
//! until they arrive or time out. It closes after an idle timeout, so it can be half-open for a
//! while after the peer has stopped. A link that is unused and not kept closes without an event. A
//! handshake succeeds only if each side accepts the other's credential.

use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::SimEvent;
use super::metrics::{self, Traffic};
use super::node::{Nodes, ProcessEnd};
use super::plan::{Conditions, Plan};
use super::trace::TimelineEvent;
use crate::rng::Rng;
use peer_core::io::Event;
use peer_model::limits::{MAX_MESSAGE_BYTES, MAX_MESSAGE_DELAY};
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message};
use std::ops::Range;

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

/// A message that waits for a handshake.
#[derive(Debug)]
struct QueuedMessage {
    datagram: bool,
    bytes: Vec<u8>,
}

/// The two ends of an established connection, in the direction of a message.
#[derive(Debug, Clone, Copy)]
struct Connection {
    from: usize,
    to: usize,
    /// The generation of the receiver when the connection was established.
    generation: u32,
}

impl Connection {
    /// Schedules the arrival of a message `delay` microseconds from now.
    fn deliver_in(self, ctx: &mut Context, delay: u64, bytes: Vec<u8>) {
        let event = SimEvent::Deliver {
            from: self.from,
            to: self.to,
            generation: self.generation,
            bytes,
        };
        ctx.schedule_in(delay, event);
    }
}

/// A reliable message that waits for a link with a bandwidth limit.
#[derive(Debug)]
pub struct Transfer {
    connection: Connection,
    bytes: Vec<u8>,
    /// The true time at which the message was queued.
    queued_at: u64,
    /// The time from the end of the transfer until the message arrives.
    delay: u64,
}

impl Transfer {
    /// Returns the index of the sending node.
    pub fn sender(&self) -> usize {
        self.connection.from
    }

    /// Schedules the arrival of the message, unless its transfer has taken so long that the agent's
    /// transport would have reset the stream.
    pub fn finish(self, ctx: &mut Context) {
        let took_us = ctx.now - self.queued_at;
        if u128::from(took_us) > MAX_MESSAGE_DELAY.as_micros() {
            let Connection { from, to, .. } = self.connection;
            let size = self.bytes.len();
            ctx.log(Some(from), || {
                format!("abandoned a message to n{to}: {size} bytes needed {took_us} us")
            });
            return;
        }

        self.connection.deliver_in(ctx, self.delay, self.bytes);
    }
}

/// The combined effect of the active faults that degrade all links.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Degradation {
    /// The packet loss rate in permille, or `None` for that of the plan's conditions.
    pub loss_permille: Option<u32>,
    /// Extra one-way latency.
    pub extra_us: u64,
    /// The bandwidth limit of each link.
    pub bytes_per_s: Option<u64>,
    /// Probability in permille that a message is delivered again later.
    pub redeliver_permille: u32,
}

/// A period in which all traffic to and from a node is held back.
#[derive(Debug, Clone)]
pub struct NetworkStall {
    /// The node's index.
    pub node: usize,
    /// The period in true time.
    pub period: Range<u64>,
}

#[derive(Debug, Default)]
enum LinkState {
    #[default]
    Idle,
    /// The handshake is in progress.
    Dialing(Vec<QueuedMessage>),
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

impl Link {
    fn is_up(&self) -> bool {
        matches!(self.state, LinkState::Up { .. })
    }

    fn is_dialing(&self) -> bool {
        matches!(self.state, LinkState::Dialing(_))
    }

    /// Closes the link, cancels its idle timeout and drops its undelivered messages.
    fn close(&mut self) {
        self.state = LinkState::Idle;
        self.closes_at = None;
        self.undelivered.clear();
    }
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
    degradation: Degradation,
    /// The past, active and future network stalls.
    pub stalls: Vec<NetworkStall>,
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
            degradation: Degradation::default(),
            stalls: Vec::new(),
            dials: 0,
            sent: 0,
            bytes: 0,
            traffic: Traffic::default(),
        }
    }

    /// Replaces the degradation of all links. A new bandwidth limit also applies to the messages
    /// that are waiting for a link.
    pub fn degrade(&mut self, ctx: &mut Context, degradation: Degradation) {
        let previous = std::mem::replace(&mut self.degradation, degradation);
        if previous.bytes_per_s == degradation.bytes_per_s {
            return;
        }

        for link in self.links.iter_mut().flatten() {
            link.free_at = 0;
        }

        let mut transfers = ctx.take_transfers();
        transfers.sort_by_key(|transfer| transfer.queued_at);
        for transfer in transfers {
            self.queue_transfer(ctx, transfer);
        }
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.links[from * self.nodes + to].get_or_insert_default()
    }

    /// Returns a link without allocating it.
    fn existing_link(&self, from: usize, to: usize) -> Option<&Link> {
        self.links[from * self.nodes + to].as_deref()
    }

    /// Returns whether the link from `from` to `to` is established and still needed. The transport
    /// closes other links on a timer. The simulator does so when it next uses the link.
    pub fn is_open(&self, nodes: &Nodes, from: usize, to: usize, now: u64) -> bool {
        if !self.existing_link(from, to).is_some_and(Link::is_up) {
            return false;
        }

        if self.was_used_recently(from, to, now) || self.was_used_recently(to, from, now) {
            return true;
        }

        let core = nodes[from].core.as_ref();
        core.is_some_and(|core| core.query().regular_peers().contains(&nodes[to].id))
    }

    fn was_used_recently(&self, from: usize, to: usize, now: u64) -> bool {
        self.existing_link(from, to)
            .is_some_and(|link| now < link.last_sent_at + UNUSED_TIMEOUT_US)
    }

    /// Returns whether a partition blocks traffic from `from` to `to`.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.existing_link(from, to)
            .is_some_and(|link| link.cuts > 0)
    }

    /// Returns the end of the longest active stall that affects either node.
    pub fn stalled_until(&self, from: usize, to: usize, now: u64) -> Option<u64> {
        self.stalls
            .iter()
            .filter(|stall| stall.node == from || stall.node == to)
            .filter(|stall| stall.period.contains(&now))
            .map(|stall| stall.period.end)
            .max()
    }

    /// Queues `bytes` on a link, and returns the delay that the bandwidth limit adds to them.
    fn reserve_bandwidth(&mut self, from: usize, to: usize, bytes: usize, now: u64) -> u64 {
        let Some(bytes_per_s) = self.degradation.bytes_per_s else {
            return 0;
        };

        let link = self.link(from, to);
        link.free_at = link.free_at.max(now) + bytes as u64 * SECOND / bytes_per_s;
        link.free_at - now
    }

    /// Schedules the end of a transfer, after everything that is queued on its link.
    fn queue_transfer(&mut self, ctx: &mut Context, transfer: Transfer) {
        let Connection { from, to, .. } = transfer.connection;
        let wait_us = self.reserve_bandwidth(from, to, transfer.bytes.len(), ctx.now);
        ctx.schedule_in(wait_us, SimEvent::Transferred(Box::new(transfer)));
    }

    /// Returns whether a partition blocks either direction between two nodes.
    pub fn is_cut_any(&self, a: usize, b: usize) -> bool {
        self.is_cut(a, b) || self.is_cut(b, a)
    }

    /// Returns a random one-way latency in microseconds.
    pub fn latency(&mut self) -> u64 {
        let conditions = &self.conditions;
        let jitter_us = self.rng.exponential(conditions.jitter_us);
        conditions.min_latency_us + jitter_us + self.degradation.extra_us
    }

    fn is_packet_lost(&mut self) -> bool {
        let baseline = self.conditions.loss_permille;
        self.rng
            .permille(self.degradation.loss_permille.unwrap_or(baseline))
    }

    /// Sends a reliable message.
    pub fn send_reliable(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    ) {
        self.send(ctx, nodes, from, to, false, bytes);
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

        // The transport would already have closed this unused link on a timer.
        if !is_open && link.is_up() {
            link.close();
        }

        match &mut link.state {
            LinkState::Up { generation } => {
                let connection = Connection {
                    from,
                    to,
                    generation: *generation,
                };
                self.transmit(ctx, nodes, connection, datagram, bytes);
            }
            LinkState::Dialing(queue) => {
                queue.push(QueuedMessage { datagram, bytes });
                if queue.len() > MAX_QUEUED {
                    queue.remove(0);
                }
            }
            LinkState::Idle => self.dial(ctx, from, to, QueuedMessage { datagram, bytes }),
        }
    }

    /// Starts a handshake, after which `first_message` is sent.
    fn dial(&mut self, ctx: &mut Context, from: usize, to: usize, first_message: QueuedMessage) {
        self.dials += 1;
        let link = self.link(from, to);
        link.epoch += 1;
        link.state = LinkState::Dialing(vec![first_message]);
        let epoch = link.epoch;

        // A handshake takes three one-way trips. A lost packet in either direction delays it.
        let mut delay = self.latency() + self.latency() + self.latency();
        while delay < HANDSHAKE_TIMEOUT_US && self.is_round_trip_lost() {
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

    fn is_round_trip_lost(&mut self) -> bool {
        // The response exists only if the request has arrived.
        if self.is_packet_lost() {
            return true;
        }

        self.is_packet_lost()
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
        let link = self.link(from, to);
        if link.epoch != epoch || !link.is_dialing() {
            return None;
        }

        let dialer = &nodes[from];
        let peer = &nodes[to];
        let is_banned =
            peer.banned.contains_key(&dialer.id) || dialer.banned.contains_key(&peer.id);
        let is_reachable = peer.is_awake(ctx.now) && !self.is_cut_any(from, to);
        let dialer_accepts_peer = self.accepts(nodes, from, to);
        let is_trusted = dialer_accepts_peer && self.accepts(nodes, to, from);
        if is_reachable && is_trusted && !is_banned {
            self.establish(ctx, nodes, from, to);
            return None;
        }

        // Retry the handshake with backoff until it times out. A ban is final.
        let timeout = if is_reachable {
            ADMISSION_WAIT_US
        } else {
            HANDSHAKE_TIMEOUT_US
        };
        let gives_up_at = began + timeout;
        if !is_banned && gives_up_at > ctx.now {
            let backoff = (ctx.now - began).max(50 * MS);
            let delay = backoff.min(gives_up_at - ctx.now);
            ctx.schedule_in(
                delay,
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
        if !is_reachable {
            return None;
        }

        if !is_banned {
            ctx.log_verbose(Some(from), || {
                format!("no link to n{to}: a credential is not accepted")
            });
            ctx.coverage
                .hit("an unlisted node had its connection rejected");
            return None;
        }

        // A removed node receives its removal record only from a peer that it accepts.
        if !dialer_accepts_peer {
            return None;
        }

        let record = peer.banned.get(&dialer.id)?;
        ctx.log(Some(from), || {
            format!("n{to} rejected the connection: this node was removed")
        });
        ctx.coverage
            .hit("a removed node had its connection rejected");
        Some(Event::RemovalRecord {
            from: peer.id,
            bytes: record.clone(),
        })
    }

    /// Opens both directions after a successful handshake, and sends the queued messages.
    fn establish(&mut self, ctx: &mut Context, nodes: &Nodes, from: usize, to: usize) {
        if self.checks_credentials && !nodes[to].roster.contains(nodes[from].id) {
            ctx.coverage
                .hit("a node accepted an unlisted node because of its endorsement");
        }

        let generation = nodes[to].generation;
        let link = self.link(from, to);
        let previous_state = std::mem::replace(&mut link.state, LinkState::Up { generation });
        link.closes_at = None;

        // The peer uses the same connection. It replaces any connection to an earlier generation of
        // this node.
        let dialer_generation = nodes[from].generation;
        let reverse = self.link(to, from);
        if !reverse.is_dialing() {
            let was_connected = matches!(
            reverse.state,
            LinkState::Up { generation } if generation == dialer_generation
            );
            if !was_connected {
                reverse.undelivered.clear();
            }
            reverse.state = LinkState::Up {
                generation: dialer_generation,
            };
            reverse.epoch += 1;
            reverse.closes_at = None;
        }

        if let LinkState::Dialing(queue) = previous_state {
            let connection = Connection {
                from,
                to,
                generation,
            };
            for message in queue {
                self.transmit(ctx, nodes, connection, message.datagram, message.bytes);
            }
        }
    }

    /// Returns whether `node` accepts the credential of `peer`.
    fn accepts(&self, nodes: &Nodes, node: usize, peer: usize) -> bool {
        if self.checks_credentials {
            nodes[node].accepts(&nodes[peer])
        } else {
            !nodes[node].banned.contains_key(&nodes[peer].id)
        }
    }

    /// Sends a message on an established connection, subject to the active faults.
    fn transmit(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        connection: Connection,
        datagram: bool,
        bytes: Vec<u8>,
    ) {
        let Connection {
            from,
            to,
            generation,
        } = connection;

        if !nodes[to].is_running(generation) {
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

        let backlog_us = self.link(from, to).free_at.saturating_sub(ctx.now);
        if datagram && backlog_us > MAX_QUEUE_DELAY_US {
            ctx.coverage.hit("a bandwidth limit dropped a datagram");
            return;
        }

        let mut delay = self.latency();
        if datagram {
            delay += self.reserve_bandwidth(from, to, bytes.len(), ctx.now);
        }
        if let Some(until) = self.stalled_until(from, to, ctx.now) {
            delay += until - ctx.now;
        }

        if self.rng.permille(self.degradation.redeliver_permille) {
            let later = delay + self.rng.below(MAX_REDELIVERY_DELAY_US);
            ctx.coverage.hit("a message was redelivered later");
            connection.deliver_in(ctx, later, bytes.clone());
        }

        if datagram {
            if self.is_packet_lost() {
                return;
            }
            if self.rng.permille(self.conditions.duplicate_permille) {
                let later = delay + self.latency();
                connection.deliver_in(ctx, later, bytes.clone());
            }
        } else {
            delay += self.reliable_transfer_time(bytes.len());
        }

        if !datagram && self.degradation.bytes_per_s.is_some() {
            let transfer = Transfer {
                connection,
                bytes,
                queued_at: ctx.now,
                delay,
            };
            self.queue_transfer(ctx, transfer);
            return;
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
        connection.deliver_in(ctx, delay, bytes);
    }

    /// Returns the time that a reliable message of this size takes in addition to the latency.
    fn reliable_transfer_time(&mut self, bytes: usize) -> u64 {
        // Each packet may be lost, and is retransmitted with exponential backoff.
        let packets = 1 + bytes / 1_200;
        let mut delay = 0;
        let mut wait = RESEND_US;
        for _ in 0..packets.min(8) {
            while wait < 4 * SECOND && self.is_packet_lost() {
                delay += wait;
                wait *= 2;
            }
        }

        // Add the transfer time at about 100 MB/s.
        delay + bytes as u64 / 100
    }

    /// Closes an established link `after` microseconds from now, unless it closes earlier.
    fn schedule_link_timeout(&mut self, ctx: &mut Context, from: usize, to: usize, after: u64) {
        let at = ctx.now + after;
        let link = self.link(from, to);
        if link.is_up() && link.closes_at.is_none_or(|closes_at| closes_at > at) {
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
        let is_due = link.epoch == epoch && link.closes_at == Some(now);
        if !is_due || !link.is_up() {
            return None;
        }

        link.close();

        // An unused link closes without an event.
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

        self.resume_link(ctx, nodes, from, to);
        self.resume_link(ctx, nodes, to, from);
    }

    /// Cancels a link's idle timeout and delivers its blocked messages, unless the link has closed
    /// or the receiver has stopped during the partition.
    fn resume_link(&mut self, ctx: &mut Context, nodes: &Nodes, from: usize, to: usize) {
        let link = self.link(from, to);
        let LinkState::Up { generation } = link.state else {
            return;
        };
        if !nodes[to].is_running(generation) {
            return;
        }

        link.closes_at = None;
        let connection = Connection {
            from,
            to,
            generation,
        };
        for bytes in std::mem::take(&mut link.undelivered) {
            let delay = self.latency() + self.rng.exponential(500 * MS);
            connection.deliver_in(ctx, delay, bytes);
        }
    }

    /// Closes the links of a node whose process has ended. Its peers detect that immediately after
    /// a graceful shutdown. After a crash they may detect it quickly, if the machine reports the
    /// closed port. Otherwise they wait for the idle timeout.
    pub fn close_links_of(&mut self, ctx: &mut Context, node: usize, end: ProcessEnd) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            let link = self.link(node, other);
            link.close();
            link.epoch += 1;

            let after = match end {
                ProcessEnd::Graceful => self.latency(),
                ProcessEnd::Crash => {
                    let reports_closed_port = self.rng.permille(500);
                    if reports_closed_port {
                        self.latency() * 2 + self.rng.exponential(SECOND)
                    } else {
                        IDLE_TIMEOUT_US
                    }
                }
                ProcessEnd::PowerLoss => IDLE_TIMEOUT_US,
            };
            self.schedule_link_timeout(ctx, other, node, after);
        }
    }

    /// Closes the links from `node` to the nodes that it has banned or no longer accepts.
    pub fn close_refused(&mut self, ctx: &mut Context, nodes: &Nodes, node: usize) {
        for other in 0..nodes.len() {
            let was_up = self.existing_link(node, other).is_some_and(Link::is_up);
            let is_refused =
                was_up && nodes[other].core.is_some() && !self.accepts(nodes, node, other);
            let is_banned = nodes[node].banned.contains_key(&nodes[other].id);
            if !is_refused && !is_banned {
                continue;
            }

            let link = self.link(node, other);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::generate::{Profile, RunSize, generate_plan};

    #[test]
    fn end_of_bandwidth_limit_releases_backlog() {
        let mut ctx = Context::default();
        let mut net = Net::new(&generate_plan(1, Profile::Calm, RunSize::default()));
        let limit = Degradation {
            bytes_per_s: Some(1_000),
            ..Degradation::default()
        };
        net.degrade(&mut ctx, limit);

        let transfer = Transfer {
            connection: Connection {
                from: 0,
                to: 1,
                generation: 1,
            },
            bytes: vec![0; 20_000],
            queued_at: 0,
            delay: 0,
        };
        net.queue_transfer(&mut ctx, transfer);
        assert!(ctx.next_event(19 * SECOND).is_none());

        ctx.now = SECOND;
        net.degrade(&mut ctx, Degradation::default());
        let event = ctx.next_event(SECOND);
        assert!(matches!(event, Some(SimEvent::Transferred(_))), "{event:?}");

        // The next limit starts with an empty queue.
        net.degrade(&mut ctx, limit);
        assert_eq!(net.reserve_bandwidth(0, 1, 1_000, ctx.now), SECOND);
    }
}
