//! The messages that explain why the data of a volume is unavailable, and what an operator can do.

use super::{DataLoss, VolumeBinding};
use crate::problem::{ConditionKind, NodeProblem, Subject};
use crate::spec::STATELESS_LABEL;
use crate::volumes::names::{directory_of, is_anonymous_volume};

impl DataLoss {
    /// Returns the problem that the node `host` reports for `volume`.
    pub fn to_problem(self, volume: &str, host: &str) -> NodeProblem {
        let restore = format!(
            "`peer volume restore --replace {volume}` or `peer volume import --replace \
             {volume} FILE`"
        );
        let restore_or_unbind = format!(
            "restore a backup with {restore}, {}, or start with an empty volume with `peer volume \
             release {volume}`",
            use_of_copy(volume)
        );

        let is_directory = directory_of(volume).is_some();
        let (cause, fix) = match self {
            Self::Missing | Self::DirectoryDeleted if is_directory => (
                "the data is missing, because the host directory is gone",
                format!("mount its disk on {host}, or {restore_or_unbind}"),
            ),
            Self::Replaced if is_directory => (
                "the data is missing, because an empty directory has replaced the host directory",
                format!(
                    "mount its disk on {host}, restore a backup with {restore}, or accept the \
                     empty directory with `peer volume move --no-copy {volume} {host}`"
                ),
            ),
            Self::Missing => (
                "the data is missing, because Docker no longer has the volume",
                restore_or_unbind,
            ),
            Self::Replaced => (
                "the data is missing, because the volume was removed and created again",
                format!(
                    "restore a backup with {restore}, or accept the new volume with `peer volume \
                     move --no-copy {volume} {host}`"
                ),
            ),
            Self::DirectoryDeleted => (
                "the data is missing, because the volume's directory was deleted",
                format!(
                    "remove the volume and its containers from Docker on {host}, and then \
                     {restore_or_unbind}"
                ),
            ),
            Self::Incomplete => ("the volume is an incomplete copy", restore_or_unbind),
        };

        NodeProblem::error(ConditionKind::VolumeMissing, cause, fix).about(Subject::volume(volume))
    }
}

impl VolumeBinding {
    /// Like [`waiting_reason`], but names the failover if the volume has a standby.
    pub fn waiting_reason(&self, hostname: &str, problem: &str, can_move: bool) -> String {
        if can_move || self.replication.is_none() {
            return waiting_reason(&self.name, hostname, problem, can_move);
        }

        let name = &self.name;
        let advice = self.recovery_advice();
        format!("volume {name} is on {hostname} ({problem}): wait for the node, or {advice}")
    }

    /// Like [`recovery_advice`], but names the failover if the volume has a standby. That command
    /// reports if the standby is unusable, and names the restore then.
    pub fn recovery_advice(&self) -> String {
        let name = &self.name;
        match self.replication {
            Some(_) => {
                format!(
                    "use the standby: `peer volume failover {name}` shows its age and the next step"
                )
            }
            None => recovery_advice(name),
        }
    }
}

/// Explains why a task waits for the node `hostname`, and names the commands that resolve this.
/// `problem` is the scheduler's description, such as "node down". `can_move` is true if the node's
/// data can be read.
pub fn waiting_reason(volume: &str, hostname: &str, problem: &str, can_move: bool) -> String {
    let advice = if can_move {
        format!("run `peer volume move {volume} NODE` to move the data")
    } else {
        format!("wait for the node, or {}", recovery_advice(volume))
    };

    format!("volume {volume} is on {hostname} ({problem}): {advice}")
}

/// Names the ways to continue without the node of `volume`. The one that loses all data is last.
pub fn recovery_advice(volume: &str) -> String {
    // The user may not know of a volume that only the image declares.
    let stateless = if is_anonymous_volume(volume) {
        format!("set the service label {STATELESS_LABEL}=true if its data does not matter, ")
    } else {
        String::new()
    };

    format!(
        "{stateless}restore a backup with `peer volume restore {volume}` or `peer volume import --replace \
         --node NODE {volume} FILE`, {}, or run `peer volume release {volume}` to start with an \
         empty volume",
        use_of_copy(volume)
    )
}

/// Why the tasks of a volume on [`super::UNSELECTED_NODE`] wait.
pub const UNSELECTED_CAUSE: &str =
    "several nodes have data under this name, or a node that may have some did not respond";

/// Names the commands that select the data of a volume on [`super::UNSELECTED_NODE`].
pub fn selection_advice(volume: &str) -> String {
    format!(
        "find the data with `peer volume ls`, and select it with `peer volume move --no-copy \
         {volume} NODE`, or run `peer volume release {volume}` if the volume is new"
    )
}

/// Explains why a task waits for the node `hostname`, which has its data in `source` without a
/// binding. `problem` is the scheduler's description, such as "node down".
pub fn unbound_waiting_reason(
    service: &str,
    source: &str,
    hostname: &str,
    problem: &str,
) -> String {
    format!(
        "this replica's data in {source} is on {hostname} ({problem}): wait for the node, or give \
         up that data with `peer service update --label-add {STATELESS_LABEL}=true {service}`"
    )
}

/// Names the commands that move `volume` away from the drained node `hostname`.
pub fn drain_advice(volume: &str, hostname: &str) -> String {
    format!(
        "run `peer node update --availability drain --move-volumes {hostname}`, or choose the \
         node with `peer volume move {volume} NODE`"
    )
}

fn use_of_copy(volume: &str) -> String {
    format!(
        "use an older copy, if `peer volume ls` lists one, with `peer volume move --no-copy \
         {volume} NODE`"
    )
}
