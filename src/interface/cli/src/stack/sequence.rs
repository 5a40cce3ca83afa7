//! The order in which a deploy writes and removes services, and the checks that refuse a plan whose
//! ports, routes or volumes conflict.
//!
//! To *write* a service is to create or update it. Before its write, a service waits for:
//!
//! - Its dependencies.
//! - A service that must first release one of its ports, or drop the opposite of its redirect.
//! - A service that takes over one of its HTTP routes. That service is the *taker* of the route,
//!   and the previous owner is the *giver*.
//! - All pre-start hooks, such as migrations, so that a failed hook leaves the rest of the stack
//!   unchanged. A service with a hook, and each service that it needs, waits only for the hooks of
//!   its own dependencies.
//!
//! The first three waits apply only to services that are already written or come earlier in
//! [`deploy_order`], so they form no cycle.

use super::DeployArgs;
use super::apply::Writer;
use super::dependency::{DependencyWait, Readiness};
use super::hooks;
use super::plan::{ObjectVersions, Plan, ServiceAction, ServicePlan};
use super::route_moves::{needs_task_for_route, reverses_redirect, share_route};
use crate::client::{Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::CliError;
use crate::https::routes::routes_of;
use crate::jobs::has_hook;
use crate::progress::{CrashPolicy, HookProgress, Operation, WaitOptions, WaitTarget};
use peer_api_types::{MountType, PublishMode, Service, ServiceSpec};
use peer_compose::{Condition, Dependency};
use peer_model::networks::fixed_addresses;
use peer_model::spec::SHARED_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// What a service waits for before it hands over a route. If that fails, it keeps the route.
const READY_FOR_ROUTE: Dependency = Dependency {
    condition: Condition::Healthy,
    required: true,
};

/// A service and its relations to the other services, which are given by their short names.
struct Step<'a> {
    plan: &'a ServicePlan,
    /// The services that must be written before this one.
    predecessors: BTreeSet<&'a str>,
    /// The services that get a route from this one.
    takers: BTreeSet<&'a str>,
    /// The takers that need a ready task to serve that route.
    takers_with_tasks: BTreeSet<&'a str>,
    /// The services from which this one gets a route.
    givers: BTreeSet<&'a str>,
}

impl<'a> Step<'a> {
    fn new(plan: &'a ServicePlan, services: &'a [ServicePlan]) -> Self {
        let mut step = Self {
            plan,
            predecessors: BTreeSet::new(),
            takers: BTreeSet::new(),
            takers_with_tasks: BTreeSet::new(),
            givers: BTreeSet::new(),
        };

        for other in services {
            let name = other.service.short_name.as_str();
            if name == step.short_name() {
                continue;
            }

            if must_precede(other, plan) {
                step.predecessors.insert(name);
            }
            if takes_route_from(plan, other) {
                step.givers.insert(name);
            }
            if let Some(old) = &plan.old
                && share_route(&old.spec, &other.service.spec)
            {
                step.takers.insert(name);
                if needs_task_for_route(&old.spec, &other.service.spec) {
                    step.takers_with_tasks.insert(name);
                }
            }
        }

        step
    }

    fn short_name(&self) -> &'a str {
        &self.plan.service.short_name
    }

    /// Returns true if this service waits for `other`, provided that `other` comes earlier.
    fn follows(&self, other: &str) -> bool {
        self.predecessors.contains(other) || self.takers.contains(other)
    }
}

/// The progress of a deploy through its services.
pub struct Sequence<'a> {
    /// The services that have not been written yet, in the order of [`deploy_order`].
    pending: Vec<Step<'a>>,
    /// The services that have been written, by short name.
    pub deployed: BTreeMap<&'a str, WaitTarget<'a>>,
    /// The services that `--prune` has yet to remove.
    pub to_prune: Vec<&'a Service>,
    /// Services that have the same dependency share its wait.
    waits: BTreeMap<(&'a str, Dependency), DependencyWait>,
    /// The services whose pre-start hook is not yet known to have succeeded.
    unfinished_hooks: BTreeSet<&'a str>,
    /// How long each hook has run.
    hook_times: BTreeMap<&'a str, HookProgress>,
    /// See [`needed_for_hooks`].
    before_hooks: BTreeSet<&'a str>,
    options: WaitOptions,
    /// Applies to new services.
    crash_policy: CrashPolicy,
    is_detached: bool,
}

impl<'a> Sequence<'a> {
    /// Starts with all services of `plan` pending.
    pub fn new(plan: &'a Plan<'_>, args: &DeployArgs, options: WaitOptions) -> Self {
        let pending = deploy_order(&plan.services);

        Self {
            unfinished_hooks: services_with_hooks(&pending),
            hook_times: BTreeMap::new(),
            before_hooks: needed_for_hooks(&pending),
            pending,
            deployed: BTreeMap::new(),
            to_prune: plan.obsolete.iter().filter(|_| args.prune).collect(),
            waits: BTreeMap::new(),
            options,
            crash_policy: args.crash_policy,
            is_detached: args.detach,
        }
    }

    /// Fails if the order would write a redirect while the opposite one still exists. The agent
    /// would refuse that in the middle of the deploy.
    pub fn check_redirects(&self) -> Result<(), CliError> {
        for (position, step) in self.pending.iter().enumerate() {
            for later in &self.pending[position + 1..] {
                if step.follows(later.short_name())
                    && drops_opposite_redirect(later.plan, step.plan)
                {
                    let first = step.short_name();
                    let second = later.short_name();
                    let message = format!(
                        "service {first} reverses a redirect of {second}, but must be deployed \
                         before it, so the redirects would form a loop"
                    );
                    let hint = format!(
                        "deploy without the new redirect of {first}, and then deploy again with it"
                    );
                    return Err(CliError::new(message).hint(hint));
                }
            }
        }

        Ok(())
    }

    /// Writes each service as soon as it may start. Fails if a required dependency fails.
    pub async fn run(
        &mut self,
        writer: &mut Writer<'_>,
        versions: &ObjectVersions,
        console: &mut Console,
    ) -> Result<(), CliError> {
        loop {
            for next in std::mem::take(&mut self.pending) {
                let may_start = self
                    .poll_prerequisites(&next, writer.client, console)
                    .await?;
                if may_start {
                    self.deploy(next.plan, writer, versions, console).await?;
                } else {
                    self.pending.push(next);
                }
            }

            if self.pending.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.extend_timeout_for_hooks(writer.client).await;
        }
    }

    /// Returns the names of the services that `plan` changes, and that have no confirmed write.
    pub fn remaining_services(&self, plan: &Plan<'_>) -> Vec<String> {
        plan.services
            .iter()
            .filter(|next| next.action != ServiceAction::Keep)
            .filter(|next| !self.deployed.contains_key(next.service.short_name.as_str()))
            .map(|next| next.service.name.clone())
            .collect()
    }

    /// Excludes the time in which a pre-start hook runs from the timeout of the deploy, because the
    /// hook has its own. Hooks that run at the same time count once.
    async fn extend_timeout_for_hooks(&mut self, client: &Client) {
        let mut extension = Duration::ZERO;
        for &name in &self.unfinished_hooks {
            if let Some(target) = self.deployed.get(name) {
                let hook = self.hook_times.entry(name).or_default();
                extension = extension.max(hook.measure(target, client).await);
            }
        }

        self.options.extend(extension);
        for target in self.deployed.values_mut() {
            target.options.extend(extension);
        }
    }

    /// Polls the hooks and the services that `next` waits for, and returns true if it may be
    /// written. `pending` must hold only earlier services.
    async fn poll_prerequisites(
        &mut self,
        next: &Step<'a>,
        client: &Client,
        console: &mut Console,
    ) -> Result<bool, CliError> {
        let have_hooks_passed = self.poll_hooks(next, client, console).await?;
        if !have_hooks_passed {
            return Ok(false);
        }

        let mut is_blocked = self
            .pending
            .iter()
            .any(|other| next.follows(other.short_name()));

        for (name, dependency) in self.conditions_of(next) {
            let Some(target) = self.deployed.get(name) else {
                continue;
            };

            let wait = self
                .waits
                .entry((name, dependency))
                .or_insert_with(|| DependencyWait::new(dependency));
            let readiness = wait
                .poll(&next.plan.service.name, target, client, console)
                .await?;
            is_blocked |= readiness == Readiness::Waiting;
        }

        Ok(!is_blocked)
    }

    /// Polls the pre-start hooks that `next` waits for, and records those that have succeeded.
    /// Returns true if none of them delays `next`. Fails if one of them has failed.
    async fn poll_hooks(
        &mut self,
        next: &Step<'a>,
        client: &Client,
        console: &mut Console,
    ) -> Result<bool, CliError> {
        let waits_for_all = !self.before_hooks.contains(next.short_name());
        let dependencies = &next.plan.service.depends_on;

        let mut have_passed = true;
        for name in self.unfinished_hooks.clone() {
            if !waits_for_all && !dependencies.contains_key(name) {
                continue;
            }

            let Some(target) = self.deployed.get(name) else {
                // The hook's service is not written yet. If `next` waits only for its dependencies,
                // the order of the steps already delays it.
                if waits_for_all {
                    have_passed = false;
                }
                continue;
            };

            if hooks::has_passed(target, client, console).await? {
                self.unfinished_hooks.remove(name);
            } else {
                have_passed = false;
            }
        }

        Ok(have_passed)
    }

    /// Returns the conditions that other services must meet before `next` is written.
    fn conditions_of(&self, next: &Step<'a>) -> Vec<(&'a str, Dependency)> {
        let plan: &'a ServicePlan = next.plan;

        let may_run_hook = has_hook(&plan.service.spec) && plan.action != ServiceAction::Keep;

        let mut conditions = Vec::new();
        for (name, &dependency) in &plan.service.depends_on {
            // A hook starts at once and is not retried, so its database must be ready.
            if may_run_hook && dependency.condition == Condition::Started {
                let ready = Dependency {
                    condition: Condition::Healthy,
                    ..dependency
                };
                conditions.push((name.as_str(), ready));
                continue;
            }

            // As with `docker stack deploy`, a detached deploy of the short syntax does not wait.
            if self.is_detached && dependency == Dependency::SHORT {
                continue;
            }
            conditions.push((name.as_str(), dependency));
        }

        // If services swap routes, the write of the giver leaves a route without a service until
        // `next` is written. A wait would prolong that.
        let has_unserved_route = next
            .givers
            .iter()
            .any(|&giver| self.deployed.contains_key(giver));
        if self.is_detached || has_unserved_route {
            return conditions;
        }

        for &taker in &next.takers_with_tasks {
            conditions.push((taker, READY_FOR_ROUTE));
        }
        conditions
    }

    /// Writes `next`. A pruned service with one of its ports or volumes, or with the opposite
    /// redirect, is removed first. One that only hands over a route serves it until the end.
    async fn deploy(
        &mut self,
        next: &'a ServicePlan,
        writer: &mut Writer<'_>,
        versions: &ObjectVersions,
        console: &mut Console,
    ) -> Result<(), CliError> {
        for obsolete in std::mem::take(&mut self.to_prune) {
            let would_loop = reverses_redirect(&obsolete.spec, None, &next.service.spec);
            if would_loop || taken_over(obsolete, next).is_some() {
                writer.prune(obsolete, console).await?;
            } else {
                self.to_prune.push(obsolete);
            }
        }

        let revision = writer.write_service(next, versions, console).await?;

        let operation = match next.action {
            ServiceAction::Keep => Operation::Unchanged,
            _ => Operation::Deploy,
        };

        let mut options = self.options;
        if next.action == ServiceAction::Create {
            options.crash_policy = self.crash_policy;
        }

        let target = WaitTarget {
            // The API accepts a name in place of an id.
            id: &next.service.name,
            display_name: &next.service.name,
            revision,
            operation,
            options,
            poll_interval: POLL_INTERVAL,
        };
        self.deployed.insert(&next.service.short_name, target);
        Ok(())
    }
}

fn services_with_hooks<'a>(steps: &[Step<'a>]) -> BTreeSet<&'a str> {
    steps
        .iter()
        .filter(|step| has_hook(&step.plan.service.spec))
        .map(Step::short_name)
        .collect()
}

/// Returns the services that have a pre-start hook, and all that they wait for, also indirectly.
fn needed_for_hooks<'a>(steps: &[Step<'a>]) -> BTreeSet<&'a str> {
    let mut needed = services_with_hooks(steps);

    loop {
        let count = needed.len();
        for step in steps {
            if needed.contains(step.short_name()) {
                needed.extend(step.predecessors.union(&step.takers).copied());
            }
        }

        if needed.len() == count {
            return needed;
        }
    }
}

/// Fails if two services in the files have the same route. The agent accepts that silently,
/// because it cannot distinguish it from a route that is moving.
pub fn check_distinct_routes(services: &[ServicePlan]) -> Result<(), CliError> {
    let mut owners = BTreeMap::new();

    for next in services {
        let name = &next.service.short_name;
        for route in route_addresses(&next.service.spec) {
            if let Some(other) = owners.insert(route.clone(), name)
                && other != name
            {
                let message = format!("services {other} and {name} both have the {route}");
                return Err(CliError::new(message).hint("give one of them another host or path"));
            }
        }
    }

    Ok(())
}

/// Fails if a deploy without `--prune` cannot work, because it keeps a service that is in the way.
pub fn check_kept_services(plan: &Plan<'_>) -> Result<(), CliError> {
    check_renamed_writers(plan)?;

    for obsolete in &plan.obsolete {
        let taken = ingress_addresses(&obsolete.spec);
        for next in &plan.services {
            let needed = ingress_addresses(&next.service.spec);
            if let Some(address) = needed.iter().find(|address| taken.contains(address)) {
                let message = format!(
                    "service {} needs {address} of {}, which is no longer in the files",
                    next.service.name,
                    obsolete.name()
                );
                return Err(CliError::new(message).hint("deploy with --prune to remove it first"));
            }
        }
    }

    Ok(())
}

/// Fails if the plan adds a port or route that a service outside the stack already has.
pub fn check_free_addresses(plan: &Plan<'_>, others: &[Service]) -> Result<(), CliError> {
    let mut owners = BTreeMap::new();
    for other in others {
        for address in ingress_addresses(&other.spec) {
            owners.insert(address, other.name());
        }
    }

    for next in &plan.services {
        let kept = match &next.old {
            Some(old) => ingress_addresses(&old.spec),
            None => Vec::new(),
        };

        for address in ingress_addresses(&next.service.spec) {
            if let Some(owner) = owners.get(&address)
                && !kept.contains(&address)
            {
                let message = format!(
                    "service {} cannot get {address}, because service {owner} has it",
                    next.service.name
                );
                let hint = "choose another one, or remove it from that service first";
                return Err(CliError::new(message).hint(hint));
            }
        }
    }

    Ok(())
}

/// Describes the ports and routes that a spec has on all nodes, such as `port 80/tcp`.
fn ingress_addresses(spec: &ServiceSpec) -> Vec<String> {
    spec.ports()
        .iter()
        .filter(|port| port.published() != 0 && port.publish_mode != Some(PublishMode::Host))
        .map(|port| format!("port {}/{}", port.published(), port.protocol_name()))
        .chain(route_addresses(spec))
        .collect()
}

/// Describes the routes of a spec, such as `route example.com/api`.
fn route_addresses(spec: &ServiceSpec) -> Vec<String> {
    routes_of(spec)
        .iter()
        .map(|route| format!("route {}", route.address()))
        .collect()
}

/// Fails if a deploy without `--prune` would run a renamed service beside the old one on its
/// volume. The agent accepts that, because it cannot know that the files no longer declare both.
fn check_renamed_writers(plan: &Plan<'_>) -> Result<(), CliError> {
    let parse = |spec: &ServiceSpec| {
        let json = serde_json::to_string(spec).ok()?;
        peer_model::spec::parse(&json).ok()
    };

    for obsolete in &plan.obsolete {
        let Some(old) = parse(&obsolete.spec) else {
            continue;
        };

        for next in plan.services.iter().filter(|next| next.old.is_none()) {
            // Secrets and configs may have no id yet, and do not matter here.
            let mut spec = next.service.spec.clone();
            spec.container_mut().secrets = None;
            spec.container_mut().configs = None;

            // Files that lack the old service cannot declare that both are meant to run.
            spec.labels_mut().remove(SHARED_LABEL);

            let writer = parse(&spec).and_then(|new| new.second_writer(&old));
            if let Some(writer) = writer.filter(|writer| writer.is_same_program) {
                let message = format!(
                    "service {} would run the same program on volume {} as {}, which is no longer \
                     in the files, and that can corrupt the data",
                    next.service.name, writer.volume, old.name
                );
                let hint = "deploy with --prune, which removes the old service first and keeps \
                            the volume's data";
                return Err(CliError::new(message).hint(hint));
            }
        }
    }

    Ok(())
}

/// Warns about each service that a deploy without `--prune` keeps, although it is in the way.
pub fn warn_about_kept_services(plan: &Plan<'_>, console: &mut Console) {
    for obsolete in &plan.obsolete {
        for next in &plan.services {
            if let Some(resource) = taken_over(obsolete, next) {
                console.warn(&format!(
                    "service {} is no longer in the files, but still uses {resource}, which {} \
                     needs: deploy with --prune to remove it first",
                    obsolete.name(),
                    next.service.name
                ));
            }
        }
    }
}

/// Describes a port, an address or a volume of `obsolete` that `next` needs, if there is one.
fn taken_over(obsolete: &Service, next: &ServicePlan) -> Option<String> {
    let needed = exclusive_resources(&next.service.spec);
    exclusive_resources(&obsolete.spec)
        .into_iter()
        .find(|resource| needed.contains(resource))
}

/// Describes the published ports and fixed addresses of a spec, and the named volumes that it writes to.
fn exclusive_resources(spec: &ServiceSpec) -> Vec<String> {
    let mut resources = Vec::new();
    for (protocol, number) in published_ports(spec) {
        resources.push(format!("port {number}/{protocol}"));
    }
    for address in spec.labels.iter().flat_map(fixed_addresses) {
        resources.push(format!("address {address}"));
    }

    let mounts = spec
        .container()
        .and_then(|container| container.mounts.as_ref());
    for mount in mounts.into_iter().flatten() {
        let is_written = mount.kind == Some(MountType::Volume) && mount.read_only != Some(true);
        let name = mount.source.as_deref().unwrap_or_default();
        if is_written && !name.is_empty() {
            resources.push(format!("volume {name}"));
        }
    }

    resources
}

/// Orders the services so that each comes after its dependencies and after any service that
/// releases an address that it needs. Where these rules allow it, a service that hands over a route
/// comes after the one that takes it, so that the host always has a route.
fn deploy_order(services: &[ServicePlan]) -> Vec<Step<'_>> {
    let mut remaining: Vec<Step<'_>> = services
        .iter()
        .map(|plan| Step::new(plan, services))
        .collect();
    let mut ordered = Vec::new();

    while !remaining.is_empty() {
        let names: BTreeSet<&str> = remaining.iter().map(Step::short_name).collect();
        let is_free = |step: &Step<'_>| step.predecessors.is_disjoint(&names);

        // Prefer a service whose takers already have their place in the order too.
        let unblocked = remaining
            .iter()
            .position(|step| is_free(step) && step.takers.is_disjoint(&names))
            .or_else(|| remaining.iter().position(is_free));

        // Services that swap ports have no valid order. Take the first one; the agent then reports
        // the conflict.
        ordered.push(remaining.remove(unblocked.unwrap_or(0)));
    }

    ordered
}

/// Returns true if `first` must be deployed before `second`, which is another service.
fn must_precede(first: &ServicePlan, second: &ServicePlan) -> bool {
    let dependencies = &second.service.depends_on;
    dependencies.contains_key(&first.service.short_name)
        || releases_resource_to(first, second)
        || drops_opposite_redirect(first, second)
}

/// Returns true if the deployed version of `first` has a port or a volume that `second` cannot use
/// before `first` has released it.
fn releases_resource_to(first: &ServicePlan, second: &ServicePlan) -> bool {
    let Some(old) = &first.old else {
        return false;
    };
    if share_port(&old.spec, &second.service.spec) {
        return true;
    }
    if !takes_route_from(second, first) {
        return false;
    }

    // If a volume moves with the route, both services must not write to it during the wait.
    let kept = exclusive_resources(&first.service.spec);
    let needed = exclusive_resources(&second.service.spec);
    exclusive_resources(&old.spec)
        .iter()
        .any(|resource| needed.contains(resource) && !kept.contains(resource))
}

/// Returns true if `first` drops a redirect that would form a loop with one of `second`.
fn drops_opposite_redirect(first: &ServicePlan, second: &ServicePlan) -> bool {
    let Some(old) = &first.old else {
        return false;
    };

    reverses_redirect(&old.spec, Some(&first.service.spec), &second.service.spec)
}

/// Returns true if `taker` gets a route that the deployed version of `giver` has.
fn takes_route_from(taker: &ServicePlan, giver: &ServicePlan) -> bool {
    let old = giver.old.as_ref();
    old.is_some_and(|old| share_route(&old.spec, &taker.service.spec))
}

/// Returns true if both specs publish the same port.
fn share_port(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    let ports_of_b = published_ports(b);
    published_ports(a)
        .iter()
        .any(|port| ports_of_b.contains(port))
}

/// Returns the protocol and number of each published port.
fn published_ports(spec: &ServiceSpec) -> Vec<(&str, u16)> {
    spec.ports()
        .iter()
        .map(|port| (port.protocol_name(), port.published()))
        .filter(|(_, number)| *number != 0)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn route_that_moves_is_added_before_it_is_removed() {
        let with_route = |label: &str| -> ServiceSpec {
            from_json(json!({"Labels": {label: "host=a.test,target=80"}}))
        };
        let plan = |name: &str, old: ServiceSpec, spec: ServiceSpec| ServicePlan {
            service: peer_compose::Service {
                short_name: name.to_owned(),
                name: name.to_owned(),
                spec,
                depends_on: BTreeMap::new(),
            },
            old: Some(Service {
                spec: old,
                ..Service::default()
            }),
            auth: None,
            is_built: false,
            action: ServiceAction::Keep,
        };
        let giver = plan("a", with_route("peer.route.old"), ServiceSpec::default());
        let taker = plan("z", ServiceSpec::default(), with_route("peer.route.new"));

        // A service that both takes and gives a route comes between the other two.
        let second_route: ServiceSpec =
            from_json(json!({"Labels": {"peer.route.b": "host=b.test,target=80"}}));
        let chain = [
            plan("a", with_route("peer.route.a"), ServiceSpec::default()),
            plan("b", second_route.clone(), with_route("peer.route.a")),
            plan("c", ServiceSpec::default(), second_route),
        ];
        let order = deploy_order(&chain);
        assert_eq!(order[0].short_name(), "c");
        assert_eq!(order[1].short_name(), "b");

        let mut services = [giver, taker];
        assert_eq!(deploy_order(&services)[0].short_name(), "z");
        check_distinct_routes(&services).unwrap();

        // A service that does not exist yet comes first too.
        services[1].old = None;
        assert_eq!(deploy_order(&services)[0].short_name(), "z");

        services[0].service.spec = with_route("peer.route.old");
        let error = check_distinct_routes(&services).unwrap_err();
        assert_eq!(
            error.message(),
            "services a and z both have the route a.test"
        );
    }

    #[test]
    fn service_releasing_port_is_deployed_first() {
        let old_ports = BTreeMap::from([("web", 80), ("zoo", 81)]);
        let service = |name: &str, port: u16, dependencies: &[&str]| ServicePlan {
            service: peer_compose::Service {
                short_name: name.to_owned(),
                name: name.to_owned(),
                spec: ports(port),
                depends_on: dependencies
                    .iter()
                    .map(|name| ((*name).to_owned(), Dependency::SHORT))
                    .collect(),
            },
            old: old_ports.get(name).map(|port| Service {
                spec: ports(*port),
                ..Service::default()
            }),
            auth: None,
            is_built: false,
            action: ServiceAction::Keep,
        };
        let order = |services: &[ServicePlan]| -> Vec<String> {
            deploy_order(services)
                .into_iter()
                .map(|step| step.short_name().to_owned())
                .collect()
        };
        let moved = [
            service("edge", 80, &[]),
            service("web", 81, &[]),
            service("zoo", 82, &[]),
        ];
        assert_eq!(order(&moved), ["zoo", "web", "edge"]);
        let ports_unchanged = [
            service("a", 1, &[]),
            service("b", 2, &["a"]),
            service("web", 80, &["b"]),
        ];
        assert_eq!(order(&ports_unchanged), ["a", "b", "web"]);
        let swapped = [service("web", 81, &[]), service("zoo", 80, &[])];
        assert_eq!(order(&swapped), ["web", "zoo"]);
    }

    #[test]
    fn only_hooks_and_their_dependencies_precede_hooks() {
        let service = |name: &str, dependency: &str, label: &str| ServicePlan {
            service: peer_compose::Service {
                short_name: name.to_owned(),
                name: name.to_owned(),
                spec: from_json(json!({"Labels": {label: "migrate"}})),
                depends_on: BTreeMap::from([(dependency.to_owned(), Dependency::SHORT)]),
            },
            old: None,
            auth: None,
            is_built: false,
            action: ServiceAction::Create,
        };
        let services = [
            service("db", "none", "other"),
            service("pool", "db", "other"),
            service("web", "pool", "peer.pre-start"),
            service("worker", "db", "other"),
        ];

        let needed = needed_for_hooks(&deploy_order(&services));

        assert_eq!(Vec::from_iter(needed), ["db", "pool", "web"]);
    }

    fn ports(published: u16) -> ServiceSpec {
        from_json(
            json!({ "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": published }] } }),
        )
    }
}
