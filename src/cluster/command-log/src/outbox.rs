//! The queue of outputs.

use crate::{Output, Writes};
use peer_model::command_log::LogMessage;
use peer_model::ids::NodeId;
use peer_model::limits::shrink_if_empty;
use std::collections::VecDeque;

/// The outputs that the caller has not polled yet.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    me: NodeId,
    outputs: VecDeque<Output>,
    /// Messages from this node to itself that need not wait for the disk. The log handles them
    /// before it returns to the caller.
    local: VecDeque<LogMessage>,
}

impl Outbox {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            outputs: VecDeque::new(),
            local: VecDeque::new(),
        }
    }

    pub fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub fn persist(&mut self, writes: Writes) {
        if !writes.is_empty() {
            self.push(Output::Persist(writes));
        }
    }

    /// Sends a message once all earlier writes are durable.
    pub fn send_when_durable(&mut self, to: NodeId, message: LogMessage) {
        self.push(Output::Send { to, message });
    }

    /// Sends a message that implies nothing about this node's disk.
    pub fn send_now(&mut self, to: NodeId, message: LogMessage) {
        if to == self.me {
            self.local.push_back(message);
        } else {
            self.push(Output::SendNow { to, message });
        }
    }

    /// Returns true if the caller's state is behind the log's applied position.
    pub fn has_state_change(&self) -> bool {
        self.outputs
            .iter()
            .any(|output| matches!(output, Output::Apply { .. } | Output::Install { .. }))
    }

    pub fn pop(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        shrink_if_empty(&mut self.outputs);
        output
    }

    pub fn pop_local(&mut self) -> Option<LogMessage> {
        self.local.pop_front()
    }
}
