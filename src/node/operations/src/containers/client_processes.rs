//! The processes that a client of the TCP API has started in tasks, which its revocation ends.
//!
//! The engine cannot end an exec instance, and does not know its client. Each exec of a client with
//! a certificate therefore gets a *marker* in its environment, which its children inherit. No agent
//! has to remember anything, so this also finds a process that was detached long ago.
//!
//! An exec that has dropped its environment, as with `env -i`, could be any client's. It is reported
//! instead of ended.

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
/// The runtime starts each exec and each health check with an environment of its own, for less time.
const STARTUP_TIME: Duration = Duration::from_secs(1);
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
    let list = || Processes::list(Path::new("/proc"), containers);

    for _ in 0..MAX_SEARCHES {
        let processes = list()?;
        let found = processes.of_client(client);
        if found.is_empty() {
            return check_identified(&processes, list);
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

/// Fails if an exec among `processes` shows no client, and still shows none in a later `list`.
fn check_identified(
    processes: &Processes,
    list: impl Fn() -> io::Result<Processes>,
) -> io::Result<()> {
    let suspects = processes.unidentified_execs();
    if suspects.is_empty() {
        return Ok(());
    }

    std::thread::sleep(STARTUP_TIME);
    match (&suspects & &list()?.unidentified_execs()).first() {
        Some(pid) => Err(io::Error::other(format!(
            "an exec has replaced its environment, so its client is unknown; on that node, examine \
             it with `ps {pid}`, and end it with `kill -9 {pid}`"
        ))),
        None => Ok(()),
    }
}

/// The living processes of some containers, by pid.
struct Processes(BTreeMap<i32, Process>);

struct Process {
    /// The position of its container's id in the list.
    container: usize,
    parent: i32,
    /// When it started, in clock ticks.
    started: u64,
    /// Its variables, each followed by a zero byte.
    environment: Vec<u8>,
}

impl Processes {
    fn list(proc: &Path, containers: &[String]) -> io::Result<Self> {
        let mut processes = BTreeMap::new();

        for entry in fs::read_dir(proc)? {
            let dir = entry?.path();
            let Some((pid, mut process)) = Process::read(&dir, containers) else {
                continue;
            };

            process.environment = match fs::read(dir.join("environ")) {
                Ok(environment) => environment,
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
                // The process has exited.
                Err(_) => continue,
            };
            processes.insert(pid, process);
        }

        // This is the case in another pid namespace.
        if processes.is_empty() && !containers.is_empty() {
            return Err(io::Error::other(
                "the agent cannot see the processes of its containers",
            ));
        }
        Ok(Self(processes))
    }

    /// Returns the processes with the marker of `client`, and their descendants.
    fn of_client(&self, client: &str) -> BTreeSet<i32> {
        let marker = marker(client);

        let mut found = BTreeSet::new();
        for (pid, process) in &self.0 {
            if process.variables().any(|it| it == marker.as_bytes()) {
                found.insert(*pid);
            }
        }

        while let Some((child, _)) = self
            .0
            .iter()
            .find(|(pid, process)| !found.contains(*pid) && found.contains(&process.parent))
        {
            found.insert(*child);
        }
        found
    }

    /// Returns the execs that lack `HOSTNAME`, which the engine gives to each. An exec's parent is
    /// outside its container. So is that of the container's main process, which has started first.
    fn unidentified_execs(&self) -> BTreeSet<i32> {
        let mut roots = Vec::from_iter(&self.0);
        roots.retain(|(_, process)| !self.0.contains_key(&process.parent));
        roots.sort_by_key(|(_, process)| process.started);

        let mut containers = BTreeSet::new();
        let mut execs = BTreeSet::new();
        for (pid, process) in roots {
            let is_main = containers.insert(process.container);
            if !is_main && !process.variables().any(|it| it.starts_with(b"HOSTNAME=")) {
                execs.insert(*pid);
            }
        }
        execs
    }
}

impl Process {
    /// Returns the pid and the process at `dir` without its environment, if it runs in one of
    /// `containers`.
    fn read(dir: &Path, containers: &[String]) -> Option<(i32, Self)> {
        let pid = dir.file_name()?.to_str()?.parse().ok()?;

        let cgroups = fs::read_to_string(dir.join("cgroup")).ok()?;
        let container = containers.iter().position(|id| cgroups.contains(id))?;

        // The command's name may contain any byte. It is the second field in proc_pid_stat(5).
        let stat = fs::read(dir.join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let fields = Vec::from_iter(stat.rsplit_once(')')?.1.split_whitespace());
        let field = |number: usize| fields.get(number - 3).copied();
        if field(3)? == "Z" {
            return None;
        }

        let process = Self {
            container,
            parent: field(4)?.parse().ok()?,
            started: field(22)?.parse().ok()?,
            environment: Vec::new(),
        };
        Some((pid, process))
    }

    fn variables(&self) -> impl Iterator<Item = &[u8]> {
        self.environment.split(|byte| *byte == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_processes_with_their_descendants_and_unidentified_execs_are_found() {
        let proc = tempfile::tempdir().unwrap();
        for (pid, parent, container, environment) in [
            (10, 1, "aa", ""),
            (11, 1, "aa", "HOSTNAME=a\0PEER_EXEC_CLIENT=bob\0"),
            (12, 13, "aa", ""),
            (13, 11, "aa", ""),
            (14, 10, "aa", "PEER_EXEC_CLIENT=bob\0"),
            (15, 1, "aa", "HOSTNAME=a\0PEER_EXEC_CLIENT=bobby\0"),
            (16, 1, "bb", "PEER_EXEC_CLIENT=bob\0"),
            (17, 1, "aa", ""),
            (18, 10, "aa", ""),
        ] {
            let dir = proc.path().join(pid.to_string());
            let stat = format!("{pid} (a) b) S {parent} {}{pid}", "0 ".repeat(17));
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("cgroup"), format!("0::/docker/{container}")).unwrap();
            fs::write(dir.join("stat"), stat).unwrap();
            fs::write(dir.join("environ"), environment).unwrap();
        }

        let processes = Processes::list(proc.path(), &["aa".to_owned()]).unwrap();

        assert_eq!(Vec::from_iter(processes.of_client("bob")), [11, 12, 13, 14]);
        assert_eq!(Vec::from_iter(processes.unidentified_execs()), [17]);
        assert!(Processes::list(proc.path(), &["zz".to_owned()]).is_err());
    }
}
