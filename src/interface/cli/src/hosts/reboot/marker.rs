//! The label that marks a node which a run of `peer cluster reboot` has not finished.

use crate::error::CliError;
use jiff::Timestamp;
use peer_api_types::{Availability, Node, NodeSpec};
use peer_model::nodes::REBOOT_LABEL;
use peer_model::nodes::reboot::RebootLabel;
use std::time::Duration;

/// After this time, the nodes that a run has finished may need patches again.
const MAX_AGE: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, PartialEq)]
pub struct Marker {
    command: String,
    started: Timestamp,
    pub availability: Option<Availability>,
}

impl Marker {
    pub fn read(spec: &NodeSpec) -> Option<Self> {
        let label = RebootLabel::parse(spec.labels.get(REBOOT_LABEL)?)?;
        Some(Self {
            command: label.command,
            started: Timestamp::from_second(label.started_s).ok()?,
            // An operator who has reactivated the node has ended the drain of that run.
            availability: label
                .availability
                .as_deref()
                .filter(|_| spec.availability == Availability::Drain)
                .map(Availability::from),
        })
    }

    /// An edit for `update_node`, which stores this marker.
    pub fn write(&self, spec: &mut NodeSpec) -> Result<(), CliError> {
        let label = RebootLabel {
            command: self.command.clone(),
            started_s: self.started.as_second(),
            availability: self.availability.as_ref().map(|it| it.as_str().to_owned()),
        };

        spec.labels
            .insert(REBOOT_LABEL.to_owned(), label.to_string());
        Ok(())
    }

    /// Records the availability of a node before its drain, unless an earlier run has done so.
    pub fn remember_availability(&mut self, spec: &NodeSpec) {
        self.availability
            .get_or_insert_with(|| spec.availability.clone());
    }

    /// An edit for `update_node`, which restores the availability and removes the marker.
    pub fn finish(spec: &mut NodeSpec) -> Result<(), CliError> {
        if let Some(availability) = Self::read(spec).and_then(|marker| marker.availability) {
            spec.availability = availability;
        }

        spec.labels.remove(REBOOT_LABEL);
        Ok(())
    }
}

/// Returns the marker of each of `nodes` in a run of `command`, or `None` for a node that an
/// unfinished, recent run of the same command has rebooted.
pub fn for_run(nodes: &[Node], command: Option<&str>, now: Timestamp) -> Vec<Option<Marker>> {
    let digest = peer_crypto::digest(&[command.unwrap_or_default().as_bytes()]);
    let command = hex::encode(&digest[..4]);

    let markers = Vec::from_iter(nodes.iter().map(|node| Marker::read(&node.spec)));
    let is_continued = |it: &Marker| {
        it.command == command && now.duration_since(it.started).unsigned_abs() < MAX_AGE
    };
    if markers.iter().any(Option::is_some) && markers.iter().flatten().all(is_continued) {
        return markers;
    }

    let restart = |earlier: Option<Marker>| Marker {
        command: command.clone(),
        started: now,
        availability: earlier.and_then(|marker| marker.availability),
    };
    markers.into_iter().map(restart).map(Some).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_run_of_same_command_is_continued() {
        let start = Timestamp::from_second(1_800_000_000).unwrap();
        let mut nodes = [Node::default(), Node::default()];
        let spec = &mut nodes[1].spec;
        spec.availability = Availability::Pause;

        let mut marker = for_run(&[Node::default()], Some("patch"), start)
            .remove(0)
            .unwrap();
        marker.remember_availability(spec);
        spec.availability = Availability::Drain;
        marker.write(spec).unwrap();

        for (command, hours, is_continued) in [
            ("patch", 23, true),
            ("patch", 25, false),
            ("other", 1, false),
        ] {
            let now = start + jiff::SignedDuration::from_hours(hours);
            let markers = for_run(&nodes, Some(command), now);

            assert_eq!(
                markers[0].is_none(),
                is_continued,
                "{command} after {hours} h"
            );
            let restored = markers[1].clone().unwrap().availability;
            assert_eq!(restored, Some(Availability::Pause));
        }

        Marker::finish(&mut nodes[1].spec).unwrap();
        assert_eq!(nodes[1].spec.availability, Availability::Pause);
        assert!(nodes[1].spec.labels.is_empty());
    }
}
