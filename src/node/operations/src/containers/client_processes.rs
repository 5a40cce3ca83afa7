//! The processes that a client of the TCP API has started in tasks, which its revocation ends.
//!
//! The engine cannot end an exec instance, and does not know its client. Each exec of a client with
//! a certificate therefore gets a *marker* in its environment, which its children inherit. No agent
//! has to remember anything, so this also finds a process that was detached long ago.
//!
//! A process that replaces its environment, and that has no marked ancestor, is not found.

use super::ContainerNodes;
use crate::engine_proxy::{self, body};
use crate::fan_out::request_all;
use hyper::Method;
use peer_api_types::{ErrorBody, UnreachableNode};
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// The name of the marker. Its value is the client's name.
pub const MARKER_VARIABLE: &str = "PEER_EXEC_CLIENT";
/// The first path segment of `DELETE /client-processes/NAME` on a container stream.
pub(super) const PATH: &str = "client-processes";

/// A process may start another one between a search and the signal, so the search is repeated.
const MAX_SEARCHES: usize = 20;
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);
const MAX_ERROR_BYTES: usize = 4096;

/// Returns the marker of `client`, as an entry of an environment.
pub fn marker(client: &str) -> String {
    format!("{MARKER_VARIABLE}={client}")
}

/// Ends the processes of `client` on `nodes`. Returns the nodes on which some may remain.
pub async fn end_on_nodes(
    containers: &dyn ContainerNodes,
    nodes: Vec<NodeView>,
    client: &str,
) -> Vec<UnreachableNode> {
    let send = |node, addr| end_on_node(containers, node, addr, client);
    request_all(nodes, send).await.unreachable
}

async fn end_on_node(
    containers: &dyn ContainerNodes,
    node: NodeId,
    addr: SocketAddr,
    client: &str,
) -> io::Result<()> {
    let connection = match containers.connect(node, addr).await {
        Ok(connection) => connection,
        // The built-in engine has no exec.
        Err(super::ConnectError::NoEngine) => return Ok(()),
        Err(error) => return Err(io::Error::other(format!("the node {error}"))),
    };

    let request = engine_proxy::empty_request(Method::DELETE, &format!("/{PATH}/{client}"));
    let response = engine_proxy::send_on(connection, request).await;
    let response = response.map_err(io::Error::other)?;
    if response.status().is_success() {
        return Ok(());
    }
    if response.status() == hyper::StatusCode::FORBIDDEN {
        return Err(io::Error::other("its agent needs an upgrade"));
    }

    let bytes = body::read(body::boxed(response.into_body()), MAX_ERROR_BYTES).await?;
    let error: ErrorBody = serde_json::from_slice(&bytes)?;
    Err(io::Error::other(error.message))
}

/// Kills the processes of `client` in the running `containers`, which are ids. It blocks.
pub(super) fn end(containers: &[String], client: &str) -> io::Result<()> {
    for _ in 0..MAX_SEARCHES {
        let found = find(Path::new("/proc"), containers, client)?;
        if found.is_empty() {
            return Ok(());
        }

        for pid in found.into_iter().filter_map(Pid::from_raw) {
            match kill_process(pid, Signal::KILL) {
                Ok(()) | Err(rustix::io::Errno::SRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        std::thread::sleep(SEARCH_INTERVAL);
    }

    Err(io::Error::other("a process does not end"))
}

/// Returns the marked processes in `containers`, and their descendants.
fn find(proc: &Path, containers: &[String], client: &str) -> io::Result<BTreeSet<i32>> {
    let marker = marker(client);

    let mut parents = BTreeMap::new();
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(proc)? {
        let dir = entry?.path();
        let Some((pid, parent)) = identify(&dir, containers) else {
            continue;
        };
        parents.insert(pid, parent);

        let environment = match fs::read(dir.join("environ")) {
            Ok(environment) => environment,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            // The process has exited.
            Err(_) => continue,
        };
        let mut variables = environment.split(|byte| *byte == 0);
        if variables.any(|variable| variable == marker.as_bytes()) {
            found.insert(pid);
        }
    }

    // This is the case in another pid namespace.
    if parents.is_empty() && !containers.is_empty() {
        return Err(io::Error::other(
            "the agent cannot see the processes of its containers",
        ));
    }

    while let Some((child, _)) = parents
        .iter()
        .find(|(pid, parent)| !found.contains(*pid) && found.contains(*parent))
    {
        found.insert(*child);
    }
    Ok(found)
}

/// Returns the pid and the parent of the process at `dir`, if it runs in one of `containers`.
fn identify(dir: &Path, containers: &[String]) -> Option<(i32, i32)> {
    let pid = dir.file_name()?.to_str()?.parse().ok()?;

    let cgroups = fs::read_to_string(dir.join("cgroup")).ok()?;
    if !containers.iter().any(|id| cgroups.contains(id)) {
        return None;
    }

    // The command's name may contain any byte. The state and the parent follow it.
    let stat = fs::read(dir.join("stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, fields) = stat.rsplit_once(')')?;
    Some((pid, fields.split_whitespace().nth(1)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_processes_of_own_containers_and_their_descendants_are_found() {
        let proc = tempfile::tempdir().unwrap();
        for (pid, parent, container, environment) in [
            (10, 1, "aa", "PATH=/bin"),
            (11, 1, "aa", "A=b\0PEER_EXEC_CLIENT=bob\0"),
            (12, 13, "aa", ""),
            (13, 11, "aa", ""),
            (14, 10, "aa", "PEER_EXEC_CLIENT=bob\0"),
            (15, 1, "aa", "PEER_EXEC_CLIENT=bobby\0"),
            (16, 1, "bb", "PEER_EXEC_CLIENT=bob\0"),
        ] {
            let dir = proc.path().join(pid.to_string());
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("cgroup"), format!("0::/docker/{container}")).unwrap();
            fs::write(dir.join("stat"), format!("{pid} (a) b) S {parent} 0")).unwrap();
            fs::write(dir.join("environ"), environment).unwrap();
        }

        let found = find(proc.path(), &["aa".to_owned()], "bob").unwrap();
        assert_eq!(found, BTreeSet::from([11, 12, 13, 14]));

        assert!(find(proc.path(), &["zz".to_owned()], "bob").is_err());
    }
}
