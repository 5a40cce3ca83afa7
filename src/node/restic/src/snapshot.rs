//! The file names and the tags of peer's snapshots.

use peer_model::spec::Consistency;
use peer_model::stacks::is_valid_stack_name;
use peer_model::time::WallTime;
use serde::Deserialize;
use std::collections::BTreeSet;

/// The host of all snapshots. It is constant, because volumes move between nodes.
pub const HOST: &str = "peer";
const CLUSTER_PATH: &str = "/cluster.json";
/// The start of the path of an image, which its id follows. A volume's path always has a dot.
const IMAGE_PATH: &str = "/image-";
/// The length of an id in restic's own tables.
const SHORT_ID_CHARS: usize = 8;

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The archive or the dump of the volume with this name.
    Volume(String),
    /// The cluster's own backup, which needs the images with these ids.
    Cluster(BTreeSet<String>),
    /// The archive of the pushed image with this id.
    Image(String),
}

/// Everything that peer records in a snapshot besides the data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotLabels {
    /// What it holds.
    pub content: Content,
    /// How the data was read.
    pub consistency: Consistency,
    /// The id of the cluster that stored it.
    pub cluster: String,
    /// The [series](peer_model::backups::BackupStatus::series).
    pub series: WallTime,
    /// False for a manual backup.
    pub is_scheduled: bool,
    /// When the backup started. The volumes of one backup have the same value.
    pub started: WallTime,
    /// The stack that the volume belonged to. Its clients may restore the snapshot.
    pub stack: Option<String>,
}

impl SnapshotLabels {
    /// Returns the path of the snapshot's file.
    pub(crate) fn path(&self) -> String {
        match (&self.content, self.consistency) {
            (Content::Cluster(_), _) => CLUSTER_PATH.to_owned(),
            (Content::Image(id), _) => format!("{IMAGE_PATH}{id}"),
            (Content::Volume(name), Consistency::Dump) => format!("/{name}.dump"),
            (Content::Volume(name), _) => format!("/{name}.tar"),
        }
    }

    /// Returns the tags that a snapshot shares with those that it can displace.
    pub(crate) fn retention_tags(&self) -> String {
        format!(
            "cluster={},series={},consistency={},scheduled={}",
            self.cluster,
            self.series.0,
            self.consistency.as_str(),
            self.is_scheduled
        )
    }

    /// Returns all tags, separated by commas.
    pub(crate) fn tags(&self) -> String {
        let mut tags = format!("{},started={}", self.retention_tags(), self.started.0);
        if let Content::Cluster(images) = &self.content {
            tags.extend(images.iter().map(|id| format!(",image={id}")));
        }

        // A label can have any value, and a comma would start another tag.
        match self.stack.as_deref().filter(|it| is_valid_stack_name(it)) {
            Some(stack) => format!("{tags},stack={stack}"),
            None => tags,
        }
    }
}

/// A snapshot that peer has stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// restic's id, in hexadecimal.
    pub id: String,
    /// The size of its file.
    pub bytes: u64,
    /// What it is.
    pub labels: SnapshotLabels,
}

/// A snapshot in restic's JSON.
#[derive(Deserialize)]
pub struct Listed {
    pub id: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    summary: Option<Summary>,
}

/// The statistics of a backup in restic's JSON.
#[derive(Deserialize)]
pub struct Summary {
    pub total_bytes_processed: u64,
    /// Only the output of `restic backup` has it.
    pub snapshot_id: Option<String>,
}

impl Listed {
    fn tag(&self, key: &str) -> Option<&str> {
        let mut tags = self.tags.iter();
        tags.find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
    }
}

impl Snapshot {
    /// Returns `None` for a snapshot that another program has stored.
    pub(crate) fn parse(listed: Listed) -> Option<Self> {
        let path = listed.paths.first()?;
        let content = if path == CLUSTER_PATH {
            let images = listed
                .tags
                .iter()
                .filter_map(|it| it.strip_prefix("image="));
            Content::Cluster(images.map(str::to_owned).collect())
        } else if let Some((name, _)) = path.strip_prefix('/')?.rsplit_once('.') {
            Content::Volume(name.to_owned())
        } else {
            Content::Image(path.strip_prefix(IMAGE_PATH)?.to_owned())
        };

        let labels = SnapshotLabels {
            content,
            consistency: listed.tag("consistency")?.parse().ok()?,
            cluster: listed.tag("cluster")?.to_owned(),
            series: WallTime(listed.tag("series")?.parse().ok()?),
            is_scheduled: listed.tag("scheduled")?.parse().ok()?,
            started: WallTime(listed.tag("started")?.parse().ok()?),
            stack: listed.tag("stack").map(str::to_owned),
        };
        Some(Self {
            id: listed.id,
            bytes: listed.summary?.total_bytes_processed,
            labels,
        })
    }

    /// Returns the name of the volume that the snapshot holds.
    pub fn volume(&self) -> Option<&str> {
        match &self.labels.content {
            Content::Volume(name) => Some(name),
            Content::Cluster(_) | Content::Image(_) => None,
        }
    }

    /// Returns the start of the id, as restic prints it.
    pub fn short_id(&self) -> &str {
        self.id.get(..SHORT_ID_CHARS).unwrap_or(&self.id)
    }

    /// Returns the short id and the time, for a message.
    pub fn describe(&self) -> String {
        format!(
            "{} of {}",
            self.short_id(),
            self.labels.started.rfc3339_seconds()
        )
    }
}
