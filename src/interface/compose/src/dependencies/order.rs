//! Topological sort of the services by `depends_on`. A cycle is broken by removing one of its
//! optional dependencies, and is an error if it has none.

use super::{fail_or_remove, is_required};
use crate::context::LoadReport;
use crate::error::{ComposeError, LoadError, Obstacle};
use crate::service::Service;

/// Puts each of `services`, which are sorted by name, after its dependencies.
pub(super) fn sort_after_dependencies(
    mut services: Vec<Service>,
    report: &mut LoadReport,
) -> Result<Vec<Service>, LoadError> {
    let mut sorted = Vec::new();
    while !services.is_empty() {
        // The remaining services are still sorted by name.
        let remains = |name: &String| {
            services
                .binary_search_by(|other| other.short_name.cmp(name))
                .is_ok()
        };
        let unblocked = services
            .iter()
            .position(|service| !service.depends_on.keys().any(remains));

        match unblocked {
            Some(index) => sorted.push(services.remove(index)),
            None => break_cycle(&mut services, report)?,
        }
    }
    Ok(sorted)
}

/// Removes one optional dependency that is part of a cycle, or fails if that cycle has none. Each of
/// `services` must depend on one of them.
fn break_cycle(services: &mut [Service], report: &mut LoadReport) -> Result<(), ComposeError> {
    let next = |index: usize| first_dependency(&services[index], services).unwrap_or(index);

    // A walk along the dependencies with as many steps as there are services ends in a cycle.
    let mut in_cycle = 0;
    for _ in 0..services.len() {
        in_cycle = next(in_cycle);
    }

    // Continue around the cycle to its first optional dependency, if it has one.
    for _ in 0..services.len() {
        let name = &services[next(in_cycle)].short_name;
        if !is_required(&services[in_cycle], name) {
            break;
        }
        in_cycle = next(in_cycle);
    }

    let name = services[next(in_cycle)].short_name.clone();
    fail_or_remove(&mut services[in_cycle], &name, Obstacle::Cycle, report)
}

/// Returns the index of the first of `services` that `service` depends on.
fn first_dependency(service: &Service, services: &[Service]) -> Option<usize> {
    services
        .iter()
        .position(|other| service.depends_on.contains_key(&other.short_name))
}
