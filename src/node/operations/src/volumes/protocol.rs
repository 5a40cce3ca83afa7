//! Protocol for requests about another node's volumes, with one QUIC stream per request.
//!
//! The client sends a [`Request`]. After that, both sides send [`Message`]s at the same time. A
//! connection to the local node uses the same frames, over a pipe in memory.
//!
//! A hold on a binding keeps the volume's tasks stopped while the data is copied. A request names
//! the hold's version, so that the server can reject it once the binding has changed.
//!
//! An archive is a sequence of [`Message::Data`] and a [`Message::End`] with their checksum, so a
//! broken connection is never mistaken for its end. A working server sends [`Message::Progress`]
//! regularly. That is also how it detects that the client is gone.
//!
//! A [staged](super) copy replaces the volume only after [`Request::Replace`].

use super::VolumeError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use peer_api_types::AnonymousVolumes;
use peer_engine::volumes::{
    Lineage, LocalVolume, PreCopyRole, SnapshotHeader, SnapshotId, VolumeSettings,
};
use peer_model::backups::RepositoryAccess;
use peer_model::ids::NodeId;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::Hlc;
use peer_model::volumes::DataLoss;
use peer_model::volumes::standby::CopyId;
use peer_transport::stream::{FrameLimits, read_message, write_message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Timeout for receiving one frame.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The size is enough for a list of 10,000 volumes.
const LIMITS: FrameLimits = FrameLimits {
    max_bytes: 1024 * 1024,
    timeout: IDLE_TIMEOUT,
};
/// The limits for sending a message. restic reads nothing while it uploads about 100 MiB, which
/// takes minutes on a slow link. The transport detects a receiver that has died.
const SEND_LIMITS: FrameLimits = FrameLimits {
    timeout: Duration::from_secs(15 * 60),
    ..LIMITS
};
/// The most data in one frame. The rest of the frame is for the message's encoding.
const MAX_DATA_BYTES: usize = LIMITS.max_bytes - 16;

/// The bound volumes whose data a node does not have, by name.
pub type Losses = BTreeMap<String, DataLoss>;

/// A node to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The node's id.
    pub node: NodeId,
    /// The address of its agent.
    pub addr: SocketAddr,
    /// The hostname, for messages.
    pub host: String,
}

/// The first message on a connection.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Requests [`Message::Volumes`] with all volumes, without their options and labels.
    List,
    /// Requests [`Message::Volumes`] with the named volume, if it exists.
    Find(String),
    /// Requests the archive of a volume. `hold` is the version of the coordinator's hold. If it is
    /// set, the server first waits until no task or running container uses the volume, and fails if
    /// one still does. Otherwise the volume may be in use during the read.
    Read { name: String, hold: Option<Hlc> },
    /// Creates a volume from an archive. The response is [`Message::End`], or [`Message::Staged`].
    Write(WriteRequest),
    /// Reports that a written volume is now bound to the server's node. The server turns the unused
    /// copy into an ordinary volume, which only a write with `replace` can overwrite. If this
    /// request is lost, the server does so when the first task mounts the volume. The response is
    /// an empty [`Message::Volumes`].
    Commit(String),
    /// Requests [`Message::Losses`], after a new check of the volumes that are bound to the server.
    Losses,
    /// Requests [`Message::Usage`] for the named volume, which need not exist.
    Measure(String),
    /// Replaces the volumes of these earlier writes with their staged copies. The response is an
    /// empty [`Message::Volumes`].
    Replace(Vec<WriteRequest>),
    /// Removes the staged copy of the named volume. The response is an empty [`Message::Volumes`].
    Unstage(String),
    /// Requests the archive of a volume in two passes. `hold` is the version of a hold for a
    /// pre-copy. The server sends [`Message::PreCopied`] after the first pass, and continues once the
    /// coordinator has replaced that hold with one that stops the tasks.
    ReadWithPreCopy { name: String, hold: Hlc },
    /// Requests [`Message::PreCopyObstacle`].
    CheckPreCopy(PreCopyRole),
    /// Fails unless `access` opens the repository with this `id` on the server's node. The response
    /// is an empty [`Message::Volumes`].
    OpenRepository {
        access: RepositoryAccess,
        id: String,
    },
    /// Requests [`Message::Snapshot`], which is followed by the stream of `btrfs send` as an archive.
    Snapshot(SnapshotRequest),
    /// Makes the server's standby of `primary` receive a snapshot under these `holds`. The response
    /// is [`Message::CaughtUp`].
    CatchUp {
        primary: CopyId,
        holds: Vec<(String, Hlc)>,
    },
    /// Requests one archive for each of these volumes, all from one snapshot of their primary.
    ReadSnapshot(Vec<String>),
    /// Requests [`Message::Lineage`] for the named volume.
    Lineage(String),
    /// Reports the part of the named volume in a move that has succeeded. The response is an empty
    /// [`Message::Volumes`].
    SetLineage(String, Lineage),
    /// Requests [`Message::AnonymousVolumes`].
    AnonymousVolumes,
    /// Lets `name` stand for the anonymous volume `engine_name` of a task of Swarm. The response is
    /// an empty [`Message::Volumes`].
    Adopt { name: String, engine_name: String },
    /// Like [`Request::Replace`], but fails if one of the `outdated` volumes is no longer the
    /// unchanged copy that an earlier move has left. It needs protocol version 7.
    ReplaceOutdated {
        writes: Vec<WriteRequest>,
        outdated: Vec<String>,
    },
    /// Requests [`Message::Losses`] for the volumes of a failover, each with the version of its
    /// binding before that. The server waits for the new bindings, and fails unless it can promote
    /// its standby. It needs protocol version 7.
    Promote(Vec<(String, Hlc)>),
}

/// The parameters of [`Request::Snapshot`]. The server rejects them unless its bindings have the
/// same primary, epoch and standby.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotRequest {
    pub primary: CopyId,
    pub epoch: u64,
    /// The client's node.
    pub standby: NodeId,
    /// The snapshot that the client has. If the server has it too, it sends only the changes.
    pub parent: Option<SnapshotId>,
    /// For a handover, the version of the hold on each volume. The server first waits until no task
    /// uses them.
    pub holds: Vec<(String, Hlc)>,
}

/// The size of a volume, and the space on its node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Usage {
    /// A lower bound of the space that a copy needs.
    pub volume_bytes: u64,
    /// Some of the files that cannot be read, each with the reason.
    pub unreadable: Vec<String>,
    /// The file system of the node's volumes, if the agent can measure it.
    pub space: Option<DiskSpace>,
}

/// The parameters of [`Request::Write`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteRequest {
    pub name: String,
    pub settings: VolumeSettings,
    /// The node to read the archive from. If it is `None`, the client sends the archive.
    pub source: Option<Endpoint>,
    /// Allows overwriting a volume that may contain data.
    pub replace: bool,
    /// The version of the coordinator's hold, if the volume is bound. The server rejects the
    /// request if its own copy of the binding has a later version.
    pub hold: Option<Hlc>,
    /// Whether the archive starts with a pre-copy.
    pub has_pre_copy: bool,
}

impl WriteRequest {
    /// Returns the version of the hold under which the pre-copy is made, if there is one.
    pub fn pre_copy_hold(&self) -> Option<Hlc> {
        self.hold.filter(|_| self.has_pre_copy)
    }

    /// Returns the request for the archive that this write needs.
    pub fn to_read(&self) -> Request {
        let name = self.name.clone();
        match self.pre_copy_hold() {
            Some(hold) => Request::ReadWithPreCopy { name, hold },
            None => Request::Read {
                name,
                hold: self.hold,
            },
        }
    }
}

/// What follows the [`Request`], in either direction.
#[derive(Debug, Serialize, Deserialize)]
pub enum Message {
    /// A part of an archive.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The requested volumes. An empty list also confirms a request that has no result.
    Volumes(Vec<LocalVolume>),
    /// The number of bytes that the server has received.
    Progress(u64),
    /// The end of an archive, or the confirmation that it was written.
    End(Checksum),
    /// The request failed for this reason.
    Failed(String),
    Losses(Losses),
    Usage(Usage),
    /// The client's archive was written to a *staged copy*, because the volume has data.
    Staged(Checksum),
    /// The end of a pre-copy with this number of bytes, or the confirmation that it was written.
    PreCopied(u64),
    /// Why the server cannot have the requested role in a pre-copy, if it cannot.
    PreCopyObstacle(Option<String>),
    /// Describes the snapshot whose stream follows.
    Snapshot(SnapshotHeader),
    /// This standby has the requested snapshot on disk.
    CaughtUp(CopyId),
    /// The volume's lineage, if it has one that still holds.
    Lineage(Option<Lineage>),
    AnonymousVolumes(AnonymousVolumes),
}

/// The size and the checksum of an archive.
///
/// The transport authenticates the data, so this only has to detect parts that were lost or damaged
/// inside an agent. A cryptographic hash would cost more CPU time than the encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    pub bytes: u64,
    pub crc32: u32,
}

/// Computes a [`Checksum`].
#[derive(Default)]
pub struct Hasher {
    context: crc32fast::Hasher,
    pub bytes: u64,
}

impl Hasher {
    pub fn update(&mut self, part: &[u8]) {
        self.context.update(part);
        self.bytes += part.len() as u64;
    }

    pub fn finish(self) -> Checksum {
        Checksum {
            bytes: self.bytes,
            crc32: self.context.finalize(),
        }
    }
}

/// Both directions of one request's stream.
pub struct Connection {
    pub(crate) reader: MessageReader,
    pub(crate) writer: MessageWriter,
}

impl Connection {
    pub(crate) fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        Self {
            reader: MessageReader(Box::new(reader)),
            writer: MessageWriter(Box::new(writer)),
        }
    }
}

impl Endpoint {
    /// Connects to the node and sends `request`.
    pub async fn send(
        &self,
        nodes: &dyn super::VolumeNodes,
        request: Request,
    ) -> Result<Connection, VolumeError> {
        let sending = async {
            let mut connection = nodes.connect(self.node, self.addr).await?;
            write_message(&mut connection.writer.0, &request, LIMITS).await?;
            io::Result::Ok(connection)
        };

        sending
            .await
            .map_err(|error| VolumeError::Connection(error).on_node(&self.host))
    }
}

/// The sending side of a connection.
pub(crate) struct MessageWriter(Box<dyn AsyncWrite + Send + Unpin>);

impl MessageWriter {
    /// Sends a message. Data that exceeds one frame is sent as several messages.
    pub async fn send(&mut self, message: Message) -> io::Result<()> {
        match message {
            Message::Data(data) if data.len() > MAX_DATA_BYTES => {
                for part in data.chunks(MAX_DATA_BYTES) {
                    write_message(&mut self.0, &Message::Data(part.to_vec()), SEND_LIMITS).await?;
                }
            }
            message => write_message(&mut self.0, &message, SEND_LIMITS).await?,
        }
        Ok(())
    }
}

/// The receiving side of a connection.
pub(crate) struct MessageReader(Box<dyn AsyncRead + Send + Unpin>);

impl MessageReader {
    /// Returns the request. The server calls this first.
    pub async fn request(&mut self) -> io::Result<Request> {
        Ok(read_message(&mut self.0, LIMITS).await?)
    }

    /// Returns the next message. [`Message::Failed`] becomes an error.
    pub async fn next(&mut self) -> Result<Message, VolumeError> {
        match read_message(&mut self.0, LIMITS).await {
            Ok(Message::Failed(reason)) => Err(VolumeError::Remote(reason)),
            Ok(message) => Ok(message),
            Err(error) => Err(VolumeError::Connection(error.into())),
        }
    }

    /// Passes an archive on to `writer`, whose receiver verifies it. Fails only if reading does:
    /// after a failed write, the receiver's response has the reason.
    ///
    /// The progress is passed on too. The source may check its files for longer than
    /// [`IDLE_TIMEOUT`] before it ends the archive.
    pub async fn relay_archive(&mut self, writer: &mut MessageWriter) -> Result<(), VolumeError> {
        loop {
            let message = self.next().await?;
            let is_last = match message {
                Message::Data(_) | Message::Progress(_) | Message::PreCopied(_) => false,
                Message::End(_) => true,
                _ => return Err(unexpected_message()),
            };

            let sent = writer.send(message).await;
            if is_last || sent.is_err() {
                return Ok(());
            }
        }
    }
}

/// Receives an archive and verifies its checksum.
pub(crate) struct ArchiveReceiver<'a> {
    reader: &'a mut MessageReader,
    hasher: Hasher,
}

/// What an [`ArchiveReceiver`] received.
pub(crate) enum ArchiveItem {
    Part(Bytes),
    /// The pre-copy has ended after this number of bytes.
    PreCopied(u64),
    /// The archive is complete, and the sender has computed the same checksum.
    End(Checksum),
}

impl<'a> ArchiveReceiver<'a> {
    pub fn new(reader: &'a mut MessageReader) -> Self {
        Self {
            reader,
            hasher: Hasher::default(),
        }
    }

    pub async fn next(&mut self) -> Result<ArchiveItem, VolumeError> {
        loop {
            match self.reader.next().await? {
                Message::Data(part) => {
                    self.hasher.update(&part);
                    return Ok(ArchiveItem::Part(part.into()));
                }
                Message::End(checksum) => {
                    if std::mem::take(&mut self.hasher).finish() != checksum {
                        return Err(VolumeError::Checksum);
                    }
                    return Ok(ArchiveItem::End(checksum));
                }
                Message::PreCopied(bytes) => return Ok(ArchiveItem::PreCopied(bytes)),
                Message::Progress(_) => {}
                _ => return Err(unexpected_message()),
            }
        }
    }
}

pub(crate) fn unexpected_message() -> VolumeError {
    io::Error::other("unexpected message").into()
}

/// Access to the volume services of the cluster. It is a trait so that tests can replace them.
pub trait VolumeNodes: Send + Sync + 'static {
    /// Opens a connection for one request to `node`, which may be the local node.
    fn connect(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, io::Result<Connection>>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_engine::volumes::{CopyState, VolumeUser};
    use peer_model::volumes::DataLoss;
    use tokio::io::AsyncWriteExt;

    /// Sends the data "abc" and then `rest`, and returns what follows the data.
    async fn receive(
        rest: impl AsyncFnOnce(&mut MessageWriter),
    ) -> Result<ArchiveItem, VolumeError> {
        let (reader, writer) = tokio::io::duplex(1024);
        let Connection {
            mut reader,
            mut writer,
        } = Connection::new(reader, writer);
        writer.send(Message::Data(b"abc".to_vec())).await.unwrap();
        rest(&mut writer).await;
        drop(writer);
        let mut archive = ArchiveReceiver::new(&mut reader);
        assert!(matches!(archive.next().await, Ok(ArchiveItem::Part(part)) if part == "abc"));
        archive.next().await
    }

    fn end(data: &[u8]) -> Message {
        let mut hasher = Hasher::default();
        hasher.update(data);
        Message::End(hasher.finish())
    }

    #[tokio::test]
    async fn archive_ends_only_with_matching_checksum() {
        let matching = receive(async |writer| writer.send(end(b"abc")).await.unwrap()).await;
        assert!(matches!(
            matching,
            Ok(ArchiveItem::End(Checksum {
                bytes: 3,
                crc32: 0x3524_41c2
            }))
        ));
        let different = receive(async |writer| writer.send(end(b"abd")).await.unwrap()).await;
        assert!(matches!(different, Err(VolumeError::Checksum)));
        assert!(matches!(
            receive(async |_| {}).await,
            Err(VolumeError::Connection(_))
        ));
    }

    #[tokio::test]
    async fn relay_passes_on_the_progress_of_a_source_without_data() {
        let pipe = || {
            let (reader, writer) = tokio::io::duplex(1024);
            Connection::new(reader, writer)
        };
        let mut source = pipe();
        let mut destination = pipe();
        source.writer.send(Message::Progress(0)).await.unwrap();
        source.writer.send(end(b"")).await.unwrap();

        let relayed = source.reader.relay_archive(&mut destination.writer).await;

        assert!(relayed.is_ok());
        assert!(matches!(
            destination.reader.next().await,
            Ok(Message::Progress(0))
        ));
        assert!(matches!(
            destination.reader.next().await,
            Ok(Message::End(_))
        ));
    }

    #[tokio::test]
    async fn oversized_frame_is_rejected_before_its_data() {
        let result =
            receive(async |writer| writer.0.write_all(&[255, 255, 255, 255]).await.unwrap()).await;
        assert!(matches!(result, Err(error) if error.to_string().contains("more than the")));
    }

    #[tokio::test]
    async fn data_above_frame_limit_is_split() {
        let (reader, writer) = tokio::io::duplex(2 * LIMITS.max_bytes);
        let mut connection = Connection::new(reader, writer);
        let data = Message::Data(vec![1; MAX_DATA_BYTES + 1]);
        connection.writer.send(data).await.unwrap();

        for length in [MAX_DATA_BYTES, 1] {
            let message = connection.reader.next().await.unwrap();
            assert!(matches!(message, Message::Data(part) if part.len() == length));
        }
    }

    #[test]
    fn volume_messages_match_golden_bytes() {
        let settings = VolumeSettings {
            driver: "local".into(),
            options: [("type".into(), "tmpfs".into())].into(),
            labels: [("tier".into(), "back".into())].into(),
        };
        let source = Endpoint {
            node: NodeId::from_u128(0x0102),
            addr: "192.0.2.1:7001".parse().unwrap(),
            host: "node1".into(),
        };
        let write = WriteRequest {
            name: "data".into(),
            settings: settings.clone(),
            source: Some(source),
            replace: true,
            hold: Some(Hlc(1_001)),
            has_pre_copy: true,
        };
        let requests = [
            ("Replace", Request::Replace(vec![write.clone()])),
            ("Unstage", Request::Unstage("data".into())),
            ("ReadWithPreCopy", write.to_read()),
            (
                "CheckPreCopy",
                Request::CheckPreCopy(PreCopyRole::Destination),
            ),
            ("List", Request::List),
            ("Find", Request::Find("data".into())),
            (
                "Read",
                Request::Read {
                    name: "data".into(),
                    hold: Some(Hlc(1_002)),
                },
            ),
            ("Write", Request::Write(write.clone())),
            ("Commit", Request::Commit("data".into())),
            ("Losses", Request::Losses),
            ("Measure", Request::Measure("data".into())),
            (
                "OpenRepository",
                Request::OpenRepository {
                    access: RepositoryAccess {
                        url: "/mnt/peer".into(),
                        password: "pw".into(),
                        env: [("A".into(), "b".into())].into(),
                    },
                    id: "4f1c".into(),
                },
            ),
            (
                "Snapshot",
                Request::Snapshot(SnapshotRequest {
                    primary: CopyId(1_009),
                    epoch: 2,
                    standby: NodeId::from_u128(0x0102),
                    parent: Some(SnapshotId(1_010)),
                    holds: vec![("data".into(), Hlc(1_011))],
                }),
            ),
            (
                "CatchUp",
                Request::CatchUp {
                    primary: CopyId(1_009),
                    holds: vec![("data".into(), Hlc(1_011))],
                },
            ),
            ("ReadSnapshot", Request::ReadSnapshot(vec!["data".into()])),
            ("Lineage", Request::Lineage("data".into())),
            ("AnonymousVolumes", Request::AnonymousVolumes),
            (
                "Adopt",
                Request::Adopt {
                    name: "db.anonymous.data".into(),
                    engine_name: "4f1c".into(),
                },
            ),
            (
                "SetLineage",
                Request::SetLineage(
                    "data".into(),
                    Lineage {
                        origin: peer_model::time::WallTime(1_010),
                        is_outdated: true,
                    },
                ),
            ),
            (
                "ReplaceOutdated",
                Request::ReplaceOutdated {
                    writes: vec![write],
                    outdated: vec!["data".into()],
                },
            ),
            (
                "Promote",
                Request::Promote(vec![("data".into(), Hlc(1_014))]),
            ),
        ];
        let user = VolumeUser {
            container: "web.1".into(),
            is_running: true,
            service: Some("web".into()),
        };
        let volume = LocalVolume {
            name: "data".into(),
            settings,
            copy: Some(CopyState::Unused),
            users: vec![user],
        };
        let messages = [
            ("Staged", Message::Staged(Hasher::default().finish())),
            ("Data", Message::Data(b"abc".to_vec())),
            ("Volumes", Message::Volumes(vec![volume])),
            ("PreCopied", Message::PreCopied(1_008)),
            (
                "PreCopyObstacle",
                Message::PreCopyObstacle(Some("zfs".into())),
            ),
            (
                "Snapshot",
                Message::Snapshot(SnapshotHeader {
                    id: SnapshotId(1_010),
                    volumes: [("data".into(), peer_model::time::WallTime(1_012))].into(),
                    full_bytes: 1_013,
                }),
            ),
            (
                "AnonymousVolumes",
                Message::AnonymousVolumes(AnonymousVolumes {
                    of_swarm: vec![peer_api_types::SwarmVolume {
                        task_id: "t1".into(),
                        path: "/data".into(),
                        name: "4f1c".into(),
                    }],
                    engine_names: [("db.anonymous.data".into(), "4f1c".into())].into(),
                }),
            ),
            ("CaughtUp", Message::CaughtUp(CopyId(1_009))),
            ("Lineage", Message::Lineage(None)),
            ("Progress", Message::Progress(1_003)),
            (
                "End",
                Message::End(Checksum {
                    bytes: 1_004,
                    crc32: 0x3524_41c2,
                }),
            ),
            ("Failed", Message::Failed("disk full".into())),
            (
                "Losses",
                Message::Losses([("data".into(), DataLoss::Replaced)].into()),
            ),
            (
                "Usage",
                Message::Usage(Usage {
                    volume_bytes: 1_005,
                    unreadable: vec!["file".into()],
                    space: Some(DiskSpace {
                        available_bytes: 1_006,
                        total_bytes: 1_007,
                    }),
                }),
            ),
        ];

        peer_golden::check("volume-stream.txt", |golden| {
            golden.variants("Request", &requests);
            golden.variants("Message", &messages);
            golden.variants(
                "CopyState",
                &[
                    ("Incomplete", CopyState::Incomplete),
                    ("Unused", CopyState::Unused),
                ],
            );
        });
    }
}
