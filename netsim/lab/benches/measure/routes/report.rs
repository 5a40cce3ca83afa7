//! The table of the benchmark. Every number in it is a median over the rounds.

use super::SCHEMES;
use super::proxies::PROXIES;
use netsim_lab::bench::median;
use netsim_lab::bench::results::Table;

/// The name of peer's measurement with one route.
pub const ONE_HOST: &str = "peer, 1 host";
/// The name of peer's measurement with many routes.
pub const MANY_HOSTS: &str = "peer, 1,000 hosts";

/// The result of one run of `wrk`.
#[derive(Debug, Clone, Copy)]
pub struct Measurement {
    pub proxy: &'static str,
    pub scheme: &'static str,
    pub per_second: f64,
    pub p99_ms: f64,
}

/// Returns a row for each proxy. All rounds have the same proxies and schemes.
pub fn table(rounds: &[Vec<Measurement>]) -> Table {
    let columns = [
        "Proxy",
        "HTTP: req/s",
        "Ratio",
        "p99 (ms)",
        "HTTPS: req/s",
        "Ratio",
        "p99 (ms)",
    ];
    let mut table = Table::new("Routes against the better of nginx and HAProxy", &columns);

    for measurement in rounds.iter().take(1).flatten() {
        if measurement.scheme != SCHEMES[0] {
            continue;
        }

        let mut row = vec![measurement.proxy.to_owned()];
        for scheme in SCHEMES {
            row.extend(cells(rounds, measurement.proxy, scheme));
        }
        table.rows.push(row);
    }
    table
}

fn find(round: &[Measurement], proxy: &str, scheme: &str) -> Option<Measurement> {
    round
        .iter()
        .find(|measurement| measurement.proxy == proxy && measurement.scheme == scheme)
        .copied()
}

/// Returns the highest throughput of the baselines in a round.
fn best_baseline(round: &[Measurement], scheme: &str) -> Option<f64> {
    PROXIES
        .iter()
        .filter(|proxy| proxy.is_baseline)
        .filter_map(|proxy| find(round, proxy.program, scheme))
        .map(|measurement| measurement.per_second)
        .reduce(f64::max)
}

fn cells(rounds: &[Vec<Measurement>], proxy: &str, scheme: &str) -> [String; 3] {
    // `metric` receives the proxy's result and the throughput of the best baseline.
    let median_of = |metric: fn(Measurement, f64) -> f64| {
        median(rounds.iter().filter_map(|round| {
            let own = find(round, proxy, scheme)?;
            Some(metric(own, best_baseline(round, scheme)?))
        }))
    };

    [
        format!("{:.0}", median_of(|own, _| own.per_second)),
        format!("{:.2}", median_of(|own, best| own.per_second / best)),
        format!("{:.1}", median_of(|own, _| own.p99_ms)),
    ]
}
