//! The task that watches the file system of the data directory.
//!
//! A node sends no record that is not on its disk, so it could not report that this disk is full.
//! The agent therefore occupies some space in reserve, and frees it when nothing else is left.

use peer_engine::docker::measure_file_system;
use peer_io_util::clock::aligned_interval;
use peer_io_util::problems::ProblemReporter;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::units::format_size;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

const MEASURE_INTERVAL: Duration = Duration::from_secs(4);
/// Enough for many commits of the state file.
const RESERVE_BYTES: u64 = 2 << 20;

/// Reports a nearly full file system, and manages the reserve.
pub async fn watch(dir: PathBuf, reporter: ProblemReporter) {
    let mut disk = DataDisk {
        dir,
        reserve: None,
        is_low: false,
    };
    let mut ticks = aligned_interval(MEASURE_INTERVAL);

    loop {
        let checking = tokio::task::spawn_blocking(move || {
            let problem = disk.check();
            (disk, problem)
        });
        let Ok((checked, problem)) = checking.await else {
            return;
        };

        disk = checked;
        reporter.set(ConditionKind::DataDiskLow, problem);
        ticks.tick().await;
    }
}

struct DataDisk {
    dir: PathBuf,
    /// A file without a name, whose space is freed when it is closed.
    reserve: Option<File>,
    is_low: bool,
}

impl DataDisk {
    /// Measures the file system once, and takes or frees the reserve.
    fn check(&mut self) -> Option<NodeProblem> {
        let space = measure_file_system(&self.dir).ok()?;
        self.is_low = space.is_under_pressure(self.is_low);

        if space.available_bytes < RESERVE_BYTES / 2 {
            self.reserve = None;
        } else if !self.is_low && self.reserve.is_none() {
            // The next check repeats a failed attempt.
            self.reserve = create_reserve(&self.dir).ok();
        }

        if !self.is_low {
            return None;
        }
        let path = self.dir.display();
        let required = format_size(space.required_bytes());
        Some(NodeProblem::warning(
            ConditionKind::DataDiskLow,
            format!("the file system of {path} is nearly full, so the node gets no new tasks"),
            format!(
                "delete files until `df -h {path}` shows {required} free, and `df -i {path}` shows \
                 free inodes"
            ),
        ))
    }
}

fn create_reserve(dir: &Path) -> io::Result<File> {
    let path = dir.join("reserve");
    let mut file = File::create(&path)?;
    std::fs::remove_file(&path)?;

    // The allocator would keep a buffer of the whole size for as long as the agent runs.
    io::copy(&mut io::repeat(0xff).take(RESERVE_BYTES), &mut file)?;
    Ok(file)
}
