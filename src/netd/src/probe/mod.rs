//! Probes of the data path to other nodes, which find unreachable peers and reduced path MTUs.
//!
//! A probe is an ICMP echo request from this node's router to a peer's router. It takes the same
//! path as the containers' packets, and the peer's kernel answers it. The agents' own connections
//! can work while this path does not, for example behind a firewall that inspects UDP.

mod schedule;
mod socket;
#[cfg(test)]
mod tests;

use crate::ProbeResult;
use peer_linux::namespace::Namespace;
use peer_model::ids::NodeId;
use schedule::{Budget, Probe, Schedule};
use socket::{ProbeSocket, Reply};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

const BACKGROUND_TICK: Duration = Duration::from_millis(200);
/// At most 10 probes per second while nothing changes, and 70 otherwise. With more than 20 peers,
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
    /// The peers whose path MTU is below [`peer_model::network::NETWORK_MTU`], with that MTU.
    pub reduced_mtus: BTreeMap<NodeId, u16>,
}

/// A handle to the task that probes the peers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Prober {
    router: Namespace,
    targets: watch::Receiver<Targets>,
    reports: watch::Receiver<Report>,
}

impl Prober {
    /// Starts probing on the current runtime. The task ends when the sender of `targets` is
    /// dropped, or when all handles and all receivers of reports are.
    ///
    /// # Errors
    /// Fails if no ping socket can be opened inside `router`.
    pub fn start(router: &Namespace, targets: watch::Receiver<Targets>) -> io::Result<Self> {
        ProbeSocket::open(router, Ipv4Addr::UNSPECIFIED)?;
        let (sender, reports) = watch::channel(Report::default());
        let prober = Self {
            router: router.clone(),
            targets: targets.clone(),
            reports,
        };
        let router = router.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                _ = monitor(&router, targets, &sender) => {}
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
        let Targets { source, peers } = self.targets.borrow().clone();
        let mut results: BTreeMap<_, _> = peers
            .keys()
            .map(|node| {
                (
                    *node,
                    ProbeResult {
                        round_trip: None,
                        mtu: None,
                    },
                )
            })
            .collect();
        let Some(mut session) =
            source.and_then(|source| Session::open(&self.router, source, CHECK_TICK, CHECK_BUDGET))
        else {
            return results;
        };
        session.set_peers(peers);
        let measure = async {
            while !session.peers.is_empty() {
                let Some(Reply {
                    node,
                    probe,
                    round_trip,
                    ..
                }) = session.step().await
                else {
                    continue;
                };
                let Some(result) = results.get_mut(&node) else {
                    continue;
                };
                if !matches!(probe, Probe::Padded(_)) {
                    result.round_trip =
                        Some(result.round_trip.unwrap_or(round_trip).min(round_trip));
                }
                result.mtu = session.schedule.mtu(node);
                if result.mtu.is_some() {
                    session.remove(node);
                }
            }
        };
        if timeout(CHECK_TIMEOUT, measure).await.is_err() {
            // A search on a slow path does not finish in time.
            let report = self.reports.borrow();
            for (node, result) in results
                .iter_mut()
                .filter(|(_, r)| r.round_trip.is_some() && r.mtu.is_none())
            {
                result.mtu = report
                    .reduced_mtus
                    .get(node)
                    .copied()
                    .max(session.schedule.mtu_lower_bound(*node));
            }
        }
        results
    }
}

/// Probes the targets and publishes the reports, until the sender of `targets` is dropped.
async fn monitor(
    router: &Namespace,
    mut targets: watch::Receiver<Targets>,
    reports: &watch::Sender<Report>,
) -> Result<(), watch::error::RecvError> {
    let publish =
        |report: Report| reports.send_if_modified(|old| std::mem::replace(old, report) != *old);
    loop {
        publish(Report::default());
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
                changed = targets.changed() => {
                    changed?;
                    let latest = targets.borrow_and_update().clone();
                    if latest.source != source {
                        break;
                    }
                    session.set_peers(latest.peers);
                }
            }
            publish(session.schedule.report());
        }
    }
}

/// A [`Schedule`] with its socket and its timer.
struct Session {
    socket: ProbeSocket,
    ticks: Interval,
    schedule: Schedule,
    peers: BTreeMap<NodeId, Ipv4Addr>,
}

impl Session {
    /// Logs the error and returns `None` if the socket cannot be opened.
    fn open(router: &Namespace, source: Ipv4Addr, tick: Duration, budget: Budget) -> Option<Self> {
        let socket = ProbeSocket::open(router, source);
        let socket = socket
            .inspect_err(|error| tracing::warn!(%error, "failed to probe the other nodes"))
            .ok()?;
        let mut ticks = interval(tick);
        // Catching up after a stall would leave the peers no time to reply.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Some(Self {
            socket,
            ticks,
            schedule: Schedule::new(budget),
            peers: BTreeMap::new(),
        })
    }

    fn set_peers(&mut self, peers: BTreeMap<NodeId, Ipv4Addr>) {
        for node in self.peers.keys().filter(|node| !peers.contains_key(node)) {
            self.schedule.remove(*node);
        }
        for (node, _) in peers
            .iter()
            .filter(|(node, address)| self.peers.get(node) != Some(address))
        {
            self.schedule.insert(*node);
        }
        self.peers = peers;
    }

    fn remove(&mut self, node: NodeId) {
        self.peers.remove(&node);
        self.schedule.remove(node);
    }

    /// Processes the next reply, which it returns, or the next tick. It is safe to cancel.
    async fn step(&mut self) -> Option<Reply> {
        tokio::select! {
            biased;
            reply = self.socket.receive() => {
                self.peers.get(&reply.node).filter(|address| reply.sender == **address)?;
                self.schedule.receive(reply.node, reply.probe);
                Some(reply)
            }
            _ = self.ticks.tick() => {
                for (node, probe) in self.schedule.tick() {
                    self.socket.send(node, *self.peers.get(&node)?, probe);
                }
                None
            }
        }
    }
}
