//! Audit entries for access to a task's container.
//!
//! An entry has the client, the kind of access and the task's slot. It also has the program of an
//! exec and the path of a copy, but no arguments or environment, because those may contain secrets.
//! Every exec, attach and copy gets an entry. Tools poll a container's state and logs, so a
//! client's repeated reads get one entry per hour. So do its forwarded connections to one port.

use crate::render::raw_object::RawObject;
use crate::response::ApiError;
use crate::{Api, request};
use axum::body::Body;
use axum::extract::Query;
use parking_lot::{Mutex, MutexGuard};
use peer_core::io::{ContainerAccess, Request};
use peer_operations::agent_handle::current_actor;
use peer_operations::containers::route::Operation;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const READ_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Further reads are not remembered, so each of them gets an entry.
const MAX_RECENT_READS: usize = 16_384;
/// A longer program or path is cut.
const MAX_DETAIL_CHARS: usize = 256;

/// Identifies the reads that share one audit entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReadKey {
    client: String,
    access: ContainerAccess,
    /// The slot's name and the detail, as `SLOT:DETAIL`.
    target: String,
}

/// The time of the last entry for each kind of read. Cheap to clone.
#[derive(Clone, Default)]
pub struct RecentReads(Arc<Mutex<BTreeMap<ReadKey, Instant>>>);

impl RecentReads {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReadKey, Instant>> {
        self.0.lock()
    }

    fn contains(&self, key: &ReadKey) -> bool {
        self.lock()
            .get(key)
            .is_some_and(|time| time.elapsed() < READ_INTERVAL)
    }

    fn insert(&self, key: ReadKey) {
        let mut reads = self.lock();
        reads.retain(|_, time| time.elapsed() < READ_INTERVAL);
        if reads.len() < MAX_RECENT_READS {
            reads.insert(key, Instant::now());
        }
    }
}

/// Returns the program of an exec or the path of a copy, or an empty string. The request keeps its
/// body.
pub async fn read_detail(
    operation: Operation,
    request: &mut axum::extract::Request,
) -> Result<String, ApiError> {
    let detail = match operation {
        Operation::CreateExec => {
            let body = request::read_body(std::mem::take(request.body_mut())).await?;
            let program = program(&body);
            *request.body_mut() = Body::from(body);
            program
        }
        Operation::CopyIn | Operation::CopyOut => path(request.uri()),
        _ => None,
    };

    let detail = detail.unwrap_or_default();
    let shown = detail.chars().take(MAX_DETAIL_CHARS);
    Ok(shown
        .map(|c| if c.is_control() { '?' } else { c })
        .collect())
}

/// Returns the first word of an exec's command. A client may send a whole command line by mistake.
fn program(body: &str) -> Option<String> {
    // The engine ignores whatever follows the first JSON value.
    let mut values = serde_json::Deserializer::from_str(body).into_iter::<RawObject>();
    let config = values.next()?.ok()?;

    // The command is a list of words, or one word.
    let cmd: Value = serde_json::from_str(config.last("Cmd")?).ok()?;
    let first = cmd.get(0).unwrap_or(&cmd).as_str()?;
    first.split_whitespace().next().map(str::to_owned)
}

/// Returns the parameter `path`. The engine uses the first of several.
fn path(uri: &axum::http::Uri) -> Option<String> {
    let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).ok()?;
    let (_, path) = pairs.into_iter().find(|(key, _)| key == "path")?;
    Some(path)
}

/// Records the current client's access to the task `task_name`, with the result of [`read_detail`].
/// This needs no quorum, but it fails if the local disk does.
pub async fn record(
    api: &Api,
    operation: Operation,
    task_name: &str,
    detail: &str,
) -> Result<(), ApiError> {
    let access = match operation {
        Operation::Inspect | Operation::Top | Operation::StatPath => ContainerAccess::Inspect,
        Operation::Logs => ContainerAccess::Logs,
        Operation::CopyOut => ContainerAccess::CopyOut,
        Operation::CopyIn => ContainerAccess::CopyIn,
        Operation::CreateExec => ContainerAccess::Exec,
        Operation::Attach => ContainerAccess::Attach,
        Operation::Stats
        | Operation::Resize
        | Operation::StartExec
        | Operation::ResizeExec
        | Operation::InspectExec => return Ok(()),
    };

    record_access(api, access, task_name, detail).await
}

/// Returns the name of a task's slot. A task's name is its slot, a dot and its id.
pub fn slot_name(task_name: &str) -> &str {
    task_name
        .rsplit_once('.')
        .map_or(task_name, |(slot, _)| slot)
}

/// Like [`record`], for an access that is not one of the engine's routes.
pub async fn record_access(
    api: &Api,
    access: ContainerAccess,
    task_name: &str,
    detail: &str,
) -> Result<(), ApiError> {
    let slot = slot_name(task_name).to_owned();

    // Only an access that tools repeat is limited to one entry per hour.
    let read = access.is_polled().then(|| ReadKey {
        client: current_actor().client,
        access,
        target: format!("{slot}:{detail}"),
    });
    if let Some(read) = &read
        && api.recent_reads.contains(read)
    {
        return Ok(());
    }

    let request = Request::RecordContainerAccess {
        access,
        slot,
        detail: detail.to_owned(),
    };
    api.agent.request(request).await.map_err(|error| {
        ApiError::unavailable(format!("cannot add this access to the audit log: {error}"))
    })?;

    if let Some(read) = read {
        api.recent_reads.insert(read);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn recent_reads_expire_after_interval() {
        let reads = RecentReads::default();
        let key = |client: &str| ReadKey {
            client: client.to_owned(),
            access: ContainerAccess::Logs,
            target: "web.1".to_owned(),
        };
        reads.insert(key("ann"));
        assert!(reads.contains(&key("ann")) && !reads.contains(&key("bob")));
        tokio::time::advance(READ_INTERVAL).await;
        assert!(!reads.contains(&key("ann")));
        reads.insert(key("bob"));
        assert_eq!(reads.lock().len(), 1);
    }
}
