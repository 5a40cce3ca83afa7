//! The errors that keep a service's tasks from running, collected while a command waits for them.

use super::ProgressDisplay;
use super::counts::MAX_ERROR_CHARS;
use crate::tasks::error;
use peer_api_types::Node;

const NODE_LINE: &str = "lost node";

/// The problems of one service's tasks.
#[derive(Default)]
pub(super) struct TaskProblems {
    /// The error of a task that was not running at the last poll.
    pub(super) task_error: Option<String>,
    /// The latest `task_error` that was not `None`. A task that restarts has no error between its
    /// failures.
    pub(super) last_task_error: Option<String>,
    /// The latest error of a task, not shortened. It is empty if there was none.
    pub(super) full_task_error: String,
    /// Why a replica waited for its node at the last poll.
    pub(super) node_error: Option<String>,
    /// The advice of a task that waited for its volume at the last poll.
    pub(super) volume_advice: Option<String>,
}

impl TaskProblems {
    /// Appends what the one-line summary lacks to the `message` of a timeout.
    pub(super) fn append_details(&self, message: &mut String) {
        if self.task_error.is_none()
            && let Some(error) = &self.last_task_error
        {
            message.push_str(&format!("; earlier error: {error}"));
        }

        // The summary shortens the error. The user of a CI pipeline may have only this message.
        if self.full_task_error.chars().count() > MAX_ERROR_CHARS {
            message.push_str(&format!("; full error: {}", self.full_task_error));
        }
        if let Some(fix) = error::advice(&self.full_task_error) {
            message.push_str(&format!("; {fix}"));
        }
    }

    /// Displays the node that a replica waits for. The counts omit the tasks of such a node.
    pub(super) fn show_awaited_node(&mut self, node: Option<&Node>, display: &mut ProgressDisplay) {
        let error = node.map(|node| {
            let hostname = node.hostname();
            format!("a task waits for node {hostname}, which is down")
        });

        if let Some(error) = &error {
            display.set(NODE_LINE, error);
        } else if self.node_error.is_some() {
            display.set(NODE_LINE, "resolved");
        }
        self.node_error = error;
    }
}
