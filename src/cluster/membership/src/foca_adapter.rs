//! Adapter around one instance of foca, the library that implements SWIM.
//!
//! foca holds the SWIM state of all members, selects the updates to gossip, refutes suspicions,
//! answers announcements and relays indirect probes. It cannot restrict the members that it probes,
//! so its timers are dropped, and `neighbors` starts the probes.
//!
//! Every call returns its effects, so nothing is buffered between calls. foca does not expose the
//! local incarnation, so the adapter reads it from the packets that foca produces.
//!
//! A member is *active* in foca if it is alive or suspect.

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

/// The number of members through which an indirect probe is sent.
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
            Notification::MemberUp(id)
            | Notification::MemberDown(id)
            | Notification::Rename(_, id) => {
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

    fn submit_after(&mut self, _: Timer, _: Duration) {}
}

type Inner = Foca<Identity, PacketCodec, ChaCha8Rng, NoCustomBroadcast>;

/// One foca instance, with the local incarnation and an index of its members.
pub(super) struct FocaAdapter {
    foca: Inner,
    /// The cluster size that foca is currently configured for, rounded up to a power of two.
    size: u32,
    /// This node's incarnation, from the last packet that foca built.
    incarnation: u16,
    /// A cache of each member's position in foca's list, which avoids a linear search. foca moves
    /// members when it adds or removes one, so a cached position is always verified.
    positions: BTreeMap<NodeId, u32>,
}

impl FocaAdapter {
    /// Creates a foca instance with no other members.
    pub fn new(me: Identity, seed: u64) -> Self {
        let size = round_up_size(1);
        let rng = ChaCha8Rng::seed_from_u64(seed);
        let foca = Foca::new(me, foca_config(size), rng, PacketCodec);

        Self {
            foca,
            size,
            incarnation: 0,
            positions: BTreeMap::new(),
        }
    }

    /// Runs one operation of foca and returns its effects.
    fn call(
        &mut self,
        operation: impl FnOnce(&mut Inner, &mut FocaEffects) -> Result<(), foca::Error>,
    ) -> FocaEffects {
        let mut effects = FocaEffects::default();
        effects.failed = operation(&mut self.foca, &mut effects).is_err();

        if let Some((_, packet)) = effects.sends.last()
            && let Some(incarnation) = peek_incarnation(packet)
        {
            self.incarnation = incarnation;
        }

        effects
    }

    /// Passes a received packet to foca.
    pub fn handle_packet(&mut self, bytes: &[u8]) -> FocaEffects {
        self.call(|foca, effects| foca.handle_data(bytes, effects))
    }

    /// Applies member updates and queues them for gossip.
    pub fn apply_and_gossip(&mut self, members: Vec<Member>) -> FocaEffects {
        self.apply(members, true)
    }

    /// Applies member updates only to this node's list.
    pub fn apply_without_gossip(&mut self, members: Vec<Member>) -> FocaEffects {
        self.apply(members, false)
    }

    /// Applies member updates. With `broadcast`, foca also queues them for gossip.
    fn apply(&mut self, members: Vec<Member>, broadcast: bool) -> FocaEffects {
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
        let Some(member) = self.find(node) else {
            return FocaEffects::default();
        };

        let timer = Timer::RemoveDown(member.id().clone());
        self.call(|foca, effects| foca.handle_timer(timer, effects))
    }

    /// Returns all entries in foca's list, including removed nodes and this node's own identities
    /// from before a restart.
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
        positions
            .into_iter()
            .filter_map(|position| self.foca.iter_membership_state().nth(position))
    }

    /// Returns the index of `node` in foca's list. Searches the list if the cached index is stale.
    fn position(&self, node: NodeId) -> Option<usize> {
        let matches_node = |member: &Member| member.id().node == node;

        if let Some(cached) = self.positions.get(&node) {
            let cached = *cached as usize;
            if self.members().nth(cached).is_some_and(matches_node) {
                return Some(cached);
            }
        }

        self.members().position(matches_node)
    }

    /// Rebuilds the position cache, which becomes stale when foca moves members.
    pub fn rebuild_positions(&mut self) {
        let positions = (0..)
            .zip(self.foca.iter_membership_state())
            .map(|(position, member)| (member.id().node, position));
        self.positions = positions.collect();
    }

    /// Returns this node's SWIM incarnation number.
    pub fn incarnation(&self) -> u16 {
        self.incarnation
    }

    /// Adapts foca's configuration to the cluster size. The size is rounded up to a power of two,
    /// so that small changes have no effect.
    pub fn resize_config(&mut self) {
        let size = round_up_size(self.foca.num_members() + 1);
        if size == self.size {
            return;
        }

        if self.foca.set_config(foca_config(size)).is_ok() {
            self.size = size;
        }
    }
}

fn round_up_size(size: usize) -> u32 {
    u32::try_from(size)
        .ok()
        .and_then(u32::checked_next_power_of_two)
        .unwrap_or(u32::MAX)
}

fn foca_config(size: u32) -> foca::Config {
    let defaults = foca::Config::new_lan(NonZeroU32::new(size).unwrap_or(NonZeroU32::MIN));
    foca::Config {
        // This is also the number of recipients of one round of gossip.
        num_indirect_probes: INDIRECT_PROBES,
        max_transmissions: defaults.max_transmissions.max(MIN_TRANSMISSIONS),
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
        ..defaults
    }
}
