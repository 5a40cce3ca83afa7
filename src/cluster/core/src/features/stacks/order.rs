//! The order in which a release writes its services.
//!
//! A service comes after:
//!
//! - Its dependencies.
//! - Its *predecessors*: the services that must first give up a port that it needs, or drop a
//!   redirect that would form a loop with one of its own.
//! - If possible, a service that takes over one of its HTTP routes, so that the host always has a
//!   route. That service is the *taker* of the route, and the previous owner is the *giver*.
//!
//! Invariant: a step refers only to earlier steps, so the waits form no cycle.

use peer_model::https::host::HostName;
use peer_model::https::url_path::strip_path_prefix;
use peer_model::networks::fixed_addresses;
use peer_model::spec::{
    Mode, MountedData, Protocol, PublishedPort, Route, RouteAction, ServiceSpec,
};
use peer_model::stacks::{SpecSource, Step};
use std::collections::{BTreeMap, BTreeSet};

/// The change of one service. Other services are given by their positions in the same list.
pub struct Transition<'a> {
    /// Where the release has the new spec.
    pub source: SpecSource,
    /// The deployed spec, unless the service is new.
    pub old: Option<&'a ServiceSpec>,
    pub new: &'a ServiceSpec,
    pub dependencies: BTreeSet<usize>,
}

impl Transition<'_> {
    /// Returns data of `other` to which the new spec writes, unless the old one has done so too.
    pub fn joins_data_of(&self, other: &ServiceSpec) -> Option<MountedData> {
        let data = self.new.common_data(other)?;
        let was_common = self.old.is_some_and(|old| old.common_data(other).is_some());
        (!was_common).then_some(data)
    }
}

/// The relations of one service to the others.
#[derive(Default)]
struct Relations {
    /// The services that must be written before this one, apart from its dependencies.
    predecessors: BTreeSet<usize>,
    /// The services that get a route from this one.
    takers: BTreeSet<usize>,
    /// The takers that need a ready task to serve that route.
    takers_with_tasks: BTreeSet<usize>,
    /// The services from which this one gets a route.
    givers: BTreeSet<usize>,
}

/// Returns the steps of a release in order. `pruned` has the services that it removes.
pub fn steps(transitions: &[Transition<'_>], pruned: &[&ServiceSpec]) -> Vec<Step> {
    let relations = relate(transitions);
    let order = sort(transitions, &relations);
    let obstacles = Obstacles::new(pruned);

    let mut positions: BTreeMap<usize, u32> = BTreeMap::new();
    let mut steps = Vec::new();
    for index in order {
        let transition = &transitions[index];
        let related = &relations[index];
        // Converts indices of `transitions` to positions of steps, and omits the later steps.
        let earlier = |others: &BTreeSet<usize>| {
            Vec::from_iter(others.iter().filter_map(|it| positions.get(it).copied()))
        };

        let mut step = Step::new(transition.new.name.clone(), transition.source);
        step.after = earlier(&(&related.predecessors | &related.takers));
        step.displaces = obstacles.in_way_of(transition);

        // Normally, this service keeps its routes until their takers have a ready task. It does not
        // wait if one of its own givers comes earlier, as when services swap routes: that giver's
        // route has no service until this one is written.
        if earlier(&related.givers).is_empty() {
            step.route_takers = earlier(&related.takers_with_tasks);
        }

        positions.insert(index, steps.len() as u32);
        steps.push(step);
    }
    steps
}

/// Returns the relations of each service, in the order of `transitions`.
fn relate(transitions: &[Transition<'_>]) -> Vec<Relations> {
    let released = Released::new(transitions);
    let mut relations = Vec::from_iter(transitions.iter().map(|_| Relations::default()));

    for (index, Transition { new, .. }) in transitions.iter().enumerate() {
        let mut predecessors = BTreeSet::new();
        for port in fixed_ports(new) {
            let key = (port.protocol, port.published);
            predecessors.extend(released.ports.get(&key).into_iter().flatten());
        }

        for route in &new.routes {
            predecessors.extend(released.redirects.opposite_of(route));

            let givers = released.routes.get(&(&route.host, route.path.as_str()));
            for &giver in givers.into_iter().flatten().filter(|it| **it != index) {
                relations[index].givers.insert(giver);
                relations[giver].takers.insert(index);
                if route.proxy().is_some() && new.mode != Mode::Replicated(0) {
                    relations[giver].takers_with_tasks.insert(index);
                }

                // If a volume moves with the route, both must not write to it during the wait.
                if hands_over_resource(&transitions[giver], new) {
                    predecessors.insert(giver);
                }
            }
        }

        predecessors.remove(&index);
        relations[index].predecessors = predecessors;
    }
    relations
}

/// What the deployed services have and may give up, each with the positions of those services.
#[derive(Default)]
struct Released<'a> {
    ports: BTreeMap<(Protocol, u16), Vec<usize>>,
    routes: BTreeMap<(&'a HostName, &'a str), Vec<usize>>,
    redirects: Redirects<'a>,
}

impl<'a> Released<'a> {
    fn new(transitions: &[Transition<'a>]) -> Self {
        let mut released = Self::default();

        for (index, Transition { old, new, .. }) in transitions.iter().enumerate() {
            let Some(old) = old else { continue };

            let kept = fixed_ports(new).map(|port| ((port.protocol, port.published), port.mode));
            let kept = BTreeMap::from_iter(kept);
            for port in fixed_ports(old) {
                let key = (port.protocol, port.published);
                if kept.get(&key) != Some(&port.mode) {
                    released.ports.entry(key).or_default().push(index);
                }
            }

            let kept = new
                .routes
                .iter()
                .map(|it| ((&it.host, &it.path), &it.action));
            let kept = BTreeMap::from_iter(kept);
            for route in &old.routes {
                let address = (&route.host, route.path.as_str());
                released.routes.entry(address).or_default().push(index);

                if kept.get(&(&route.host, &route.path)) != Some(&&route.action) {
                    released.redirects.insert(route, index);
                }
            }
        }
        released
    }
}

/// Redirects by their host and their destination, each with its path and its owner.
#[derive(Default)]
struct Redirects<'a>(BTreeMap<(&'a HostName, &'a HostName), Vec<(&'a str, usize)>>);

impl<'a> Redirects<'a> {
    /// Adds `route` if it is a redirect.
    fn insert(&mut self, route: &'a Route, owner: usize) {
        if let RouteAction::Redirect(destination) = &route.action {
            let owners = self.0.entry((&route.host, destination)).or_default();
            owners.push((&route.path, owner));
        }
    }

    /// Returns the owners of the redirects that would form a loop with `route`.
    fn opposite_of(&self, route: &'a Route) -> Vec<usize> {
        let RouteAction::Redirect(destination) = &route.action else {
            return Vec::new();
        };
        let overlaps = |path: &str| {
            strip_path_prefix(path, &route.path).is_some()
                || strip_path_prefix(&route.path, path).is_some()
        };

        let opposite = self.0.get(&(destination, &route.host)).into_iter();
        let looping = opposite.flatten().filter(|(path, _)| overlaps(path));
        looping.map(|(_, owner)| *owner).collect()
    }
}

/// Sorts the services topologically, and otherwise keeps their order. Dependencies and predecessors
/// are *required* to come first. Takers are only *preferred* to.
fn sort(transitions: &[Transition<'_>], relations: &[Relations]) -> Vec<usize> {
    let required = transitions
        .iter()
        .zip(relations)
        .map(|(transition, related)| &transition.dependencies | &related.predecessors);
    let mut required = Waits::new(required.collect());
    let mut preferred = Waits::new(relations.iter().map(|it| it.takers.clone()).collect());

    let mut remaining = BTreeSet::from_iter(0..transitions.len());
    let mut order = Vec::new();
    while let Some(&first) = remaining.first() {
        // Take the first service that waits for nothing, or else one that waits only for takers. If
        // there is none, the services form a cycle, as when they swap ports. The first remaining
        // one is then taken, and the validation reports the conflict.
        let mut free = required.free.iter().copied();
        let best = free.find(|index| preferred.free.contains(index));
        let next = best.or(required.free.first().copied()).unwrap_or(first);

        remaining.remove(&next);
        required.place(next);
        preferred.place(next);
        order.push(next);
    }
    order
}

/// The state of a topological sort (Kahn's algorithm). A service has its *place* once it is in the
/// resulting order. The vectors are indexed by the service's position.
struct Waits {
    /// How many services without a place each service still waits for. `None` for a service that
    /// has its place.
    counts: Vec<Option<usize>>,
    /// The services that wait for each service.
    followers: Vec<Vec<usize>>,
    /// The services without a place that wait for none.
    free: BTreeSet<usize>,
}

impl Waits {
    fn new(awaited: Vec<BTreeSet<usize>>) -> Self {
        let mut followers = vec![Vec::new(); awaited.len()];
        let mut free = BTreeSet::new();

        for (index, others) in awaited.iter().enumerate() {
            for other in others {
                followers[*other].push(index);
            }
            if others.is_empty() {
                free.insert(index);
            }
        }

        Self {
            counts: awaited.iter().map(|others| Some(others.len())).collect(),
            followers,
            free,
        }
    }

    /// Records that a service has its place, and frees those that waited only for it.
    fn place(&mut self, index: usize) {
        self.counts[index] = None;
        self.free.remove(&index);

        for &follower in &self.followers[index] {
            if let Some(count) = &mut self.counts[follower] {
                *count -= 1;
                if *count == 0 {
                    self.free.insert(follower);
                }
            }
        }
    }
}

/// The obsolete services, indexed by the ports, addresses and redirects with which they could block
/// another service. The values of the maps are positions in `specs`.
struct Obstacles<'a> {
    specs: &'a [&'a ServiceSpec],
    resources: BTreeMap<String, Vec<usize>>,
    redirects: Redirects<'a>,
}

impl<'a> Obstacles<'a> {
    /// Indexes the obsolete services.
    fn new(specs: &'a [&'a ServiceSpec]) -> Self {
        let mut resources: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        let mut redirects = Redirects::default();

        for (index, spec) in specs.iter().enumerate() {
            for resource in exclusive_resources(spec) {
                resources.entry(resource).or_default().push(index);
            }
            for route in &spec.routes {
                redirects.insert(route, index);
            }
        }

        Self {
            specs,
            resources,
            redirects,
        }
    }

    /// Returns the services that must be removed before a service is written. One that only hands
    /// over a route is not among them, and serves it until the end of the release.
    fn in_way_of(&self, transition: &Transition<'a>) -> Vec<String> {
        let new = transition.new;
        let mut names = BTreeSet::new();

        for resource in exclusive_resources(new) {
            let owners = self.resources.get(&resource).into_iter().flatten();
            names.extend(owners.map(|owner| self.specs[*owner].name.as_str()));
        }

        for spec in self.specs {
            if transition.joins_data_of(spec).is_some() {
                names.insert(spec.name.as_str());
            }
        }

        for route in &new.routes {
            let owners = self.redirects.opposite_of(route).into_iter();
            names.extend(owners.map(|owner| self.specs[owner].name.as_str()));
        }
        names.into_iter().map(str::to_owned).collect()
    }
}

/// Returns true if `giver` gives up a port, an address or a volume that `taker` needs.
fn hands_over_resource(giver: &Transition<'_>, taker: &ServiceSpec) -> bool {
    let Some(old) = giver.old else { return false };

    let given_up = &exclusive_resources(old) - &exclusive_resources(giver.new);
    let gives_up_data = old.common_data(taker).is_some() && giver.new.common_data(taker).is_none();
    gives_up_data || !given_up.is_disjoint(&exclusive_resources(taker))
}

/// Describes the published ports and fixed addresses of a spec.
fn exclusive_resources(spec: &ServiceSpec) -> BTreeSet<String> {
    let mut resources = BTreeSet::from_iter(fixed_ports(spec).map(describe_port));
    for address in fixed_addresses(&spec.labels) {
        resources.insert(format!("address {address}"));
    }
    resources
}

/// Iterates over the published ports whose numbers the spec gives.
pub fn fixed_ports(spec: &ServiceSpec) -> impl Iterator<Item = &PublishedPort> {
    spec.ports.iter().filter(|port| port.published != 0)
}

/// Returns a text such as `port 80/tcp`.
pub fn describe_port(port: &PublishedPort) -> String {
    format!("port {}/{}", port.published, port.protocol.as_str())
}
