//! The standby's side of the replication. A *follower* requests one snapshot after the other.
//!
//! The standby drives the transfers, so it measures its lag on its own clock, and still knows it
//! when the primary is lost. One transfer is a *round*.

use super::Work;
use super::progress::{LatestSnapshot, RequestTime};
use crate::volumes::protocol::{
    ArchiveItem, ArchiveReceiver, Endpoint, Message, MessageReader, Request, SnapshotRequest,
    unexpected_message,
};
use crate::volumes::server::QUEUE_CAPACITY;
use crate::volumes::{VolumeError, VolumeService};
use bytes::Bytes;
use peer_engine::volumes::{CopyRole, IncomingSnapshot, ReceivedSnapshot, SnapshotHeader};
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::volumes::is_valid_volume_name;
use peer_model::volumes::standby::{CopyId, StandbyFault};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The time from the start of one round to that of the next, unless the round takes longer.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed round. It doubles with each further one, up to the maximum.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(250);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(8);
/// After this many streams of changes that btrfs has rejected, the standby requests a full one.
const MAX_REJECTED_STREAMS: u32 = 3;

/// The primary that a standby follows.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Source {
    primary: CopyId,
    epoch: u64,
    endpoint: Endpoint,
}

/// Returns the reachable primaries whose standby `node` must keep.
fn sources(work: &Work, node: NodeId) -> BTreeMap<CopyId, Source> {
    let mut sources = BTreeMap::new();
    for item in work.values() {
        let (Some(replication), Some(addr)) = (item.binding.replication, item.addr) else {
            continue;
        };
        if replication.standby != Some(node) {
            continue;
        }

        let source = Source {
            primary: replication.primary,
            epoch: replication.epoch,
            endpoint: Endpoint {
                node: item.binding.node,
                addr,
                host: item.hostname.clone(),
            },
        };
        sources.insert(replication.primary, source);
    }
    sources
}

/// Starts and stops the followers of this node.
pub(super) struct Followers {
    service: VolumeService,
    /// Dropping a guard stops its follower.
    running: Vec<(Source, DropGuard)>,
}

impl Followers {
    pub fn new(service: VolumeService) -> Self {
        Self {
            service,
            running: Vec::new(),
        }
    }

    pub async fn run(mut self, mut work: watch::Receiver<Work>) {
        while work.changed().await.is_ok() {
            let assigned = sources(&work.borrow_and_update(), self.service.node);
            self.running
                .retain(|(source, _)| assigned.get(&source.primary) == Some(source));

            for source in assigned.into_values() {
                if self.running.iter().any(|(running, _)| *running == source) {
                    continue;
                }

                let stop = CancellationToken::new();
                let following = self.service.clone().follow(source.clone(), stop.clone());
                self.service.spawn(following);
                self.running.push((source, stop.drop_guard()));
            }
        }
    }
}

impl VolumeService {
    /// Runs rounds until `stop` is cancelled.
    async fn follow(self, source: Source, stop: CancellationToken) {
        let mut retry_pause = MIN_RETRY_PAUSE;

        while !stop.is_cancelled() {
            let started = Instant::now();
            let next_round = match self.run_round(&source, Vec::new(), &stop).await {
                Ok(_) => {
                    retry_pause = MIN_RETRY_PAUSE;
                    self.standby_progress.set_fault(source.primary, None);
                    started + ROUND_INTERVAL
                }
                Err(error) => {
                    tracing::debug!(primary = %source.primary, %error, "cannot update a standby");
                    let fault = match error {
                        VolumeError::StandbyFull => StandbyFault::Full,
                        other => StandbyFault::Failed(other.to_string()),
                    };
                    self.standby_progress.set_fault(source.primary, Some(fault));

                    let pause = retry_pause;
                    retry_pause = MAX_RETRY_PAUSE.min(pause * 2);
                    Instant::now() + pause
                }
            };
            stop.run_until_cancelled(sleep_until(next_round)).await;
        }

        self.standby_progress.set_fault(source.primary, None);
    }

    /// Receives the last snapshot of `primary`, which is taken under the coordinator's `holds`.
    /// Returns the standby, which then has all writes.
    pub(in crate::volumes) async fn catch_up(
        &self,
        primary: CopyId,
        holds: Vec<(String, Hlc)>,
    ) -> Result<CopyId, VolumeError> {
        let (volume, _) = holds.first().ok_or_else(unexpected_message)?;

        let source = sources(&self.standby_work().await?, self.node).remove(&primary);
        let source = source.ok_or_else(|| VolumeError::HoldLost(volume.clone()))?;
        self.run_round(&source, holds, &self.stop).await
    }

    /// Brings the standby of `source` up to date, and returns it. `stop` ends only the waits for the
    /// primary, because the other steps must not overlap with a promotion.
    async fn run_round(
        &self,
        source: &Source,
        holds: Vec<(String, Hlc)>,
        stop: &CancellationToken,
    ) -> Result<CopyId, VolumeError> {
        let progress = &self.standby_progress;
        let standby = self.find_or_create_standby(source.primary).await?;
        let incoming = self.volumes.expect_snapshot(standby).await?;

        let rejected = progress.update(source.primary, |standby| standby.rejected_streams);
        let latest = incoming.latest.as_ref().map(|latest| latest.id);
        let request = SnapshotRequest {
            primary: source.primary,
            epoch: source.epoch,
            standby: self.node,
            parent: latest.filter(|_| rejected < MAX_REJECTED_STREAMS),
            holds,
        };

        let requested = progress.clock.now();
        let receiving = self.receive_snapshot(source, request, &incoming);
        let received = stop.run_until_cancelled(receiving).await;
        let header = received.ok_or(VolumeError::Cancelled)??;

        let snapshot = ReceivedSnapshot {
            source: source.primary,
            id: header.id,
            volumes: header.volumes,
            requested: requested.wall,
        };
        incoming.commit(&snapshot).await?;

        let latest = LatestSnapshot {
            volumes: snapshot.volumes.into_keys().collect(),
            requested: RequestTime::ThisRun(requested.mono),
        };
        progress.update(source.primary, |standby| {
            standby.snapshot = Some(latest);
            standby.rejected_streams = 0;
        });
        Ok(standby)
    }

    async fn find_or_create_standby(&self, source: CopyId) -> Result<CopyId, VolumeError> {
        let _creation = self.standby_progress.creation.lock().await;
        if self.volumes.standby_of(source).await.is_none() {
            self.volumes.recover_copies().await?;
        }

        if let Some(standby) = self.volumes.standby_of(source).await {
            if self.volumes.has_image(standby).await? {
                return Ok(standby);
            }

            let role = CopyRole::Standby { source };
            self.volumes.delete_unused_copy(standby, role).await?;
        }

        self.standby_progress.forget_snapshot(source);
        let created = self.volumes.create_standby(source).await?;
        created.ok_or(VolumeError::StandbyFull)
    }

    /// Requests a snapshot, and applies its stream to the standby.
    async fn receive_snapshot(
        &self,
        source: &Source,
        request: SnapshotRequest,
        incoming: &IncomingSnapshot<'_>,
    ) -> Result<SnapshotHeader, VolumeError> {
        let host = &source.endpoint.host;
        if !incoming.make_room(0).await? {
            return Err(VolumeError::StandbyFull);
        }

        let request = Request::Snapshot(request);
        let mut connection = source.endpoint.send(self, request).await?;
        let header = read_header(&mut connection.reader).await;
        let header = header.map_err(|error| error.on_node(host))?;
        if header.full_bytes > 0 && !incoming.make_room(header.full_bytes).await? {
            return Err(VolumeError::StandbyFull);
        }

        let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
        let (read, applied) = tokio::join!(
            read_stream(&mut connection.reader, sender),
            incoming.receive(parts)
        );

        // A broken connection also makes btrfs fail, so its error comes first.
        let end = read.map_err(|error| error.on_node(host))?;
        match applied {
            Ok(()) if end == StreamEnd::Verified => Ok(header),
            Ok(()) => Err(VolumeError::Checksum),
            Err(_) if !incoming.make_room(0).await? => Err(VolumeError::StandbyFull),
            Err(error) => {
                self.standby_progress
                    .update(source.primary, |standby| standby.rejected_streams += 1);
                Err(error.into())
            }
        }
    }
}

async fn read_header(reader: &mut MessageReader) -> Result<SnapshotHeader, VolumeError> {
    loop {
        match reader.next().await? {
            Message::Progress(_) => {}
            // The names become paths.
            Message::Snapshot(header)
                if header.volumes.keys().all(|name| is_valid_volume_name(name)) =>
            {
                return Ok(header);
            }
            _ => return Err(unexpected_message()),
        }
    }
}

/// How the reading of a stream has ended.
#[derive(PartialEq, Eq)]
enum StreamEnd {
    /// The stream is complete, and has the sender's checksum.
    Verified,
    /// btrfs has stopped reading. Its own error has the reason.
    Abandoned,
}

/// Passes a stream from `reader` to `out`.
async fn read_stream(
    reader: &mut MessageReader,
    out: mpsc::Sender<Bytes>,
) -> Result<StreamEnd, VolumeError> {
    let mut stream = ArchiveReceiver::new(reader);
    loop {
        match stream.next().await? {
            ArchiveItem::Part(part) => {
                if out.send(part).await.is_err() {
                    return Ok(StreamEnd::Abandoned);
                }
            }
            ArchiveItem::End(_) => return Ok(StreamEnd::Verified),
            ArchiveItem::PreCopied(_) => return Err(unexpected_message()),
        }
    }
}
