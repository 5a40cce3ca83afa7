//! The leader's bounded queue of undecided commands.
//!
//! A command that does not fit is dropped. Its origin sends it again.

use crate::Command;
use crate::timer::Timer;
use peer_model::limits::{MAX_ENTRY_BYTES, shrink_if_empty};
use peer_model::time::MonoTime;
use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of commands from one node.
pub(crate) const MAX_COMMANDS_PER_ORIGIN: usize = 256;
/// Maximum size of the commands from one node.
pub(crate) const MAX_BYTES_PER_ORIGIN: usize = 2 * MAX_ENTRY_BYTES;
/// The queue has room for this many nodes that each use their whole share.
pub(crate) const SHARES: usize = 4;
/// A command is dropped if its origin has not sent it for this long.
const EXPIRY: Duration = Duration::from_secs(3);

/// A command that waits for its decision.
#[derive(Debug, Clone, Hash)]
pub(crate) struct QueuedCommand {
    pub command: Command,
    /// No entry up to this index decides the command.
    pub since: u64,
    expiry: Timer,
}

/// The undecided commands, oldest first.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct CommandQueue(VecDeque<QueuedCommand>);

impl CommandQueue {
    pub fn front(&self) -> Option<&QueuedCommand> {
        self.0.front()
    }

    pub fn pop(&mut self) -> Option<Command> {
        let queued = self.0.pop_front()?;
        shrink_if_empty(&mut self.0);
        Some(queued.command)
    }

    /// Adds a command, or postpones its expiry if it is already here.
    pub fn push(&mut self, command: Command, since: u64, now: MonoTime) {
        let expiry = Timer::at(now + EXPIRY);

        for queued in &mut self.0 {
            if queued.command.id == command.id && queued.command.origin == command.origin {
                queued.expiry = expiry;
                return;
            }
        }

        if self.has_room_for(&command) {
            self.0.push_back(QueuedCommand {
                command,
                since,
                expiry,
            });
        }
    }

    fn has_room_for(&self, command: &Command) -> bool {
        if command.bytes.len() > MAX_ENTRY_BYTES {
            return false;
        }

        let all = self.0.iter().map(|queued| &queued.command).chain([command]);
        let of_origin = all.clone().filter(|other| other.origin == command.origin);
        fits_in_shares(all, SHARES) && fits_in_shares(of_origin, 1)
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        self.0.iter().map(|queued| queued.expiry.at).min()
    }

    pub fn drop_expired(&mut self, now: MonoTime) {
        self.0.retain(|queued| !queued.expiry.is_due(now));
    }
}

fn fits_in_shares<'a>(commands: impl Iterator<Item = &'a Command>, shares: usize) -> bool {
    let mut count = 0;
    let mut bytes = 0;
    for command in commands {
        count += 1;
        bytes += command.bytes.len();
    }

    count <= shares * MAX_COMMANDS_PER_ORIGIN && bytes <= shares * MAX_BYTES_PER_ORIGIN
}
