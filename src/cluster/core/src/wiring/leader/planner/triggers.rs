//! The inputs whose changes schedule a plan, and what that plan must visit.

use super::Planner;
use crate::features::canary::StepAssessment;
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::record::Key;
use peer_model::secrets::ObjectKind;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use std::time::Duration;

/// The largest step of the wall clock that leaves the timers of schedules as they are.
const MAX_CLOCK_STEP: Duration = Duration::from_millis(100);

impl Planner {
    /// Schedules a plan of whatever depends on this record.
    pub fn record_changed(&mut self, key: &Key) {
        match key {
            Key::Task(id) | Key::TaskStatus(id) => {
                self.orchestrator.task_changed(*id);
                if let Some(changed) = &mut self.changed_records {
                    changed.tasks.insert(*id);
                }
            }
            Key::Service(id) | Key::Rollout(id) | Key::Revision(id, _) => {
                self.orchestrator.service_changed(*id);
                self.mark_service_addresses(*id);
            }
            Key::VirtualIps(id) => self.mark_service_addresses(*id),
            Key::Rebalance(service) => self.orchestrator.moves_changed(*service),
            Key::Progress(service) => self.orchestrator.progress_changed(*service),
            Key::CanaryCommand(service) => self.orchestrator.service_changed(*service),
            Key::Volume(name) => self.orchestrator.volume_changed(name),
            Key::JobRuns(owner, job) => {
                self.orchestrator.service_changed(*owner);
                self.orchestrator.service_changed(*job);
            }

            // These can affect every service.
            Key::DiskPressure(_)
            | Key::NodeDescription(_)
            | Key::NodeSpec(_)
            | Key::Admission(_)
            | Key::TaskHistoryLimit => self.cluster_changed(),

            // These can affect every address.
            Key::Object(ObjectKind::Network, _)
            | Key::Cluster
            | Key::NetworkSettings
            | Key::IngressNetwork
            | Key::Subnet(_)
            | Key::NodeBlocks(_)
            | Key::Attachments(_) => self.changed_records = None,

            // These need no plan. They are listed so that a new kind of record must be classified.
            Key::Object(..)
            | Key::VoterSet
            | Key::MetricsToken
            | Key::CurrentKey
            | Key::ClusterKey(_)
            | Key::KeyGrant(..)
            | Key::RebalancePolicy
            | Key::EdgeSettings
            | Key::Maintenance(_)
            | Key::ApiClient(_)
            | Key::ApiCa
            | Key::ApiPort
            | Key::PushedImage(_)
            | Key::AcmeSettings
            | Key::AcmeState
            | Key::KeyGenerations
            | Key::AcmeAccount(_)
            | Key::Certificate(_)
            | Key::CertificateOrder(_)
            | Key::Repository(_)
            | Key::RepositoryWork(_)
            | Key::BackupStatus(_)
            | Key::Receiver(_)
            | Key::Incidents(_)
            | Key::Deletion(_)
            | Key::Leftover(_)
            | Key::Stack(_)
            | Key::Release(..)
            | Key::ReleasePart(_)
            | Key::CanaryReport(..)
            | Key::JoinToken(_)
            | Key::SwarmSettings
            | Key::RemovedNodes(_)
            | Key::Audit(_)
            | Key::AccessAudit(_)
            | Key::FormerNode(_)
            | Key::UnlockKey
            | Key::MinProtocol(_)
            | Key::Unknown(_)
            | Key::NodeName(_) => return,
        }

        self.schedule();
    }

    /// Schedules a plan of the scheduled jobs if the wall clock has jumped, because their timers
    /// use the monotonic clock.
    pub fn observe_clock(&mut self, cluster: &ClusterState, now: Now) {
        let Some(last) = self.last_now.replace(now) else {
            return;
        };

        if now.clock_step_since(last) <= MAX_CLOCK_STEP {
            return;
        }

        for service in cluster.store.services() {
            let spec = cluster.specs.get(service.current);
            if spec.is_some_and(|spec| spec.schedule.is_some()) {
                self.orchestrator.service_changed(service.id);
                self.schedule();
            }
        }
    }

    /// Replaces the result of a service's canary analysis, and schedules a plan of that service.
    pub fn set_assessment(&mut self, service: ServiceId, assessment: Option<StepAssessment>) {
        match assessment {
            Some(assessment) => self.assessments.insert(service, assessment),
            None => self.assessments.remove(&service),
        };

        self.orchestrator.service_changed(service);
        self.schedule();
    }

    /// Records that a node cannot write to its disk, and schedules a plan if that is new.
    pub fn record_failing_disk(&mut self, node: NodeId, now: MonoTime) {
        let is_new = self.failing_disks.record(node, now);
        if is_new {
            self.cluster_changed();
        }
    }

    /// Makes the allocator visit a service in the next plan.
    fn mark_service_addresses(&mut self, service: ServiceId) {
        if let Some(changed) = &mut self.changed_records {
            changed.services.insert(service);
        }
    }

    /// Schedules a plan of all services, with fresh information about the nodes.
    pub fn cluster_changed(&mut self) {
        self.orchestrator.cluster_changed();
        self.nodes = None;
        self.schedule();
    }

    /// Schedules a plan for the end of the cooldown, unless an earlier one is scheduled.
    pub(super) fn schedule(&mut self) {
        self.plan_at = earlier_deadline(self.plan_at, Some(self.cooldown_until));
    }
}
