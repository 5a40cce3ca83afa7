//! The running tasks of services, for the commands that access their containers.

use crate::client::{Client, service_path, with_query};
use crate::error::CliError;
use crate::list::encode_filters;
use crate::table::natural_cmp;
use peer_api_types::{Node, Service, Task, TaskState, percent_encode};
use std::collections::BTreeMap;

/// A task whose container is running. It may not be ready yet.
#[derive(Debug, Clone)]
pub struct RunningTask {
    pub id: String,
    /// `SERVICE.SLOT`. The slot of a global task is its node's hostname.
    pub name: String,
    pub node_id: String,
    pub hostname: String,
}

impl RunningTask {
    fn new(task: &Task, service: &str, hostname: &str) -> Self {
        let name = match task.slot {
            None | Some(0) => format!("{service}.{hostname}"),
            Some(slot) => format!("{service}.{slot}"),
        };

        Self {
            id: task.id.clone(),
            name,
            node_id: task.node_id.clone(),
            hostname: hostname.to_owned(),
        }
    }

    /// Returns the path of a container route. It uses the task's id, because the container's id is
    /// only a report from the task's node.
    pub fn container_path(&self, action: &str) -> String {
        format!("/containers/{}/{action}", percent_encode(&self.id))
    }
}

/// Returns the running tasks of these services, or of all services if `references` is empty. They
/// are sorted by name, and a task that is being stopped comes after its successor.
pub async fn list(client: &Client, references: &[String]) -> Result<Vec<RunningTask>, CliError> {
    let mut services: Vec<Service> = if references.is_empty() {
        client.get("/services").await?
    } else {
        Vec::new()
    };
    let mut filters = Vec::new();
    for reference in references {
        let service: Service = client.get(&service_path(reference)).await?;
        filters.push(("service".to_owned(), service.id.clone()));
        services.push(service);
    }

    let filters = encode_filters(&filters).unwrap_or_default();
    let mut tasks: Vec<Task> = client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await?;
    tasks.retain(|task| matches!(task.status.state, TaskState::Starting | TaskState::Running));

    // The sort by name below is stable, so it keeps this order within each slot.
    tasks.sort_by_key(|task| task.desired_state.rank());

    let nodes: Vec<Node> = client.get("/nodes").await?;
    let hostnames: BTreeMap<&str, &str> = nodes
        .iter()
        .map(|node| (node.id.as_str(), node.hostname()))
        .collect();
    let names: BTreeMap<&str, &str> = services
        .iter()
        .map(|service| (service.id.as_str(), service.name()))
        .collect();

    let mut running = Vec::new();
    for task in &tasks {
        if let Some(service) = names.get(task.service_id.as_str()) {
            let hostname = hostnames.get(task.node_id.as_str()).copied();
            running.push(RunningTask::new(
                task,
                service,
                hostname.unwrap_or(&task.node_id),
            ));
        }
    }

    running.sort_by(|a, b| natural_cmp(&a.name, &b.name));
    Ok(running)
}

/// Returns the running task that `SERVICE`, `SERVICE.SLOT` or `SERVICE.NODE` refers to.
pub async fn find(client: &Client, target: &str) -> Result<RunningTask, CliError> {
    let service = service_prefix(client, target).await;
    let tasks = list(client, &[service.to_owned()]).await?;

    let found = match target.get(service.len() + 1..) {
        None => tasks.first(),
        Some(suffix) => {
            let by_slot = tasks
                .iter()
                .find(|task| task.name.rsplit('.').next() == Some(suffix));
            let by_node = tasks
                .iter()
                .find(|task| task.hostname == suffix || task.node_id == suffix);
            by_slot.or(by_node)
        }
    };

    found.cloned().ok_or_else(|| {
        CliError::new(format!("{target} has no running task"))
            .hint(format!("see the tasks: peer service ps {service}"))
    })
}

/// Returns the part of `target` that names the service. The names of services and nodes may contain
/// dots, so the longest name of an existing service wins.
async fn service_prefix<'a>(client: &Client, target: &'a str) -> &'a str {
    let mut service = target;
    while let Some((shorter, _)) = service.rsplit_once('.') {
        match client.get::<Service>(&service_path(service)).await {
            Err(error) if error.is_not_found() => service = shorter,
            _ => break,
        }
    }

    service
}
