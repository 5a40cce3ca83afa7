//! This node's description and [standalone](crate::features::networks) containers, which it
//! publishes as records.
//!
//! The description has facts such as the node's hostname, its resources and the state of its
//! engine. The record of the standalone containers is called `Attachments`. Both records are
//! written with `Term::ZERO`, because they need no leader.
//!
//! Invariant: the values in memory are authoritative. A stored record that differs is overwritten.

mod ports;

use crate::state::io::Boot;
use crate::state::outbox::Outbox;
use peer_model::engine::EngineInfo;
use peer_model::ids::ServiceId;
use peer_model::limits::{MAX_NODE_ROUTES, MAX_STANDALONE_CONTAINERS};
use peer_model::networks::{Attachments, Ipv4Net, NetworkSupport};
use peer_model::nodes::{EngineState, NodeDescription};
use peer_model::problem::{ConditionKind, MAX_PROBLEMS, MAX_PROBLEMS_PER_KIND, NodeProblem};
use peer_model::record::{Key, Term, Value};
use peer_model::services::RestrictionId;
use peer_model::time::Now;
use peer_model::trust::PublicKey;
use peer_model::volumes::standby::StandbySupport;
use peer_store::Store;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The current description of this node. A node is the only writer of its description.
pub struct LocalDescription {
    description: NodeDescription,
    /// The standalone containers. `None` until this generation has received a report.
    attachments: Option<Attachments>,
    /// The current problems of each kind. The description has the most serious ones.
    problems: BTreeMap<ConditionKind, Vec<NodeProblem>>,
    /// The problems that the core derives from its own state. They are logged where they arise.
    observed_problems: Vec<NodeProblem>,
}

impl LocalDescription {
    /// Describes a new generation, which has not yet reached its engine.
    pub fn new(boot: &Boot, store: &Store, now: Now) -> Self {
        let stored = store.description(boot.node);
        let joined = stored.map_or(now.wall, |stored| stored.joined);

        // A restriction is a change that removes a published port or limits the access to it. The
        // description lists those that this node has applied, and a restart does not undo them.
        let restrictions = stored.map(|stored| stored.restrictions.clone());
        // The last result stands until the agent has checked its machine again.
        let standby_support = stored.map(|stored| stored.standby_support.clone());

        let description = NodeDescription {
            id: boot.node,
            hostname: boot.hostname.clone(),
            addr: boot.addr,
            os: String::new(),
            arch: String::new(),
            nano_cpus: 0,
            memory_bytes: 0,
            agent_version: boot.agent_version.clone(),
            protocol: boot.protocol,
            engine_version: String::new(),
            engine_labels: BTreeMap::new(),
            engine: EngineState::Unknown,
            has_live_restore: false,
            is_shutting_down: false,
            boot_id: boot.boot_id,
            joined,
            blocked_ports: BTreeMap::new(),
            restrictions: restrictions.unwrap_or_default(),
            problems: Vec::new(),
            network: boot.network.clone(),
            signing_key: boot.signing_key,
            encryption_key: boot.secrets.rotated_public_key(),
            standby_support: standby_support.unwrap_or_default(),
        };

        Self {
            description,
            attachments: None,
            problems: BTreeMap::new(),
            observed_problems: Vec::new(),
        }
    }

    /// Returns the description, which may be newer than its record.
    pub fn get(&self) -> &NodeDescription {
        &self.description
    }

    /// Writes the description to the store if its record differs.
    pub fn write(&self, store: &mut Store, now: Now) {
        let key = Key::NodeDescription(self.description.id);
        let value = Value::NodeDescription(self.description.clone());
        if store.get(&key) != Some(&value) {
            store.write(vec![(key, Some(value))], Term::ZERO, now);
        }
    }

    /// Records the engine's state, and logs the start and the end of an outage. Like all of the
    /// core's effects, the log lines leave through `outbox`.
    pub fn set_engine_state(
        &mut self,
        state: EngineState,
        info: Option<EngineInfo>,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        match (&self.description.engine, &state) {
            (EngineState::Unreachable(_), EngineState::Ready) => {
                outbox.inform("the engine is reachable again");
            }
            (old, EngineState::Unreachable(reason)) if *old != state => outbox.warn(format!(
                "the engine is unreachable: {reason}; if it stays unreachable, this node's tasks \
                 are replaced"
            )),
            _ => {}
        }

        self.description.engine = state;
        if let Some(info) = info {
            self.description.engine_version = info.version;
            self.description.os = info.os;
            self.description.arch = info.arch;
            self.description.nano_cpus = info.nano_cpus;
            self.description.memory_bytes = info.memory_bytes;
            self.description.has_live_restore = info.has_live_restore;
            self.description.engine_labels = info.labels;
        }

        self.write(store, now);
    }

    /// Records whether the node can have the copies of standby volumes.
    pub fn set_standby_support(&mut self, support: StandbySupport, store: &mut Store, now: Now) {
        self.description.standby_support = support;
        self.write(store, now);
    }

    /// Replaces the node's problems of one kind, and logs the new ones. An empty list clears the
    /// kind. Repeating a report has no effect.
    pub fn set_problems(
        &mut self,
        kind: ConditionKind,
        mut problems: Vec<NodeProblem>,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        problems.sort();
        problems.truncate(MAX_PROBLEMS_PER_KIND);

        let current = self.problems.entry(kind).or_default();
        if *current == problems {
            return;
        }

        for problem in &problems {
            if !current.contains(problem) {
                outbox.warn(problem.to_condition(&self.description.hostname).to_string());
            }
        }
        *current = problems;
        self.write_problems(store, now);
    }

    /// Replaces the problems that the core derives from its own state.
    pub fn set_observed_problems(
        &mut self,
        problems: Vec<NodeProblem>,
        store: &mut Store,
        now: Now,
    ) {
        if self.observed_problems != problems {
            self.observed_problems = problems;
            self.write_problems(store, now);
        }
    }

    /// Writes the description with the most serious of all problems.
    fn write_problems(&mut self, store: &mut Store, now: Now) {
        let reported = self.problems.values().flatten();
        let mut all: Vec<NodeProblem> = reported.chain(&self.observed_problems).cloned().collect();
        all.sort();
        all.truncate(MAX_PROBLEMS);
        self.description.problems = all;
        self.write(store, now);
    }

    /// Records that the machine is shutting down.
    pub fn set_shutting_down(&mut self, store: &mut Store, now: Now) {
        self.description.is_shutting_down = true;
        self.write(store, now);
    }

    /// Records the node's new address.
    pub fn set_address(&mut self, addr: SocketAddr, store: &mut Store, now: Now) {
        self.description.addr = addr;
        self.write(store, now);
    }

    /// Records the node's new signing key.
    pub fn set_signing_key(&mut self, key: PublicKey, store: &mut Store, now: Now) {
        self.description.signing_key = key;
        self.write(store, now);
    }

    /// Records the node's new encryption key.
    pub fn set_encryption_key(&mut self, key: Option<PublicKey>, store: &mut Store, now: Now) {
        self.description.encryption_key = key;
        self.write(store, now);
    }

    /// Records the node's new public WireGuard key.
    pub fn set_wireguard_key(&mut self, key: [u8; 32], store: &mut Store, now: Now) {
        if let NetworkSupport::Available(network) = &mut self.description.network {
            network.public_key = key;
            self.write(store, now);
        }
    }

    /// Records the node's own routes, which subnets must not overlap.
    pub fn set_routes(&mut self, mut routes: Vec<Ipv4Net>, store: &mut Store, now: Now) {
        if let NetworkSupport::Available(network) = &mut self.description.network {
            routes.truncate(MAX_NODE_ROUTES);
            network.routes = routes;
            self.write(store, now);
        }
    }

    /// Records the node's standalone containers.
    pub fn set_attachments(&mut self, mut attachments: Attachments, store: &mut Store, now: Now) {
        attachments.containers.truncate(MAX_STANDALONE_CONTAINERS);
        self.attachments = Some(attachments);
        self.write_attachments(store, now);
    }

    /// Writes the node's standalone containers to the store if their record differs.
    pub fn write_attachments(&self, store: &mut Store, now: Now) {
        let Some(attachments) = &self.attachments else {
            return;
        };

        // A node without standalone containers has no record.
        let me = self.description.id;
        let wanted = (*attachments != Attachments::default()).then_some(attachments);
        if store.attachments(me) != wanted {
            let value = wanted.cloned().map(Value::Attachments);
            store.write(vec![(Key::Attachments(me), value)], Term::ZERO, now);
        }
    }

    /// Records which changes that remove or restrict published ports the data plane has applied.
    pub fn set_restrictions(
        &mut self,
        restrictions: &BTreeMap<ServiceId, RestrictionId>,
        store: &mut Store,
        now: Now,
    ) {
        if self.description.restrictions != *restrictions {
            self.description.restrictions.clone_from(restrictions);
            self.write(store, now);
        }
    }
}
