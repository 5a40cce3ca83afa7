//! The start of a request on the node that accepts it.
//!
//! [`route`] decides whether this node carries out the request by itself, or sends it to the leader
//! as a command.

use super::open::{self, Recovery, Submission};
use super::{AuditDraft, Pin, check_origin, queue};
use crate::cluster::ClusterState;
use crate::io::{BarrierKind, Request, RequestError, RequestId, RequestOptions, Ticket};
use crate::{Core, entries};
use peer_model::ids::CommandId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;
use peer_model::wire::envelope::{RawKey, RawValue};

/// The way in which a request is carried out.
enum Route {
    /// This node waits until it has applied every committed change.
    Barrier(BarrierKind),
    /// This node shuts down.
    Stop,
    /// This node forces a new voter set.
    Recovery,
    /// This node writes to its own disk, without a quorum.
    Local(LocalWrite),
    /// The leader decides the request.
    Command,
}

/// A change that is no entry of the command log.
enum LocalWrite {
    /// Ends this node's membership.
    Abandon,
    /// Removes a request from this node's queue.
    RemoveQueued(CommandId),
    /// Adds an access to the audit log. `object` is empty if the access concerns the whole cluster.
    Access { object: String },
    /// Writes or deletes a gossip record of a later release, for tests.
    Unknown {
        key: RawKey,
        value: Option<RawValue>,
    },
}

/// Returns how a request is carried out. The match has no default, so that every new request must
/// be listed here.
fn route(request: &Request) -> Route {
    match request {
        Request::Barrier(kind) => Route::Barrier(*kind),
        Request::Stop => Route::Stop,
        Request::Recover => Route::Recovery,

        Request::Abandon => Route::Local(LocalWrite::Abandon),
        Request::RemoveQueued(command) => Route::Local(LocalWrite::RemoveQueued(*command)),
        Request::RecordSnapshotRead(volume) => Route::Local(LocalWrite::Access {
            object: volume.clone(),
        }),
        Request::RecordBackup => Route::Local(LocalWrite::Access {
            object: String::new(),
        }),
        Request::RecordContainerAccess { slot, detail, .. } => Route::Local(LocalWrite::Access {
            object: if detail.is_empty() {
                slot.clone()
            } else {
                format!("{slot}:{detail}")
            },
        }),
        Request::WriteUnknown { key, value } if !key.is_ordered() => {
            Route::Local(LocalWrite::Unknown {
                key: key.clone(),
                value: value.clone(),
            })
        }

        Request::CreateService { .. }
        | Request::UpdateService { .. }
        | Request::RollbackService { .. }
        | Request::PromoteCanary { .. }
        | Request::AbortCanary { .. }
        | Request::TriggerJob { .. }
        | Request::RunCommand { .. }
        | Request::SignalRun { .. }
        | Request::CancelRun { .. }
        | Request::RemoveService { .. }
        | Request::UpdateNode { .. }
        | Request::CreateObject { .. }
        | Request::UpdateObject { .. }
        | Request::RotateObject { .. }
        | Request::RemoveObject { .. }
        | Request::RemoveNode { .. }
        | Request::Leave
        | Request::CreateToken { .. }
        | Request::RevokeToken { .. }
        | Request::RotateTokens
        | Request::Admit(_)
        | Request::RotateNodeKeys
        | Request::RotateClusterKey
        | Request::RotateMetricsToken
        | Request::UpdateSwarm { .. }
        | Request::CreateIngress { .. }
        | Request::RemoveIngress
        | Request::SetNetworkSettings(_)
        | Request::UpdateEdgeSettings(_)
        | Request::UpdateVolumes { .. }
        | Request::Rebalance { .. }
        | Request::SetRebalancePolicy(_)
        | Request::PushImage { .. }
        | Request::RemoveImage(_)
        | Request::SetUnlockKey(_)
        | Request::AddClientCertificate { .. }
        | Request::RevokeClient { .. }
        | Request::SetApiCa { .. }
        | Request::UpdateAcmeSettings(_)
        | Request::AddCertificate { .. }
        | Request::RemoveCertificate(_)
        | Request::RenewCertificate(_)
        | Request::ReportAcme(_)
        | Request::Repository(_)
        | Request::Alert(_)
        | Request::WriteUnknown { .. }
        | Request::Batch(_)
        | Request::Withdraw => Route::Command,
    }
}

impl Request {
    /// Returns true if the leader decides this request.
    pub fn is_command(&self) -> bool {
        matches!(route(self), Route::Command)
    }
}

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
            ticket,
            fingerprint,
            queue,
        } = options;
        if let Err(error) = check_origin(&request, self.cluster.me(), &self.cluster) {
            return Err(local_refusal(error, ticket));
        }

        match route(&request) {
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
                let audit = actor.and_then(|actor| AuditDraft::new(&request, actor, &self.cluster));
                self.start_recovery(id, ticket.command, audit, now)
            }
            Route::Local(write) => {
                self.accept_write(ticket)?;
                let audit = actor.and_then(|actor| AuditDraft::new(&request, actor, &self.cluster));
                self.start_local_write(id, write, audit, now)
            }
            Route::Command => {
                let ticket = self.accept_write(ticket)?;
                let command = entries::Command {
                    pins: Pin::all_of(&request, &self.cluster.store),
                    request,
                    actor,
                    fingerprint,
                };
                self.start_command(id, &command, ticket, queue, now)
            }
        }
    }

    /// Returns the ticket of a request that writes: the client's, or else a new one.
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

    /// Starts a forced recovery.
    fn start_recovery(
        &mut self,
        id: RequestId,
        command: CommandId,
        audit: Option<AuditDraft>,
        now: Now,
    ) -> Result<(), RequestError> {
        // This node has no state to recover the cluster from.
        if self.cluster.log.applied().index == 0 {
            return Err(RequestError::SettingsMissing);
        }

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
        write: LocalWrite,
        audit: Option<AuditDraft>,
        now: Now,
    ) -> Result<(), RequestError> {
        let mut warnings = Vec::new();
        match write {
            LocalWrite::Abandon => self.end_membership_without_entry(now),
            LocalWrite::RemoveQueued(command) => {
                warnings.extend(self.requests.queue.remove(command, &mut self.outbox)?);
            }
            LocalWrite::Access { object } => {
                if let Some(audit) = audit {
                    audit.record_access(&object, &mut self.cluster, now);
                }
            }
            LocalWrite::Unknown { key, value } => {
                let key = Key::Unknown(Box::new(key));
                let value = value.map(|value| Value::Unknown(Box::new(value)));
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
        command: &entries::Command,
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

        let submission = Submission::new(command, ticket, cluster)?;

        // A command that this node has applied needs no quorum to repeat its reply.
        if cluster.log.reply(ticket.command).is_some() {
            requests.submit(id, submission, cluster, now.mono);
            return Ok(());
        }

        // A retry is not queued, because its first attempt may have been sent.
        if may_queue && ticket.since.is_none() {
            let item = queue::Item::new(command, ticket.command, cluster, now.wall)?;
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
