//! The tables of the benchmark. Every number in them is a median over the rounds.

use super::PEER;
use super::workloads::Workload;
use netsim_lab::bench::median;
use netsim_lab::bench::results::Table;
use std::collections::BTreeMap;

/// The requests per second in one round, by the names of the workload and of the proxy.
pub type Round = BTreeMap<(&'static str, &'static str), f64>;

/// Returns a row for each workload, and a column for each of `proxies`. The ratio compares peer
/// with the best of `baselines`.
pub fn table(
    title: &str,
    workloads: &[Workload],
    proxies: &[&'static str],
    baselines: &[&'static str],
    rounds: &[Round],
) -> Table {
    let columns = [&["Requests per second"], proxies, &[PEER, "Ratio"]].concat();
    let mut table = Table::new(title, &columns);

    for Workload { name, .. } in workloads {
        let mut row = vec![name.to_string()];
        for proxy in proxies.iter().chain([&PEER]) {
            let rates = rounds.iter().map(|round| round[&(*name, *proxy)]);
            row.push(format!("{:.0}", median(rates)));
        }

        let ratios = rounds.iter().map(|round| {
            let rates = baselines.iter().map(|proxy| round[&(*name, *proxy)]);
            round[&(*name, PEER)] / rates.fold(0.0, f64::max)
        });
        row.push(format!("{:.2}", median(ratios)));
        table.rows.push(row);
    }
    table
}
