//! The ways in which an existing network can differ from the bridge that a container needs.
//!
//! The engine takes the addresses of standalone containers from a
//! [block](crate::docker::bridge_spec).

use super::EngineNetwork;
use crate::docker::bridge_spec::{LABEL_BLOCK, LABEL_SETTINGS};
use crate::docker::{refused, routes};
use bollard::models::NetworkCreateRequest;
use peer_model::engine::{LABEL_NETWORK, OpError};
use peer_model::networks::bridge_name;
use peer_model::secrets::ResolvedNetwork;

/// Why a bridge is removed. This decides whether stopped standalone containers keep it: they cannot
/// start again without it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    /// Its network may still exist, so stopped containers keep the bridge.
    Optional,
    /// Its network was removed or replaced, so stopped containers do not keep the bridge.
    Obsolete,
}

/// The reason why the network with a bridge's name is not that bridge.
#[derive(Clone, Copy)]
pub(super) enum Conflict {
    /// An unrelated network has the name.
    NameTaken,
    /// The bridge of an earlier cluster has the name.
    EarlierCluster,
    /// The network was created again with other settings.
    NewSettings,
    /// The bridge's device was deleted. The engine creates it again only with the network.
    DeviceDeleted,
    /// This node has another block of addresses for standalone containers.
    NewBlock,
}

impl Conflict {
    /// Compares `existing` with the bridge that `request` would create for `network`.
    pub fn find(
        existing: &EngineNetwork,
        network: &ResolvedNetwork,
        request: &NetworkCreateRequest,
        has_router: bool,
    ) -> Option<Self> {
        if !existing.has_label_of(request, LABEL_NETWORK) {
            // The existing network is not this cluster network's bridge. If it still has the label,
            // an agent has created it. `overlay` is set only on a node with a router, which shares
            // its engine with no other agent, so the bridge is from an earlier cluster.
            if network.overlay.is_some() && existing.labels.contains_key(LABEL_NETWORK) {
                return Some(Self::EarlierCluster);
            }
            return Some(Self::NameTaken);
        }

        if !existing.has_label_of(request, LABEL_SETTINGS) {
            return Some(Self::NewSettings);
        }

        let is_routed = network.overlay.is_some() && has_router;
        if is_routed && routes::lacks_device(&bridge_name(network.id)) {
            return Some(Self::DeviceDeleted);
        }

        if !existing.has_label_of(request, LABEL_BLOCK) {
            return Some(Self::NewBlock);
        }

        None
    }

    /// Returns how the existing network is removed, or `None` if it must not be.
    pub fn removal(self) -> Option<Removal> {
        match self {
            Self::NameTaken => None,
            Self::EarlierCluster | Self::NewSettings | Self::DeviceDeleted => {
                Some(Removal::Obsolete)
            }
            Self::NewBlock => Some(Removal::Optional),
        }
    }

    /// Fails unless a container can use the existing network in spite of this conflict.
    pub fn check_tolerable(self, network: &ResolvedNetwork) -> Result<(), OpError> {
        let name = &network.name;

        match self {
            Self::NameTaken | Self::EarlierCluster => Err(refused(format!(
                "a local network named {name} conflicts with the cluster network: remove or rename \
                 it, for example with `docker compose down`"
            ))),
            Self::NewSettings => Err(OpError::Busy(format!(
                "network {name} has new settings, but containers on this node still use the old \
                 network: stop them; `docker network inspect {name}` on the node lists them"
            ))),
            Self::DeviceDeleted => Err(OpError::Busy(format!(
                "the bridge device of network {name} was deleted, but containers on this node \
                 still use the network: stop them; `docker network inspect {name}` on the node \
                 lists them"
            ))),
            Self::NewBlock if needs_block(network) => Err(refused(format!(
                "this node has new addresses on network {name}, which it can use once it has \
                 no container on that network: set --ip, or use another node"
            ))),
            Self::NewBlock => Ok(()),
        }
    }
}

/// Returns true if the engine selects the container's address. A static address does not depend on
/// the block.
fn needs_block(network: &ResolvedNetwork) -> bool {
    let overlay = network.overlay.as_ref();
    overlay.is_some_and(|overlay| overlay.address.is_none())
}
