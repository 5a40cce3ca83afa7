//! The commands that begin and end the maintenance of a host.

use crate::features::ports::private::absent_nodes_warning;
use crate::machinery::command::definition::Definition;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_model::https::edge::IpNet;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::limits::{
    MAX_MAINTENANCE_HOSTS, MAX_MAINTENANCE_MESSAGE_BYTES, MAX_ROUTE_NETWORKS,
};
use peer_model::record::{Key, Value};
use peer_model::spec::Protocol;
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;

/// Defines the start of a maintenance, or a change of its message and its clients.
pub fn define_begin<'a>(
    host: &'a HostName,
    message: &'a str,
    allow: &'a [IpNet],
) -> Definition<'a> {
    Definition::new("route.maintenance-on", move |context| {
        let maintenance = Maintenance {
            host: host.clone(),
            message: message.to_owned(),
            allow: allow.to_vec(),
            since: since(host, context.cluster).unwrap_or(context.now.wall),
        };
        check(&maintenance, context.cluster)?;

        let ClusterState { store, members, .. } = &*context.cluster;
        let ports = store.edge_settings().ports().map(|it| (Protocol::Tcp, it));
        let warning = absent_nodes_warning(&ports, members, store);

        let value = Value::Maintenance(Box::new(maintenance));
        let write = ValidatedWrite::put(host, Key::Maintenance(host.clone()), value);
        Ok(write.warn(Vec::from_iter(warning)))
    })
    .open_to(ClientRole::Deploy, [Subject::Host(host)])
}

/// Defines the end of a maintenance. A pipeline can repeat it.
pub fn define_end(host: &HostName) -> Definition<'_> {
    Definition::new("route.maintenance-off", move |context| {
        let write = ValidatedWrite::delete(host, Key::Maintenance(host.clone()));
        if since(host, context.cluster).is_some() {
            return Ok(write);
        }

        check_routed(host, context.cluster)?;
        let message = format!("{host} was not in maintenance");
        Ok(write.warn(vec![Warning::new(WarningCode::NoEffect, message)]))
    })
    .open_to(ClientRole::Deploy, [Subject::Host(host)])
}

fn since(host: &HostName, cluster: &ClusterState) -> Option<WallTime> {
    let mut all = cluster.store.maintenances();
    all.find(|it| it.host == *host).map(|it| it.since)
}

fn check(maintenance: &Maintenance, cluster: &ClusterState) -> Result<(), RequestError> {
    check_routed(&maintenance.host, cluster)?;

    let others = cluster
        .store
        .maintenances()
        .filter(|it| it.host != maintenance.host);
    for (field, count, limit, unit) in [
        (
            "Message",
            maintenance.message.len(),
            MAX_MAINTENANCE_MESSAGE_BYTES,
            "bytes",
        ),
        (
            "Allow",
            maintenance.allow.len(),
            MAX_ROUTE_NETWORKS,
            "networks",
        ),
        (
            "Host",
            others.count() + 1,
            MAX_MAINTENANCE_HOSTS,
            "hosts in maintenance",
        ),
    ] {
        if count > limit {
            let reason = format!("{count} {unit}, more than the {limit} allowed");
            return Err(RequestError::invalid_field(field, reason));
        }
    }
    Ok(())
}

/// Fails for a host that no route serves, which is probably misspelled.
fn check_routed(host: &HostName, cluster: &ClusterState) -> Result<(), RequestError> {
    let mut routes = cluster.specs.all_routes(&cluster.store);
    if routes.any(|(_, route)| route.host == *host || route.host.covers(host)) {
        return Ok(());
    }

    let reason = format!("no route has the host {host}: list the routes with `peer route ls`");
    Err(RequestError::invalid_field("Host", reason))
}
