//! The object whose logs are printed.

use super::task_path;
use crate::client::{Client, service_path};
use crate::stack::{stack_path, with_filter, with_stack_filter};
use peer_api_types::{Service, Task};

/// A stack by its name, or a service or a task by its id.
pub enum LogSource {
    Stack(String),
    Service(String),
    Task(String),
}

impl LogSource {
    /// Returns the object's API path.
    pub(super) fn path(&self) -> String {
        match self {
            Self::Stack(name) => stack_path(name),
            Self::Service(id) => service_path(id),
            Self::Task(id) => task_path(id),
        }
    }

    /// Lists the tasks with one request. A task that is missing needs a request of its own.
    pub(super) async fn known_tasks(&self, client: &Client) -> Vec<Task> {
        let path = match self {
            Self::Stack(name) => with_stack_filter("/tasks", name),
            Self::Service(id) => with_filter("/tasks", "service", id),
            Self::Task(_) => return Vec::new(),
        };
        client.get(&path).await.unwrap_or_default()
    }

    /// Like [`Self::known_tasks`], for the services of a stack.
    pub(super) async fn known_services(&self, client: &Client) -> Vec<Service> {
        let Self::Stack(name) = self else {
            return Vec::new();
        };

        let path = with_stack_filter("/services", name);
        client.get(&path).await.unwrap_or_default()
    }
}
