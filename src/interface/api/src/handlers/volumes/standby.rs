//! Standby volumes in responses: their state, their copies on the engines, and the advice to fail
//! over. [`peer_model::volumes::standby`] defines the terms.

use peer_api_types::VolumeStandby;
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::units::format_duration;
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::standby::{self, CopyId, StandbyFault};
use peer_operations::Snapshot;
use std::collections::BTreeSet;
use std::time::Duration;

/// The meaning of a name in a node's list of volumes. The list has a primary under the volume's own
/// name, and omits standbys.
#[derive(Clone, Copy)]
pub(super) struct EngineName<'a> {
    /// The name that services use.
    pub volume: &'a str,
    /// The kept copy that has the volume, if it is in one.
    copy: Option<CopyId>,
}

impl<'a> EngineName<'a> {
    pub fn parse(name: &'a str) -> Self {
        match CopyId::parse_engine_name(name) {
            Some((copy, volume)) => Self {
                volume,
                copy: Some(copy),
            },
            None => Self {
                volume: name,
                copy: None,
            },
        }
    }

    /// Returns true for a volume in a kept copy. No task starts on it.
    pub fn is_kept(self) -> bool {
        self.copy.is_some()
    }

    /// Returns the name in Docker of this volume of `node`, which has the `binding`.
    pub fn in_docker(self, binding: Option<&VolumeBinding>, node: NodeId) -> String {
        let replication = binding
            .filter(|binding| binding.node == node)
            .and_then(|binding| binding.replication);
        let primary = replication.map(|replication| replication.primary);

        match self.copy.or(primary) {
            Some(copy) => copy.engine_name(self.volume),
            None => self.volume.to_owned(),
        }
    }
}

/// Renders the standby of a volume, if it has one.
pub(super) fn render(view: &VolumeView) -> Option<VolumeStandby> {
    let replication = view.binding.replication?;
    let standby = view.standby.as_ref()?;

    Some(VolumeStandby {
        mode: standby.mode.map_or("", |mode| mode.as_str()).to_owned(),
        state: standby.state.clone(),
        node_id: standby
            .node
            .map(|node| node.to_string())
            .unwrap_or_default(),
        hostname: standby.hostname.clone(),
        lag: standby.lag.map(nanos),
        epoch: replication.epoch,
        error: match &standby.fault {
            Some(StandbyFault::Full) => "no disk space for further changes".to_owned(),
            Some(StandbyFault::Failed(reason)) => reason.clone(),
            None => String::new(),
        },
    })
}

/// Returns the nodes that have a standby of the volume, or must build one.
pub(super) fn nodes(view: &VolumeView) -> BTreeSet<NodeId> {
    let Some(standby) = &view.standby else {
        return BTreeSet::new();
    };

    let usable = standby.usable.iter().map(|usable| usable.node);
    usable.chain(standby.node).collect()
}

/// Describes the standby that could take over, if there is one, and the command that promotes it.
pub fn failover_advice(view: &VolumeView, snapshot: &Snapshot) -> Option<String> {
    if view.standby.as_ref()?.is_primary_lost {
        return lost_primary_advice(view, snapshot);
    }

    let copy = describe_usable(view, snapshot)?;
    let name = &view.binding.name;
    Some(format!(
        "{copy}: continue there without a loss with `peer volume failover {name}`"
    ))
}

/// Like [`failover_advice`], for a primary that cannot send its last writes.
pub fn lost_primary_advice(view: &VolumeView, snapshot: &Snapshot) -> Option<String> {
    let copy = describe_usable(view, snapshot)?;
    let advice = standby::failover_advice(&view.binding.name, &view.hostname);
    Some(format!("{copy}: {advice}"))
}

fn describe_usable(view: &VolumeView, snapshot: &Snapshot) -> Option<String> {
    let usable = view.standby.as_ref()?.usable.first()?;
    let age = Duration::from_secs(usable.lag.as_secs().max(1));

    Some(format!(
        "volume {} has a standby on {}, which is {} old",
        view.binding.name,
        snapshot.hostname(usable.node),
        format_duration(nanos(age))
    ))
}

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}
