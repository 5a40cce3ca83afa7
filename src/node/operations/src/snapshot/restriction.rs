//! The removal from a snapshot of what a client may not see.

use super::Snapshot;
use peer_core::permissions::Territory;

impl Snapshot {
    /// Removes the objects of other stacks than those of `territory`, and their names.
    pub fn restrict(&mut self, territory: &Territory) {
        let grant = territory.grant();
        if !grant.is_limited() {
            return;
        }

        // Listing every field makes a new one fail to compile until it is classified.
        let Self {
            services,
            tasks,
            nodes,
            networks,
            volumes,
            log,
            queue,
            conditions,
            network_status,
            cluster: _,
        } = self;

        services.retain(|view| grant.covers(view.spec.stack()));
        for owner in services
            .iter_mut()
            .flat_map(|it| it.port_conflicts.values_mut())
        {
            *owner = territory.conceal_name(owner);
        }

        tasks.retain(|view| {
            view.spec
                .as_ref()
                .is_some_and(|it| grant.covers(it.stack()))
        });
        networks.retain(|view| view.is_ingress || territory.sees_object(&view.object));
        volumes.retain(|view| territory.sees_volume(&view.binding.name));
        *conditions = territory.visible_conditions(std::mem::take(conditions));

        // These are free texts, or lists of requests, about any object.
        for description in nodes.iter_mut().flat_map(|view| &mut view.description) {
            description.problems.clear();
            description.blocked_ports.clear();
        }
        network_status.failure = None;
        log.discarded.clear();
        queue.clear();
    }
}
