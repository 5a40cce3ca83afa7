//! Metrics of HTTP routes and their certificates.

use super::scrape::{Labels, Scrape, labels};
use peer_core::view::HostCertificateView;
use peer_mesh::RouteStats;
use peer_model::canary::traffic::{LATENCY_BUCKETS, LatencyHistogram};
use peer_model::https::host::HostName;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::collections::BTreeMap;
use std::fmt;

/// The names of the entries of [`RouteStats::responses`].
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Adds the requests that this node has served for each route.
pub fn traffic(scrape: &mut Scrape, routes: &[RouteStats]) {
    let mut requests = Vec::new();
    let mut refusals = Vec::new();
    let mut latencies = Vec::new();
    for stats in routes {
        let route = labels(&[
            ("service", &stats.service),
            ("host", &stats.host),
            ("path", &stats.path),
        ]);

        for (class, count) in STATUS_CLASSES.into_iter().zip(stats.responses) {
            let series = [route.clone(), labels(&[("status", class)])].concat();
            requests.push((series, count));
        }
        for (guard, count) in &stats.refused {
            let series = [route.clone(), labels(&[("rule", guard.as_str())])].concat();
            refusals.push((series, *count));
        }
        latencies.push(LatencySeries {
            labels: route,
            histogram: stats.latency,
            sum_seconds: stats.latency_sum.as_secs_f64(),
        });
    }

    scrape.counters(
        "route_requests",
        "Requests that this node has answered on routes, by `service`, `host`, `path` and \
         `status`: 1xx to 5xx",
        requests,
    );
    scrape.counters(
        "route_refused_requests",
        "Requests that a `rule` has refused on this node, by `service`, `host` and `path`",
        refusals,
    );
    scrape.add(
        "route_request_seconds",
        "Time until the headers of a route's responses, by `service`, `host` and `path`",
        Latencies(latencies),
    );
}

/// Adds the state of the certificate of each host that has a route with TLS.
pub fn certificates(scrape: &mut Scrape, hosts: &BTreeMap<HostName, HostCertificateView>) {
    let mut expiries = Vec::new();
    let mut failures = Vec::new();
    for (host, view) in hosts {
        let series = labels(&[("host", host.as_str())]);
        if let Some(not_after) = view.status.not_after {
            expiries.push((series.clone(), not_after.0 / 1_000));
        }
        failures.push((series, u64::from(view.status.error.is_some())));
    }

    scrape.gauges(
        "certificate_expiry_timestamp_seconds",
        "When the certificate of each `host` expires. Absent while it has none",
        expiries,
    );
    scrape.gauges(
        "certificate_order_failing",
        "1 while a `host` needs a new certificate, and its latest order has failed or none can be \
         placed",
        failures,
    );
}

/// Histograms that the data plane has counted. The library's own type accepts only single values.
#[derive(Debug)]
struct Latencies(Vec<LatencySeries>);

#[derive(Debug)]
struct LatencySeries {
    labels: Labels,
    histogram: LatencyHistogram,
    sum_seconds: f64,
}

impl EncodeMetric for Latencies {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        for series in &self.0 {
            let buckets = buckets(&series.histogram);
            let count = buckets.iter().map(|(_, count)| count).sum();

            let mut family = encoder.encode_family(&series.labels)?;
            family.encode_histogram::<NoLabelSet>(series.sum_seconds, count, &buckets, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Returns the upper bound in seconds and the count of each bucket. Only every second bound is
/// kept, which halves the number of series and leaves round numbers.
fn buckets(histogram: &LatencyHistogram) -> Vec<(f64, u64)> {
    let counts = &histogram.0;

    let mut buckets = Vec::new();
    let mut start = 0;
    for end in (2..LATENCY_BUCKETS - 1).step_by(2) {
        let bound = LatencyHistogram::upper_bound_ms(end) / 1e3;
        buckets.push((bound, counts[start..=end].iter().sum()));
        start = end + 1;
    }

    buckets.push((f64::INFINITY, counts[start..].iter().sum()));
    buckets
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::view::{CertificateState, CertificateStatus};
    use peer_model::spec::TlsMode;
    use peer_model::time::WallTime;
    use std::time::Duration;

    fn assert_has_line(text: &str, expected: &str) {
        let has_line = text.lines().any(|line| line == expected);
        assert!(has_line, "{expected} is missing in\n{text}");
    }

    #[test]
    fn route_has_status_classes_and_cumulative_buckets() {
        let mut latency = LatencyHistogram::default();
        for micros in [100, 900, 1_100, 3_000, 60_000_000] {
            latency.record(Duration::from_micros(micros));
        }
        let stats = RouteStats {
            service: "web".to_owned(),
            host: "a.test".to_owned(),
            path: "/api".to_owned(),
            responses: [0, 4, 0, 0, 1],
            latency,
            latency_sum: Duration::from_millis(60_500),
            refused: Default::default(),
        };

        let mut scrape = Scrape::new();
        traffic(&mut scrape, &[stats]);

        let route = r#"service="web",host="a.test",path="/api""#;
        let text = scrape.encode().replace(route, "ROUTE");
        for line in [
            r#"peer_route_requests_total{ROUTE,status="2xx"} 4"#,
            r#"peer_route_requests_total{ROUTE,status="4xx"} 0"#,
            r#"peer_route_requests_total{ROUTE,status="5xx"} 1"#,
            "peer_route_request_seconds_sum{ROUTE} 60.5",
            "peer_route_request_seconds_count{ROUTE} 5",
            r#"peer_route_request_seconds_bucket{le="0.001",ROUTE} 2"#,
            r#"peer_route_request_seconds_bucket{le="0.002",ROUTE} 3"#,
            r#"peer_route_request_seconds_bucket{le="16.384",ROUTE} 4"#,
            r#"peer_route_request_seconds_bucket{le="+Inf",ROUTE} 5"#,
        ] {
            assert_has_line(&text, line);
        }
    }

    fn host(name: &str, status: CertificateStatus) -> (HostName, HostCertificateView) {
        let view = HostCertificateView {
            mode: TlsMode::Auto,
            certificate: None,
            status,
        };
        (HostName::parse(name).unwrap(), view)
    }

    #[test]
    fn host_without_certificate_has_failure_but_no_expiry() {
        let failed = CertificateStatus {
            state: CertificateState::Failed,
            serial: None,
            not_after: None,
            next_attempt: None,
            error: Some("refused".to_owned()),
        };
        let valid = CertificateStatus {
            state: CertificateState::Valid,
            not_after: Some(WallTime(7_000)),
            error: None,
            ..failed.clone()
        };
        let hosts = BTreeMap::from([host("a.test", valid), host("b.test", failed)]);

        let mut scrape = Scrape::new();
        certificates(&mut scrape, &hosts);

        let text = scrape.encode();
        for line in [
            r#"peer_certificate_expiry_timestamp_seconds{host="a.test"} 7"#,
            r#"peer_certificate_order_failing{host="a.test"} 0"#,
            r#"peer_certificate_order_failing{host="b.test"} 1"#,
        ] {
            assert_has_line(&text, line);
        }
        assert!(!text.contains(r#"seconds{host="b.test"}"#));
    }
}
