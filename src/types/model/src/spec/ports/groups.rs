//! Grouping of published ports into ranges, and selection of the ports that are probed.
//!
//! Docker's API lists every port of a range separately. The routing mesh treats a long *run*
//! (consecutive port numbers) as one range, so that its cost does not depend on its length.
//!
//! To *probe* a port is to test that the container accepts connections on it, which shows that a
//! task without a health check is ready.

use crate::limits::{MAX_PROBED_PORTS, MAX_PROBED_RUN, MAX_PROXIED_RANGE};
use crate::spec::{Protocol, PublishMode, PublishedPort};
use std::collections::BTreeSet;

/// One published port, or a range of more than [`MAX_PROXIED_RANGE`] consecutive ingress ports.
///
/// Each port of a range has the same number as its target, because nftables cannot shift a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortGroup<'a> {
    /// The port, or the lowest port of the range.
    pub first: &'a PublishedPort,
    /// The highest port number, if this is a range.
    pub last: Option<u16>,
}

/// Returns the single ports in their original order, followed by the ranges. A port for which
/// `has_options` returns true needs the agent's proxy, so it is never part of a range.
pub fn group_ports(
    ports: &[PublishedPort],
    has_options: impl Fn(&PublishedPort) -> bool,
) -> Vec<PortGroup<'_>> {
    let can_join_range = |port: &&PublishedPort| {
        port.mode == PublishMode::Ingress && port.published == port.target && !has_options(port)
    };
    let mut candidates: Vec<&PublishedPort> = ports.iter().filter(can_join_range).collect();
    candidates.sort_by_key(|port| (port.protocol, port.published));

    let ranges: Vec<PortGroup<'_>> = candidates
        .chunk_by(|port, next| are_consecutive(port, next))
        .filter(|run| run.len() > MAX_PROXIED_RANGE)
        .map(|run| PortGroup {
            first: run[0],
            last: run.last().map(|port| port.published),
        })
        .collect();

    let is_single = |port: &&PublishedPort| !ranges.iter().any(|range| range.contains(port));
    let singles = ports
        .iter()
        .filter(is_single)
        .map(|first| PortGroup { first, last: None });
    singles.chain(ranges.iter().copied()).collect()
}

/// Returns true if `next` has the same protocol as `port`, and the following number.
fn are_consecutive(port: &PublishedPort, next: &PublishedPort) -> bool {
    port.protocol == next.protocol && port.published.checked_add(1) == Some(next.published)
}

/// Returns the target ports that a task without a health check must open before they are routed.
///
/// These are the lowest [`MAX_PROBED_PORTS`] TCP ports outside of runs that are longer than
/// [`MAX_PROBED_RUN`]. Every other port is routed while the task is running.
pub fn probed_ports(ports: &[PublishedPort]) -> BTreeSet<u16> {
    let mut targets: Vec<u16> = ports
        .iter()
        .filter(|p| p.protocol == Protocol::Tcp)
        .map(|p| p.target)
        .collect();
    targets.sort_unstable();
    targets.dedup();

    let short_runs = targets
        .chunk_by(|port, next| next - port == 1)
        .filter(|run| run.len() <= MAX_PROBED_RUN);
    short_runs
        .flatten()
        .copied()
        .take(MAX_PROBED_PORTS)
        .collect()
}

impl PortGroup<'_> {
    fn contains(&self, port: &PublishedPort) -> bool {
        let numbers = self.first.published..=self.last.unwrap_or(self.first.published);
        port.protocol == self.first.protocol && numbers.contains(&port.published)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(number: u16) -> PublishedPort {
        let name = String::new();
        let mode = PublishMode::Ingress;
        PublishedPort {
            name,
            protocol: Protocol::Udp,
            target: number,
            published: number,
            mode,
        }
    }

    fn groups(ports: &[PublishedPort], with_options: u16) -> Vec<(u16, Option<u16>)> {
        let groups = group_ports(ports, |port| port.published == with_options);
        groups
            .iter()
            .map(|group| (group.first.published, group.last))
            .collect()
    }

    #[test]
    fn probed_ports_exclude_udp_and_long_runs_and_are_bounded() {
        let tcp = |number| PublishedPort {
            protocol: Protocol::Tcp,
            ..port(number)
        };
        let mut ports: Vec<_> = (21_100..21_105)
            .chain(8_000..8_004)
            .chain([21, 21])
            .map(tcp)
            .collect();
        ports.push(port(53));
        assert_eq!(
            probed_ports(&ports),
            [21, 8_000, 8_001, 8_002, 8_003].into()
        );
        let scattered: Vec<_> = (1..500).map(|n| tcp(n * 2)).collect();
        assert_eq!(probed_ports(&scattered).len(), MAX_PROBED_PORTS);
    }

    #[test]
    fn long_run_becomes_range_in_any_order() {
        let mut ports: Vec<_> = (60_000..=65_535).rev().chain([80]).map(port).collect();
        ports.push(PublishedPort {
            protocol: Protocol::Tcp,
            ..port(60_001)
        });
        assert_eq!(
            groups(&ports, 0),
            [(80, None), (60_001, None), (60_000, Some(65_535))]
        );
    }

    #[test]
    fn port_with_options_splits_range() {
        let ports: Vec<_> = (1_000..2_000).map(port).collect();
        assert_eq!(
            groups(&ports, 1_500),
            [(1_500, None), (1_000, Some(1_499)), (1_501, Some(1_999))]
        );
    }

    #[test]
    fn short_shifted_and_host_mode_runs_stay_single_ports() {
        let count = |ports: Vec<PublishedPort>| groups(&ports, 0).len();
        assert_eq!(count((1..=256).map(port).collect()), 256);
        assert_eq!(count((1..=257).map(port).collect()), 1);
        assert_eq!(
            count(
                (1..=300)
                    .map(|n| PublishedPort {
                        target: n + 1,
                        ..port(n)
                    })
                    .collect()
            ),
            300
        );
        assert_eq!(
            count(
                (1..=300)
                    .map(|n| PublishedPort {
                        mode: PublishMode::Host,
                        ..port(n)
                    })
                    .collect()
            ),
            300
        );
    }
}
