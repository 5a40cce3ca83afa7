//! The state of standbys for clients, and the work of this node's agent.

use super::commands::is_primary_lost;
use super::groups::{RequestedStorage, Writers};
use super::sets::{self, UsableStandby, VolumeSet};
use crate::features::volumes::queries::unavailability;
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use peer_api_types::StandbyState;
use peer_model::ids::NodeId;
use peer_model::limits::STANDBY_BEHIND_LAG;
use peer_model::record::{Hlc, Key, RevisionId};
use peer_model::spec::StandbyMode;
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::standby::StandbyFault;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a node may take to send the first report about a standby.
const FIRST_REPORT_GRACE: Duration = Duration::from_secs(30);

/// The standby of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyView {
    /// The mode that the labels request. `None` if no labelled service uses the volume.
    pub mode: Option<StandbyMode>,
    /// The state of the copy on `node`.
    pub state: StandbyState,
    /// The node that must keep the standby.
    pub node: Option<NodeId>,
    /// The hostname of that node, or an empty string.
    pub hostname: String,
    /// The age of that node's latest complete snapshot.
    pub lag: Option<Duration>,
    /// Why that node's latest transfer has failed, if it has.
    pub fault: Option<StandbyFault>,
    /// True if the primary cannot send its last writes.
    pub is_primary_lost: bool,
    /// The standbys on available nodes that could be promoted, the most recent one first.
    pub usable: Vec<UsableStandby>,
}

/// What an agent needs to know about a bound volume, to convert it and to keep its copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyWork {
    /// The binding.
    pub binding: VolumeBinding,
    /// The binding's version.
    pub version: Hlc,
    /// The hostname of the binding's node.
    pub hostname: String,
    /// The address of that node's agent, unless it is unreachable.
    pub addr: Option<SocketAddr>,
    /// The storage that the services request.
    pub storage: RequestedStorage,
    /// The latest revision of those services. A failed conversion is repeated when it changes.
    pub revision: Option<RevisionId>,
    /// True if the volume has a working primary and a current standby, and so needs no older copy.
    pub is_protected: bool,
}

impl Query<'_> {
    /// Returns the work for all bound volumes, by name. `is_protected` also depends on the time.
    pub fn standby_work(&self) -> BTreeMap<String, StandbyWork> {
        let cluster = self.cluster;
        let mut work = BTreeMap::new();
        if cluster.store.volumes().next().is_none() {
            return work;
        }

        let writers = Writers::new(&cluster.store, &cluster.specs);
        let views = self.standby_views_for(&writers);
        for binding in cluster.store.volumes() {
            let name = &binding.name;
            let is_reachable = cluster.members.is_reachable(binding.node);
            let is_protected = views
                .get(name)
                .is_some_and(|view| view.state == StandbyState::Current && !view.is_primary_lost);

            let item = StandbyWork {
                binding: binding.clone(),
                version: self.index(&Key::Volume(name.clone())),
                hostname: cluster.store.hostname(binding.node),
                addr: cluster
                    .members
                    .address(binding.node)
                    .filter(|_| is_reachable),
                storage: writers.due_storage(name),
                revision: writers.revision(name),
                is_protected,
            };
            work.insert(name.clone(), item);
        }
        work
    }

    /// Returns the standby of each volume that is in a set.
    pub(crate) fn standby_views(&self) -> BTreeMap<String, StandbyView> {
        let store = &self.cluster.store;
        if store.volumes().all(|binding| binding.replication.is_none()) {
            return BTreeMap::new();
        }

        self.standby_views_for(&Writers::new(store, &self.cluster.specs))
    }

    fn standby_views_for(&self, writers: &Writers<'_>) -> BTreeMap<String, StandbyView> {
        let mut views = BTreeMap::new();
        for set in sets::all(&self.cluster.store).values() {
            let view = self.standby_view(set, writers);
            for name in set.names() {
                views.insert(name.to_owned(), view.clone());
            }
        }
        views
    }

    pub(super) fn standby_view(&self, set: &VolumeSet<'_>, writers: &Writers<'_>) -> StandbyView {
        let cluster = self.cluster;
        let node = set.replication.standby;

        let complete = set.complete_standbys(cluster, self.now.mono);
        let own = complete.iter().find(|standby| Some(standby.node) == node);
        let lag = own.map(|standby| standby.lag);

        let mut usable = set.usable_standbys(cluster, self.now.mono);
        usable.retain(|standby| self.is_responsive(standby.node));

        let report = node.and_then(|node| set.reports(cluster, self.now.mono).remove(&node));
        let has_report = report.is_some();
        let fault = report.and_then(|report| report.fault);

        let state = match (lag, &fault) {
            _ if !node.is_some_and(|node| self.is_responsive(node)) => StandbyState::Missing,
            (_, Some(StandbyFault::Full)) => StandbyState::Full,
            (Some(lag), _) if lag <= STANDBY_BEHIND_LAG => StandbyState::Current,
            (Some(_), _) => StandbyState::Behind,
            (None, None) if has_report => StandbyState::Copying,
            (None, _) if self.is_new_assignment(set) => StandbyState::Copying,
            (None, _) => StandbyState::Missing,
        };

        StandbyView {
            mode: set.names().filter_map(|name| writers.mode(name)).min(),
            state,
            node,
            hostname: node.map_or_else(String::new, |node| cluster.store.hostname(node)),
            lag,
            fault,
            is_primary_lost: is_primary_lost(set, cluster),
            usable,
        }
    }

    /// Returns true if the agent and the engine of `node` respond.
    fn is_responsive(&self, node: NodeId) -> bool {
        self.cluster.members.is_reachable(node) && unavailability(node, self.cluster).is_none()
    }

    /// Returns true if the set's bindings or this agent are too new for a standby's first report.
    pub(super) fn is_new_assignment(&self, set: &VolumeSet<'_>) -> bool {
        let version = self.index(&Key::Volume(set.name().to_owned()));
        let uptime = self.cluster.standby_reports.uptime(self.now.mono);
        age(self, version.wall()).min(uptime) < FIRST_REPORT_GRACE
    }
}
