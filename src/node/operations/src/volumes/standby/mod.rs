//! The agent's work for standby volumes. [`peer_model::volumes::standby`] defines the terms.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `follower` | Requests the snapshots of a primary for the standby on this node |
//! | `progress` | Keeps the results of those requests, for the reports |
//! | `conversions` | Selects the volumes to convert, and reports failures |
//! | `convert` | Runs one conversion, and stops the volume's tasks for its end |
//! | `upkeep` | Checks for btrfs, grows the copies, and reports the standbys |
//! | `cleanup` | Retires former primaries, and deletes the copies that are no longer needed |
//!
//! The primary's side is in [`super::server`], and a handover is a [`super::transfer`].

mod cleanup;
mod conversions;
mod convert;
mod follower;
mod progress;
mod upkeep;

pub(super) use progress::Progress;

use super::{Coordinator, VolumeService};
use conversions::Conversions;
use follower::Followers;
use peer_core::io::{BarrierKind, Request, RequestError};
use peer_core::view::StandbyWork;
use peer_core::work::WorkKind;
use peer_io_util::task;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// The work for all bound volumes, by name.
type Work = BTreeMap<String, StandbyWork>;

impl VolumeService {
    /// Starts the work for standby volumes, which continues until the agent stops.
    pub fn start_standbys(&self, coordinator: Arc<Coordinator>) {
        let (sender, work) = watch::channel(Work::new());

        self.spawn(self.clone().publish_work(sender));
        self.spawn(Followers::new(self.clone()).run(work.clone()));
        self.spawn(Conversions::new(self.clone(), coordinator).run(work));
        self.spawn(self.clone().check_support());
        self.spawn(self.clone().keep_space_free());
        self.spawn(self.clone().report_standbys());
        self.spawn(self.clone().clean_up_copies());
    }

    fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) {
        task::spawn(self.stop.clone().run_until_cancelled_owned(work));
    }

    /// Passes each change of the work to the tasks that depend on it.
    async fn publish_work(self, sender: watch::Sender<Work>) {
        let mut changes = self
            .agent
            .subscribe(WorkKind::Standbys, |query| query.standby_work());

        while let Ok(work) = changes.next(None).await {
            if *sender.borrow() != work {
                sender.send_replace(work);
            }
        }
    }

    /// Returns the work according to this node's records, which may be outdated.
    async fn standby_work(&self) -> Result<Work, RequestError> {
        self.agent.query(|core| core.query().standby_work()).await
    }

    /// Returns the work once this node has every committed change. It needs a quorum.
    async fn confirmed_standby_work(&self) -> Result<Work, RequestError> {
        let barrier = Request::Barrier(BarrierKind::Write);
        self.agent.request(barrier).await?;
        self.standby_work().await
    }
}
