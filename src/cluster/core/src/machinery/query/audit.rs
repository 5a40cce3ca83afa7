//! Queries for the audit log and for the command log.

use super::Query;
use super::view::LogStatus;
use crate::state::entries;
use crate::state::io::{Fingerprint, Reply, RequestError};
use peer_api_types::QueuedRequest;
use peer_model::audit::AuditEntry;
use peer_model::ids::CommandId;
use peer_model::time::WallTime;

impl Query<'_> {
    /// Returns the audit entries from the time `since` on, oldest first.
    pub fn audit_log(&self, since: WallTime) -> Vec<AuditEntry> {
        let store = &self.cluster.store;
        let recent = store.audit_entries().filter(|entry| entry.time >= since);
        recent.cloned().collect()
    }

    /// Returns the reply to a command, if this node has applied it recently.
    pub fn command_reply(&self, command: CommandId) -> Option<Reply> {
        entries::decode_reply(self.cluster.log.reply(command)?, None, &self.cluster.keys)
    }

    /// Returns the reply to a request that has the id `command`, if this node has applied or queued
    /// a command with that id.
    pub fn reply_to_retry(
        &self,
        command: CommandId,
        fingerprint: Option<Fingerprint>,
    ) -> Option<Reply> {
        if self.queue.is_open(command) {
            let checked = self.queue.check_retry(command, fingerprint, self.cluster);
            return Some(checked.and(Err(RequestError::Queued { command })));
        }

        let bytes = self.cluster.log.reply(command)?;
        entries::decode_reply(bytes, fingerprint, &self.cluster.keys)
    }

    /// Returns the requests in this node's queue and their outcomes, oldest first.
    pub fn queued_requests(&self) -> Vec<QueuedRequest> {
        self.queue.list(self.cluster)
    }

    /// Returns the state of this node's command log.
    pub fn log_status(&self) -> LogStatus {
        let log = &self.cluster.log;
        LogStatus {
            applied_index: log.applied().index,
            last_index: log.last().index,
            epoch: log.applied().term.epoch.number,
            discarded: self.cluster.discarded.recent(self.now.wall).to_vec(),
        }
    }
}
