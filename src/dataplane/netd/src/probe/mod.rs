//! Probes of the data path to other nodes, which find unreachable peers and reduced path MTUs.
//!
//! A probe is an ICMP echo request from this node's router to a peer's router. It takes the same
//! path as the containers' packets, and the peer's kernel answers it. The agents' own connections
//! can work while this path does not, for example behind a firewall that inspects UDP.
//!
//! A *session* probes from one source address, with one socket and one schedule. One runs in the
//! background, and `probe_all` starts a faster one on request.

mod schedule;
mod session;
mod socket;
#[cfg(test)]
mod tests;
mod traffic;

use crate::ProbeResult;
use peer_io_util::clock::aligned_interval;
use peer_io_util::task;
use peer_linux::namespace::Namespace;
use peer_model::ids::NodeId;
use schedule::Budget;
use session::Session;
use socket::ProbeSocket;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use traffic::TrafficCounter;

const BACKGROUND_TICK: Duration = Duration::from_millis(200);
/// The number of ticks between two checks for container traffic. An idle session skips them.
const TRAFFIC_CHECK_TICKS: u32 = 10;
/// At most 10 probes per second while all peers respond, and 70 otherwise. With more than 20 peers,
/// each one is probed less often.
const BACKGROUND_BUDGET: Budget = Budget {
    periodic: 2,
    follow_up: 12,
};
/// [`Prober::probe_all`] runs the same schedule faster, so that a search for the MTU can finish.
const CHECK_TICK: Duration = Duration::from_millis(40);
const CHECK_BUDGET: Budget = Budget {
    periodic: 50,
    follow_up: 50,
};
const CHECK_TIMEOUT: Duration = Duration::from_millis(2_700);
/// The delay after a failure to open the socket.
const REOPEN_DELAY: Duration = Duration::from_secs(5);

/// The addresses between which probes are sent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Targets {
    /// The address of this node's router. Without one, nothing is probed or reported.
    pub source: Option<Ipv4Addr>,
    /// The address of each peer's router.
    pub peers: BTreeMap<NodeId, Ipv4Addr>,
}

/// The problems that the probes have found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The peers that do not respond.
    pub unreachable: BTreeSet<NodeId>,
    /// The peers whose path MTU is below [`peer_model::networks::NETWORK_MTU`], with that MTU.
    pub reduced_mtus: BTreeMap<NodeId, u16>,
}

/// A handle to the task that probes the peers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Prober {
    router: Namespace,
    targets: watch::Receiver<Targets>,
    reports: watch::Receiver<Report>,
    /// Ends the idle state of the probes in the background.
    wake: Arc<Notify>,
}

impl Prober {
    /// Starts probing on the current runtime. The task ends when the sender of `targets` is
    /// dropped, or when all handles and all receivers of reports are.
    ///
    /// # Errors
    /// Fails if no ping socket can be opened inside `router`.
    pub fn start(router: &Namespace, targets: watch::Receiver<Targets>) -> io::Result<Self> {
        // Fail now if probes are impossible. Each session opens a socket of its own.
        ProbeSocket::open(router, Ipv4Addr::UNSPECIFIED)?;
        let traffic = TrafficCounter::open(router)?;

        let (sender, reports) = watch::channel(Report::default());
        let wake = Arc::new(Notify::new());
        let prober = Self {
            router: router.clone(),
            targets: targets.clone(),
            reports,
            wake: wake.clone(),
        };

        let router = router.clone();
        task::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                _ = monitor(&router, traffic, targets, &wake, &sender) => {}
            }
        });

        Ok(prober)
    }

    /// Returns a receiver that is notified when the report changes.
    pub fn reports(&self) -> watch::Receiver<Report> {
        self.reports.clone()
    }

    /// Probes all peers now, and returns a result for each within three seconds.
    pub async fn probe_all(&self) -> BTreeMap<NodeId, ProbeResult> {
        // The reports must soon agree with this result.
        self.wake.notify_one();

        let Targets { source, peers } = self.targets.borrow().clone();
        let no_response = ProbeResult {
            round_trip: None,
            mtu: None,
        };
        let mut results = peers
            .keys()
            .map(|node| (*node, no_response.clone()))
            .collect();

        let Some(source) = source else {
            return results;
        };
        let Some(mut session) = Session::open(&self.router, source, CHECK_TICK, CHECK_BUDGET)
        else {
            return results;
        };
        session.set_peers(peers);

        let measured = timeout(CHECK_TIMEOUT, session.measure(&mut results)).await;
        if measured.is_err() {
            // A search on a slow path does not finish in time. Use the largest size that is known
            // to work, from this search or from the one in the background.
            let report = self.reports.borrow();
            for (node, result) in &mut results {
                if result.round_trip.is_some() && result.mtu.is_none() {
                    let background_mtu = report.reduced_mtus.get(node).copied();
                    result.mtu = background_mtu.max(session.schedule.mtu_lower_bound(*node));
                }
            }
        }

        results
    }
}

/// Probes the targets and publishes the reports, until the sender of `targets` is dropped.
async fn monitor(
    router: &Namespace,
    mut traffic: TrafficCounter,
    mut targets: watch::Receiver<Targets>,
    wake: &Notify,
    reports: &watch::Sender<Report>,
) -> Result<(), watch::error::RecvError> {
    let mut traffic_checks = aligned_interval(BACKGROUND_TICK * TRAFFIC_CHECK_TICKS);

    // Each iteration runs one session. It lasts while the source is the same and there are peers.
    loop {
        publish(reports, Report::default());

        let Targets { source, peers } = targets.borrow_and_update().clone();
        let Some(address) = source.filter(|_| !peers.is_empty()) else {
            targets.changed().await?;
            continue;
        };
        let Some(mut session) = Session::open(router, address, BACKGROUND_TICK, BACKGROUND_BUDGET)
        else {
            sleep(REOPEN_DELAY).await;
            continue;
        };
        session.set_peers(peers);

        while !session.peers.is_empty() {
            tokio::select! {
                _ = session.step() => {}
                () = wake.notified() => session.schedule.activate(),
                _ = traffic_checks.tick() => session.after_traffic_check(traffic.check_for_traffic()),
                changed = targets.changed() => {
                    changed?;
                    let latest = targets.borrow_and_update().clone();
                    if latest.source != source {
                        break;
                    }
                    session.set_peers(latest.peers);
                }
            }
            publish(reports, session.schedule.report());
        }
    }
}

/// Replaces the report, and notifies the receivers if it has changed.
fn publish(reports: &watch::Sender<Report>, report: Report) {
    reports.send_if_modified(|current| {
        let has_changed = *current != report;
        *current = report;
        has_changed
    });
}
