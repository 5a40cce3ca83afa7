//! Adapter around one foca instance.
//!
//! Every call returns its effects, so nothing is buffered between calls. foca does not expose its
//! timer token or the local incarnation. The adapter reads them from the timers and packets that
//! foca produces.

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
const THREE: NonZeroUsize = NonZeroUsize::new(3).unwrap();
/// The minimum number of times that an update is gossiped. It exceeds foca's formula in small
/// clusters, where retransmissions are cheap and there are few paths.
const MIN_TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(8).unwrap();
const PACKET_BYTES: NonZeroUsize = NonZeroUsize::new(MAX_GOSSIP_PACKET_BYTES).unwrap();

/// The effects of one call to foca.
#[derive(Debug, Default)]
pub(super) struct Wanted {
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

impl foca::Runtime<Identity> for Wanted {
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

pub(super) struct Swim {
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
    places: BTreeMap<NodeId, u32>,
}

impl Swim {
    /// Creates a foca instance with no other members.
    pub fn new(me: Identity, config: Config, seed: u64) -> Self {
        let size = quantised(1);
        let foca = Foca::new(me, foca_config(config, size), ChaCha8Rng::seed_from_u64(seed), PacketCodec);
        Self { foca, config, size, incarnation: 0, token: 0, places: BTreeMap::new() }
    }

    fn call(&mut self, act: impl FnOnce(&mut Inner, &mut Wanted) -> Result<(), foca::Error>) -> Wanted {
        let mut wanted = Wanted::default();
        wanted.failed = act(&mut self.foca, &mut wanted).is_err();
        if let Some(token) = wanted.timers.iter().rev().find_map(|(_, timer)| token_of(timer)) {
            self.token = token;
        }
        if let Some(incarnation) = wanted.sends.last().and_then(|(_, packet)| peek_incarnation(packet)) {
            self.incarnation = incarnation;
        }
        wanted
    }

    /// Passes a received packet to foca.
    pub fn packet(&mut self, bytes: &[u8]) -> Wanted {
        self.call(|foca, wanted| foca.handle_data(bytes, wanted))
    }

    /// Passes an expired timer to foca.
    pub fn timer(&mut self, event: Timer) -> Wanted {
        self.call(|foca, wanted| foca.handle_timer(event, wanted))
    }

    /// Applies member updates. If `broadcast` is true, foca also gossips them.
    pub fn apply(&mut self, members: Vec<Member>, spread: bool) -> Wanted {
        self.call(|foca, wanted| foca.apply_many(members.into_iter(), spread, wanted))
    }

    /// Sends an announcement, to which the recipient responds with some of its members.
    pub fn announce(&mut self, to: Identity) -> Wanted {
        self.call(|foca, wanted| foca.announce(to, wanted))
    }

    /// Returns true if there are updates left to gossip.
    pub fn has_news(&self) -> bool {
        self.foca.updates_backlog() > 0
    }

    /// Sends the pending updates to a few random members.
    pub fn gossip(&mut self) -> Wanted {
        self.call(|foca, wanted| foca.gossip(wanted))
    }

    /// Removes a down member from foca's list.
    pub fn forget_down(&mut self, node: NodeId) -> Wanted {
        match self.find(node).map(|member| member.id().clone()) {
            Some(identity) => self.timer(Timer::RemoveDown(identity)),
            None => Wanted::default(),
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
        self.foca.iter_membership_state().nth(self.place(node)?)
    }

    /// Returns foca's entries for `nodes`, in the order of its list. Skips unknown nodes.
    pub fn find_all(&mut self, nodes: &[NodeId]) -> impl Iterator<Item = &Member> {
        let mut places = Vec::with_capacity(nodes.len());
        for node in nodes {
            if let Some(place) = self.place(*node) {
                self.places.insert(*node, place as u32);
                places.push(place);
            }
        }
        places.sort_unstable();
        places.dedup();
        places.into_iter().filter_map(|place| self.foca.iter_membership_state().nth(place))
    }

    fn place(&self, node: NodeId) -> Option<usize> {
        let is_it = |member: &Member| member.id().node == node;
        let last = self.places.get(&node).map(|place| *place as usize);
        let still = last.filter(|place| self.foca.iter_membership_state().nth(*place).is_some_and(is_it));
        still.or_else(|| self.foca.iter_membership_state().position(is_it))
    }

    /// Rebuilds the position cache, which becomes stale when foca shuffles its list.
    pub fn note_places(&mut self) {
        let places = (0..).zip(self.foca.iter_membership_state()).map(|(place, member)| (member.id().node, place));
        self.places = places.collect();
    }

    /// Returns this node's SWIM incarnation number.
    pub fn incarnation(&self) -> u16 {
        self.incarnation
    }

    /// Returns the timer that foca itself would set to mark `suspect` as down.
    pub fn verdict_on(&self, suspect: &Member) -> Timer {
        Timer::ChangeSuspectToDown {
            member_id: suspect.id().clone(),
            incarnation: suspect.incarnation(),
            token: self.token,
        }
    }

    /// Returns true if `timer` belongs to a suspicion that has been refuted or has otherwise ended.
    ///
    /// Such a timer must not reach foca. Version 2.0.0 would leave its state unchanged but still
    /// notify the member that it is down, causing a needless rejoin after every false suspicion.
    pub fn is_moot(&self, timer: &Timer) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        !self.members().any(|member| {
            member.id() == member_id && member.incarnation() == *incarnation && member.state() == foca::State::Suspect
        })
    }

    /// Adapts foca's configuration to the cluster size. The size is rounded up to a power of two,
    /// so that small changes have no effect.
    pub fn fit(&mut self) {
        let size = quantised(self.foca.num_members() + 1);
        if size != self.size && self.foca.set_config(foca_config(self.config, size)).is_ok() {
            self.size = size;
        }
    }
}

pub(super) fn is_verdict(timer: &Timer) -> bool {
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

fn quantised(size: usize) -> u32 {
    u32::try_from(size).ok().and_then(u32::checked_next_power_of_two).unwrap_or(u32::MAX)
}

fn foca_config(config: Config, size: u32) -> foca::Config {
    let rtt = config.probe_rtt.max(Duration::from_millis(1));
    foca::Config {
        // The indirect probe must precede the next probe, or foca reports an error.
        probe_period: config.probe_period.max(rtt + rtt / 2),
        probe_rtt: rtt,
        num_indirect_probes: THREE,
        max_transmissions: foca::Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN))
            .max_transmissions
            .max(MIN_TRANSMISSIONS),
        suspect_to_down_after: config.suspect_to_down,
        // Keep down members. A forgotten one gets no announcements, and old gossip could revive it.
        remove_down_after: None,
        max_packet_size: PACKET_BYTES,
        notify_down_members: true,
        // `Membership` does these itself. foca's versions stop when no member is alive, or continue
        // when there are no updates.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: None,
    }
}
