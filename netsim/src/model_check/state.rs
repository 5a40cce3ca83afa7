//! The global state of the model.
//!
//! A search keeps millions of states. Unchanged parts are therefore shared between states through
//! `Arc`, and their hashes are cached.

use super::{START_TIME, STEP, Scenario};
use crate::hash::Hash as Digest;
use crate::invariants::Violation;
use crate::invariants::lease::{LeaderHistory, VoterSetHistory};
use peer_lease::{DurableState, Lease};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::LeaseMessage;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A running node with its own clock.
#[derive(Clone)]
pub struct NodeState {
    /// The state machine under test.
    pub lease: Lease,
    /// The time on this node's clock.
    pub now: MonoTime,
    /// The state that is durable on disk.
    pub disk: DurableState,
    /// The term, if this node currently holds the lease.
    pub held_term: Option<Term>,
    /// The fingerprint at the current time.
    hash: u64,
    /// The hash after one and after two clock steps without any event.
    future_hashes: [u64; 2],
}

impl NodeState {
    /// Starts the node at index `node` from `disk`.
    ///
    /// `generation` is the number of restarts of all nodes so far. It seeds the recovery nonce, so
    /// that each generation uses a different nonce.
    pub fn start(
        scenario: &Scenario,
        node: usize,
        disk: DurableState,
        generation: u8,
        now: MonoTime,
    ) -> Self {
        let is_first_start = generation == 0;
        let seed = u64::from(generation);
        let mut lease = Lease::new(
            node_id(node),
            scenario.timing,
            disk.clone(),
            is_first_start,
            seed,
            now,
        )
        .with_reconfig_timeouts(scenario.reconfig_timeouts);
        if !scenario.allow_reconfig {
            lease.forbid_changes();
        }

        let members: BTreeMap<NodeId, Liveness> = scenario.views[node]
            .iter()
            .enumerate()
            .map(|(other, liveness)| (node_id(other), *liveness))
            .collect();
        lease.set_members(&members, now);

        if scenario.down_nodes_are_removed {
            for (other, liveness) in members {
                if liveness == Liveness::Down {
                    lease.forget_voter(other, now);
                }
            }
        }

        // This call comes last, so that the first election is scheduled with the membership view.
        let lease = lease.without_optional_delays(now);

        let mut node_state = Self {
            lease,
            now,
            disk,
            held_term: None,
            hash: 0,
            future_hashes: [0; 2],
        };
        node_state.refresh_cache();
        node_state
    }

    /// Recomputes the cached term and hashes. Must be called after every change to the node.
    pub fn refresh_cache(&mut self) {
        self.held_term = self.lease.held_term(self.now);
        self.hash = self.fingerprint(self.now);
        self.future_hashes = [
            self.fingerprint(self.now + STEP),
            self.fingerprint(self.now + STEP * 2),
        ];
    }

    /// Returns a hash of everything that affects the node's behaviour from `now` on.
    fn fingerprint(&self, now: MonoTime) -> u64 {
        let mut hasher = Digest::default();
        self.lease.fingerprint(now, STEP, &mut hasher);
        self.lease.held_term(now).hash(&mut hasher);

        let DurableState {
            promised,
            voter_set,
            round_used,
            promise_floor,
            // All logs are empty in this model.
            log_floor: _,
            restored,
        } = &self.disk;
        (promised, voter_set.id, round_used, promise_floor, restored).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns true if the lease has a deadline that has passed on this node's clock.
    pub fn is_deadline_due(&self) -> bool {
        self.lease.deadline().is_some_and(|at| at <= self.now)
    }

    /// Returns true if advancing the clock by one step and by two steps gives different states.
    pub fn depends_on_clock_rate(&self) -> bool {
        self.future_hashes[0] != self.future_hashes[1]
    }

    /// Returns the node after one clock step, or two if `fast`. Returns `None` if the resulting
    /// state is equivalent.
    pub fn after_tick(&self, fast: bool) -> Option<Self> {
        if self.future_hashes[usize::from(fast)] == self.hash {
            return None;
        }

        let mut advanced = self.clone();
        advanced.now = advanced.now + if fast { STEP * 2 } else { STEP };
        advanced.refresh_cache();
        Some(advanced)
    }

    /// Returns true if both nodes have the same fingerprint.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

/// A sent message. It can be delivered at any later time, any number of times.
#[derive(Debug)]
pub struct Envelope {
    /// The sender's index.
    pub from: usize,
    /// The receiver's index.
    pub to: usize,
    /// The payload.
    pub message: LeaseMessage,
    hash: u64,
}

impl Envelope {
    /// Wraps a message and caches its hash.
    pub fn new(from: usize, to: usize, message: LeaseMessage) -> Self {
        let mut hasher = Digest::default();
        (from, to, &message).hash(&mut hasher);

        let hash = hasher.finish();
        Self {
            from,
            to,
            message,
            hash,
        }
    }
}

impl fmt::Display for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = format_message(&self.message);
        write!(f, "n{} to n{}: {message}", self.from, self.to)
    }
}

/// Formats a message for a trace.
pub fn format_message(message: &LeaseMessage) -> String {
    match message {
        LeaseMessage::Prepare {
            ballot, voter_set, ..
        } => {
            format!(
                "prepare {} under {}",
                format_term(*ballot),
                format_voter_set(voter_set)
            )
        }
        LeaseMessage::Promise { ballot } => format!("promise {}", format_term(*ballot)),
        LeaseMessage::StaleVoterSet { voter_set } => {
            format!("rejected: newer voter set {}", format_voter_set(voter_set))
        }
        LeaseMessage::Rejected {
            promised,
            holder,
            remaining_ms,
        } => {
            let grant = match holder {
                Some(leader) => format!(", granted to n{} for {remaining_ms} ms", index(*leader)),
                None => String::new(),
            };
            format!("rejected: promised {}{grant}", format_term(*promised))
        }
        LeaseMessage::LogBehind { required, .. } => {
            format!("rejected: log must reach entry {}", required.index)
        }
        LeaseMessage::Propose {
            ballot,
            seq,
            voter_set,
        } => format!(
            "propose {} #{seq} under {}",
            format_term(*ballot),
            format_voter_set(voter_set)
        ),
        LeaseMessage::Accepted { ballot, seq } => {
            format!("accepted {} #{seq}", format_term(*ballot))
        }
        LeaseMessage::Renew { round, seq, .. } => format!("renew round {round} #{seq}"),
        LeaseMessage::Renewed { round, seq } => format!("renewed round {round} #{seq}"),
        LeaseMessage::Release { ballot } => format!("release {}", format_term(*ballot)),
        LeaseMessage::RecoveryRequest { .. } => "recovery request".to_owned(),
        LeaseMessage::RecoveryResponse {
            promised,
            voter_set,
            state,
            ..
        } => format!(
            "promised {} under {}, {state:?}",
            format_term(*promised),
            format_voter_set(voter_set)
        ),
    }
}

/// Formats a term for a trace, as round and node index: `2.n1`.
pub fn format_term(ballot: Term) -> String {
    if ballot == Term::ZERO {
        "0".to_owned()
    } else {
        format!("{}.n{}", ballot.round, index(ballot.node))
    }
}

/// Formats a voter set for a trace, with its term and version.
pub fn format_voter_set(voter_set: &VoterSet) -> String {
    let voters: Vec<String> = voter_set
        .voters
        .iter()
        .map(|voter| format!("n{}", index(*voter)))
        .collect();

    format!(
        "({} v{}: {})",
        format_term(voter_set.id.term),
        voter_set.id.version,
        voters.join(" ")
    )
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
pub struct BoundsUsage {
    /// The number of elections started.
    pub elections: u8,
    /// The number of restarts.
    pub restarts: u8,
    /// True if a node held the lease before a restart. Used by a reachability property.
    pub had_leader_before_restart: bool,
}

/// The state of all nodes, the network and the invariant checkers.
#[derive(Clone)]
pub struct State {
    /// The nodes, by index.
    pub nodes: Vec<Arc<NodeState>>,
    /// All sent messages that can still have an effect, sorted by hash.
    pub messages: Vec<Arc<Envelope>>,
    /// How much of the bounds has been used.
    pub usage: BoundsUsage,
    /// The checker for the sequence of leaders (L1, L2).
    pub leaders: LeaderHistory,
    /// The checker for the sequence of committed voter sets (L6).
    pub voter_sets: Arc<VoterSetHistory>,
    /// The first invariant violation on the path to this state.
    pub violation: Option<Arc<Violation>>,
}

impl State {
    /// Returns the initial state of `scenario`.
    pub fn initial(scenario: &Scenario) -> Self {
        let disk = DurableState::new(scenario.initial_voters.clone());
        let nodes = (0..scenario.nodes).map(|node| {
            Arc::new(NodeState::start(
                scenario,
                node,
                disk.clone(),
                0,
                START_TIME,
            ))
        });

        Self {
            nodes: nodes.collect(),
            messages: Vec::new(),
            usage: BoundsUsage::default(),
            leaders: LeaderHistory::default(),
            voter_sets: Arc::default(),
            violation: None,
        }
    }

    /// Adds a message to the network. Returns false if an identical message is already there.
    pub fn add_message(&mut self, envelope: Envelope) -> bool {
        match self
            .messages
            .binary_search_by_key(&envelope.hash, |sent| sent.hash)
        {
            Ok(_) => false,
            Err(position) => {
                self.messages.insert(position, Arc::new(envelope));
                true
            }
        }
    }

    /// Returns true if delivering `envelope` can have no effect in this or any later state.
    ///
    /// - A ballot is never reused once its round is on disk. Responses to an abandoned ballot are
    ///   ignored, and so are promises for a ballot that already has a majority.
    /// - The promise and the voter set on a disk never regress (a checked invariant). A lower
    ///   ballot can only be rejected, and an older voter set is ignored. If rejections are
    ///   delivered, a message that causes a rejection still has an effect.
    /// - A recovering node uses only responses with its own nonce, and each generation has a
    ///   different nonce.
    pub fn is_obsolete(&self, envelope: &Envelope, deliver_rejections: bool) -> bool {
        let NodeState { lease, disk, .. } = &*self.nodes[envelope.to];

        match &envelope.message {
            LeaseMessage::Promise { ballot } => {
                let awaited = lease.ballot() == Some(*ballot) && lease.proposing_ballot().is_none();
                !awaited && ballot.round <= disk.round_used
            }
            LeaseMessage::Accepted { ballot, .. } => {
                lease.ballot() != Some(*ballot) && ballot.round <= disk.round_used
            }
            LeaseMessage::Prepare { ballot, .. } | LeaseMessage::Propose { ballot, .. } => {
                !deliver_rejections && *ballot < lease.promised().min(disk.promised)
            }
            LeaseMessage::StaleVoterSet { voter_set } => {
                voter_set.id <= lease.voter_set().id.min(disk.voter_set.id)
            }
            LeaseMessage::RecoveryRequest { nonce } => {
                self.nodes[envelope.from].lease.recovery_nonce() != Some(*nonce)
            }
            LeaseMessage::RecoveryResponse { nonce, .. } => lease.recovery_nonce() != Some(*nonce),
            // The model never sends these. They are compact forms of `Propose` and `Accepted`.
            LeaseMessage::Renew { .. } | LeaseMessage::Renewed { .. } => false,
            LeaseMessage::Rejected { .. }
            | LeaseMessage::LogBehind { .. }
            | LeaseMessage::Release { .. } => false,
        }
    }

    /// Drops the obsolete messages to and from `node`, which reduces the state space.
    pub fn drop_obsolete_messages(&mut self, node: usize, deliver_rejections: bool) {
        let mut messages = std::mem::take(&mut self.messages);
        messages.retain(|envelope| {
            let involves_node = envelope.to == node || envelope.from == node;
            let is_dropped = involves_node && self.is_obsolete(envelope, deliver_rejections);
            !is_dropped
        });
        self.messages = messages;
    }

    fn digest(&self) -> u64 {
        let mut hasher = Digest::default();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for node in &self.nodes {
            node.hash.hash(hasher);
        }
        for envelope in &self.messages {
            envelope.hash.hash(hasher);
        }

        self.usage.hash(hasher);
        self.leaders.hash(hasher);
        self.voter_sets.hash(hasher);
        self.violation.is_some().hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}
