//! Containers of tasks that no record tells of any more: the disks that held it were put back. Nobody wants them, and nobody else
//! can stop them, so this node does once it is sure that no record of them is on its way: a good while after it first saw
//! them somebody holds just what it holds itself, and a majority is there.

use super::*;

/// After so long without a record, every other member has been asked for what is missing here several times.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Strays {
    seen: BTreeMap<TaskId, Mono>,
    /// When this node last held the same as another.
    agreed: Mono,
}

impl Core {
    pub(super) fn note_same(&mut self, now: Now) {
        if self.holder().is_some() {
            self.strays.agreed = now.mono;
        }
    }

    pub(super) fn stop_strays(&mut self, now: Now) {
        if self.leading.as_ref().is_some_and(|leading| leading.is_ready()) {
            self.note_same(now);
        }
        let seen = std::mem::take(&mut self.strays.seen);
        for task in self.worker.strays() {
            let since = seen.get(&task).copied().unwrap_or(now.mono);
            if self.strays.agreed < since + PATIENCE {
                self.strays.seen.insert(task, since);
                continue;
            }
            self.notice(Notice::Warning(format!("stops what runs here of task {task}: no record tells of it")));
            self.worker.forget(task, now);
        }
    }
}
