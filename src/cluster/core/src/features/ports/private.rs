//! Checks that an update or a rollback does not leave a port open unnoticed.
//!
//! A port is *private* if its options `listen` or `allow` restrict who can reach it. These
//! restrictions are labels, so they belong to a revision. A rollback restores those of its target,
//! and a client that does not know the labels can drop them.

use crate::features::canary::commands::replaced_specs;
use crate::features::ports::conditions::list_ports;
use crate::machinery::query::list_names;
use crate::state::cluster::{Members, SpecCache};
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{FailureAction, PublishMode, PublishedPort, ServiceSpec};
use peer_routing::Port;
use peer_store::Store;
use std::collections::BTreeSet;

/// Refuses an update to `new` and its `ports` that makes a port private, if an automatic rollback
/// to the revision `target` could open the port again.
///
/// A port in host mode is exempt, because its address cannot change without new tasks.
pub fn check_rollback_target(
    service: &Service,
    target: RevisionId,
    new: &ServiceSpec,
    ports: &[PublishedPort],
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    // An automatic rollback needs a canary release or that failure action. It also needs an update
    // that replaces a live task, which `replaced_specs` shows.
    let rolls_back = new.canary.is_some() || new.update.failure_action == FailureAction::Rollback;
    if !rolls_back || replaced_specs(service, new, store, specs).next().is_none() {
        return Ok(());
    }
    let Some(target_spec) = specs.get(target) else {
        return Ok(());
    };

    let target_ports = specs.ports_of(service, target);
    let opened = opened_ports(new, ports, target_spec, &target_ports);
    let Some(port) = opened.iter().find(|port| port.mode == PublishMode::Ingress) else {
        return Ok(());
    };

    Err(RequestError::invalid_port(format!(
        "the update makes port {}/{} private and replaces tasks, so an automatic rollback would \
         open the port again: make it private in a separate update first, or update without a \
         canary release and with the failure action pause",
        port.published,
        port.protocol.as_str()
    )))
}

/// Returns a warning if a change from the revision `old` to `new` and its `ports` opens a private
/// port to everyone.
pub fn opening_warning(
    service: &Service,
    old: RevisionId,
    new: &ServiceSpec,
    ports: &[PublishedPort],
    specs: &SpecCache,
) -> Option<Warning> {
    let old_ports = specs.ports_of(service, old);
    let opened = opened_ports(specs.get(old)?, &old_ports, new, ports);
    let port = opened.first()?;

    let reason = format!(
        "port {}/{} was private, and is now open to everyone: to restrict it again, publish it \
         with listen or allow",
        port.published,
        port.protocol.as_str()
    );
    Some(Warning::for_field(
        WarningCode::General,
        "EndpointSpec.Ports",
        &reason,
    ))
}

/// Returns a warning if some nodes cannot apply a change that restricts or removes `ports`. It is
/// for clients that do not wait until every node has applied the change.
pub fn absent_nodes_warning(ports: &[Port], members: &Members, store: &Store) -> Option<Warning> {
    if ports.is_empty() {
        return None;
    }

    let absent: Vec<String> = members
        .ids()
        .filter(|node| !members.is_reachable(*node))
        .map(|node| store.hostname(node))
        .collect();
    if absent.is_empty() {
        return None;
    }

    let message = format!(
        "{} may still be open on the nodes whose agent is stopped or unreachable, until that agent \
         has caught up: {}",
        list_ports(ports),
        list_names(absent)
    );
    Some(Warning::new(WarningCode::General, message))
}

/// Returns those of `after_ports` that are private in the spec `before`, but not in `after`.
fn opened_ports<'a>(
    before: &ServiceSpec,
    before_ports: &[PublishedPort],
    after: &ServiceSpec,
    after_ports: &'a [PublishedPort],
) -> Vec<&'a PublishedPort> {
    let private: BTreeSet<Port> = before_ports
        .iter()
        .filter(|port| before.port_access(port).is_private())
        .map(|port| (port.protocol, port.published))
        .collect();

    after_ports
        .iter()
        .filter(|port| private.contains(&(port.protocol, port.published)))
        .filter(|port| !after.port_access(port).is_private())
        .collect()
}
