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
    let membership = read_text(&proc.join(format!("{pid}/cgroup"))).unwrap_or_default();
    // The pid may have been reused, or the engine may run in another pid namespace.
    if id.is_empty() || !membership.contains(id) {
        return ContainerUsage::default();
    }

    let cgroups = Cgroups {
        unified: cgroup_dir(root, &membership, "", id),
        cpuacct: cgroup_dir(root, &membership, "cpuacct", id),
        memory: cgroup_dir(root, &membership, "memory", id),
    };
    let cpu_time = cgroups.cpu_time();
    let memory = cgroups.memory();
    if cpu_time.is_some() && memory.is_some() {
        return ContainerUsage { cpu_time, memory };
    }

    let processes = process_tree(&proc, pid);
    ContainerUsage {
        cpu_time: cpu_time.or_else(|| total_cpu_time(&processes)),
        memory: memory.or_else(|| total_resident_bytes(&processes)),
    }
}

/// The directories of a container's cgroups.
struct Cgroups {
    /// The directory in cgroup v2, which is preferred. The other two are controllers of cgroup v1.
    unified: Option<PathBuf>,
    cpuacct: Option<PathBuf>,
    memory: Option<PathBuf>,
}

impl Cgroups {
    fn cpu_time(&self) -> Option<Duration> {
        if let Some(dir) = &self.unified
            && let Some(micros) = read_field(&dir.join("cpu.stat"), "usage_usec")
        {
            return Some(Duration::from_micros(micros));
        }

        let dir = self.cpuacct.as_ref()?;
        read_number(&dir.join("cpuacct.usage")).map(Duration::from_nanos)
    }

    fn memory(&self) -> Option<u64> {
        if let Some(dir) = &self.unified
            && let Some(bytes) = working_set(dir, "memory.current", "inactive_file")
        {
            return Some(bytes);
        }

        let dir = self.memory.as_ref()?;
        working_set(dir, "memory.usage_in_bytes", "total_inactive_file")
    }
}

/// Returns the directory of the container's cgroup for a controller of cgroup v1, or for cgroup v2
/// if `controller` is empty. `membership` is the content of `/proc/PID/cgroup`.
fn cgroup_dir(root: &Path, membership: &str, controller: &str, id: &str) -> Option<PathBuf> {
    membership.lines().find_map(|line| {
        let (_hierarchy, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        if !controllers.split(',').any(|name| name == controller) {
            return None;
        }

        // The process may be in a child of the container's cgroup.
        let outermost = Path::new(path.trim_start_matches('/'))
            .ancestors()
            .filter(|dir| dir.to_string_lossy().contains(id))
            .last()?;
        Some(root.join("sys/fs/cgroup").join(controller).join(outermost))
    })
}

/// Returns a cgroup's memory usage without the page cache that the kernel can drop.
fn working_set(dir: &Path, usage_file: &str, cache_field: &str) -> Option<u64> {
    let usage = read_number(&dir.join(usage_file))?;
    let cache = read_field(&dir.join("memory.stat"), cache_field).unwrap_or(0);
    Some(usage.saturating_sub(cache))
}

/// Returns the directories of a process and of the descendants that main threads have started.
fn process_tree(proc: &Path, pid: i64) -> Vec<PathBuf> {
    let mut pids = vec![pid];
    let mut next = 0;
    while pids.len() < MAX_PROCESSES
        && let Some(pid) = pids.get(next)
    {
        let children =
            read_text(&proc.join(format!("{pid}/task/{pid}/children"))).unwrap_or_default();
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

fn total_cpu_time(processes: &[PathBuf]) -> Option<Duration> {
    let ticks = processes
        .iter()
        .filter_map(|dir| cpu_ticks(dir))
        .reduce(u64::saturating_add)?;
    Some(Duration::from_millis(ticks.saturating_mul(MILLIS_PER_TICK)))
}

fn total_resident_bytes(processes: &[PathBuf]) -> Option<u64> {
    processes
        .iter()
        .filter_map(|dir| read_field(&dir.join("status"), "VmRSS:"))
        .filter_map(|kib| kib.checked_mul(1024))
        .reduce(u64::saturating_add)
}

/// Returns the user and system time of a process and of its children that have exited.
fn cpu_ticks(dir: &Path) -> Option<u64> {
    let stat = read_text(&dir.join("stat"))?;
    // The command name may contain spaces and parentheses.
    let (_, after_name) = stat.rsplit_once(')')?;

    // These are utime, stime, cutime and cstime. See proc(5).
    let times = after_name.split_whitespace().skip(11).take(4);
    times
        .filter_map(|ticks| ticks.parse().ok())
        .reduce(u64::saturating_add)
}

fn read_text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn read_number(path: &Path) -> Option<u64> {
    read_text(path)?.trim().parse().ok()
}

/// Returns the number that follows `name` at the start of a line.
fn read_field(path: &Path, name: &str) -> Option<u64> {
    read_text(path)?.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()? != name {
            return None;
        }
        words.next()?.parse().ok()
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
