//! Queries for bound volumes.

use super::Query;
use super::view::VolumeView;
use crate::cluster::StoreExt;
use peer_model::ids::NodeId;
use peer_model::node::EngineState;
use peer_model::record::Key;
use peer_model::task::{Slot, Task};
use peer_model::volume::{VolumeBinding, waiting_reason};
use std::collections::{BTreeMap, BTreeSet};

impl Query<'_> {
    /// Returns all bound volumes, sorted by name.
    pub fn volumes(&self) -> Vec<VolumeView> {
        let (store, specs) = (&self.cluster.store, &self.cluster.specs);
        let view = |binding: &VolumeBinding| VolumeView {
            binding: binding.clone(),
            index: store
                .index(&Key::Volume(binding.name.clone()))
                .unwrap_or_default(),
            hostname: store.hostname(binding.node),
            is_available: self.unavailability(binding.node).is_none(),
            services: BTreeSet::new(),
            tasks: Vec::new(),
        };
        let mut views: BTreeMap<&str, VolumeView> = store
            .volumes()
            .map(|b| (b.name.as_str(), view(b)))
            .collect();
        if views.is_empty() {
            return Vec::new();
        }
        for task in store
            .tasks()
            .filter(|task| !task.is_finished(store.status_of(task)))
        {
            for claim in specs.claims(task, store) {
                let Some(view) = views.get_mut(claim.name.as_str()) else {
                    continue;
                };
                view.tasks.extend(
                    task.node
                        .filter(|node| *node == view.binding.node)
                        .map(|_| task.id),
                );
                view.services.extend(
                    store
                        .service(task.service)
                        .map(|service| service.name.clone()),
                );
            }
        }
        for service in store.services() {
            let Some(spec) = specs.get(store.effective_revision(service)) else {
                continue;
            };
            for claim in spec.volume_claims(spec, service.public_id(), Slot::Replica(1)) {
                if let Some(view) = views.get_mut(claim.name.as_str()) {
                    view.services.insert(service.name.clone());
                }
            }
        }
        views.into_values().collect()
    }

    /// Returns why a task is not replaced although its node cannot run it.
    pub(super) fn data_wait_reason(&self, task: &Task) -> Option<String> {
        let store = &self.cluster.store;
        let claims = self.cluster.specs.claims(task, store);
        let binding = claims.iter().find_map(|claim| store.volume(&claim.name))?;
        let is_waiting = task.node == Some(binding.node)
            && task.desired.is_live()
            && !task.is_finished(store.status_of(task));
        let problem = self.unavailability(binding.node).filter(|_| is_waiting)?;
        Some(waiting_reason(
            &binding.name,
            &store.hostname(binding.node),
            problem,
            false,
        ))
    }

    fn unavailability(&self, node: NodeId) -> Option<&'static str> {
        if !self.cluster.members.is_present(node) {
            return Some("node down");
        }
        let engine = &self.cluster.store.description(node)?.engine;
        matches!(engine, EngineState::Unreachable(_)).then_some("engine unreachable")
    }
}
