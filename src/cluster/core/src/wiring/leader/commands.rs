//! The leader's handling of commands: operators' requests, which any node has forwarded. To
//! *decide* a command is to validate it, and to append the result to the command log as one entry.
//!
//! To *retire* a node is to move it out of the voter set, before its removal or demotion. A leader
//! that retires itself *hands over*: it gives up the lease, and the next leader decides the
//! command.
//!
//! # Invariants
//!
//! - A command is decided only while no entry is uncommitted, so it is validated against exactly
//!   the state that it changes.
//! - The records, the audit entry and the reply are one entry. A refusal is an entry too, so a
//!   repeated command cannot be refused once and applied later.
//! - A full node is removed or demoted only after it has left the voter set. The command blocks the
//!   later ones until then, so membership changes run one at a time.

use crate::machinery::command::Command;
use crate::machinery::controller::{Context, Controller};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::entries;
use crate::state::io::{Fingerprint, Reply, RequestError};
use crate::wiring::requests;
use peer_model::ids::{CommandId, NodeId};
use peer_model::limits::MAX_ENTRY_BYTES;
use peer_model::probes;
use peer_model::record::{Key, Term};
use peer_model::time::{MonoTime, Now};
use std::time::Duration;

/// How long a voter may take to leave the voter set. The node that accepted the request waits twice
/// as long, so that it can report the refusal.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a leader hands over for one command before it refuses that command. Two nodes that
/// each want to retire would otherwise pass the lease back and forth.
const MAX_HANDOVERS: u32 = 2;

/// Decides the commands of one term.
pub struct CommandDecider {
    /// The node that is kept out of the voter set, until the entry of its command is applied.
    retirement: Option<Retirement>,
    /// The only state that is carried over to this node's next term.
    pub handovers: Handovers,
}

/// How often this node has given up the lease for the latest command that retires it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Handovers {
    command: Option<CommandId>,
    count: u32,
}

impl Handovers {
    /// Counts a handover for `command`. Returns how many it has had, including this one.
    fn record(&mut self, command: CommandId) -> u32 {
        if self.command != Some(command) {
            self.command = Some(command);
            self.count = 0;
        }

        self.count += 1;
        self.count
    }
}

/// A node that must leave the voter set before a command can be decided.
struct Retirement {
    command: CommandId,
    node: NodeId,
    /// When the command is refused. `None` once that time has passed.
    deadline: Option<MonoTime>,
}

/// The progress of a command that removes or demotes a full node.
enum Departure {
    /// The command waits until the node has left the voter set.
    RetirementStarted,
    /// The node has left the voter set, so the command can take effect.
    Retired,
    /// The retirement has timed out, or this leader has handed over too often.
    Refused,
}

impl CommandDecider {
    /// Creates the decider of a new term, with the `handovers` of this node's previous term.
    pub fn new(handovers: Handovers) -> Self {
        Self {
            retirement: None,
            handovers,
        }
    }

    /// Decides the oldest command, if there is one. Returns true if it changed the log or the
    /// lease.
    ///
    /// The caller must lead in `term`, and the log must have no uncommitted entry.
    fn decide_next(&mut self, term: Term, cluster: &mut ClusterState, now: Now) -> bool {
        let next_id = cluster.log.next_command().map(|command| command.id);
        if let Some(retirement) = &self.retirement {
            // The command was decided, or its sender has given up.
            if next_id != Some(retirement.command) {
                self.retirement = None;
                // `None` ends the retirement, so the lease no longer keeps the node out of the
                // voter set.
                cluster.lease.retire(None, now.mono);
                return true;
            }

            // The command waits until the node has retired, or until the deadline.
            if retirement.deadline.is_some() && !cluster.lease.is_retired(retirement.node) {
                return false;
            }
        }

        let Some(next) = cluster.log.next_command() else {
            return false;
        };
        let id = next.id;
        let origin = next.origin;
        // A command that cannot be decoded is refused, so that it does not block the later ones.
        let Ok(command) = Command::decode(&next.bytes, MAX_ENTRY_BYTES) else {
            let refusal = Err(RequestError::UnknownRequest);
            let is_confidential = false;
            decide(refusal, is_confidential, None, term, cluster, now);
            return true;
        };

        // The reply is stored in the log, encrypted if it is confidential. The fingerprint is
        // stored with it, and shows whether a retry is really the same request.
        let is_confidential = requests::is_confidential(&command.request);
        let fingerprint = command.fingerprint;
        let mut outcome = requests::validate(&command, origin, cluster, now);
        if let Ok(write) = &outcome
            && let Some(node) = write.departing
        {
            match self.advance_departure(id, node, cluster, now.mono) {
                Departure::RetirementStarted => return true,
                Departure::Retired => {}
                Departure::Refused => {
                    probes::hit("a voter could not leave the voter set in time");
                    outcome = Err(crate::features::nodes::commands::quorum_at_risk(
                        node, cluster,
                    ));
                }
            }
        }

        decide(outcome, is_confidential, fingerprint, term, cluster, now);
        true
    }

    /// Takes the next step for a valid `command` that removes or demotes `node`. Even a node that
    /// is not a voter is retired, because it must be kept from becoming one.
    fn advance_departure(
        &mut self,
        command: CommandId,
        node: NodeId,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) -> Departure {
        // This is the second call for this command: the node has retired, or the wait timed out.
        if self.retirement.is_some() {
            if cluster.lease.is_retired(node) {
                return Departure::Retired;
            }
            return Departure::Refused;
        }

        if node == cluster.me() {
            let handovers = self.handovers.record(command);
            if handovers > MAX_HANDOVERS {
                return Departure::Refused;
            }
        }

        self.start_retirement(command, node, cluster, now);
        Departure::RetirementStarted
    }

    /// Makes the lease move `node` out of the voter set. If that node is the leader itself, it
    /// hands over, and the command's sender repeats the command to the next leader.
    fn start_retirement(
        &mut self,
        command: CommandId,
        node: NodeId,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        cluster.lease.retire(Some(node), now);
        self.retirement = Some(Retirement {
            command,
            node,
            deadline: Some(now + RETIREMENT_TIMEOUT),
        });
    }
}

impl Controller for CommandDecider {
    /// The log has the waiting commands, so no record schedules one.
    fn record_changed(&mut self, _key: &Key) {}

    fn deadline(&self) -> Option<MonoTime> {
        self.retirement.as_ref()?.deadline
    }

    /// Ends the wait for a retirement if its time has passed. `append_entry` then decides the
    /// command, so this returns false for "no progress".
    fn step(&mut self, context: &mut Context<'_>) -> bool {
        if let Some(retirement) = &mut self.retirement
            && retirement.deadline.is_some_and(|at| at <= context.now.mono)
        {
            retirement.deadline = None;
        }
        false
    }

    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        self.decide_next(context.term, context.cluster, context.now)
    }
}

/// Appends the entry with the outcome of the log's next command.
fn decide(
    outcome: Result<ValidatedWrite, RequestError>,
    is_confidential: bool,
    fingerprint: Option<Fingerprint>,
    term: Term,
    cluster: &mut ClusterState,
    now: Now,
) {
    let (reply, changes) = match outcome {
        Ok(write) => encode_write(write, term, cluster, now),
        Err(error) => (Err(error), Vec::new()),
    };

    let reply = entries::encode_reply(reply, is_confidential, &mut cluster.keys);
    let reply = entries::add_fingerprint(reply, fingerprint, &mut cluster.keys);
    cluster.log.decide(reply, changes, now.mono);
}

/// Returns the reply and the encoded changes of a write. A write that is too large is refused.
fn encode_write(
    write: ValidatedWrite,
    term: Term,
    cluster: &mut ClusterState,
    now: Now,
) -> (Reply, Vec<u8>) {
    let stamp = entries::next_stamp(term, cluster, now);
    let (changes, receipt) = write.into_parts(stamp.hlc, &cluster.store);
    let changes = entries::encode_changes(changes, stamp, cluster.log.last().index + 1);

    match entries::check_entry_size(&changes) {
        Ok(()) => (Ok(receipt), changes),
        Err(error) => (Err(error), Vec::new()),
    }
}
