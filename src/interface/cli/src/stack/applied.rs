//! The changes that a stack command has made so far.
//!
//! Each object of a stack is a separate request, so a command can stop between two of them.

use super::supersession::KnownServices;
use crate::console::Console;
use crate::error::CliError;

/// The changes that have taken effect, in order.
#[derive(Debug, Default)]
pub struct AppliedChanges {
    /// One clause for each change.
    pub descriptions: Vec<String>,
    /// The names of the services that `--prune` has removed.
    pub pruned: Vec<String>,
    /// The names of the services that a deploy has yet to write.
    pub remaining: Vec<String>,
    /// The services as a deploy has read or written them.
    pub services: KnownServices,
    /// True if the command has no further change to make.
    pub is_complete: bool,
}

impl AppliedChanges {
    /// Adds a change that the cluster has confirmed, such as `created service shop_web`.
    pub fn record(&mut self, description: String) {
        self.descriptions.push(description);
    }

    /// Prints what a command leaves behind after `failure`, unless it made all its changes.
    pub fn report(&self, failure: &CliError, console: &mut Console) {
        if self.is_complete {
            return;
        }

        // After any other failure, the last request may still take effect.
        if self.descriptions.is_empty() && failure.is_general_failure() {
            console.note("Nothing was changed.");
            return;
        }
        if self.descriptions.is_empty() {
            console.note("The command stopped before any change was confirmed.");
            return;
        }

        console.note("The command stopped midway. These changes took effect:");
        for description in &self.descriptions {
            console.note(&format!("  {description}"));
        }

        if failure.is_interrupt() && !self.remaining.is_empty() {
            console.note(&format!(
                "Their hooks and updates continue in the cluster. To deploy {} too, repeat the \
                 command.",
                self.remaining.join(", ")
            ));
        }
    }
}
