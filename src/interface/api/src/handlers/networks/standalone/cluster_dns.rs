//! DNS settings of a standalone container that is created on a cluster network.
//!
//! The node's router is the container's DNS server.

use super::bodies::HostConfig;
use crate::render::raw_object::RawObject;
use crate::response::ApiError;
use peer_engine::Bridges;
use peer_engine::docker::dns;
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::DnsConfig;

/// Makes the router the first DNS server of a container that is created on `networks`.
pub(super) fn use_cluster_dns(
    bridges: &Bridges,
    networks: &[ResolvedNetwork],
    host: HostConfig,
    container: &mut RawObject,
) -> Result<(), ApiError> {
    if networks.iter().all(|network| network.overlay.is_none()) {
        return Ok(());
    }

    let own = DnsConfig {
        servers: host.dns.unwrap_or_default(),
        search: host.dns_search.unwrap_or_default(),
        options: host.dns_options.unwrap_or_default(),
    };
    let mut mounts = host.mounts.unwrap_or_default();

    let mount = bridges
        .resolv_conf_mount(networks, &own)
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    // If the container needs a `resolv.conf` of its own, its DNS options belong only in that file.
    // An `ndots` option would stop the engine's resolver from forwarding names to the router.
    let needs_resolv_conf = mount.is_some();

    // A file that the client mounts there takes precedence.
    let is_mounted_by_client = mounts_resolv_conf(&host.binds.unwrap_or_default(), &mounts);
    let mount = if is_mounted_by_client {
        None
    } else {
        mount.and_then(|mount| RawObject::parse(&serde_json::to_string(&mount).ok()?))
    };

    container.set_default("HostConfig", &RawObject::default());
    container.edit_object("HostConfig", |host| {
        host.set("Dns", &dns::servers(networks, &own.servers));
        if needs_resolv_conf {
            host.set("DnsOptions", &dns::engine_options());
        }
        if let Some(mount) = mount {
            mounts.push(mount);
            host.set("Mounts", &mounts);
        }
    });

    Ok(())
}

/// Returns whether the client already mounts a file of its own as `/etc/resolv.conf`.
fn mounts_resolv_conf(binds: &[String], mounts: &[RawObject]) -> bool {
    let bind_targets = binds.iter().filter_map(|bind| bind.split(':').nth(1));
    let mount_targets = mounts
        .iter()
        .filter_map(|mount| mount.get("Target"))
        .map(|json| json.trim_matches('"'));

    bind_targets
        .chain(mount_targets)
        .any(|target| target == dns::RESOLV_CONF)
}
