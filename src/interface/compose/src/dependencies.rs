//! The `depends_on` key: its conditions, and the order of the services.
//!
//! `docker stack deploy` accepts only the short syntax, and ignores it. A dependency in that syntax
//! is therefore optional: it never makes a file invalid or a deploy fail.

mod order;

use crate::context::LoadReport;
use crate::dialect::{Dialect, Rule};
use crate::error::{ComposeError, KeyError, LoadError, Obstacle};
use crate::field::Field;
use crate::service::Service;
use order::sort_after_dependencies;
use peer_api_types::{
    Dependency, DependencyCondition as Condition, ModeKind, RestartCondition, RestartPolicy,
    ServiceSpec,
};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the dependencies of `service` by short name.
pub fn parse(service: &Field<'_>) -> Result<BTreeMap<String, Dependency>, ComposeError> {
    let mut dependencies = BTreeMap::new();
    let Some(field) = service.get("depends_on") else {
        return Ok(dependencies);
    };

    if field.value.is_object() {
        for (name, options) in field.entries()? {
            dependencies.insert(name.to_owned(), parse_options(&options)?);
        }
    } else {
        for name in field.texts()? {
            dependencies.insert(name, Dependency::SHORT);
        }
    }
    Ok(dependencies)
}

fn parse_options(options: &Field<'_>) -> Result<Dependency, ComposeError> {
    // Merging files turns a list into a mapping without options.
    if !options.value.is_object() {
        return Ok(Dependency::SHORT);
    }

    let condition = options.optional("condition", |field| match field.text()?.as_str() {
        "service_started" => Ok(Condition::Started),
        "service_healthy" => Ok(Condition::Healthy),
        "service_completed_successfully" => Ok(Condition::Completed),
        _ => Err(field.error(KeyError::InvalidCondition)),
    })?;
    Ok(Dependency {
        condition: condition.unwrap_or(Condition::Started),
        required: options
            .optional("required", Field::boolean)?
            .unwrap_or(true),
    })
}

/// Removes the dependencies that Docker Compose skips: one on a service with 0 replicas, and an
/// optional one on a service that only a disabled profile has. `defined` has all services.
pub fn remove_inactive(services: &mut [Service], defined: &Field<'_>) {
    let mut running = BTreeSet::new();
    let mut stopped = BTreeSet::new();
    for service in services.iter() {
        if has_no_replicas(&service.spec) {
            stopped.insert(service.short_name.clone());
        } else {
            running.insert(service.short_name.clone());
        }
    }

    for service in services {
        service.depends_on.retain(|name, dependency| {
            let is_disabled = defined.get(name).is_some() && !running.contains(name);
            let is_skipped = stopped.contains(name) || (is_disabled && !dependency.required);
            !is_skipped
        });
    }
}

/// Sorts the services by name, except that each comes after its dependencies.
///
/// A dependency that can never be met is an error if it is required, and is removed otherwise.
pub fn resolve(
    mut services: Vec<Service>,
    dialect: Dialect,
    report: &mut LoadReport,
) -> Result<Vec<Service>, LoadError> {
    services.sort_by(|a, b| a.short_name.cmp(&b.short_name));
    apply_no_restart(&mut services);

    remove_impossible(&mut services, dialect, report)?;
    sort_after_dependencies(services, report)
}

/// Removes the optional dependencies whose condition can never be met. Fails with one error for
/// each required one. A dependency between two services without replicas is always removed.
/// `services` must be sorted by name.
fn remove_impossible(
    services: &mut [Service],
    dialect: Dialect,
    report: &mut LoadReport,
) -> Result<(), LoadError> {
    let mut errors = Vec::new();
    for index in 0..services.len() {
        for (name, dependency) in services[index].depends_on.clone() {
            let target = services.binary_search_by(|other| other.short_name.cmp(&name));
            let spec = target.ok().map(|target| &services[target].spec);

            // A part of a stack is often turned off by scaling all of its services to 0.
            if has_no_replicas(&services[index].spec) && spec.is_some_and(has_no_replicas) {
                services[index].depends_on.remove(&name);
            } else if let Some(obstacle) = obstacle(spec, dependency.condition) {
                if let Err(error) = fail_or_remove(&mut services[index], &name, obstacle, report) {
                    errors.push(error);
                }
            } else if !dialect.has(Rule::RequiresDependencies)
                && dependency.condition == Condition::Healthy
                && lacks_health_check(spec)
            {
                // Only `peer stack deploy` lacks `RequiresDependencies`, so only it warns. `peer
                // deploy` reads files that work with Docker Compose, which shows that the image has
                // a health check.
                report.warn(
                    &format!("services.{}.depends_on.{name}", services[index].short_name),
                    "the file defines no health check: unless the image has one, a running task \
                     counts as healthy",
                );
            }
        }
    }
    if !errors.is_empty() {
        return Err(LoadError(errors));
    }
    Ok(())
}

/// Gives the services that must complete Compose's default, `restart: "no"`. `docker stack deploy`
/// rejects a file with such a condition.
fn apply_no_restart(services: &mut [Service]) {
    let must_complete: BTreeSet<String> = services
        .iter()
        .flat_map(|service| &service.depends_on)
        .filter(|(_, dependency)| dependency.condition == Condition::Completed)
        .map(|(name, _)| name.clone())
        .collect();

    for service in services {
        // A job completes with its default policy too.
        if restart_policy(&service.spec).is_some() || is_job(&service.spec) {
            continue;
        }

        if must_complete.contains(&service.short_name) {
            service.spec.task_mut().restart_policy = Some(RestartPolicy {
                condition: Some(RestartCondition::None),
                ..RestartPolicy::default()
            });
        }
    }
}

/// Returns the reason why the service with `spec` can never meet `condition`, if there is one.
/// `spec` is `None` if no enabled service has the dependency's name.
fn obstacle(spec: Option<&ServiceSpec>, condition: Condition) -> Option<Obstacle> {
    let Some(spec) = spec else {
        return Some(Obstacle::Undefined);
    };

    if has_no_replicas(spec) {
        return Some(Obstacle::NoReplicas);
    }

    match condition {
        Condition::Healthy if is_job(spec) => Some(Obstacle::Job),
        Condition::Healthy if health_test(spec) == Some("NONE") => {
            Some(Obstacle::HealthCheckDisabled)
        }
        Condition::Completed if !can_complete(spec) => Some(Obstacle::AlwaysRestarted),
        _ => None,
    }
}

fn has_no_replicas(spec: &ServiceSpec) -> bool {
    let completions = spec.replicated_job().and_then(|job| job.total_completions);
    spec.replicas().or(completions) == Some(0)
}

fn restart_policy(spec: &ServiceSpec) -> Option<&RestartPolicy> {
    spec.task_template.as_ref()?.restart_policy.as_ref()
}

/// Returns true if the service has one of the job modes.
pub fn is_job(spec: &ServiceSpec) -> bool {
    matches!(
        spec.mode_kind(),
        Some(ModeKind::ReplicatedJob | ModeKind::GlobalJob)
    )
}

/// Returns true if a task that exits with 0 is not started again.
fn can_complete(spec: &ServiceSpec) -> bool {
    let condition = restart_policy(spec).and_then(|policy| policy.condition.as_ref());
    is_job(spec)
        || matches!(
            condition,
            Some(RestartCondition::None | RestartCondition::OnFailure)
        )
}

/// Returns the first word of the health check's `test`, such as `CMD` or `NONE`.
fn health_test(spec: &ServiceSpec) -> Option<&str> {
    let test = spec.container()?.healthcheck.as_ref()?.test.as_ref()?;
    test.first().map(String::as_str)
}

fn lacks_health_check(spec: Option<&ServiceSpec>) -> bool {
    let container = spec.and_then(|spec| spec.container());
    container.is_none_or(|container| container.healthcheck.is_none())
}

fn is_required(service: &Service, name: &str) -> bool {
    let dependency = service.depends_on.get(name);
    dependency.is_some_and(|dependency| dependency.required)
}

/// Fails if the dependency `name` is required. Otherwise removes it with a warning.
fn fail_or_remove(
    service: &mut Service,
    name: &str,
    obstacle: Obstacle,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let path = format!("services.{}.depends_on", service.short_name);
    if is_required(service, name) {
        let reason = KeyError::ImpossibleDependency(obstacle);
        return Err(ComposeError::Key(format!("{path}.{name}"), reason));
    }

    service.depends_on.remove(name);
    report.warn(&path, format!("ignoring {name}: {obstacle}"));
    Ok(())
}
