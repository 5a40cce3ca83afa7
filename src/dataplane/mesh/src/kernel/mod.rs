//! Kernel data plane, based on nftables DNAT and connection tracking (conntrack).
//!
//! The kernel forwards connections on a published port to local and remote replicas without
//! involving this process. It reaches a remote replica through the ingress network. Except for a
//! long range of ports, the userspace listener for the same port is always open, and handles the
//! connections that the rules do not match. The rules remain when the agent exits. After a restart,
//! the agent replaces them once it has a route table.
//!
//! Conntrack is used to uphold the mesh's invariants:
//!
//! - [`MeshEvent::Applied`] is sent when the table's rules are installed and no connection attempt
//!   is pending to a replica that the rules no longer include.
//! - [`MeshEvent::Drained`] is sent when the replica has no conntrack entry with recent traffic.
//!
//! Entries for a stopped replica or a failed node are deleted, so that clients do not hang on them.
//!
//! To *uninstall* is to remove the rules permanently. The *rules lock* ensures that only one agent
//! on a host writes them.
//!
//! [`MeshEvent::Applied`]: peer_routing::MeshEvent::Applied
//! [`MeshEvent::Drained`]: peer_routing::MeshEvent::Drained

mod canary;
mod direct_probe;
mod error;
mod forward_rule;
mod gate;
mod handover;
mod host;
mod listing;
mod netfilter;
mod ranges;
mod reconciler;
mod rules;
mod split;
mod stale_entries;
#[cfg(test)]
mod tests;
mod view;

use super::{DataPlane, MeshEventSender, MeshView, TunnelKind, TunnelOpener, UserspaceDataPlane};
use crate::listeners::Ranges;
pub use error::AcquireError;
use error::SyncError;
use futures_util::future::BoxFuture;
use host::RulesLock;
pub use host::{acquire, check_support, docker_uses_nftables};
use peer_io_util::held_sockets::SocketHolder;
use peer_linux::conntrack::{self, EntryFilter};
use peer_linux::netlink::Netlink;
use peer_model::https::CertificateTable;
use peer_model::ids::{NodeId, TaskId};
use peer_model::problem::NodeProblem;
use peer_routing::{Backend, Port, RouteTable};
use ranges::TargetIndex;
use reconciler::Reconciler;
pub use rules::RuleConfig;
use rules::Rules;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Capacity of the queue of events from the userspace data plane.
const MAX_EVENTS: usize = 64;

/// The nftables data plane, with a userspace data plane as its fallback.
pub struct KernelDataPlane {
    userspace: UserspaceDataPlane,
    /// The latest table and its version. A table that is replaced before it is applied is skipped.
    tables: watch::Sender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<DrainRequest>,
    writer: Arc<RuleWriter>,
    backends_by_port: Arc<parking_lot::Mutex<BackendsByPort>>,
    target_index: watch::Receiver<TargetIndex>,
}

/// The arguments of [`DataPlane::await_drained`].
struct DrainRequest {
    task: TaskId,
    deregistered_everywhere: bool,
}

/// Current and recent backends of the rules, per port. Used to map addresses in rules and conntrack
/// entries back to tasks.
type BackendsByPort = BTreeMap<Port, BTreeMap<TaskId, Backend>>;

/// Serializes rule updates, and rejects them after the rules were uninstalled.
struct RuleWriter {
    config: RuleConfig,
    /// `None` after the rules were uninstalled.
    lock: Mutex<Option<RulesLock>>,
}

/// Proof that this host supports the kernel data plane and that this agent holds the rules lock.
/// Returned by [`acquire`].
pub struct KernelAccess {
    config: RuleConfig,
    lock: RulesLock,
}

impl KernelDataPlane {
    /// Starts the kernel data plane and its userspace fallback. Both run until `stop` is cancelled.
    /// See [`UserspaceDataPlane::start`] for the other parameters.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub async fn start(
        access: KernelAccess,
        bind: IpAddr,
        holder: SocketHolder,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let KernelAccess { config, lock } = access;
        let netlink = Netlink::open()?;
        let existing_rules = host::list_rules().await;
        if let Err(error) = conntrack::keep_half_closed_connections() {
            tracing::warn!(
                %error,
                "half-closed connections to published ports end after 60 s of silence"
            );
        }

        // The userspace data plane reports to the reconciler, which combines the events of both.
        let (event_sender, userspace_events) = mpsc::channel(MAX_EVENTS);
        let userspace = UserspaceDataPlane::start_with(
            bind,
            holder,
            tunnels,
            event_sender,
            stop.clone(),
            Ranges::ForwardedByKernel,
        );

        let (tables, latest_table) = watch::channel((0, Arc::default()));
        let (drains, drain_queue) = mpsc::unbounded_channel();
        let writer = Arc::new(RuleWriter {
            config,
            lock: Mutex::new(Some(lock)),
        });
        let reconciler =
            Reconciler::new(&userspace, writer.clone(), netlink, events, existing_rules);
        let (backends_by_port, target_index) = reconciler.shared_state();
        tokio::spawn(reconciler.run(latest_table, drain_queue, userspace_events, stop));

        Ok(Self {
            userspace,
            tables,
            drains,
            writer,
            backends_by_port,
            target_index,
        })
    }
}

impl DataPlane for KernelDataPlane {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        self.userspace.apply(version, table.clone());
        self.tables.send_replace((version, table));
    }

    fn set_certificates(&self, table: Arc<CertificateTable>) {
        self.userspace.set_certificates(table);
    }

    fn await_drained(&self, task: TaskId, deregistered_everywhere: bool) {
        let _ = self.drains.send(DrainRequest {
            task,
            deregistered_everywhere,
        });
    }

    fn accept_tunnel(
        &self,
        kind: TunnelKind,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        self.userspace.accept_tunnel(kind, send, recv);
    }

    fn accept_edge_relay(
        &self,
        worker: NodeId,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        self.userspace.accept_edge_relay(worker, send, recv);
    }

    /// Reads the rules and the connections back from the kernel.
    fn view(&self) -> MeshView {
        let (listing, mut entries) = tokio::task::block_in_place(|| {
            let listing = tokio::runtime::Handle::current().block_on(host::list_rules());
            let entries = Netlink::open()
                .and_then(|mut netlink| conntrack::list(&mut netlink, EntryFilter::All));

            // If conntrack cannot be read, report no open connections.
            (listing.unwrap_or_default(), entries.unwrap_or_default())
        });
        self.target_index.borrow().normalize(&mut entries);

        let blocked_ranges = ranges::unreachable(&self.userspace.routing().table());
        let mut backends_by_port = self.backends_by_port.lock();
        view::merge(
            self.userspace.view(),
            &mut backends_by_port,
            &listing.ports,
            &blocked_ranges,
            &entries,
        )
    }

    fn route_stats(&self) -> Vec<crate::RouteStats> {
        self.userspace.route_stats()
    }

    fn redirect_loops(&self) -> Vec<NodeProblem> {
        self.userspace.redirect_loops()
    }

    fn stop_listening(&self) {
        self.userspace.stop_listening();
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        self.userspace.close()
    }

    fn uninstall(&self) -> BoxFuture<'static, ()> {
        let writer = self.writer.clone();
        Box::pin(async move { writer.uninstall().await })
    }
}

impl RuleWriter {
    /// Replaces the rules. The mutex stays locked meanwhile, so that `uninstall` cannot overlap.
    async fn write(&self, rules: &Rules) -> Result<(), SyncError> {
        let lock = self.lock.lock().await;
        if lock.is_none() {
            return Err(SyncError::Uninstalled);
        }

        if rules.has_targets() {
            host::enable_ip_forwarding().map_err(SyncError::IpForwarding)?;
        }
        host::write_rules(rules, &self.config)
            .await
            .map_err(SyncError::Nft)
    }

    /// Installs the iptables rule that lets the mesh's traffic pass the engine's filter. Returns
    /// true if the rule is then in place.
    async fn install_forward_rule(&self) -> Result<bool, SyncError> {
        let lock = self.lock.lock().await;
        if lock.is_none() {
            return Err(SyncError::Uninstalled);
        }

        forward_rule::install().await.map_err(SyncError::Iptables)
    }

    async fn uninstall(&self) {
        let mut lock = self.lock.lock().await;
        if lock.take().is_some() {
            remove_rules().await;
        }
    }
}

async fn remove_rules() {
    if let Err(error) = host::write_rules(&Rules::default(), &RuleConfig::default()).await {
        tracing::warn!(
            %error,
            "failed to remove the mesh's rules; run `nft delete table ip {}`",
            rules::TABLE
        );
    }

    if let Err(error) = forward_rule::remove().await {
        tracing::warn!(
            %error,
            "failed to remove the iptables rule with the comment \"peer mesh\""
        );
    }
}

/// Removes rules left by an agent that is no longer running. Called by an agent that uses the
/// userspace data plane.
pub async fn remove_stale_rules() {
    // If another agent holds the lock, the rules are in use.
    let Ok(_lock) = RulesLock::take() else { return };

    if host::has_table(rules::TABLE).await {
        tracing::info!("removing mesh rules left by a previous agent");
        return remove_rules().await;
    }

    // The previous agent may have left its iptables rule without a table. This fails if the agent
    // may not use iptables.
    let _ = forward_rule::remove().await;
}
