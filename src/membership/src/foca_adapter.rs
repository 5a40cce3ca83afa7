//! Adapter around one foca instance.
//!
//! Every call returns its effects, so nothing is buffered between calls. foca does not expose its
//! timer token or the local incarnation. The adapter reads both values from the timers and packets
//! that foca produces.

use super::Config;
use super::identity::{Identity, Member, PacketCodec, Timer, peek_incarnation};
use foca::{Foca, NoCustomBroadcast, Notification};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_GOSSIP_PACKET_BYTES;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::time::Duration;

// The `unwrap` calls below are evaluated at compile time.
pub(super) const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// The minimum number of times that an update is gossiped. It exceeds foca's formula in small
/// clusters, where retransmissions are cheap and there are few paths.
const MIN_TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(8).unwrap();
const PACKET_BYTES: NonZeroUsize = NonZeroUsize::new(MAX_GOSSIP_PACKET_BYTES).unwrap();

/// The effects of one call to foca.
#[derive(Debug, Default)]
pub(super) struct FocaEffects {
    /// The packets to send, with their recipients.
    pub sends: Vec<(Identity, Vec<u8>)>,
    /// The timers to set, with their delays.
    pub timers: Vec<(Duration, Timer)>,
    /// The members for which foca reported a change.
    pub changed: Vec<NodeId>,
    /// True if no live member is left, which suggests that this node is partitioned.
    pub idle: bool,
    /// True if other members have marked this node as down.
    pub defunct: bool,
    /// True if foca rejected the input.
    pub failed: bool,
}

impl foca::Runtime<Identity> for FocaEffects {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(id) | Notification::MemberDown(id) | Notification::Rename(_, id) => {
                self.changed.push(id.node);
            }
            Notification::Idle => self.idle = true,
            Notification::Defunct => self.defunct = true,
            // `Rejoin` never occurs, because `Identity::renew` returns `None`.
            Notification::Active | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer, after: Duration) {
        self.timers.push((after, event));
    }
}

type Inner = Foca<Identity, PacketCodec, ChaCha8Rng, NoCustomBroadcast>;

pub(super) struct FocaAdapter {
    foca: Inner,
    config: Config,
    /// The cluster size that foca is currently configured for, rounded up to a power of two.
    size: u32,
    /// This node's incarnation, from the last packet that foca built.
    incarnation: u16,
    /// The token that foca currently requires on its timers.
    token: foca::TimerToken,
    /// A cache of each member's position in foca's list, which avoids a linear search. foca
    /// shuffles the list once per probe cycle, so a cached position is always verified.
    positions: BTreeMap<NodeId, u32>,
}

impl FocaAdapter {
    /// Creates a foca instance with no other members.
    pub fn new(me: Identity, config: Config, seed: u64) -> Self {
        let size = round_up_size(1);
        let foca = Foca::new(me, foca_config(config, size), ChaCha8Rng::seed_from_u64(seed), PacketCodec);
        Self { foca, config, size, incarnation: 0, token: 0, positions: BTreeMap::new() }
    }

    fn call(&mut self, operation: impl FnOnce(&mut Inner, &mut FocaEffects) -> Result<(), foca::Error>) -> FocaEffects {
        let mut effects = FocaEffects::default();
        effects.failed = operation(&mut self.foca, &mut effects).is_err();
        if let Some(token) = effects.timers.iter().rev().find_map(|(_, timer)| token_of(timer)) {
            self.token = token;
        }
        if let Some(incarnation) = effects.sends.last().and_then(|(_, packet)| peek_incarnation(packet)) {
            self.incarnation = incarnation;
        }
        effects
    }

    /// Passes a received packet to foca.
    pub fn handle_packet(&mut self, bytes: &[u8]) -> FocaEffects {
        self.call(|foca, effects| foca.handle_data(bytes, effects))
    }

    /// Passes an expired timer to foca.
    pub fn handle_timer(&mut self, event: Timer) -> FocaEffects {
        self.call(|foca, effects| foca.handle_timer(event, effects))
    }

    /// Applies member updates. If `broadcast` is true, foca also gossips them.
    pub fn apply(&mut self, members: Vec<Member>, broadcast: bool) -> FocaEffects {
        self.call(|foca, effects| foca.apply_many(members.into_iter(), broadcast, effects))
    }

    /// Announces this node to `to`, which responds with part of its member list.
    pub fn announce(&mut self, to: Identity) -> FocaEffects {
        self.call(|foca, effects| foca.announce(to, effects))
    }

    /// Returns true if there are updates left to gossip.
    pub fn has_pending_updates(&self) -> bool {
        self.foca.updates_backlog() > 0
    }

    /// Sends the pending updates to a few random members.
    pub fn gossip(&mut self) -> FocaEffects {
        self.call(|foca, effects| foca.gossip(effects))
    }

    /// Removes a down member from foca's list.
    pub fn forget_down(&mut self, node: NodeId) -> FocaEffects {
        match self.find(node).map(|member| member.id().clone()) {
            Some(identity) => self.handle_timer(Timer::RemoveDown(identity)),
            None => FocaEffects::default(),
        }
    }

    /// Returns all entries in foca's list, including tombstones and this node's earlier
    /// generations.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.foca.iter_membership_state()
    }

    /// Returns the members that are alive or suspect.
    pub fn active(&self) -> impl Iterator<Item = &Member> {
        self.foca.iter_members()
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn active_count(&self) -> usize {
        self.foca.num_members()
    }

    /// Returns foca's entry for `node`.
    pub fn find(&self, node: NodeId) -> Option<&Member> {
        self.foca.iter_membership_state().nth(self.position(node)?)
    }

    /// Returns foca's entries for `nodes`, in the order of its list. Skips unknown nodes.
    pub fn find_all(&mut self, nodes: &[NodeId]) -> impl Iterator<Item = &Member> {
        let mut positions = Vec::with_capacity(nodes.len());
        for node in nodes {
            if let Some(position) = self.position(*node) {
                self.positions.insert(*node, position as u32);
                positions.push(position);
            }
        }
        positions.sort_unstable();
        positions.dedup();
        positions.into_iter().filter_map(|position| self.foca.iter_membership_state().nth(position))
    }

    fn position(&self, node: NodeId) -> Option<usize> {
        let matches_node = |member: &Member| member.id().node == node;
        let cached = self.positions.get(&node).map(|position| *position as usize);
        let verified =
            cached.filter(|position| self.foca.iter_membership_state().nth(*position).is_some_and(matches_node));
        verified.or_else(|| self.foca.iter_membership_state().position(matches_node))
    }

    /// Rebuilds the position cache, which becomes stale when foca shuffles its list.
    pub fn rebuild_positions(&mut self) {
        let positions =
            (0..).zip(self.foca.iter_membership_state()).map(|(position, member)| (member.id().node, position));
        self.positions = positions.collect();
    }

    /// Returns this node's SWIM incarnation number.
    pub fn incarnation(&self) -> u16 {
        self.incarnation
    }

    /// Returns the timer that foca itself would set to mark `suspect` as down.
    pub fn down_timer_for(&self, suspect: &Member) -> Timer {
        Timer::ChangeSuspectToDown {
            member_id: suspect.id().clone(),
            incarnation: suspect.incarnation(),
            token: self.token,
        }
    }

    /// Returns true if `timer` belongs to a suspicion that has been refuted or has otherwise ended.
    ///
    /// Such a timer must not reach foca. Version 2.0.0 would leave its state unchanged but still
    /// send the member a down notification, causing a needless rejoin after every false suspicion.
    pub fn is_stale_timer(&self, timer: &Timer) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        !self.members().any(|member| {
            member.id() == member_id && member.incarnation() == *incarnation && member.state() == foca::State::Suspect
        })
    }

    /// Adapts foca's configuration to the cluster size. The size is rounded up to a power of two,
    /// so that small changes have no effect.
    pub fn resize_config(&mut self) {
        let size = round_up_size(self.foca.num_members() + 1);
        if size != self.size && self.foca.set_config(foca_config(self.config, size)).is_ok() {
            self.size = size;
        }
    }
}

pub(super) fn is_down_timer(timer: &Timer) -> bool {
    matches!(timer, Timer::ChangeSuspectToDown { .. })
}

fn token_of(timer: &Timer) -> Option<foca::TimerToken> {
    match timer {
        Timer::ProbeRandomMember(token)
        | Timer::SendIndirectProbe { token, .. }
        | Timer::ChangeSuspectToDown { token, .. }
        | Timer::PeriodicAnnounce(token)
        | Timer::PeriodicAnnounceDown(token)
        | Timer::PeriodicGossip(token) => Some(*token),
        Timer::RemoveDown(_) => None,
    }
}

fn round_up_size(size: usize) -> u32 {
    u32::try_from(size).ok().and_then(u32::checked_next_power_of_two).unwrap_or(u32::MAX)
}

fn foca_config(config: Config, size: u32) -> foca::Config {
    let rtt = config.probe_rtt.max(Duration::from_millis(1));
    foca::Config {
        // The indirect probe must precede the next probe, or foca reports an error.
        probe_period: config.probe_period.max(rtt + rtt / 2),
        probe_rtt: rtt,
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: foca::Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN))
            .max_transmissions
            .max(MIN_TRANSMISSIONS),
        suspect_to_down_after: config.suspect_to_down,
        // Keep down members. A forgotten member gets no announcements, and old gossip could mark
        // that member as alive again.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES,
        notify_down_members: true,
        // `Membership` sends announcements and gossip itself. foca's versions stop when no member
        // is alive, or continue when there are no updates.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: None,
    }
}
