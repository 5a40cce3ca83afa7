//! Queries for restic repositories and their [operations](crate::features::backups).

use crate::features::backup_policies as policies;
use crate::features::backup_policies::{DumpScope, Snapshots};
use crate::features::trust::sealing::{open_encoded, open_script};
use crate::machinery::query::{Query, list_names};
use crate::state::io::{RepositoryError, RequestError, ResourceKind};
use peer_api_types::{ClusterBackupPolicy, OperationState, Repo, RepoOperation};
use peer_model::backups::{
    Assignment, BackupSuccess, Job, Operation, Repository, RepositoryAccess, RepositoryWork, Target,
};
use peer_model::time::WallTime;
use std::collections::BTreeMap;

/// A repository with its credentials in plaintext.
#[derive(Debug, Clone)]
pub struct OpenRepository {
    /// The repository's name.
    pub name: String,
    /// Its URL and credentials.
    pub access: RepositoryAccess,
}

/// An operation that this run of the agent must carry out.
#[derive(Debug, Clone)]
pub struct AssignedOperation {
    /// The repository's name.
    pub repository: String,
    /// The operation.
    pub operation: Operation,
    /// When the leader assigned it.
    pub started: WallTime,
    /// The *series* of each target: the set of snapshots within which old ones expire. It is
    /// identified by the time at which it began.
    pub series: BTreeMap<Target, WallTime>,
    /// What a backup stores for each target, in their order.
    pub snapshots: Vec<Snapshots>,
}

impl Query<'_> {
    /// Returns all repositories, sorted by name.
    pub fn repositories(&self) -> Vec<Repo> {
        let repositories = self.cluster.store.repositories();
        repositories
            .map(|repository| self.repository_view(repository))
            .collect()
    }

    /// Returns when the cluster's latest successful backup started, by the repository's name.
    pub fn cluster_backup_times(&self) -> BTreeMap<String, WallTime> {
        let mut times = BTreeMap::new();
        for status in self.cluster.store.backup_statuses() {
            if let Target::Cluster(repository) = &status.target
                && let Some(success) = &status.success
            {
                times.insert(repository.clone(), success.time);
            }
        }
        times
    }

    /// Returns true if the leader may assign operations to this node.
    pub fn needs_restic(&self) -> bool {
        let has_repository = self.cluster.store.repositories().next().is_some();
        has_repository && self.cluster.is_full_member(self.cluster.me())
    }

    /// Returns the names of the repositories that this node can open.
    pub fn usable_repositories(&self) -> Vec<String> {
        let repositories = self.cluster.store.repositories();
        let usable = repositories.filter(|_| self.needs_restic());
        usable.map(|repository| repository.name.clone()).collect()
    }

    /// Returns the repository `name` with its credentials. Fails on a worker.
    pub fn open_repository(&self, name: &str) -> Result<OpenRepository, RequestError> {
        let repository = self.cluster.store.repository(name);
        let repository =
            repository.ok_or_else(|| RequestError::not_found(ResourceKind::Repository, name))?;

        let context = Repository::seal_context(name);
        Ok(OpenRepository {
            name: name.to_owned(),
            access: open_encoded(&context, &repository.access, self.cluster.keys.keyring())?,
        })
    }

    /// Returns the name of the repository in the labels of a volume's service, or else that of the
    /// cluster's only repository.
    pub fn default_repository(&self, volume: &str) -> Result<String, RequestError> {
        let policy = policies::group_of(volume, self.cluster).and_then(|group| group.policy);
        if let Some(name) = policy.and_then(|policy| policy.repository.clone()) {
            return Ok(name);
        }

        let repositories = self.cluster.store.repositories();
        let names: Vec<String> = repositories
            .map(|repository| repository.name.clone())
            .collect();
        match &names[..] {
            [] => Err(RepositoryError::NoRepository.into()),
            [only] => Ok(only.clone()),
            _ => Err(RepositoryError::Ambiguous(list_names(names)).into()),
        }
    }

    /// Returns how the slot that has `volume` relates to its dump, if its service has one.
    pub fn dump_scope(&self, volume: &str) -> Option<DumpScope> {
        let mut scope = policies::dump_scope(volume, self.cluster)?;

        let keyring = self.cluster.keys.keyring();
        open_script(&mut scope.policy.restore_command, scope.service, keyring);
        Some(scope)
    }

    /// Returns the running operations that are assigned to this run of the agent.
    pub fn assigned_operations(&self) -> Vec<AssignedOperation> {
        let store = &self.cluster.store;
        let mut assigned = Vec::new();

        for work in self.all_work() {
            let running = work.running();
            let Some((operation, assignment)) = running.filter(|(_, to)| self.is_this_agent(*to))
            else {
                continue;
            };

            let targets = operation.job.targets().iter();
            let statuses = targets.filter_map(|target| store.backup_status(target));
            let mut snapshots = Vec::new();
            if let Job::Backup(job) = &operation.job {
                for target in &job.targets {
                    snapshots.push(Snapshots::of(job, target, self.cluster));
                }
            }

            assigned.push(AssignedOperation {
                snapshots,
                repository: work.name.clone(),
                operation: self.with_open_scripts(operation.clone()),
                started: assignment.started,
                series: statuses
                    .map(|status| (status.target.clone(), status.series))
                    .collect(),
            });
        }

        assigned
    }

    /// Returns the names of the repositories in which a recent operation of this node has not
    /// succeeded. Its restic may have left a lock.
    pub fn repositories_to_unlock(&self) -> Vec<String> {
        self.all_work()
            .filter(|work| {
                work.operations
                    .iter()
                    .any(|operation| self.may_have_left_lock(operation))
            })
            .map(|work| work.name.clone())
            .collect()
    }

    /// Opens the scripts of an operation. Its record has them as the service's stored labels do.
    fn with_open_scripts(&self, mut operation: Operation) -> Operation {
        if let Job::Backup(job) | Job::PostCommand(job) = &mut operation.job
            && let Some(service) = job.service
        {
            let method = &mut job.method;
            for script in [
                &mut method.dump_command,
                &mut method.pre_command,
                &mut method.post_command,
            ] {
                open_script(script, service, self.cluster.keys.keyring());
            }
        }
        operation
    }

    fn may_have_left_lock(&self, operation: &Operation) -> bool {
        let node = operation.assignment.map(|assignment| assignment.node);
        let outcome = operation.outcome.as_ref();
        // An operation without an outcome counts too, because it may have been interrupted.
        node == Some(self.cluster.me()) && outcome.is_none_or(|outcome| outcome.error.is_some())
    }

    fn all_work(&self) -> impl Iterator<Item = &RepositoryWork> {
        let store = &self.cluster.store;
        store
            .repositories()
            .filter_map(|repository| store.repository_work(&repository.name))
    }

    fn is_this_agent(&self, assignment: Assignment) -> bool {
        let own = self.cluster.store.description(self.cluster.me());
        // `boot_id` changes with each start of the agent, so a restarted agent has no assignments.
        own.is_some_and(|own| own.id == assignment.node && own.boot_id == assignment.boot_id)
    }

    fn repository_view(&self, repository: &Repository) -> Repo {
        let store = &self.cluster.store;
        let name = &repository.name;
        let mut view = Repo {
            name: name.clone(),
            location: repository.location.clone(),
            ..Repo::default()
        };

        if let Some(policy) = &repository.cluster_policy {
            view.cluster_policy = ClusterBackupPolicy {
                schedule: policy.schedule.clone(),
                keep: policy.keep.to_string(),
            };
        }

        let target = Target::Cluster(name.clone());
        let success = store
            .backup_status(&target)
            .and_then(|status| status.success.as_ref());
        view.last_cluster_backup = success.map(|success| success.to_api(&target));

        if let Some(work) = store.repository_work(name) {
            view.check_error = work.check_error.clone().unwrap_or_default();
            for operation in &work.operations {
                view.operations.push(self.operation_view(operation, name));
            }
        }
        view
    }

    fn operation_view(&self, operation: &Operation, repository: &str) -> RepoOperation {
        let state = match (&operation.outcome, operation.assignment) {
            (Some(outcome), _) if outcome.error.is_some() => OperationState::Failed,
            (Some(_), _) => OperationState::Succeeded,
            (None, Some(_)) => OperationState::Running,
            (None, None) => OperationState::Waiting,
        };
        let outcome = operation.outcome.clone().unwrap_or_default();
        let mut view = RepoOperation {
            id: operation.id.to_string(),
            description: operation.job.describe(),
            state,
            error: outcome.error.unwrap_or_default(),
            cleanup_error: outcome.cleanup_error.unwrap_or_default(),
            ..RepoOperation::default()
        };

        let Some(assignment) = operation.assignment else {
            return view;
        };
        view.hostname = self.cluster.store.hostname(assignment.node);

        if let Job::Backup(job) = &operation.job {
            for (target, snapshot) in job.targets.iter().zip(outcome.snapshots) {
                let success = BackupSuccess {
                    time: assignment.started,
                    repository: repository.to_owned(),
                    snapshot,
                    consistency: Snapshots::of(job, target, self.cluster).recorded_mode(),
                };
                view.snapshots.push(success.to_api(target));
            }
        }
        view
    }
}
