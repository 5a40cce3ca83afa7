//! The global state of the model.
//!
//! A search keeps millions of states. Unchanged parts are therefore shared between states through
//! `Arc`, and their hashes are cached.

use super::{DAWN, STEP, Scenario};
use crate::invariants::Breach;
use crate::invariants::lease::{Electorates, Holders};
use crate::sim::hash::Hash as Digest;
use peer_lease::{Durable, Lease};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::record::Term;
use peer_model::time::Mono;
use peer_model::wire::message::LeaseMessage;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A running node with its own clock.
#[derive(Clone)]
pub struct Peer {
    /// The state machine under test.
    pub lease: Lease,
    /// The time on this node's clock.
    pub now: Mono,
    /// The state that is durable on disk.
    pub disk: Durable,
    /// The term, if this node currently holds the lease.
    pub held: Option<Term>,
    hash: u64,
    /// The hash after one and after two clock steps without any event.
    older: [u64; 2],
}

impl Peer {
    /// Starts the node at index `node` from `disk`.
    ///
    /// `generation` is the number of restarts of all nodes so far. It seeds the recovery nonce, so
    /// that each generation uses a different one.
    pub fn start(scenario: &Scenario, node: usize, disk: Durable, life: u8, now: Mono) -> Self {
        let id = node_id(node);
        let views = &scenario.views[node];
        let live: BTreeMap<NodeId, Liveness> =
            views.iter().enumerate().map(|(other, state)| (node_id(other), *state)).collect();
        let seed = u64::from(life);
        let mut lease =
            Lease::new(id, scenario.timing, disk.clone(), life == 0, seed, now).with_upkeep(scenario.upkeep);
        if !scenario.changes {
            lease.forbid_changes();
        }
        lease.set_live(&live, now);
        // This call comes last, so that the first campaign is scheduled with the membership view.
        let lease = lease.impatient(now);
        let mut peer = Self { lease, now, disk, held: None, hash: 0, older: [0; 2] };
        peer.settle();
        peer
    }

    /// Recomputes the cached term and hashes. Must be called after every change to the node.
    pub fn settle(&mut self) {
        self.held = self.lease.held(self.now);
        self.hash = self.outline(self.now);
        self.older = [self.outline(self.now + STEP), self.outline(self.now + STEP * 2)];
    }

    fn outline(&self, now: Mono) -> u64 {
        let mut hasher = Digest::default();
        self.lease.outline(now, STEP, &mut hasher);
        self.lease.held(now).hash(&mut hasher);
        let Durable { promised, electorate, round_used, floor, put_back } = &self.disk;
        (promised, electorate.id, round_used, floor, put_back).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns true if advancing the clock by one step and by two steps gives different states.
    pub fn has_a_pace(&self) -> bool {
        self.older[0] != self.older[1]
    }

    /// Returns the node after one clock step, or two if `fast`. Returns `None` if the resulting
    /// state is equivalent.
    pub fn older(&self, fast: bool) -> Option<Self> {
        if self.older[usize::from(fast)] == self.hash {
            return None;
        }
        let mut older = self.clone();
        older.now = older.now + if fast { STEP * 2 } else { STEP };
        older.settle();
        Some(older)
    }

    /// Returns true if both nodes have the same fingerprint.
    pub fn is_like(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

/// A sent message. It can be delivered at any later time, any number of times.
#[derive(Debug)]
pub struct Letter {
    /// The sender's index.
    pub from: usize,
    /// The receiver's index.
    pub to: usize,
    /// The payload.
    pub message: LeaseMessage,
    hash: u64,
}

impl Letter {
    /// Wraps a message and caches its hash.
    pub fn new(from: usize, to: usize, message: LeaseMessage) -> Self {
        let mut hasher = Digest::default();
        (from, to, &message).hash(&mut hasher);
        let hash = hasher.finish();
        Self { from, to, message, hash }
    }
}

impl fmt::Display for Letter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to, message, .. } = self;
        write!(f, "n{from} to n{to}: {}", Told(message))
    }
}

struct Told<'a>(&'a LeaseMessage);

impl fmt::Display for Told<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            LeaseMessage::Prepare { ballot, electorate } => {
                write!(f, "prepare {} under {}", term(*ballot), told(electorate))
            }
            LeaseMessage::Promise { ballot } => write!(f, "promise {}", term(*ballot)),
            LeaseMessage::Newer { electorate } => write!(f, "refused: newer voter set {}", told(electorate)),
            LeaseMessage::Held { promised, holder, remaining_ms } => {
                let holder = holder.map(|h| format!(", granted to n{} for {remaining_ms} ms", index(h)));
                write!(f, "refused: promised {}{}", term(*promised), holder.unwrap_or_default())
            }
            LeaseMessage::Propose { ballot, seq, electorate } => {
                write!(f, "propose {} #{seq} under {}", term(*ballot), told(electorate))
            }
            LeaseMessage::Accepted { ballot, seq } => write!(f, "accepted {} #{seq}", term(*ballot)),
            LeaseMessage::Renew { round, seq, .. } => write!(f, "renew round {round} #{seq}"),
            LeaseMessage::Renewed { round, seq } => write!(f, "renewed round {round} #{seq}"),
            LeaseMessage::Release { ballot } => write!(f, "release {}", term(*ballot)),
            LeaseMessage::Recall { .. } => write!(f, "recovery request"),
            LeaseMessage::Recalled { promised, electorate, sure, .. } => {
                let doubts = if *sure { "" } else { ", still recovering" };
                write!(f, "promised {} under {}{doubts}", term(*promised), told(electorate))
            }
        }
    }
}

/// Formats a term for a trace, as round and node index: `2.n1`.
pub fn term(ballot: Term) -> String {
    if ballot == Term::ZERO { "0".to_owned() } else { format!("{}.n{}", ballot.round, index(ballot.node)) }
}

fn told(electorate: &peer_model::voter_set::Electorate) -> String {
    let voters: Vec<String> = electorate.voters.iter().map(|v| format!("n{}", index(*v))).collect();
    format!("({} v{}: {})", term(electorate.id.term), electorate.id.version, voters.join(" "))
}

/// Returns the id of the node at index `node`.
pub fn node_id(node: usize) -> NodeId {
    NodeId::from_u128(node as u128 + 1)
}

/// Returns the index of the node with this id.
pub fn index(id: NodeId) -> usize {
    usize::try_from(id.as_u128()).unwrap_or(0).saturating_sub(1)
}

/// How much of the bounds has been used on the path to a state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Spent {
    /// The number of campaigns started.
    pub elections: u8,
    /// The number of restarts.
    pub restarts: u8,
    /// True if a node held the lease before a restart. Used by a reachability property.
    pub held_before_a_restart: bool,
}

/// The state of all nodes, the network and the invariant checkers.
#[derive(Clone)]
pub struct State {
    /// The nodes, by index.
    pub nodes: Vec<Arc<Peer>>,
    /// All sent messages that can still have an effect, sorted by hash.
    pub letters: Vec<Arc<Letter>>,
    /// How much of the bounds has been used.
    pub spent: Spent,
    /// The checker for the sequence of leaders (L1, L2).
    pub holders: Holders,
    /// The checker for the sequence of committed voter sets (L6).
    pub electorates: Arc<Electorates>,
    /// The first invariant violation on the path to this state.
    pub breach: Option<Arc<Breach>>,
}

impl State {
    /// Returns the initial state of `scenario`.
    pub fn first(scenario: &Scenario) -> Self {
        let disk = Durable::new(scenario.first.clone());
        let peers = (0..scenario.nodes).map(|n| Arc::new(Peer::start(scenario, n, disk.clone(), 0, DAWN)));
        Self {
            nodes: peers.collect(),
            letters: Vec::new(),
            spent: Spent::default(),
            holders: Holders::default(),
            electorates: Arc::default(),
            breach: None,
        }
    }

    /// Adds a message to the network. Returns false if an identical message is already there.
    pub fn post(&mut self, letter: Letter) -> bool {
        let place = self.letters.binary_search_by_key(&letter.hash, |l| l.hash);
        if let Err(place) = place {
            self.letters.insert(place, Arc::new(letter));
        }
        place.is_err()
    }

    /// Returns true if delivering `envelope` can have no effect in this or any later state.
    ///
    /// - A ballot is never reused once its round is on disk. Responses to an abandoned ballot are
    ///   ignored, and so are promises for a ballot that already has a majority.
    /// - The promise and the voter set on a disk never regress (a checked invariant). A lower
    ///   ballot can only be refused, and an older voter set is ignored. If refusals are delivered,
    ///   a message that causes one still has an effect.
    /// - A recovering node uses only responses with its own nonce, and each generation has a
    ///   different nonce.
    pub fn is_spent(&self, letter: &Letter, refusals: bool) -> bool {
        let peer = &self.nodes[letter.to];
        let (lease, disk) = (&peer.lease, &peer.disk);
        match &letter.message {
            LeaseMessage::Promise { ballot } => {
                let wanted = lease.ballot() == Some(*ballot) && lease.proposes().is_none();
                !wanted && ballot.round <= disk.round_used
            }
            LeaseMessage::Accepted { ballot, .. } => lease.ballot() != Some(*ballot) && ballot.round <= disk.round_used,
            LeaseMessage::Prepare { ballot, .. } | LeaseMessage::Propose { ballot, .. } => {
                !refusals && *ballot < lease.promised().min(disk.promised)
            }
            LeaseMessage::Newer { electorate } => electorate.id <= lease.electorate().id.min(disk.electorate.id),
            LeaseMessage::Recall { nonce } => self.nodes[letter.from].lease.asks() != Some(*nonce),
            LeaseMessage::Recalled { nonce, .. } => lease.asks() != Some(*nonce),
            // The model never sends these. They are compact forms of `Propose` and `Accepted`.
            LeaseMessage::Renew { .. } | LeaseMessage::Renewed { .. } => false,
            LeaseMessage::Held { .. } | LeaseMessage::Release { .. } => false,
        }
    }

    /// Drops the obsolete messages to and from `node`, which reduces the state space.
    pub fn forget_spent(&mut self, node: usize, refusals: bool) {
        let mut letters = std::mem::take(&mut self.letters);
        letters.retain(|letter| (letter.to != node && letter.from != node) || !self.is_spent(letter, refusals));
        self.letters = letters;
    }

    fn digest(&self, hasher: &mut impl Hasher) {
        for node in &self.nodes {
            node.hash.hash(hasher);
        }
        for letter in &self.letters {
            letter.hash.hash(hasher);
        }
        (self.spent, &self.holders, &self.electorates, self.breach.is_some()).hash(hasher);
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        let [mut a, mut b] = [Digest::default(), Digest::default()];
        self.digest(&mut a);
        other.digest(&mut b);
        a.finish() == b.finish()
    }
}
