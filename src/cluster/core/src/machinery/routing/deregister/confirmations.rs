//! This node's confirmations that it no longer routes to the stopping tasks of other nodes.
//!
//! A request names the position of a record in one generation's log. The request first waits for
//! that record. It then waits until the data plane has applied a table that was computed from all
//! records up to that position.

use super::{Deregistrations, MAX_PENDING_CONFIRMATIONS, Position, Positions, RESEND_INTERVAL};
use crate::machinery::routing::Routes;
use crate::state::cluster::Members;
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::record::LogId;
use peer_model::time::MonoTime;
use peer_model::wire::message::Message;
use peer_store::Store;
use std::ops::Bound;

/// The number of full nodes from which a record is fetched that a worker's request names.
const MAX_FETCH_SOURCES: usize = 2;

/// A request that waits for a record. The field order sorts the requests by log, and then by
/// record number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AwaitingRecord {
    log: LogId,
    number: u32,
    pub(super) requester: NodeId,
}

impl AwaitingRecord {
    /// Returns the upper bound of all requests for `log`.
    fn end_of(log: LogId) -> Self {
        Self {
            log,
            number: u32::MAX,
            requester: NodeId::from_u128(u128::MAX),
        }
    }
}

/// A request that waits for the data plane. The field order sorts the requests by table version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AwaitingRoutes {
    /// The version of a table that reflects the requested record.
    route_version: u64,
    pub(super) requester: NodeId,
    position: Position,
}

impl Deregistrations {
    /// Handles [`Message::RoutesAppliedRequest`]. [`Deregistrations::confirm_applied`] responds.
    pub fn handle_request(
        &mut self,
        requester: NodeId,
        (log, number): Position,
        store: &mut Store,
        members: &Members,
        now: MonoTime,
    ) {
        if self.pending_confirmations() >= MAX_PENDING_CONFIRMATIONS {
            return;
        }

        // If a request is repeated while its record is still missing, the record's push was lost.
        let is_new = self.awaiting_record.insert(AwaitingRecord {
            log,
            number,
            requester,
        });
        if !is_new {
            self.fetch_record(requester, store, members, now);
        }
    }

    /// Starts anti-entropy to get a record that `requester` has, unless a fetch is in progress.
    fn fetch_record(
        &mut self,
        requester: NodeId,
        store: &mut Store,
        members: &Members,
        now: MonoTime,
    ) {
        if now < self.fetch_not_before || store.is_receiving_delta(now) {
            return;
        }
        self.fetch_not_before = now + RESEND_INTERVAL;

        // A worker relays no records of other nodes, so they must come from a full node.
        let sources = if members.detector.is_worker(requester) {
            members.detector.full_neighbors()
        } else {
            vec![requester]
        };
        for node in sources.into_iter().take(MAX_FETCH_SOURCES) {
            store.start_anti_entropy(node);
        }
    }

    /// Confirms the requests whose routes the data plane has applied. Returns true if it confirmed
    /// any.
    ///
    /// The caller must first publish the tables, so that they reflect all stored records.
    pub fn confirm_applied(
        &mut self,
        routes: &Routes,
        store: &Store,
        members: &Members,
        outbox: &mut Outbox,
    ) -> bool {
        self.advance_arrived(routes.version(), store);

        let mut confirmations = Positions::default();
        while let Some(&request) = self.awaiting_routes.first()
            && request.route_version <= routes.applied()
        {
            self.awaiting_routes.pop_first();
            confirmations.add(request.requester, request.position);
        }

        confirmations.send(
            |author, seq| Message::RoutesApplied { author, seq },
            members,
            outbox,
        );
        !confirmations.is_empty()
    }

    /// Makes the requests whose record has arrived wait for the table `route_version` instead.
    fn advance_arrived(&mut self, route_version: u64, store: &Store) {
        let mut next = self.awaiting_record.first().copied();
        while let Some(request) = next {
            let AwaitingRecord {
                log,
                number,
                requester,
            } = request;

            if store.has_writes(log.author, log.seq(number)) {
                self.awaiting_record.remove(&request);
                self.awaiting_routes.insert(AwaitingRoutes {
                    route_version,
                    requester,
                    position: (log, number),
                });
                next = self.request_after(request);
            } else {
                // The later records of this log are missing too, so skip its other requests.
                next = self.request_after(AwaitingRecord::end_of(log));
            }
        }
    }

    /// Returns the first entry of `awaiting_record` that sorts after `request`.
    fn request_after(&self, request: AwaitingRecord) -> Option<AwaitingRecord> {
        let later = (Bound::Excluded(request), Bound::Unbounded);
        self.awaiting_record.range(later).next().copied()
    }

    /// Returns the number of pending confirmation requests from other nodes.
    pub fn pending_confirmations(&self) -> usize {
        self.awaiting_record.len() + self.awaiting_routes.len()
    }

    /// Returns the number of pending confirmation requests from `node`.
    pub fn requests_of(&self, node: NodeId) -> usize {
        let for_record = self.awaiting_record.iter().map(|request| request.requester);
        let for_routes = self.awaiting_routes.iter().map(|request| request.requester);
        for_record
            .chain(for_routes)
            .filter(|requester| *requester == node)
            .count()
    }
}
