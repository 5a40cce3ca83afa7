//! CPU time and memory of a container, read from the kernel.
//!
//! The engine's stats call reads every controller and costs a request per container, which is too
//! much for periodic sampling. This module reads a few small files of the container's cgroup
//! instead. Without the controller, it sums the container's processes in `/proc`.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of processes that are read for one container.
const MAX_PROCESSES: usize = 64;
/// The unit of CPU times in `/proc` (`USER_HZ`).
const MILLIS_PER_TICK: u64 = 10;

/// The resource counters of a container. An unavailable value is `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ContainerUsage {
    /// The CPU time since the container started.
    pub cpu_time: Option<Duration>,
    /// Memory in bytes, without the page cache that the kernel can drop, as in `docker stats`.
    pub memory: Option<u64>,
}

/// Reads the counters of the container `id`, whose main process is `pid`. `root` is the directory
/// that contains `proc` and `sys`.
pub(crate) fn read(root: &Path, id: &str, pid: i64) -> ContainerUsage {
    let proc = root.join("proc");
    let membership = text(&proc.join(format!("{pid}/cgroup"))).unwrap_or_default();
    // The pid may have been reused, or the engine may run in another pid namespace.
    if id.is_empty() || !membership.contains(id) {
        return ContainerUsage::default();
    }
    let group = |controller| cgroup_dir(root, &membership, controller, id);
    let (unified, cpuacct, memory) = (group(""), group("cpuacct"), group("memory"));
    let cpu_time = unified
        .as_ref()
        .and_then(|dir| field(&dir.join("cpu.stat"), "usage_usec").map(Duration::from_micros))
        .or_else(|| number(&cpuacct?.join("cpuacct.usage")).map(Duration::from_nanos));
    let memory = unified
        .and_then(|dir| working_set(&dir, "memory.current", "inactive_file"))
        .or_else(|| working_set(&memory?, "memory.usage_in_bytes", "total_inactive_file"));
    if cpu_time.is_some() && memory.is_some() {
        return ContainerUsage { cpu_time, memory };
    }
    let processes = process_tree(&proc, pid);
    let sum = |value: fn(&Path) -> Option<u64>| {
        processes
            .iter()
            .filter_map(|dir| value(dir))
            .reduce(u64::saturating_add)
    };
    ContainerUsage {
        cpu_time: cpu_time.or_else(|| {
            Some(Duration::from_millis(
                sum(cpu_ticks)?.saturating_mul(MILLIS_PER_TICK),
            ))
        }),
        memory: memory
            .or_else(|| sum(|dir| field(&dir.join("status"), "VmRSS:")?.checked_mul(1024))),
    }
}

/// Returns the directory of the container's cgroup for a controller of cgroup v1, or for cgroup v2
/// if `controller` is empty. The process may be in a child of that cgroup.
fn cgroup_dir(root: &Path, membership: &str, controller: &str, id: &str) -> Option<PathBuf> {
    membership.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').find(|name| *name == controller)?;
        let path = Path::new(path.trim_start_matches('/'));
        let path = path
            .ancestors()
            .filter(|dir| dir.to_string_lossy().contains(id))
            .last()?;
        Some(root.join("sys/fs/cgroup").join(controller).join(path))
    })
}

fn working_set(dir: &Path, usage_file: &str, cache_field: &str) -> Option<u64> {
    Some(
        number(&dir.join(usage_file))?
            .saturating_sub(field(&dir.join("memory.stat"), cache_field).unwrap_or(0)),
    )
}

/// Returns the directories of a process and of the descendants that main threads have started.
fn process_tree(proc: &Path, pid: i64) -> Vec<PathBuf> {
    let (mut pids, mut next) = (vec![pid], 0);
    while let Some(pid) = pids.get(next).filter(|_| pids.len() < MAX_PROCESSES) {
        let children = text(&proc.join(format!("{pid}/task/{pid}/children"))).unwrap_or_default();
        pids.extend(
            children
                .split_whitespace()
                .filter_map(|child| child.parse::<i64>().ok()),
        );
        next += 1;
    }
    pids.iter()
        .take(MAX_PROCESSES)
        .map(|pid| proc.join(pid.to_string()))
        .collect()
}

/// Returns the user and system time of a process and of its children that have exited.
fn cpu_ticks(dir: &Path) -> Option<u64> {
    let stat = text(&dir.join("stat"))?;
    // The command name precedes these fields, and may contain spaces and parentheses.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4);
    times
        .filter_map(|ticks| ticks.parse().ok())
        .reduce(u64::saturating_add)
}

fn text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn number(path: &Path) -> Option<u64> {
    text(path)?.trim().parse().ok()
}

/// Returns the number that follows `name` at the start of a line.
fn field(path: &Path, name: &str) -> Option<u64> {
    text(path)?.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words
            .next()
            .filter(|word| *word == name)
            .and_then(|_| words.next()?.parse().ok())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_files(files: &[(&str, &str)]) -> (Option<u128>, Option<u64>) {
        let root = tempfile::tempdir().unwrap();
        let processes = [
            (
                "proc/7/stat",
                "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 1 2 3 4 20 0",
            ),
            ("proc/7/status", "Name:\ta\nVmRSS:\t  2 kB\n"),
            ("proc/7/task/7/children", "8 9 "),
            ("proc/8/stat", "8 (c) S 7 7 7 0 -1 0 0 0 0 0 5 0 0 0 20 0"),
            ("proc/8/status", "VmRSS:\t  1 kB\n"),
        ];
        for (name, content) in processes.iter().chain(files) {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        let usage = read(root.path(), "abc", 7);
        (usage.cpu_time.map(|time| time.as_millis()), usage.memory)
    }

    #[test]
    fn usage_comes_from_either_cgroup_version() {
        let v2 = [
            ("proc/7/cgroup", "0::/docker-abc.scope/init.scope\n"),
            (
                "sys/fs/cgroup/docker-abc.scope/cpu.stat",
                "usage_usec 5000\nuser_usec 1\n",
            ),
            ("sys/fs/cgroup/docker-abc.scope/memory.current", "900\n"),
            (
                "sys/fs/cgroup/docker-abc.scope/memory.stat",
                "active_file 1\ninactive_file 200\n",
            ),
        ];
        assert_eq!(read_files(&v2), (Some(5), Some(700)));
        let v1 = [
            (
                "proc/7/cgroup",
                "4:memory:/docker/abc\n2:cpu,cpuacct:/docker/abc\n0::/\n",
            ),
            ("sys/fs/cgroup/cpu.stat", "usage_usec 99000\n"),
            (
                "sys/fs/cgroup/cpuacct/docker/abc/cpuacct.usage",
                "6000000\n",
            ),
            (
                "sys/fs/cgroup/memory/docker/abc/memory.usage_in_bytes",
                "900\n",
            ),
            (
                "sys/fs/cgroup/memory/docker/abc/memory.stat",
                "inactive_file 1\ntotal_inactive_file 300\n",
            ),
        ];
        assert_eq!(read_files(&v1), (Some(6), Some(600)));
    }

    #[test]
    fn usage_without_controllers_sums_processes() {
        assert_eq!(
            read_files(&[("proc/7/cgroup", "0::/docker/abc\n")]),
            (Some(150), Some(3 * 1024))
        );
    }

    #[test]
    fn process_outside_container_gives_no_values() {
        assert_eq!(
            read_files(&[("proc/7/cgroup", "0::/docker/other\n")]),
            (None, None)
        );
    }
}
