//! Comparison of two services that write to one bound volume.
//!
//! A volume is *bound* once a record names the node with its data. There are two checks:
//!
//! - `second_writer` finds any such volume to which both services write. That may be intended.
//! - `conflicting_volume` is narrower. Both services must also run the same program on the volume.
//!   Within one stack, they must have the same *role* too: equal environment, hostname, secrets,
//!   configs, ports, routes and constraints.

use crate::ids::PublicId;
use crate::images::ImageRef;
use crate::spec::{Mode, STACK_LABEL, ServiceSpec};
use crate::tasks::Slot;
use std::collections::BTreeMap;

/// A bound volume to which two services write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondWriter {
    /// The volume's name.
    pub volume: String,
    /// True if both run the same program on it: the same image in any version, with the same
    /// command, and with the volume at the same path. That is usually a mistake.
    pub is_same_program: bool,
}

impl ServiceSpec {
    /// Returns a bound volume that this service and `other` keep writing to at the same time,
    /// unless one of them has [`super::SHARED_LABEL`]. A volume on which both run the same program
    /// takes precedence.
    pub fn second_writer(&self, other: &ServiceSpec) -> Option<SecondWriter> {
        if self.shares_volumes() || other.shares_volumes() {
            return None;
        }

        let other_targets = other.lasting_writes();
        let mut found = None;
        for (volume, target) in self.lasting_writes() {
            let Some(other_target) = other_targets.get(&volume) else {
                continue;
            };

            let is_same_program = target == *other_target && self.runs_same_command(other);
            found = Some(SecondWriter {
                volume,
                is_same_program,
            });
            if is_same_program {
                break;
            }
        }

        found
    }

    /// Returns a bound volume on which this service must not run beside `other`. Both specs must
    /// have their environment, and not a placeholder.
    ///
    /// A stack may run one program on a volume in different roles, such as a server and a worker,
    /// which is no conflict. Two of its services with the same role are taken for one service
    /// before and after a rename, and do conflict.
    pub fn conflicting_volume(&self, other: &ServiceSpec) -> Option<String> {
        let writer = self.second_writer(other)?;
        if !writer.is_same_program {
            return None;
        }

        if self.is_in_stack_of(other) && !self.has_same_role(other) {
            return None;
        }

        Some(writer.volume)
    }

    /// Returns true if both services belong to one stack.
    pub fn is_in_stack_of(&self, other: &ServiceSpec) -> bool {
        let stack = self.labels.get(STACK_LABEL);
        stack.is_some() && stack == other.labels.get(STACK_LABEL)
    }

    /// Returns whether the settings that distinguish two instances of one program are equal.
    fn has_same_role(&self, other: &ServiceSpec) -> bool {
        let first = &self.task.container;
        let second = &other.task.container;

        first.env == second.env
            && first.hostname == second.hostname
            && first.files == second.files
            && self.ports == other.ports
            && self.routes == other.routes
            && self.task.placement.constraints == other.task.placement.constraints
    }

    /// Returns the bound volumes that the first replica writes to, each with its path in the
    /// container. It is empty for a service that has no replicas or that ends by itself.
    fn lasting_writes(&self) -> BTreeMap<String, &str> {
        let mut targets = BTreeMap::new();
        if !matches!(self.mode, Mode::Replicated(1..)) || self.task.restart.never_restarts() {
            return targets;
        }

        for mount in &self.task.container.mounts {
            // A name with the service's own id cannot be that of another service's volume.
            let source = mount.source.as_deref().unwrap_or_default();
            if source.contains(".Service.ID") {
                continue;
            }

            // A *claim* is a task's use of a volume, and only that of a writer binds it. The id is
            // a placeholder, which is safe after the check above.
            let claim = self.claim_of(mount, self, PublicId::from_u128(0), Slot::Replica(1));
            if let Some(claim) = claim.filter(|claim| claim.binds()) {
                targets.insert(claim.name, mount.target.as_str());
            }
        }

        targets
    }

    /// Returns true if both have the same image in any version, entrypoint and arguments.
    pub(crate) fn runs_same_command(&self, other: &ServiceSpec) -> bool {
        let first = &self.task.container;
        let second = &other.task.container;

        ImageRef::parse(&first.image).name == ImageRef::parse(&second.image).name
            && first.command == second.command
            && first.args == second.args
    }
}
