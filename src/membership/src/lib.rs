//! Cluster membership and failure detection, based on SWIM (the foca crate) and Lifeguard.
//!
//! This code owns the member table, failure detection, joining from a list of members, push-pull,
//! announcements to dead members, graceful leaves, and rejoining after being declared down. It is
//! independent of records, the lease, connections and disks. The caller authenticates senders,
//! executes each [`Output`], and persists [`Output::NewGeneration`].
//!
//! Invariants:
//!
//! - A member is keyed by its stable id and not by foca's identity, so a quick restart does not
//!   mark it as down.
//! - A node never accepts gossip about itself. It refutes a suspicion with a higher incarnation. It
//!   answers a report that it is down, or has a newer generation, with a higher generation.
//! - A report that a live member is down is normally verified by a direct check or a suspicion
//!   first. The two sides of a healed partition therefore do not mark each other's members as down.
//!
//! `suspicion` decides when a suspect is down, `heartbeat` reduces probing, `rejoin` repairs
//! partitions, and `timers` compensates for local stalls.

mod rejoin;
mod identity;
mod heartbeat;
#[cfg(test)]
mod harness;
mod suspicion;
#[cfg(test)]
mod statistical_tests;
mod foca_adapter;
mod push_pull;
mod table;
#[cfg(test)]
mod tests;
mod timers;

use rejoin::Schedule;
use identity::{Identity, Member as FocaMember};
use heartbeat::Listener;
pub use heartbeat::Regulars;
use peer_model::ids::NodeId;
use peer_model::limits::{self, MAX_MEMBERS, RESTART_GRACE};
use peer_model::node::Liveness;
use peer_model::time::{Mono, sooner};
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;
use suspicion::Docket;
use foca_adapter::{Swim, Wanted};
pub use push_pull::MembersPart;
use table::{Change, Table};
use timers::{Pending, Timers};

/// The delay before a change is gossiped. It batches changes that arrive together.
const SPREAD_AFTER: Duration = Duration::from_millis(10);
/// The gossip period while any update has not been retransmitted often enough.
const SPREAD_AGAIN: Duration = Duration::from_millis(200);

/// The timing of the failure detector. A crash is detected after about two probe periods plus
/// `suspect_to_down`.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How often each node probes one other member. Must be more than twice `probe_rtt`, so that
    /// indirect probes have time to succeed.
    pub probe_period: Duration,
    /// A high percentile of the round-trip time. A slower probe is retried through three other
    /// members.
    pub probe_rtt: Duration,
    /// The minimum suspicion timeout, which applies once other members have confirmed a suspicion.
    ///
    /// An unconfirmed suspicion lasts longer. If this is shorter than typical process stalls, they
    /// are mistaken for crashes.
    pub suspect_to_down: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(450),
            probe_rtt: Duration::from_millis(200),
            suspect_to_down: Duration::from_millis(1_400),
        }
    }
}

/// This node's view of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The member's stable id.
    pub node: NodeId,
    /// The member's latest known address.
    pub addr: SocketAddr,
    /// The member's current state.
    pub liveness: Liveness,
    /// When `liveness` last changed, or when the member was first seen.
    pub since: Mono,
}

/// The failure detector's current evidence about another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sighting {
    /// The member's stable id.
    pub node: NodeId,
    /// The member's current state.
    pub liveness: Liveness,
    /// The time since `liveness` last changed.
    pub since: Duration,
    /// The time since the member's last direct message, or `None` if there was none since this
    /// agent started.
    pub heard: Option<Duration>,
    /// True if the member failed a direct check and has sent nothing since.
    pub mute: bool,
    /// The time until this node's suspicion of the member times out, if it has one.
    pub verdict: Option<Duration>,
}

/// An action or notification for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a message to a member.
    Send {
        /// The recipient.
        to: NodeId,
        /// The recipient's address.
        addr: SocketAddr,
        /// The message to send.
        message: Message,
        /// If true, send an unreliable datagram. Otherwise use a reliable stream.
        datagram: bool,
    },
    /// A member's liveness changed.
    Changed {
        /// The member.
        node: NodeId,
        /// The previous state, or `None` for a new member. A member that is known only from a list
        /// counts as down.
        from: Option<Liveness>,
        /// The new state.
        to: Liveness,
    },
    /// This node rejoined with a new generation, which the caller must persist.
    Bump(u64),
    /// A member's address changed.
    AddrChanged {
        /// The member.
        node: NodeId,
        /// The new address.
        addr: SocketAddr,
    },
    /// This member stopped or resumed responding to this node, regardless of its liveness. See
    /// [`Membership::is_unresponsive`].
    Reach(NodeId),
}

/// The members whose state an input may have changed without a notification from foca.
enum Scope {
    Nobody,
    These(Vec<NodeId>),
    All,
}

/// One node's sans-IO state machine for membership and failure detection.
pub struct Membership {
    me: Identity,
    config: Config,
    seed: u64,
    rng: ChaCha8Rng,
    /// The latest time that the caller passed in.
    now: Mono,
    swim: Swim,
    timers: Timers,
    table: Table,
    removed: BTreeSet<NodeId>,
    docket: Docket,
    listener: Listener,
    spread_at: Option<Mono>,
    schedule: Schedule,
    left: bool,
    /// The cached result of [`Membership::deadline`]. Every input clears it.
    deadline: Cell<Option<Mono>>,
    rejected: u64,
    out: VecDeque<Output>,
}

impl Membership {
    /// Creates the state machine with no other members. `generation` must be higher than any that
    /// this node has used before.
    pub fn new(me: NodeId, addr: SocketAddr, bump: u64, config: Config, seed: u64, now: Mono) -> Self {
        let me = Identity::new(me, addr, bump.min(identity::MAX_BUMP));
        Self {
            swim: Swim::new(me.clone(), config, seed),
            me,
            config,
            seed,
            rng: ChaCha8Rng::seed_from_u64(seed ^ 0x6d65_6d62_6572),
            now,
            timers: Timers::default(),
            table: Table::default(),
            removed: BTreeSet::new(),
            docket: Docket::new(now),
            listener: Listener::default(),
            spread_at: None,
            schedule: Schedule::new(now),
            left: false,
            deadline: Cell::new(None),
            rejected: 0,
            out: VecDeque::new(),
        }
    }

    /// Returns all other known members, including those that are down.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.table.iter().map(|(node, known)| Member {
            node,
            addr: known.addr,
            liveness: known.liveness,
            since: known.since,
        })
    }

    /// Returns Lifeguard's local health multiplier, by which this node slows its probes. It is 1 on
    /// a healthy node.
    pub fn patience(&self) -> u32 {
        self.docket.patience()
    }

    /// Returns the failure detector's evidence about every other member.
    pub fn sightings(&self) -> impl Iterator<Item = Sighting> {
        // Message times and suspicion deadlines use detector time, which pauses during local
        // stalls.
        let clock = self.timers.clock(self.now);
        self.table.iter().map(move |(node, known)| Sighting {
            node,
            liveness: known.liveness,
            since: self.now.since(known.since),
            heard: known.heard.map(|at| clock.since(at)),
            mute: known.mute,
            verdict: self.docket.due(node).map(|at| at.since(clock)),
        })
    }

    /// Returns true if `node` failed a direct check and has sent nothing to this node since. Other
    /// members may still be able to reach it.
    pub fn is_mute(&self, node: NodeId) -> bool {
        self.table.get(node).is_some_and(|known| known.mute)
    }

    /// Returns the member with this id, or `None` if it is unknown, removed or this node.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        let known = self.table.get(node)?;
        Some(Member { node, addr: known.addr, liveness: known.liveness, since: known.since })
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn live_count(&self) -> usize {
        self.table.live()
    }

    /// Returns the members that were added since the last call, regardless of liveness.
    pub fn take_added(&mut self) -> BTreeSet<NodeId> {
        self.table.take_added()
    }

    /// Returns a counter that increases whenever a member is removed from the table.
    pub fn taken_out(&self) -> u64 {
        self.table.taken_out()
    }

    /// Returns this node's current generation.
    pub fn bump(&self) -> u64 {
        self.me.bump
    }

    /// Returns the latest known generation of `node` and its liveness.
    pub fn life(&self, node: NodeId) -> Option<(u64, Liveness)> {
        self.table.get(node).map(|known| (known.bump, known.liveness))
    }

    /// Returns the time of the next announcements to members that are down or away.
    pub fn announces_at(&self) -> Mono {
        self.schedule.announces_at()
    }

    /// Returns the number of inputs that were dropped as malformed, misaddressed or over a limit.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// Returns all known members, with this node first, for persisting or for a join response.
    ///
    /// The result is only suitable for [`Membership::restore`], which treats it as a list of
    /// addresses. It includes members that have not been seen in this generation.
    pub fn table(&self) -> Vec<MemberEntry> {
        let mut entries = self.spoken();
        // A member that left gracefully is expected to return, even after this node restarts.
        for entry in entries.iter_mut().filter(|e| self.table.liveness(e.node) == Some(Liveness::Away)) {
            entry.state = MemberState::Suspect;
        }
        let told: BTreeSet<NodeId> = entries.iter().map(|entry| entry.node).collect();
        let unheard = self.table.iter().filter(|(node, _)| !told.contains(node)).map(|(node, known)| {
            known.as_entry(node, if known.hopeful { MemberState::Suspect } else { MemberState::Down })
        });
        entries.extend(unheard);
        entries.truncate(MAX_MEMBERS);
        // foca shuffles its list. Sort it, so that an unchanged table is not persisted again.
        entries.get_mut(1..).unwrap_or_default().sort_by_key(|entry| entry.node);
        entries
    }

    /// Returns the entries that this node shares with others: its own and those in foca's list.
    fn spoken(&self) -> Vec<MemberEntry> {
        let others = self.swim.members().filter(|member| self.concerns_another(member.id().node));
        std::iter::once(self.own_entry()).chain(others.map(identity::to_entry)).take(MAX_MEMBERS).collect()
    }

    fn own_entry(&self) -> MemberEntry {
        let incarnation = self.swim.incarnation();
        identity::to_entry(&FocaMember::new(self.me.clone(), incarnation, foca::State::Alive))
    }

    fn concerns_another(&self, node: NodeId) -> bool {
        node != self.me.node && !self.removed.contains(&node)
    }

    /// Adds members from the persisted table or from a join response, and starts announcing to
    /// them.
    ///
    /// They are not considered alive yet. The first member that responds sends its whole table,
    /// which updates all the others.
    pub fn restore(&mut self, members: Vec<MemberEntry>, now: Mono) {
        self.now = now;
        self.deadline.take();
        for entry in members.iter().take(MAX_MEMBERS) {
            if self.concerns_another(entry.node) && entry.bump <= identity::MAX_BUMP {
                let identity = Identity::new(entry.node, entry.addr, entry.bump);
                let hopeful = entry.state != MemberState::Down;
                let is_known = self.table.get(entry.node).is_some();
                if self.table.candidate(&identity, hopeful, now) && hopeful && !is_known {
                    // After a cluster-wide power failure, the machines start at different times.
                    self.table.set_away(entry.node, now + RESTART_GRACE, now);
                }
            } else if entry.node == self.me.node && entry.bump > self.me.bump {
                self.renew(entry.bump.saturating_add(1), None);
            }
        }
        self.schedule.announce_now(now);
    }

    /// Handles a foca packet. The caller must have authenticated `from`.
    pub fn handle_gossip(&mut self, from: NodeId, packet: &[u8], now: Mono) {
        if !self.enter(now) || !self.concerns_another(from) {
            return;
        }
        let Ok(peek) = identity::peek(packet) else { return self.reject() };
        let header = &peek.header;
        if header.src.node != from || header.dst.node != self.me.node {
            return self.reject();
        }
        self.heard(from);
        if header.dst.bump > self.me.bump {
            // The local disk lost a generation, or the sender's table is corrupt. Jump above that
            // generation in one step.
            self.renew(header.dst.bump.saturating_add(1), Some(from));
        }
        if self.table.get(from).is_some_and(|known| known.bump > header.src.bump) {
            return self.tell_of_a_later_life(from);
        }
        let known = self.table.get(from);
        let as_known = known.is_some_and(|k| k.liveness == Liveness::Alive && k.bump == header.src.bump);
        let mut scope = if as_known { Vec::new() } else { vec![from] };
        let rumours = peek.rumours();
        let (kept, all) = self.sift(&rumours);
        let wanted = if all {
            scope.extend(rumours.iter().map(|member| member.id().node));
            self.swim.packet(packet)
        } else if self.admit(&FocaMember::alive(header.src.clone())) {
            self.swim.packet(peek.bare())
        } else {
            return self.reject();
        };
        self.settle(wanted, Scope::These(scope), Some(from));
        if matches!(header.message, foca::Message::Ack(_))
            && let Some(timer) = self.timers.take_indirect_probe(from)
        {
            // The ack makes the indirect probe unnecessary. Fire its timer now to avoid a wakeup.
            self.handle_focas(timer);
        }
        if !all && self.table.liveness(from).is_some_and(|liveness| liveness < Liveness::Away) {
            let kept: Vec<FocaMember> = kept.into_iter().filter(|member| self.admit(member)).collect();
            let about = kept.iter().map(|member| member.id().node).collect();
            let wanted = self.swim.apply(kept, true);
            self.settle(wanted, Scope::These(about), None);
        }
        if header.dst.bump < self.me.bump && header.message != foca::Message::Announce {
            // The sender addresses an old generation of this node and would declare it down for not
            // responding.
            let wanted = self.swim.announce(header.src.clone());
            self.settle(wanted, Scope::Nobody, None);
        }
    }

    /// Returns the gossip updates that can be applied, and whether the whole packet can be passed
    /// to foca.
    ///
    /// Drops updates about outdated generations. foca may have forgotten the newer generation that
    /// the table has, and the state of an old generation does not apply to it.
    fn sift(&mut self, rumours: &[FocaMember]) -> (Vec<FocaMember>, bool) {
        let mut kept = Vec::new();
        for member in rumours {
            let (id, state) = (member.id(), member.state());
            if *id == self.me && state == foca::State::Suspect && member.incarnation() >= self.swim.incarnation() {
                self.was_suspected();
            }
            if self.table.get(id.node).is_some_and(|known| known.bump > id.bump) {
                continue;
            }
            let told = state != foca::State::Down || id.node == self.me.node;
            if told || self.believes_in_the_death_of(id.node, id.bump) {
                kept.push(member.clone());
            }
        }
        let all = kept.len() == rumours.len() && self.table.len() + rumours.len() < MAX_MEMBERS;
        (kept, all)
    }

    /// Handles a member's graceful leave. The member is down immediately if the leave is permanent.
    /// Otherwise it is away for the restart grace period.
    pub fn handle_leaving(&mut self, from: NodeId, for_good: bool, now: Mono) {
        if !self.enter(now) || !self.concerns_another(from) {
            return;
        }
        self.docket.drop_all_about(from);
        let change = match self.table.liveness(from) {
            Some(_) if for_good => self.table.set_down(from, now),
            Some(Liveness::Alive | Liveness::Suspect) => self.table.set_away(from, now + RESTART_GRACE, now),
            _ => return,
        };
        self.report(change, None);
        // Do not gossip a temporary leave. A node that missed the leave message would mark the
        // member as down sooner than its failure detector would.
        let over = self.swim.find(from).map(|member| FocaMember::down(member.id().clone()));
        let wanted = self.swim.apply(over.into_iter().collect(), for_good);
        self.settle(wanted, Scope::These(vec![from]), None);
    }

    /// Permanently removes a member on an operator's command. This node never announces to it
    /// again, and no gossip can revive it.
    pub fn remove(&mut self, node: NodeId) {
        if node == self.me.node || !self.removed.insert(node) {
            return;
        }
        self.deadline.take();
        self.docket.drop_all_about(node);
        if let Some(known) = self.table.remove(node)
            && known.liveness != Liveness::Down
        {
            self.out.push_back(Output::Changed { node, from: Some(known.liveness), to: Liveness::Down });
        }
        let wanted = self.swim.apply(vec![FocaMember::down(Identity::tombstone(node))], false);
        self.settle(wanted, Scope::These(vec![node]), None);
    }

    /// Sends a leave message to all live members. Afterwards this node sends nothing and ignores
    /// messages.
    pub fn leave(&mut self, for_good: bool, now: Mono) {
        if !self.enter(now) {
            return;
        }
        let live: Vec<Identity> = self.swim.active().map(|member| member.id().clone()).collect();
        for Identity { node, addr, .. } in live {
            let message = Message::Leaving { for_good };
            self.out.push_back(Output::Send { to: node, addr, message, datagram: false });
        }
        self.left = true;
        self.timers.clear();
    }

    /// Returns when [`Membership::handle_deadline`] must be called next, or `None` after leaving.
    pub fn deadline(&self) -> Option<Mono> {
        if self.left {
            return None;
        }
        if self.deadline.get().is_none() {
            let detects = sooner(sooner(self.timers.deadline(), self.next_silence()), self.table.next_grace_end());
            let tells = sooner(self.spread_at, Some(self.schedule.deadline()));
            self.deadline.set(sooner(detects, tells));
        }
        self.deadline.get()
    }

    /// Runs the work that is due at `now`: probes, timeouts, gossip, announcements and push-pull.
    pub fn handle_deadline(&mut self, now: Mono) {
        if !self.enter(now) {
            return;
        }
        while let Some(pending) = self.timers.pop_due(now) {
            match pending {
                Pending::Foca(timer) => self.handle_focas(timer),
                Pending::Check(node) => self.end_check(node),
                Pending::Verdict(node) => self.reach_verdict(node),
                Pending::Remind(node) => self.remind(node),
                Pending::Outcome(node) => self.miss_the_outcome(node),
            }
        }
        self.miss_the_late();
        while let Some(node) = self.table.overdue(now) {
            let change = self.table.set_down(node, now);
            self.report(change, None);
        }
        if self.spread_at.take_if(|at| *at <= now).is_some() && self.swim.has_news() {
            let wanted = self.swim.gossip();
            self.settle(wanted, Scope::Nobody, None);
        }
        self.keep_schedule();
    }

    fn handle_focas(&mut self, timer: identity::Timer) {
        let probe = matches!(timer, identity::Timer::ProbeRandomMember(_));
        let probed =
            if let identity::Timer::SendIndirectProbe { probed_id, .. } = &timer { Some(probed_id.node) } else { None };
        let wanted = self.swim.timer(timer);
        // If foca sends indirect probes, the member did not answer the direct probe.
        let silent = probed.filter(|_| !wanted.sends.is_empty());
        if probe {
            self.judge_ourselves(wanted.timers.iter().any(|(_, timer)| foca_adapter::is_verdict(timer)));
        }
        self.settle(wanted, Scope::Nobody, None);
        if let Some(node) = silent {
            self.check(node);
        }
    }

    /// Removes and returns the next output. Drain the outputs after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        limits::give_back(&mut self.out);
        self.out.pop_front()
    }

    /// Advances the time and detects local stalls before an input. Returns false if this node has
    /// left.
    fn enter(&mut self, now: Mono) -> bool {
        self.deadline.take();
        let unasked_for = now.since(self.now);
        self.now = self.now.max(now);
        if self.left {
            return false;
        }
        // The caller follows every input with `handle_deadline` at the same instant. All work that
        // was due at the last call is therefore done, and no deadline can be later than the time
        // since that call.
        let tolerance = self.config.probe_rtt;
        if unasked_for > tolerance
            && let Some(late) = self.timers.notice_stall(self.next_silence(), now, tolerance)
            && late > self.config.suspect_to_down
        {
            // Other members may have marked this node as down. Start a push-pull to find out.
            self.schedule.exchange_now(now);
        }
        true
    }

    fn reject(&mut self) {
        self.rejected += 1;
    }

    /// Records that `from` sent a message of another protocol, which shows that it is alive.
    pub fn heard_from(&mut self, from: NodeId, now: Mono) {
        if self.enter(now) && self.concerns_another(from) {
            self.heard(from);
        }
    }

    /// Pings `node`. The response needs no disk write, so a caller that waits for a slower response
    /// can detect early that the member is unreachable.
    pub fn ask_for_a_word(&mut self, node: NodeId, now: Mono) {
        if self.enter(now) {
            self.tell_of_itself(node, true);
        }
    }

    /// Returns true if `node` has sent a direct message at or after `since`.
    pub fn was_heard_since(&self, node: NodeId, since: Mono) -> bool {
        let since = self.timers.clock(since);
        self.table.get(node).and_then(|known| known.heard).is_some_and(|at| at >= since)
    }

    /// Adds `member` to the table if necessary, and returns false if that is not possible. If the
    /// table is full, a live member evicts the one that has been down the longest.
    fn admit(&mut self, member: &FocaMember) -> bool {
        let node = member.id().node;
        if node == self.me.node || self.table.get(node).is_some() {
            return true;
        }
        if !self.concerns_another(node) {
            return false;
        }
        if self.table.len() >= MAX_MEMBERS
            && member.state() != foca::State::Down
            && let Some(dead) = self.table.longest_down()
        {
            self.table.remove(dead);
            let wanted = self.swim.forget_down(dead);
            self.settle(wanted, Scope::Nobody, None);
        }
        self.table.candidate(member.id(), false, self.now)
    }

    /// Executes foca's effects and updates the table. `sender` is the member whose direct message
    /// caused them, if any.
    fn settle(&mut self, wanted: Wanted, scope: Scope, heard: Option<NodeId>) {
        if wanted.failed {
            self.rejected += 1;
        }
        for (to, packet) in wanted.sends {
            if self.concerns_another(to.node) {
                let message = Message::Gossip(packet);
                self.out.push_back(Output::Send { to: to.node, addr: to.addr, message, datagram: true });
            }
        }
        let mut changed = wanted.changed;
        let mut suspects = Vec::new();
        for (after, timer) in wanted.timers {
            match &timer {
                identity::Timer::ChangeSuspectToDown { member_id, .. } => {
                    changed.push(member_id.node);
                    suspects.push((member_id.node, timer));
                    continue;
                }
                identity::Timer::SendIndirectProbe { .. } => {
                    self.timers.put(Pending::Foca(timer), after * self.docket.patience(), self.now);
                }
                identity::Timer::ProbeRandomMember(_) => {
                    let wait = after * self.docket.patience() * self.leisure();
                    self.timers.put(Pending::Foca(timer), wait, self.now);
                }
                _ => self.timers.put(Pending::Foca(timer), after, self.now),
            }
        }
        match scope {
            Scope::All => self.compare(None, heard),
            Scope::Nobody if changed.is_empty() => {}
            Scope::Nobody => self.compare(Some(changed), heard),
            Scope::These(nodes) => {
                changed.extend(nodes);
                if !changed.is_empty() {
                    self.compare(Some(changed), heard);
                }
            }
        }
        for (node, verdict) in suspects {
            self.open(node, verdict);
        }
        if self.swim.has_news() && self.swim.active_count() > 0 {
            self.spread_within(SPREAD_AGAIN);
        }
        if wanted.idle {
            self.table.hope();
        }
        if wanted.idle || wanted.defunct {
            self.renew(self.me.bump.saturating_add(1), heard.filter(|_| wanted.defunct));
        }
    }

    fn spread_within(&mut self, wait: Duration) {
        let at = self.now + wait;
        self.spread_at = Some(self.spread_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Updates the table from foca's list for the members in `subset`, or for all members if
    /// `None`.
    fn compare(&mut self, about: Option<Vec<NodeId>>, heard: Option<NodeId>) {
        let members: Vec<FocaMember> = match about {
            Some(nodes) => self.swim.find_all(&nodes).cloned().collect(),
            None => {
                self.swim.note_places();
                self.swim.members().cloned().collect()
            }
        };
        let mut changes = Vec::new();
        for member in &members {
            let identity = member.id();
            if identity.node == self.me.node || self.removed.contains(&identity.node) {
                continue;
            }
            let (change, moved) = self.table.observe(member, self.now);
            changes.extend(change);
            if moved {
                self.out.push_back(Output::AddrChanged { node: identity.node, addr: identity.addr });
            }
        }
        if !changes.is_empty() {
            self.spread_within(SPREAD_AFTER);
        }
        for change in changes {
            self.report(Some(change), heard);
        }
        self.swim.fit();
    }

    fn report(&mut self, change: Option<Change>, heard: Option<NodeId>) {
        let Some(Change { node, from, to }) = change else { return };
        self.out.push_back(Output::Changed { node, from, to });
        if to == Liveness::Alive {
            self.await_anew(node);
        }
        match to {
            Liveness::Alive if from != Some(Liveness::Suspect) && heard == Some(node) => self.meet(node),
            Liveness::Suspect => self.look_into(node),
            _ => {}
        }
    }

    fn tell(&mut self, to: NodeId, members: Vec<MemberEntry>, reply: bool) {
        self.tell_message(to, Message::Members { members, reply }, false);
    }

    fn tell_message(&mut self, to: NodeId, message: Message, datagram: bool) {
        let Some(known) = self.table.get(to) else { return };
        self.out.push_back(Output::Send { to, addr: known.addr, message, datagram });
    }

    /// Sends `node` the local entry about it, over a reliable stream.
    ///
    /// A suspect refutes the suspicion, and a member that is marked down rejoins. If `reply` is
    /// true, the member responds with its own entry.
    fn tell_of_itself(&mut self, node: NodeId, reply: bool) {
        if let Some(entry) = self.swim.find(node).map(identity::to_entry) {
            self.tell(node, vec![entry, self.own_entry()], reply);
        }
    }
}
