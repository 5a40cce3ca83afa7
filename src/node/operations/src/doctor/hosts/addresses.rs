//! The check that each address of a host leads to the edge's HTTP port.

use super::probe::Fault;
use super::{Edge, Lookups, Problem, Problems, probe, run_bounded};
use peer_model::https::host::HostName;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// One address of a host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    host: HostName,
    endpoint: SocketAddr,
}

pub(super) async fn find_problems(edge: &Edge, lookups: Lookups) -> Problems {
    let mut problems = Problems::new();
    let mut report = |problem: Problem, host: &HostName| {
        problems.entry(problem).or_default().insert(host.clone());
    };

    let mut targets = Vec::new();
    for (host, lookup) in lookups {
        let addresses = match lookup {
            Ok(addresses) => addresses,
            Err(problem) => {
                report(problem, &host);
                continue;
            }
        };

        for ip in addresses {
            // Only a challenge can show that another machine forwards to the nodes.
            if edge.node_addresses.contains(&ip) || edge.thumbprints.contains_key(&host) {
                targets.push(Target {
                    host: host.clone(),
                    endpoint: edge.endpoint(ip),
                });
            } else {
                report(Problem::Elsewhere(ip), &host);
            }
        }
    }

    let results = probe_all(edge, &targets).await;
    for target in &targets {
        let fault = match results.get(target) {
            Some(Ok(())) => continue,
            Some(Err(fault)) => fault.clone(),
            None => {
                report(Problem::Unchecked, &target.host);
                continue;
            }
        };

        let ip = target.endpoint.ip();
        if !edge.node_addresses.contains(&ip) {
            report(Problem::Elsewhere(ip), &target.host);
        }
        report(Problem::Http(target.endpoint, fault), &target.host);
    }

    problems
}

/// Connects to each target, and requests a challenge if the nodes answer those of its host. A
/// target has no result if the time limit has ended.
async fn probe_all(edge: &Edge, targets: &[Target]) -> BTreeMap<Target, Result<(), Fault>> {
    // One connection to each endpoint comes first, so that a blocked port costs only one timeout.
    let mut endpoints = BTreeSet::new();
    let mut jobs = Vec::new();
    for target in targets {
        let endpoint = target.endpoint;
        if endpoints.insert(endpoint) {
            jobs.push(async move { (endpoint, probe::connect(endpoint).await.map(drop)) });
        }
    }
    let connections = BTreeMap::from_iter(run_bounded(jobs).await);

    let mut results = BTreeMap::new();
    let mut jobs = Vec::new();
    for target in targets {
        let target = target.clone();
        let Some(connection) = connections.get(&target.endpoint) else {
            continue;
        };

        if connection.is_ok()
            && let Some(thumbprint) = edge.thumbprints.get(&target.host).cloned()
        {
            jobs.push(async move {
                let result = probe::challenge(target.endpoint, &target.host, &thumbprint).await;
                (target, result)
            });
        } else {
            results.insert(target, connection.clone());
        }
    }

    results.extend(run_bounded(jobs).await);
    results
}
