//! The active routes, each with the counters of its responses.
//!
//! A request reads one [`ActiveRoutes`] and updates atomic counters, so it takes no lock. A route
//! keeps its counters for as long as its service, its host and its path stay the same.

use super::active_rules::{ActiveFiles, ActiveRules};
use super::redirect_loop::{self, LoopDetector};
use super::users::UserList;
use crate::view::{Guard, RouteStats};
use hyper::StatusCode;
use hyper::header::HeaderValue;
use peer_model::canary::traffic::{LATENCY_BUCKETS, LatencyHistogram};
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::https::url_path::lenient_path;
use peer_model::problem::{MAX_PROBLEMS_PER_KIND, NodeProblem};
use peer_model::spec::{PlainHttp, RouteFile};
use peer_routing::{Hosts, RouteTable, ServedRoute};
use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The routes and the settings of one route table.
#[derive(Default)]
pub struct ActiveRoutes {
    /// The settings of the edge.
    pub settings: Arc<EdgeSettings>,
    hosts: Hosts,
    /// One entry for each route in `hosts`.
    by_host: HashMap<HostName, Vec<Arc<ActiveRoute>>>,
    /// True if any route is guarded.
    has_guards: bool,
    files: ActiveFiles,
    maintenance: Arc<BTreeMap<HostName, Arc<Maintenance>>>,
}

/// A route, and what the requests on it share.
pub struct ActiveRoute {
    /// The route and its service.
    pub served: Arc<ServedRoute>,
    /// The value of `Strict-Transport-Security`, if the route has one.
    pub hsts: Option<HeaderValue>,
    /// The route's rules.
    pub rules: ActiveRules,
    counters: Arc<RouteCounters>,
}

/// The live counters behind [`RouteStats`].
#[derive(Default)]
struct RouteCounters {
    /// The responses by the class of their status, from 1xx to 5xx.
    responses: [AtomicU64; 5],
    latency: [AtomicU64; LATENCY_BUCKETS],
    latency_sum_us: AtomicU64,
    refused: [AtomicU64; Guard::ALL.len()],
    loops: LoopDetector,
}

impl ActiveRoutes {
    /// Returns the routes of `table` with the counters so far, or `None` if nothing has changed.
    pub fn updated(&self, table: &RouteTable) -> Option<Self> {
        let has_same_rules =
            self.files.contents == table.files && self.maintenance == table.maintenance;
        if self.hosts == table.hosts && self.settings == table.edge && has_same_rules {
            return None;
        }

        let files = self.files.updated(&table.files);
        let mut by_host = HashMap::<HostName, Vec<Arc<ActiveRoute>>>::new();
        for served in table.hosts.iter() {
            let counters = self
                .with_same_host_and_path(served)
                .filter(|previous| previous.served.service == served.service)
                .map(|previous| previous.counters.clone());

            let route = ActiveRoute::new(served.clone(), &files, counters.unwrap_or_default());
            let routes = by_host.entry(served.route.host.clone()).or_default();
            routes.push(Arc::new(route));
        }

        Some(Self {
            settings: table.edge.clone(),
            hosts: table.hosts.clone(),
            by_host,
            has_guards: table.hosts.iter().any(|it| it.route.rules.is_guarded()),
            files,
            maintenance: table.maintenance.clone(),
        })
    }

    /// Returns the route for a request. See [`Hosts::find`].
    pub fn find(&self, host: &str, path: &str) -> Option<&Arc<ActiveRoute>> {
        self.with_same_host_and_path(self.hosts.find(host, path)?)
    }

    /// Returns a guarded route of `host` to which `path` may lead in a replica, although it has
    /// selected the route `found`.
    pub fn resembling_guarded(
        &self,
        host: &str,
        path: &str,
        found: &ActiveRoute,
    ) -> Option<&Arc<ActiveRoute>> {
        if !self.has_guards {
            return None;
        }

        let lenient = LazyCell::new(|| lenient_path(path));
        let mut precedes_found = true;
        for served in self.hosts.routes_of(host) {
            if Arc::ptr_eq(served, &found.served) {
                precedes_found = false;
                continue;
            }
            if !served.route.rules.is_guarded() {
                continue;
            }

            let active = self.with_same_host_and_path(served)?;
            match (&*lenient, &active.rules.guarded_path) {
                (Some(path), Some(prefix)) if !precedes_found || !path.starts_with(prefix) => {}
                // A parent segment can lead to any path.
                _ => return Some(active),
            }
        }
        None
    }

    /// Returns the maintenance that applies to a request for `host` on `route`.
    pub fn maintenance(&self, host: &str, route: &ActiveRoute) -> Option<&Arc<Maintenance>> {
        let own = self.maintenance.get(host);
        own.or_else(|| self.maintenance.get(&route.served.route.host))
    }

    /// Returns true if a guard can refuse a request for `host` on `route`.
    pub fn may_refuse(&self, host: &str, route: &ActiveRoute) -> bool {
        route.served.route.rules.is_guarded() || self.maintenance(host, route).is_some()
    }

    /// Returns the users of a secret, if this node has them.
    pub fn users(&self, file: &RouteFile) -> Option<Arc<UserList>> {
        self.files.users.get(file).cloned()
    }

    /// Returns true if one route gets all requests for `host`, whatever their paths are.
    pub fn has_one_route_for(&self, host: &str) -> bool {
        let best = self.hosts.routes_of(host).next();
        best.is_some_and(|served| served.route.path == "/")
    }

    /// Returns the route that has the host and the path of `served`.
    fn with_same_host_and_path(&self, served: &ServedRoute) -> Option<&Arc<ActiveRoute>> {
        let routes = self.by_host.get(&served.route.host)?;
        routes
            .iter()
            .find(|active| active.served.route.path == served.route.path)
    }

    /// Returns a problem for each of the first routes whose requests loop.
    pub fn redirect_loops(&self) -> Vec<NodeProblem> {
        let now = Instant::now();

        let mut problems = Vec::new();
        for active in self.by_host.values().flatten() {
            // A loop is remembered for a while. Skip it if the operator has fixed it since, by
            // trusting the proxy or by removing the redirect.
            if let Some(proxy) = active.loops().looping_proxy(now)
                && !self.settings.is_trusted_proxy(proxy)
                && active.served.route.http == PlainHttp::Redirect
            {
                problems.push(redirect_loop::problem(&active.served, proxy));
            }
        }

        problems.sort();
        problems.truncate(MAX_PROBLEMS_PER_KIND);
        problems
    }

    /// Returns the counters of all routes, in the order of [`Hosts::iter`].
    pub fn stats(&self) -> Vec<RouteStats> {
        self.hosts
            .iter()
            .filter_map(|served| self.with_same_host_and_path(served))
            .map(|active| active.stats())
            .collect()
    }
}

impl ActiveRoute {
    fn new(served: Arc<ServedRoute>, files: &ActiveFiles, counters: Arc<RouteCounters>) -> Self {
        let hsts = served
            .route
            .hsts
            .and_then(|age| HeaderValue::try_from(format!("max-age={}", age.as_secs())).ok());

        Self {
            rules: ActiveRules::new(&served.route, files),
            served,
            hsts,
            counters,
        }
    }

    /// Returns the detector of redirect loops.
    pub fn loops(&self) -> &LoopDetector {
        &self.counters.loops
    }

    /// Counts a response whose head was ready after `latency`.
    pub fn record(&self, status: StatusCode, latency: Duration, refused_by: Option<Guard>) {
        let counters = &self.counters;
        if let Some(guard) = refused_by {
            counters.refused[guard as usize].fetch_add(1, Ordering::Relaxed);
        }

        // A replica may send any status up to 999.
        let class = usize::from(status.as_u16() / 100).clamp(1, 5);
        counters.responses[class - 1].fetch_add(1, Ordering::Relaxed);

        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        counters.latency[LatencyHistogram::bucket(latency)].fetch_add(1, Ordering::Relaxed);
        counters.latency_sum_us.fetch_add(micros, Ordering::Relaxed);
    }

    fn stats(&self) -> RouteStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let options = self.served.route.rules.options();

        let mut refused = Vec::new();
        for (guard, count) in Guard::ALL
            .into_iter()
            .zip(self.counters.refused.iter().map(read))
        {
            if count > 0 || options.iter().any(|(key, _)| *key == guard.as_str()) {
                refused.push((guard, count));
            }
        }

        RouteStats {
            refused,
            service: self.served.service_name.clone(),
            host: self.served.route.host.to_string(),
            path: self.served.route.path.clone(),
            responses: self.counters.responses.each_ref().map(read),
            latency: LatencyHistogram(self.counters.latency.each_ref().map(read)),
            latency_sum: Duration::from_micros(read(&self.counters.latency_sum_us)),
        }
    }
}
