//! Checks whether two services use the same storage or the same port.

use super::{ServicePlan, has_same_number, is_host_port, mounts};
use peer_api_types::{MountType, PortConfig, Service, ServiceSpec};
use peer_model::spec as model;

impl ServicePlan {
    /// Returns true if both services mount a volume or a host path that one of them writes to.
    pub fn shares_storage_with(&self, other: &Self) -> bool {
        self.storage.iter().any(|(source, writes)| {
            other
                .storage
                .get(source)
                .is_some_and(|other_writes| *writes || *other_writes)
        })
    }

    /// Returns why peer would refuse this service after `earlier`, which moves with it.
    pub fn second_instance_of(&self, earlier: &Self) -> Option<String> {
        let parsed = self.parsed.as_ref()?;
        let data = parsed.second_writer(earlier.parsed.as_ref()?)?;

        Some(format!(
            "{} writes to {data} too, which peer refuses: if they can share the files, set the service label {}=true",
            earlier.name,
            model::SHARED_LABEL
        ))
    }

    /// Returns why the service cannot run together with an unrelated service on peer.
    pub fn conflict_with(&self, other: &Service) -> Option<String> {
        if let Some(volume) =
            volume_sources(&other.spec).find(|volume| self.volumes.contains(*volume))
        {
            return Some(format!(
                "peer's service {} also mounts the volume {volume}: give one of them another volume",
                other.name()
            ));
        }

        let used_ports = &other.endpoint.ports;
        let port = self
            .spec
            .ports()
            .iter()
            .filter(|port| port.published() != 0)
            .find(|port| used_ports.iter().any(|used| ports_conflict(port, used)))?;
        Some(format!(
            "peer's service {} already publishes port {}: give one of them another port",
            other.name(),
            port.published()
        ))
    }
}

fn volume_sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    mounts(spec)
        .filter(|mount| mount.kind == Some(MountType::Volume))
        .filter_map(|mount| mount.source.as_deref())
}

/// Returns true if two services cannot both publish these ports. Two ports in host mode can have
/// the same number, because their tasks can run on different nodes.
fn ports_conflict(a: &PortConfig, b: &PortConfig) -> bool {
    if is_host_port(a) && is_host_port(b) {
        return false;
    }

    has_same_number(a, b)
}
