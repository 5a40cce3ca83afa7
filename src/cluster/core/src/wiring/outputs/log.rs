//! Handling of the command log's outputs: disk writes, messages, committed entries, snapshots, and
//! the results of barriers and commands.
//!
//! A barrier or a command has a *token*, which identifies the component or the request that has
//! started it.

use crate::Core;
use crate::machinery::queue;
use crate::state::binding_check::BARRIER_TOKEN;
use crate::state::cluster::ClusterState;
use crate::state::entries;
use crate::state::io::RequestId;
use crate::state::outbox::Writes;
use peer_model::time::Now;
use peer_model::wire::codec;
use peer_model::wire::message::Message;

impl Core {
    /// Handles the outputs of the command log, and sends the newly applied entries on to other
    /// nodes. Returns true if there was any output.
    ///
    /// The other components see the changed records only afterwards, so a node that an entry
    /// removes still receives that entry.
    pub(crate) fn drain_log(&mut self, now: Now) -> bool {
        let mut progressed = false;
        let mut first_applied = None;
        while let Some(output) = self.cluster.log.poll_output() {
            if let peer_command_log::Output::Apply { entry, .. } = &output {
                first_applied.get_or_insert(entry.position.index);
            }
            self.on_log(output, now);
            progressed = true;
        }

        if let Some(first) = first_applied {
            self.pusher
                .push_entries(first - 1, &self.cluster, &mut self.outbox);
        }
        progressed
    }

    /// Handles an output of the command log.
    fn on_log(&mut self, output: peer_command_log::Output, now: Now) {
        use peer_command_log::Output;

        let Self {
            cluster,
            outbox,
            requests,
            ..
        } = self;
        match output {
            Output::Persist(writes) => {
                outbox.persist(writes);
            }
            Output::Send { to, message } => cluster.members.send_log(to, message, outbox),
            Output::SendNow { to, message } if to == cluster.me() => {
                cluster.handle_log_message(to, message, now.mono)
            }
            Output::SendNow { to, message } => {
                let bytes = codec::encode(&Message::Log(message));
                cluster.members.send_bytes_now(to, bytes, outbox);
            }
            Output::Apply { entry, mut writes } => {
                writes.extend(cluster.store.apply_ordered(entries::decode_changes(&entry)));
                self.persist_applied(writes);
            }
            Output::SnapshotNeeded => {
                let pages = entries::encode_snapshot(&cluster.store);
                cluster.log.provide_snapshot(pages, now.mono);
            }
            Output::Install { pages, writes, .. } => self.install_snapshot(pages, writes, now),
            Output::BarrierPassed {
                token: queue::TOKEN,
            } => requests.queue.handle_barrier_passed(cluster, outbox, now),
            Output::BarrierPassed {
                token: BARRIER_TOKEN,
            } => self.local.binding_check.handle_barrier_passed(),
            Output::BarrierPassed { token } => {
                requests.handle_barrier_passed(RequestId(token), cluster, outbox, now.mono)
            }
            Output::Finished { token, outcome } => {
                // The reply may be sealed under a key that has only just been applied.
                self.refresh_keyring();

                let Self {
                    cluster,
                    requests,
                    outbox,
                    ..
                } = self;
                if token == queue::TOKEN {
                    requests.queue.handle_outcome(outcome, cluster, outbox);
                } else {
                    requests.handle_outcome(RequestId(token), outcome, cluster, outbox, now.mono);
                }
            }
        }
    }

    /// Replaces the ordered records with the `pages` of a snapshot. `writes` are the log's own.
    fn install_snapshot(&mut self, pages: Vec<Vec<u8>>, mut writes: Writes, now: Now) {
        let mut records = Vec::new();
        for page in pages {
            records.extend(entries::decode_records(&page));
        }

        let ClusterState {
            store, discarded, ..
        } = &mut self.cluster;
        writes.extend(discarded.compare(store, &records, &mut self.outbox, now.wall));
        writes.extend(store.replace_ordered(records));
        self.persist_applied(writes);
    }

    /// Persists changed ordered records in one write with the log's applied position.
    fn persist_applied(&mut self, writes: Writes) {
        self.outbox.persist(writes);

        let log_hash = self.cluster.log.applied_hash();
        self.cluster.store.set_log_hash(log_hash);
        self.anti_entropy.record_activity(self.last_now.mono);
    }
}
