//! The metrics of one scrape, collected in a `prometheus-client` registry.
//!
//! Names are given without the `peer_` prefix, and counters without `_total`. The library adds
//! both, and a final period to each help text.
//!
//! `docs/reference/metrics.md` is generated from a scrape. Every scrape must therefore declare
//! every metric, and a help text names its metric's labels in backticks.

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Metric, Registry};
use std::fmt;

/// The label names and values of one series.
pub type Labels = Vec<(&'static str, String)>;

/// Builds labels from names and values.
pub fn labels(pairs: &[(&'static str, &str)]) -> Labels {
    pairs
        .iter()
        .map(|(name, value)| (*name, (*value).to_owned()))
        .collect()
}

/// The metrics of one response.
pub struct Scrape(Registry);

impl Scrape {
    pub fn new() -> Self {
        Self(Registry::with_prefix("peer"))
    }

    /// Adds a metric of any type.
    pub fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, AlwaysDeclared(metric));
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl TryInto<i64>) {
        self.add(name, help, ConstGauge::new(saturate(value)));
    }

    /// Adds a gauge without labels, which has no series if its value is unknown.
    pub fn optional_gauge(&mut self, name: &str, help: &str, value: Option<impl TryInto<i64>>) {
        self.add(name, help, OptionalGauge(value.map(saturate)));
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    /// Adds a gauge with one series for each row.
    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let family = Family::<Labels, Gauge>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).set(saturate(value));
        }
        self.add(name, help, family);
    }

    /// Adds a counter with one series for each row.
    pub fn counters(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Labels, u64)>,
    ) {
        let family = Family::<Labels, Counter>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).inc_by(value);
        }
        self.add(name, help, family);
    }

    /// Returns the metrics in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut out = String::new();
        // Writing to a string can't fail.
        let _ = text::encode(&mut out, &self.0);
        out
    }
}

/// Converts an unsigned value to the library's gauge type.
fn saturate(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[derive(Debug)]
struct OptionalGauge(Option<i64>);

impl EncodeMetric for OptionalGauge {
    fn encode(&self, encoder: MetricEncoder) -> fmt::Result {
        match self.0 {
            Some(value) => ConstGauge::new(value).encode(encoder),
            None => Ok(()),
        }
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// A metric whose type and help text are sent even if it has no series yet, so that every scrape
/// lists all metrics. The library would omit it.
#[derive(Debug)]
struct AlwaysDeclared<M>(M);

impl<M: EncodeMetric> EncodeMetric for AlwaysDeclared<M> {
    fn encode(&self, encoder: MetricEncoder) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.0.metric_type()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut scrape = Scrape::new();
        scrape.gauges("x", "X", [(labels(&[("a", "b"), ("c", "x\"y\\z\n")]), 1)]);
        assert_eq!(
            scrape.encode().lines().nth(2),
            Some(r#"peer_x{a="b",c="x\"y\\z\n"} 1"#)
        );
    }

    #[test]
    fn metric_without_series_is_declared() {
        let mut scrape = Scrape::new();
        scrape.counters("x", "X", []);
        assert_eq!(
            scrape.encode(),
            "# HELP peer_x X.\n# TYPE peer_x counter\n# EOF\n"
        );
    }
}
