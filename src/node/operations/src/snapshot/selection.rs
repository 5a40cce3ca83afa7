//! The choice of the objects that a snapshot contains.

use crate::attempts;
use peer_core::Query;
use peer_core::view::TaskView;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use std::collections::BTreeSet;

/// Returns whether a service is selected. It runs inside the agent loop, so it must be fast.
pub type ServiceFilter = Box<dyn Fn(&Service, &ServiceSpec) -> bool + Send>;

/// Narrows the lists of a snapshot, so that its cost depends on the response and not on the
/// size of the cluster.
///
/// A *reference* is an id, a name or an id prefix. The snapshot contains every object that it can
/// mean, and the caller resolves any ambiguity.
///
/// With any selection but [`Selection::All`], the networks are those that the listed services and
/// tasks use, and there are no volumes and no conditions.
pub enum Selection {
    /// All objects.
    All,
    /// The services with these ids, names or id prefixes, and their tasks.
    Services(Vec<String>),
    /// The services that pass a filter, and their tasks.
    FilteredServices(ServiceFilter),
    /// The nodes with these ids, hostnames or id prefixes, and their tasks.
    Nodes(Vec<String>),
    /// The tasks with this id, name or id prefix, and their services.
    Task(String),
    /// The tasks that have or had a container with this id prefix, and their services.
    Container(String),
    /// These tasks and their services.
    Tasks(BTreeSet<TaskId>),
}

impl Selection {
    /// Selects the service with this id, name or id prefix.
    pub fn service(reference: impl ToString) -> Self {
        Self::Services(vec![reference.to_string()])
    }

    /// Selects the services of a stack, and the jobs that they own.
    pub fn stack(name: &str) -> Self {
        let name = name.to_owned();
        Self::FilteredServices(Box::new(move |_, spec| spec.stack() == Some(&name)))
    }

    /// Selects the node with this id, hostname or id prefix.
    pub fn node(reference: &str) -> Self {
        Self::Nodes(vec![reference.to_owned()])
    }
}

/// The objects that a [`Selection`] names itself, without those that belong to them.
#[derive(Default)]
pub(super) struct Matches {
    pub service_ids: BTreeSet<ServiceId>,
    /// `None` if the selection does not restrict the nodes.
    pub node_ids: Option<BTreeSet<NodeId>>,
    pub tasks: Vec<TaskView>,
}

impl Matches {
    /// Returns `None` for [`Selection::All`].
    pub fn find(query: Query<'_>, selection: Selection) -> Option<Self> {
        let mut matches = Self::default();

        match selection {
            Selection::All => return None,
            Selection::Services(references) => {
                for reference in &references {
                    matches.service_ids.extend(query.find_services(reference));
                }
            }
            Selection::FilteredServices(filter) => {
                matches.service_ids.extend(query.filter_services(filter));
            }
            Selection::Nodes(references) => {
                let matching = references
                    .iter()
                    .flat_map(|reference| query.find_nodes(reference));
                matches.node_ids = Some(matching.collect());
            }
            Selection::Task(reference) => matches.tasks = find_tasks(query, &reference),
            Selection::Container(prefix) => {
                let ids = query
                    .filter_tasks(|_, status| attempts::has_container_with_prefix(status, &prefix));
                matches.tasks = query.tasks_by_id(ids);
            }
            Selection::Tasks(ids) => matches.tasks = query.tasks_by_id(ids),
        }
        Some(matches)
    }
}

/// Returns the tasks that an id, a name or an id prefix can refer to.
fn find_tasks(query: Query<'_>, reference: &str) -> Vec<TaskView> {
    // A name ends with the id.
    let id = reference.rsplit('.').next().unwrap_or(reference);
    let exact = query.tasks_by_id(id.parse().ok());
    if !exact.is_empty() {
        return exact;
    }

    query.tasks_by_id(
        query.filter_tasks(|task, status| attempts::has_id_with_prefix(task, status, id)),
    )
}
