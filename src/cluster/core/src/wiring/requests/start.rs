//! The start of a request on the node that accepts it.
//!
//! [`route`] decides whether this node carries out the request by itself, or sends it to the leader
//! as a command.

use super::check_origin;
use super::dispatch::{LocalWrite, Route, route};
use super::open::{self, Recovery, Submission};
use crate::Core;
use crate::machinery::command::Command;
use crate::machinery::command::audit::AuditDraft;
use crate::machinery::command::definition::Definition;
use crate::machinery::command::pins::Pin;
use crate::machinery::queue;
use crate::state::cluster::ClusterState;
use crate::state::io::{Request, RequestError, RequestId, RequestOptions, Ticket};
use peer_model::audit::Actor;
use peer_model::ids::CommandId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;

impl Core {
    /// Starts an operator's request. Its reply follows, unless this function fails.
    pub(crate) fn start_request(
        &mut self,
        id: RequestId,
        request: Request,
        options: RequestOptions,
        now: Now,
    ) -> Result<(), RequestError> {
        let RequestOptions {
            actor,
            client,
            ticket,
            fingerprint,
            queue,
        } = options;
        let route = route(&request);
        if let Err(error) = check_origin(route.sender(), self.cluster.me(), &self.cluster) {
            return Err(local_refusal(error, ticket));
        }

        if client.is_some() && !route.is_open_to_every_role() {
            let reason = "this needs the role admin".to_owned();
            return Err(local_refusal(RequestError::forbidden(reason), ticket));
        }

        match route {
            Route::Barrier(kind) => {
                self.requests
                    .start_barrier(id, kind, &mut self.cluster, now.mono);
                Ok(())
            }
            Route::Stop => {
                self.start_shutdown(id, now);
                Ok(())
            }
            Route::Recovery => {
                let ticket = self.accept_write(ticket)?;
                self.start_recovery(id, ticket.command, actor, now)
            }
            Route::Local(write) => {
                self.accept_write(ticket)?;
                self.start_local_write(id, write, actor, now)
            }
            Route::Command(definition) => {
                let ticket = self.accept_write(ticket)?;
                let command = Command {
                    // The definition borrows the request.
                    request: request.clone(),
                    actor,
                    client,
                    fingerprint,
                    // The pins identify the existing objects that the request is meant for.
                    pins: Pin::all_of(&definition.pins, &self.cluster.store),
                };
                self.start_command(id, &command, definition, ticket, queue, now)
            }
        }
    }

    /// Returns the ticket that identifies a write across retries: the client's, or else a new one.
    ///
    /// Fails while the disk is failing. This node could then not send a command, nor record a
    /// local write.
    fn accept_write(&mut self, ticket: Option<Ticket>) -> Result<Ticket, RequestError> {
        if let Some(reason) = self.outbox.disk_error() {
            let reason = reason.to_owned();
            return Err(local_refusal(RequestError::DiskFailing { reason }, ticket));
        }

        Ok(ticket.unwrap_or_else(|| Ticket {
            command: CommandId::from_u128(self.cluster.keys.random()),
            since: None,
        }))
    }

    /// Starts a graceful shutdown, and replies at once.
    fn start_shutdown(&mut self, id: RequestId, now: Now) {
        let ClusterState { members, lease, .. } = &mut self.cluster;
        self.shutdown.stop(members, lease, now.mono);

        let receipt = open::empty_receipt(&self.cluster, Vec::new());
        open::reply(id, Ok(receipt), &mut self.outbox);
    }

    /// Starts a forced recovery, which replaces the voters after the quorum was lost.
    fn start_recovery(
        &mut self,
        id: RequestId,
        command: CommandId,
        actor: Option<Actor>,
        now: Now,
    ) -> Result<(), RequestError> {
        // This node has no state to recover the cluster from.
        if self.cluster.log.applied().index == 0 {
            return Err(RequestError::SettingsMissing);
        }

        let audit = actor.map(|actor| AuditDraft::new("cluster.recover".to_owned(), &actor));
        let recovery = Recovery {
            command,
            audit,
            warnings: Vec::new(),
        };
        self.requests
            .start_recovery(id, recovery, &mut self.cluster, now.mono);
        Ok(())
    }

    /// Makes a local change. The reply follows when it is on disk.
    fn start_local_write(
        &mut self,
        id: RequestId,
        write: LocalWrite<'_>,
        actor: Option<Actor>,
        now: Now,
    ) -> Result<(), RequestError> {
        let mut warnings = Vec::new();
        match write {
            // This node leaves without a quorum, so the cluster still lists it.
            LocalWrite::Abandon => self.end_membership_without_entry(now),
            LocalWrite::RemoveQueued(command) => {
                warnings.extend(self.requests.queue.remove(command, &mut self.outbox)?);
            }
            // This changes no object. It only records the access for the audit log.
            LocalWrite::Access { action, object } => {
                if let Some(actor) = actor {
                    let audit = AuditDraft::new(action.to_owned(), &actor);
                    audit.record_access(object, &mut self.cluster, now);
                }
            }
            // Tests use this to imitate a record of a later release.
            LocalWrite::Unknown { key, value } => {
                let key = Key::Unknown(Box::new(key.clone()));
                let value = value.map(|value| Value::Unknown(Box::new(value.clone())));
                self.cluster
                    .store
                    .write(vec![(key, value)], Term::ZERO, now);
            }
        }

        // The disk write that the reply must wait for is among the store's outputs.
        self.drain_store(now);
        self.requests
            .start_local(id, self.outbox.last_persist(), warnings, now.mono);
        Ok(())
    }

    /// Starts a request that the leader decides. If `may_queue` is set, it is queued if there is no
    /// quorum.
    fn start_command(
        &mut self,
        id: RequestId,
        command: &Command,
        definition: Definition<'_>,
        ticket: Ticket,
        may_queue: bool,
        now: Now,
    ) -> Result<(), RequestError> {
        let Self {
            cluster,
            requests,
            outbox,
            ..
        } = self;

        // The client has missed the reply to its first attempt.
        if requests.queue.is_open(ticket.command) {
            requests
                .queue
                .check_retry(ticket.command, command.fingerprint, cluster)?;
            requests.confirm_queued(id, ticket.command, cluster, outbox, now.mono);
            return Ok(());
        }

        let submission = Submission::new(command, definition.reply_kind, ticket, cluster)?;

        // A command that this node has applied needs no quorum to repeat its reply.
        if cluster.log.reply(ticket.command).is_some() {
            requests.submit(id, submission, cluster, now.mono);
            return Ok(());
        }

        // A retry is not queued, because its first attempt may have been sent.
        if may_queue && ticket.since.is_none() {
            let item = queue::Item::new(command, definition, ticket.command, cluster, now.wall)?;
            return requests.start_queueable(id, submission, item, cluster, outbox, now.mono);
        }

        requests.start_command(id, submission, cluster, now.mono);
        Ok(())
    }
}

/// Returns the reply to a request that this node does not forward because of `error`. An earlier
/// attempt of a retried request may still take effect, so a refusal would not be true.
fn local_refusal(error: RequestError, ticket: Option<Ticket>) -> RequestError {
    match ticket {
        Some(ticket) if ticket.since.is_some() => RequestError::OutcomeUnknown { ticket },
        _ => error,
    }
}
