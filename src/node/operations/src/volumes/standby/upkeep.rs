//! The periodic work for copies: the check for btrfs, the growth of images, and the reports.

use crate::volumes::VolumeService;
use peer_core::io::{Event, RequestError};
use peer_engine::volumes::{CopyRole, FreeSpace, LocalCopy, VolumeUse};
use peer_io_util::clock::aligned_interval;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::volumes::standby::StandbySupport;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause between two checks for btrfs. An operator who installs it repeats a command soon after.
const SUPPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two measurements of the copies. Their reserve must last for this long.
const SPACE_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause between two reports, and the pause of all work while there is no copy.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

impl VolumeService {
    /// Reports whether this node can have copies, whenever that changes.
    pub(super) async fn check_support(self) -> Result<(), RequestError> {
        let mut reported = StandbySupport::Unknown;
        let mut ticks = aligned_interval(SUPPORT_INTERVAL);

        loop {
            // The last result stands while the engine does not respond.
            if let Ok(support) = self.volumes.standby_support().await
                && support != reported
            {
                reported = support.clone();
                self.agent.report(Event::StandbySupport(support)).await?;
            }
            ticks.tick().await;
        }
    }

    /// Grows the copies that receive data, and reports the primaries that cannot grow.
    pub(super) async fn keep_space_free(self) {
        let mut reported = Vec::new();

        loop {
            let copies = self.volumes.copies().await;

            let mut problems = Vec::new();
            for (id, copy) in copies.iter().filter(|(_, copy)| receives_data(copy)) {
                match self.volumes.keep_space_free(*id).await {
                    Ok(FreeSpace::Enough) => {}
                    Ok(FreeSpace::Low | FreeSpace::Exhausted) => {
                        problems.extend(copy.volumes_in_use().next().map(|name| no_space(name)));
                    }
                    Err(error) => tracing::debug!(copy = %id, %error, "cannot grow a copy"),
                }
            }

            if problems != reported {
                let reporter = self.agent.condition().problems();
                reporter.set(ConditionKind::StandbyFull, problems.clone());
                reported = problems;
            }

            let is_idle = copies.is_empty();
            sleep(if is_idle {
                REPORT_INTERVAL
            } else {
                SPACE_INTERVAL
            })
            .await;
        }
    }

    /// Reports the standbys after each round, and regularly while no round ends.
    pub(super) async fn report_standbys(self) -> Result<(), RequestError> {
        let mut had_standbys = false;

        loop {
            let reports = self.standby_reports().await;
            let has_standbys = !reports.is_empty();
            if has_standbys || had_standbys {
                self.agent.report(Event::Standbys(reports)).await?;
            }
            had_standbys = has_standbys;

            let _ = timeout(REPORT_INTERVAL, self.standby_progress.changed.notified()).await;
        }
    }
}

/// Returns true if a task, a conversion or a primary writes to the copy.
fn receives_data(copy: &LocalCopy) -> bool {
    let is_written = |state: &VolumeUse| state.is_in_use() || *state == VolumeUse::Abandoned;
    copy.role != CopyRole::Writable || copy.volumes.values().any(is_written)
}

fn no_space(volume: &str) -> NodeProblem {
    NodeProblem::error(
        ConditionKind::StandbyFull,
        "the disk of its primary is full, so peer gives up its standby, and then its writes fail",
        "free disk space on that node; `docker system df` shows its use",
    )
    .about(Subject::volume(volume))
}
