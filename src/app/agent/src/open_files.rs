//! The task that reports when the agent runs out of file descriptors.

use peer_io_util::clock::aligned_interval;
use peer_io_util::descriptors;
use peer_io_util::problems::ProblemReporter;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::fs::File;
use std::io;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// The number of descriptors that must be free. A few become free all the time, even at the limit.
const MIN_FREE: usize = 16;

/// Reports when only the [reserve](descriptors) is left.
pub async fn watch(reporter: ProblemReporter) {
    let mut ticks = aligned_interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;

        let problem = open_some_files().err().map(|error| describe(&error));
        reporter.set(ConditionKind::OpenFilesExhausted, problem);
    }
}

fn open_some_files() -> io::Result<()> {
    let mut files = Vec::new();
    while files.len() < MIN_FREE {
        let file = File::open("/dev/null")?;
        descriptors::check(&file)?;
        files.push(file);
    }
    Ok(())
}

fn describe(error: &io::Error) -> NodeProblem {
    let pid = std::process::id();
    let limit = descriptors::limit().unwrap_or_default().saturating_mul(4);

    NodeProblem::error(
        ConditionKind::OpenFilesExhausted,
        format!("the agent cannot open more files, so the ports that it proxies fail: {error}"),
        format!(
            "on the node, find the clients with `ss -tunp`, or raise the limit with `prlimit --pid \
             {pid} --nofile={limit}` and with `LimitNOFILE` in the agent's unit"
        ),
    )
}
