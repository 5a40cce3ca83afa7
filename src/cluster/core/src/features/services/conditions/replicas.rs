//! The conditions of a service whose tasks crash, have failed, are missing or are provisional.

use super::ServiceSurvey;
use crate::features::tasks::health::{BLOCKED_GRACE, placement_fix};
use crate::machinery::query::describe::age;
use peer_api_types::{Condition, ConditionKind};
use peer_model::jobs::PreStartState;
use peer_model::spec::Mode;

impl ServiceSurvey<'_> {
    pub(super) fn crash_loop(&self) -> Option<Condition> {
        self.describe(
            ConditionKind::CrashLoop,
            &self.crash_loops,
            "in a crash loop",
        )
    }

    pub(super) fn failed_job(&self) -> Option<Condition> {
        self.describe(ConditionKind::JobFailed, &self.failed_slots, "failed")
    }

    pub(super) fn missing_replicas(&self) -> Option<Condition> {
        self.describe(ConditionKind::ReplicasMissing, &self.missing, "missing")
            .or_else(|| self.uncreated_tasks())
    }

    /// Reports slots for which no leader has created a task, and a global service without a node.
    fn uncreated_tasks(&self) -> Option<Condition> {
        if age(&self.query, self.service.updated) < BLOCKED_GRACE {
            return None;
        }

        // The job of a hook or of a one-off command has a volume to itself, so the slots stay empty
        // on purpose.
        if let Some(job) = self.volume_borrower {
            return self.waiting_tasks(&format!("{job}, which is using their volume"));
        }
        // Without a previous revision to run, the slots also stay empty until the hook has passed.
        if self.service.previous.is_none() {
            match &self.hook {
                PreStartState::Passed => {}
                PreStartState::Running(step) => return self.waiting_tasks(step),
                PreStartState::Failed(_) | PreStartState::Unknown(_) => return None,
            }
        }

        let name = &self.service.name;
        let is_global = matches!(self.spec.mode, Mode::Global | Mode::GlobalJob);
        if is_global && self.slots == 0 {
            return Some(Condition::warning(
                ConditionKind::ReplicasMissing,
                self.subject(),
                "it has no tasks, because no active node satisfies its placement",
                placement_fix(name),
            ));
        }

        // A job's next task is created only after the previous one has stopped.
        let desired = self.desired_slots();
        if self.slots == desired || age(&self.query, self.last_change) < BLOCKED_GRACE {
            return None;
        }
        Some(Condition::error(
            ConditionKind::ReplicasMissing,
            self.subject(),
            format!(
                "{} of {desired} tasks missing: no leader has created them",
                desired - self.slots
            ),
            "check the quorum and the leader with `peer status`",
        ))
    }

    /// Reports the slots that stay empty until `awaited` has ended.
    fn waiting_tasks(&self, awaited: &str) -> Option<Condition> {
        let is_global = self.spec.mode == Mode::Global;
        let has_empty_slot = self.slots < self.desired_slots() || (is_global && self.slots == 0);
        if !has_empty_slot {
            return None;
        }

        Some(Condition::warning(
            ConditionKind::ReplicasMissing,
            self.subject(),
            format!("its tasks wait for {awaited}"),
            format!(
                "follow the run with `peer service runs {}`",
                self.service.name
            ),
        ))
    }

    pub(super) fn provisional_replicas(&self) -> Option<Condition> {
        if !self.has_provisional_task {
            return None;
        }

        Some(Condition::warning(
            ConditionKind::ProvisionalReplicas,
            self.subject(),
            "provisional replicas stand in for unreachable ones until there is a leader",
            format!("see them with `peer service ps {}`", self.service.name),
        ))
    }
}
