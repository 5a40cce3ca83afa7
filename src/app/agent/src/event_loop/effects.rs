//! Executes the core's effects: passes each to its driver, or sends its reply to the client.
//!
//! Among the drivers, `mesh` forwards published ports, and `router` routes the network between
//! containers.

use super::EventLoop;
use crate::ExitReason;
use peer_core::io::{Effect, Reply, RequestId};
use peer_model::engine::OpId;

impl EventLoop {
    /// Executes the core's pending effects in order.
    pub(super) fn execute_effects(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            if let Some(trace) = &mut self.observers.trace {
                trace.record_effect(&effect, self.clock.now());
            }
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Send {
                to,
                addr,
                datagram,
                bytes,
            } => {
                self.observers.metrics.record_sent(&bytes);
                self.drivers.net.send(to, addr, bytes, datagram);
            }
            Effect::Persist {
                id,
                writes,
                is_retry,
            } => {
                if is_retry {
                    self.drivers.disk.retry_persist(id, writes);
                } else {
                    self.drivers.disk.persist(id, writes);
                }
            }
            Effect::Engine { op, operation } => {
                self.observers.metrics.start_engine_call(op, &operation);
                self.span_for_op(op)
                    .in_scope(|| self.drivers.engine.submit(op, operation));
            }
            Effect::UpdateRoutes { version, table } => self.drivers.mesh.apply(version, table),
            // The handshakes in progress still need the keys. The data plane ends with the agent.
            Effect::UpdateCertificates(_) if self.removed => {}
            Effect::UpdateCertificates(table) => self.drivers.mesh.set_certificates(table),
            Effect::WorkChanged(kind) => self.observers.condition.announce_work(kind),
            Effect::AwaitMeshDrained {
                task,
                deregistered_everywhere,
            } => self
                .drivers
                .mesh
                .await_drained(task, deregistered_everywhere),
            Effect::UpdateNetwork { version, changes } => {
                if let Some(router) = &self.drivers.router {
                    router.update(version, changes);
                }
            }
            Effect::AwaitNetworkDrained { task, addresses } => {
                if let Some(router) = &self.drivers.router {
                    router.await_drained(task, addresses);
                }
            }
            Effect::Reply { id, reply } => self.send_reply(id, reply),
            Effect::Ban(nodes) => self.drivers.net.ban(nodes),
            // The roster is the transport's list of members.
            Effect::Roster(entries) => self.drivers.net.update_roster(entries),
            Effect::Notice(notice) => self.on_notice(notice),
            Effect::Stopped => self.exit_reason = Some(self.reason_for_stop()),
        }
    }

    fn send_reply(&mut self, id: RequestId, reply: Reply) {
        self.observers.metrics.finish_request(id, &reply);

        if let Some(request) = self.pending_requests.remove(&id) {
            if request.removes_this_node && reply.is_ok() {
                self.leaving = true;
            }

            self.log_accepted_change(&reply, &request.span);
            // The client may have disconnected.
            let _ = request.reply.send(reply);
        }
    }

    fn reason_for_stop(&self) -> ExitReason {
        if !self.removed {
            ExitReason::Stopped
        } else if self.leaving {
            ExitReason::Left
        } else {
            ExitReason::Removed
        }
    }

    /// Returns the tracing span for an engine operation. It names the task and the service change
    /// that created the task.
    fn span_for_op(&self, op: OpId) -> tracing::Span {
        match self.core.query().task_of(op) {
            Some(task) => {
                let change = self.name_task(task);
                tracing::info_span!("engine", %task, change)
            }
            None => tracing::Span::none(),
        }
    }

    /// Logs an accepted service change in the request's span. The change id links this line to the
    /// later rollout and task lines.
    fn log_accepted_change(&self, reply: &Reply, request_span: &tracing::Span) {
        let Ok(receipt) = reply else { return };
        // A receipt has the id of any kind of object. Only the changes of services are logged.
        let Ok(service_id) = receipt.id.parse() else {
            return;
        };
        let Some((service, change)) = self.core.query().change_of_service(service_id) else {
            return;
        };

        request_span.record("change", &change);
        request_span.in_scope(|| tracing::info!(service, change, "change accepted"));
    }
}
