//! The list of the leader's [controllers](crate::machinery::controller), and the order in which they run.
//!
//! The order is the priority of their entries. The leader's own entries come before the commands of
//! operators. They are few, so they cannot starve the commands.
//!
//! The order also determines the sequence of effects and random draws, so changing it changes every
//! simulator run.

use super::commands::CommandDecider;
use super::garbage::GarbageCollector;
use super::tasks::TaskController;
use crate::features::backups::controller::BackupScheduler;
use crate::features::https::controller::AcmeScheduler;
use crate::features::stacks::controller::ReleaseController;
use crate::machinery::controller::{Context, Controller};
use std::iter::once;
use std::time::Duration;

/// The controllers of one term. Some have names, because the leader needs more of them than the
/// interface.
pub struct Controllers {
    /// Runs first. The leader grants run permits from its table.
    pub tasks: TaskController,
    /// Runs second. The agent's issuer reads its jobs.
    pub acme: AcmeScheduler,
    others: Vec<Box<dyn Controller>>,
    /// Runs last. The leader keeps its count of handovers for the next term.
    pub commands: CommandDecider,
}

impl Controllers {
    /// Creates all controllers that run between `tasks` and `commands`.
    pub fn new(
        tasks: TaskController,
        commands: CommandDecider,
        tombstone_retention: Duration,
    ) -> Self {
        let others: Vec<Box<dyn Controller>> = vec![
            Box::new(BackupScheduler::default()),
            Box::new(ReleaseController::default()),
            Box::new(GarbageCollector::new(tombstone_retention)),
        ];
        Self {
            tasks,
            acme: AcmeScheduler::new(),
            others,
            commands,
        }
    }

    /// Returns all controllers, in order.
    pub fn iter(&self) -> impl Iterator<Item = &dyn Controller> {
        let others = self.others.iter().map(Box::as_ref);
        once(&self.tasks as &dyn Controller)
            .chain(once(&self.acme as &dyn Controller))
            .chain(others)
            .chain(once(&self.commands as &dyn Controller))
    }

    /// Returns all controllers, in order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut (dyn Controller + 'static)> {
        let others = self.others.iter_mut().map(Box::as_mut);
        once(&mut self.tasks as &mut dyn Controller)
            .chain(once(&mut self.acme as &mut dyn Controller))
            .chain(others)
            .chain(once(&mut self.commands as &mut dyn Controller))
    }

    /// Runs the step of every controller. Returns true if any has written records.
    pub fn step(&mut self, context: &mut Context<'_>) -> bool {
        let mut progressed = false;
        for controller in self.iter_mut() {
            progressed |= controller.step(context);
        }
        progressed
    }

    /// Appends the most urgent entry, if there is one. Returns true if anything has changed.
    pub fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        for controller in self.iter_mut() {
            let progressed = controller.append_entry(context);
            if progressed {
                return true;
            }
        }
        false
    }
}
