//! The ports that a service publishes.

use super::{PortAccess, PortGroup, PortOptions, ServiceSpec, group_ports};
use peer_api_types as api;
use serde::{Deserialize, Serialize};

/// A port that a service publishes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Optional name of the port.
    pub name: String,
    /// Transport protocol.
    pub protocol: Protocol,
    /// The container's port.
    pub target: u16,
    /// The port on the nodes, or 0 until a number is assigned.
    pub published: u16,
    /// Selects the nodes on which the port is open.
    pub mode: PublishMode,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP. The routing mesh does not support it.
    Sctp,
}

/// How a port is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PublishMode {
    /// Every node accepts connections and balances them over all replicas.
    Ingress,
    /// The port is bound only on the node that runs the task.
    Host,
}

impl Protocol {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static api::Protocol {
        match self {
            Self::Tcp => &api::Protocol::Tcp,
            Self::Udp => &api::Protocol::Udp,
            Self::Sctp => &api::Protocol::Sctp,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}

impl PublishMode {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static api::PublishMode {
        match self {
            Self::Ingress => &api::PublishMode::Ingress,
            Self::Host => &api::PublishMode::Host,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}

impl ServiceSpec {
    /// Returns the mesh options of `port`, whether or not its number has been assigned.
    pub fn port_options(&self, port: &PublishedPort) -> PortOptions {
        PortOptions::from_labels(&self.labels, port)
    }

    /// Returns the `listen` and `allow` options of `port`, which restrict who can reach it. Its
    /// number need not be assigned yet.
    pub fn port_access(&self, port: &PublishedPort) -> PortAccess {
        PortAccess::from_labels(&self.labels, port.published, port.target)
    }

    /// Groups `ports`, which are this spec's ports with or without their assigned numbers. See
    /// [`group_ports`].
    pub fn port_groups<'a>(&self, ports: &'a [PublishedPort]) -> Vec<PortGroup<'a>> {
        group_ports(ports, |port| {
            self.port_options(port) != PortOptions::default() || self.port_access(port).is_private()
        })
    }

    /// Iterates over the host-mode ports, which the container binds itself. Ingress ports can
    /// change without replacing the task.
    pub fn host_ports(&self) -> impl Iterator<Item = &PublishedPort> {
        self.ports.iter().filter(|p| p.mode == PublishMode::Host)
    }
}
