//! The table of the benchmark. Every number in it is a median over the rounds.

use super::SCHEMES;
use super::proxies::PROXIES;
use crate::bench::median;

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

/// Renders the rounds as Markdown. All rounds have the same proxies and schemes.
pub fn table(rounds: &[Vec<Measurement>]) -> String {
    let mut text = String::from(
        "Ratios compare with the better of nginx and HAProxy in the same round. \
         Above 1 is better.\n\n\
         | Scheme | Proxy | Requests/s | Ratio | p99 in ms | Ratio |\n\
         |---|---|---|---|---|---|\n",
    );

    for scheme in SCHEMES {
        for measurement in rounds.iter().take(1).flatten() {
            if measurement.scheme == scheme {
                text += &row(rounds, measurement.proxy, scheme);
            }
        }
    }

    text += "\n";
    for scheme in SCHEMES {
        let ratio = median(rounds.iter().filter_map(|round| {
            let many = find(round, MANY_HOSTS, scheme)?;
            let one = find(round, ONE_HOST, scheme)?;
            Some(many.per_second / one.per_second)
        }));
        text += &format!("Throughput with 1,000 hosts vs. one host, {scheme}: {ratio:.2}\n");
    }
    text
}

fn find(round: &[Measurement], proxy: &str, scheme: &str) -> Option<Measurement> {
    round
        .iter()
        .find(|measurement| measurement.proxy == proxy && measurement.scheme == scheme)
        .copied()
}

/// Returns the highest throughput and the lowest latency of the baselines in a round. They may come
/// from different proxies.
fn best_baseline(round: &[Measurement], scheme: &str) -> Option<Measurement> {
    PROXIES
        .iter()
        .filter(|proxy| proxy.is_baseline)
        .filter_map(|proxy| find(round, proxy.program, scheme))
        .reduce(|best, other| Measurement {
            per_second: best.per_second.max(other.per_second),
            p99_ms: best.p99_ms.min(other.p99_ms),
            ..best
        })
}

fn row(rounds: &[Vec<Measurement>], proxy: &str, scheme: &str) -> String {
    // `metric` receives the proxy's result and the best baseline.
    let median_of = |metric: fn(Measurement, Measurement) -> f64| {
        median(rounds.iter().filter_map(|round| {
            let own = find(round, proxy, scheme)?;
            Some(metric(own, best_baseline(round, scheme)?))
        }))
    };

    format!(
        "| {scheme} | {proxy} | {:.0} | {:.2} | {:.2} | {:.2} |\n",
        median_of(|own, _| own.per_second),
        median_of(|own, best| own.per_second / best.per_second),
        median_of(|own, _| own.p99_ms),
        median_of(|own, best| best.p99_ms / own.p99_ms),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(proxy: &'static str, per_second: f64, p99_ms: f64) -> Measurement {
        Measurement {
            proxy,
            scheme: "http",
            per_second,
            p99_ms,
        }
    }

    #[test]
    fn ratios_use_better_baseline_for_each_metric() {
        let round = vec![
            plain("nginx", 1_000.0, 2.0),
            plain("haproxy", 800.0, 1.0),
            plain("caddy", 5_000.0, 0.1),
            plain(ONE_HOST, 900.0, 4.0),
            plain(MANY_HOSTS, 450.0, 4.0),
        ];

        let text = table(&[round]);
        assert!(
            text.contains("| http | peer, 1 host | 900 | 0.90 | 4.00 | 0.25 |"),
            "{text}"
        );
        assert!(text.contains("one host, http: 0.50"), "{text}");
    }
}
