//! The conditions of HTTP routes. For each cause, a service gets at most one, which names its first
//! affected route.

use crate::machinery::query::Query;
use crate::machinery::query::view::RouteConflict;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_routing::RouteTarget;
use std::collections::BTreeSet;

/// Adds the conflicts over a route or a listener's port. Validation prevents these, except after an
/// [unchecked rollback](crate::features::services::migration) by an older agent.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    conditions.extend(published_edge_port(query));

    for service in query.cluster.store.services() {
        conditions.extend(lost_route(query, service));
        conditions.extend(failing_rule(query, service));
    }

    for maintenance in query.cluster.store.maintenances() {
        let host = &maintenance.host;
        conditions.push(Condition::warning(
            ConditionKind::Maintenance,
            Subject::host(host.as_str()),
            format!(
                "since {:.19}Z, {}",
                maintenance.since.rfc3339(),
                maintenance.describe()
            ),
            format!("end the maintenance with `peer route maintenance off '{host}'`"),
        ));
    }
}

fn failing_rule(query: &Query<'_>, service: &Service) -> Option<Condition> {
    let mut routes = query.cluster.specs.routes(service).iter();
    let (route, fault) = routes.find_map(|route| Some((route, query.rule_fault(route)?)))?;

    Some(Condition::error(
        ConditionKind::RouteAuthUnavailable,
        Subject::service(&service.name),
        format!(
            "its route for {} fails, because {}",
            route.address(),
            fault.cause
        ),
        fault.fix,
    ))
}

fn published_edge_port(query: &Query<'_>) -> Option<Condition> {
    let RouteConflict::Port { port, service } = query.edge_port_conflict()? else {
        return None;
    };

    Some(Condition::error(
        ConditionKind::RouteConflict,
        Subject::service(&service),
        format!("it publishes port {port}/tcp, so the routes cannot be served on that port"),
        format!(
            "replace the port with a route or with another port in `peer service update {service}`"
        ),
    ))
}

fn lost_route(query: &Query<'_>, service: &Service) -> Option<Condition> {
    let mut routes = query.cluster.specs.routes(service).iter();
    let (route, conflict) =
        routes.find_map(|route| Some((route, query.address_conflict(service, route)?)))?;

    let address = route.address();
    Some(Condition::error(
        ConditionKind::RouteConflict,
        Subject::service(&service.name),
        format!("its route for {address} receives no requests, because {conflict}"),
        format!("remove one of the two with `peer service update --route-rm {address} SERVICE`"),
    ))
}

/// Reports a route whose target no task has opened. `closed_ports` are the ports that a running
/// task has kept closed for a long time.
pub fn unreachable_route(
    query: &Query<'_>,
    service: &Service,
    spec: &ServiceSpec,
    closed_ports: &BTreeSet<u16>,
) -> Option<Condition> {
    let mut checked = BTreeSet::new();

    for route in &spec.routes {
        let Some(target) = RouteTarget::of(service.id, route) else {
            continue;
        };

        // A preview route reaches only a canary release's tasks, so it has none while they start.
        if target.options.preview || !closed_ports.contains(&target.target) {
            continue;
        }
        if !checked.insert(target) {
            continue;
        }

        let tasks = query.target_tasks(target);
        let effect = match tasks.previous_target() {
            Some(port) => format!("still leads to port {port}"),
            None if tasks.ready == 0 => "fails".to_owned(),
            None => continue,
        };

        return Some(Condition::error(
            ConditionKind::RouteUnreachable,
            Subject::service(&service.name),
            format!(
                "its route for {} {effect}, because no task accepts connections on the target port \
                 {}",
                route.address(),
                target.target
            ),
            format!(
                "check with `peer service logs {}` that the tasks listen on that port and on all \
                 addresses, or change the route's target",
                service.name
            ),
        ));
    }

    None
}
