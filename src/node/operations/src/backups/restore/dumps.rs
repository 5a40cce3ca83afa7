//! A restore in which some snapshots are dumps.
//!
//! Each dump is [loaded](crate::backups::load) in a temporary instance of its service. All dumps
//! are loaded before the transfer begins, so a failed load leaves the volumes, their tasks and
//! their alerts as they were.

use crate::backups::BackupContext;
use crate::backups::load::{Instance, LoadError, LoadPlan};
use crate::volumes::VolumeError;
use crate::volumes::protocol::IDLE_TIMEOUT;
use crate::volumes::transfer::TransferReport;
use crate::{OperationError, SnapshotScope, Upload};
use peer_api_types::{TransferStage, VolumeProgress};
use peer_core::view::DumpScope;
use peer_model::ids::NodeId;
use peer_model::spec::{Consistency, RESTORE_COMMAND_LABEL};
use peer_restic::{Download, Restic, Snapshot};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_CAPACITY: usize = 64;

/// One volume of a restore.
pub struct Part {
    /// The volume that gets the data.
    pub destination: String,
    /// The snapshot that has the data.
    pub snapshot: Snapshot,
}

impl Part {
    /// Returns the name of the volume that the snapshot was made of.
    fn source(&self) -> &str {
        self.snapshot.volume().unwrap_or_default()
    }
}

/// A dump, and the way to load it.
struct Load {
    snapshot: Snapshot,
    plan: LoadPlan,
}

impl Load {
    fn fills(&self, volume: &str) -> bool {
        self.plan.volumes.iter().any(|other| other.name == volume)
    }

    /// Fails unless the service's next task runs the container that has loaded the dump.
    async fn check_same_container(&self, context: &BackupContext) -> Result<(), OperationError> {
        let scope = dump_scope(context, self.snapshot.volume().unwrap_or_default()).await?;

        let loader = scope.and_then(|scope| scope.loader);
        if loader.as_ref() != Some(&self.plan.loader) {
            return Err(not_loaded(LoadError::Updated));
        }
        Ok(())
    }
}

/// A restore that has passed its checks.
pub struct DumpRestore {
    restic: Restic,
    parts: Vec<Part>,
    loads: Vec<Load>,
    node: Option<NodeId>,
    replace: bool,
}

impl DumpRestore {
    /// Checks that each dump among `parts` can be loaded, and that its volumes can be written.
    pub async fn plan(
        context: &BackupContext,
        restic: Restic,
        parts: Vec<Part>,
        node: Option<NodeId>,
        replace: bool,
    ) -> Result<Self, OperationError> {
        let mut loads: Vec<Load> = Vec::new();
        for part in &parts {
            let is_dump = part.snapshot.labels.consistency == Consistency::Dump;
            // One dump can fill several volumes, and is loaded only once.
            if !is_dump || loads.iter().any(|load| load.fills(part.source())) {
                continue;
            }

            let plan = load_plan(part, dump_scope(context, part.source()).await?)?;
            check_is_complete(part, &plan, &parts)?;
            loads.push(Load {
                snapshot: part.snapshot.clone(),
                plan,
            });
        }

        let restore = Self {
            restic,
            parts,
            loads,
            node,
            replace,
        };
        restore.plan_transfer(context).await?;
        Ok(restore)
    }

    /// Selects and checks the destination. The size of a dump stands in for that of its files, and
    /// the destination checks its space again as it writes.
    async fn plan_transfer(&self, context: &BackupContext) -> Result<super::Transfer, VolumeError> {
        let cluster = context.agent.snapshot(SnapshotScope::ALL).await?;
        let parts = self.parts.iter();
        let sizes = Vec::from_iter(parts.map(|part| (&*part.destination, part.snapshot.bytes)));
        super::plan(
            &context.coordinator,
            &cluster,
            &sizes,
            self.node,
            self.replace,
        )
        .await
    }

    /// Starts the restore. Dropping the receiver cancels it, unless all volumes are already copied.
    pub fn start(self, context: Arc<BackupContext>) -> mpsc::Receiver<TransferReport> {
        let (reports, receiver) = mpsc::channel(PROGRESS_CAPACITY);

        context.coordinator.clone().spawn(async move {
            let mut instances = Vec::new();
            let result = self.run(&context, &mut instances, &reports).await;
            for instance in instances {
                instance.remove().await;
            }

            let last = result.unwrap_or_else(|error| self.report_failure(error));
            // The client may be gone.
            let _ = reports.send_timeout(last, IDLE_TIMEOUT).await;
        });

        receiver
    }

    /// Logs `error`, and returns the last report for it.
    fn report_failure(&self, error: OperationError) -> TransferReport {
        let volume = self.parts[0].destination.clone();
        tracing::warn!(volume, %error, "restore of a dump failed");

        let progress = VolumeProgress {
            stage: TransferStage::Failed,
            volume,
            ..VolumeProgress::default()
        };
        TransferReport {
            progress,
            error: Some(error),
        }
    }

    /// Loads the dumps, transfers all volumes, and returns the last report.
    async fn run(
        &self,
        context: &Arc<BackupContext>,
        instances: &mut Vec<Instance>,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<TransferReport, OperationError> {
        let mut loaded = BTreeMap::new();
        for load in &self.loads {
            let volume = load.snapshot.volume().unwrap_or_default();
            let instance = Instance::create(context, volume)
                .await
                .map_err(not_loaded)?;

            // The caller removes `instances`, so this one is added even if its load fails.
            let result = self.load(&instance, load, reports).await;
            instances.push(instance);
            loaded.extend(result?);
        }

        let mut uploads = Vec::new();
        for part in &self.parts {
            // A volume that no dump has filled comes from its own archive.
            uploads.push(match loaded.remove(part.source()) {
                Some(archive) => archive,
                None => super::into_upload(self.restic.download(&part.snapshot)?),
            });
        }

        // A load can take hours, in which a service may have changed, and its node have returned.
        for load in &self.loads {
            load.check_same_container(context).await?;
        }
        let transfer = self.plan_transfer(context).await?;
        forward(
            transfer.start(context.coordinator.clone(), uploads),
            reports,
        )
        .await
    }

    /// Runs one load, and reports its progress.
    async fn load(
        &self,
        instance: &Instance,
        load: &Load,
        reports: &mpsc::Sender<TransferReport>,
    ) -> Result<BTreeMap<String, Upload>, OperationError> {
        let dump: Download = self.restic.download(&load.snapshot)?;
        let sent = AtomicU64::new(0);

        let reporting = async {
            while !reports.is_closed() {
                let progress = VolumeProgress {
                    stage: TransferStage::Loading,
                    volume: load.snapshot.volume().unwrap_or_default().to_owned(),
                    bytes: sent.load(Ordering::Relaxed),
                    ..VolumeProgress::default()
                };
                // A report is dropped if the client is slow.
                let _ = reports.try_send(progress.into());
                sleep(PROGRESS_INTERVAL).await;
            }
        };

        tokio::select! {
            result = instance.load(&load.plan, dump, &sent) => result.map_err(not_loaded),
            // The reporting ends only when the client has gone.
            () = reporting => Err(VolumeError::Cancelled.into()),
        }
    }
}

async fn dump_scope(
    context: &BackupContext,
    volume: &str,
) -> Result<Option<DumpScope>, OperationError> {
    let volume = volume.to_owned();
    let agent = &context.agent;
    let querying = agent.query(move |core| core.query().dump_scope(&volume));
    Ok(querying.await?)
}

fn not_loaded(error: LoadError) -> OperationError {
    let message = format!("the dump was not loaded, and no volume has changed: {error}");
    OperationError::Conflict(message)
}

/// Passes the reports of a transfer on, except for the last one, which it returns.
async fn forward(
    mut transfer: mpsc::Receiver<TransferReport>,
    reports: &mpsc::Sender<TransferReport>,
) -> Result<TransferReport, OperationError> {
    loop {
        let report = tokio::select! {
            report = transfer.recv() => report,
            () = reports.closed() => None,
        };
        let report = report.ok_or(VolumeError::Cancelled)?;

        if matches!(
            report.progress.stage,
            TransferStage::Done | TransferStage::Failed
        ) {
            return Ok(report);
        }
        // A report is dropped if the client is slow.
        let _ = reports.try_send(report);
    }
}

/// Returns how the dump of `part` is loaded, or an error with the operator's next step. `scope` has
/// the service's restore command and the volumes in its dump, if there is such a service.
fn load_plan(part: &Part, scope: Option<DumpScope>) -> Result<LoadPlan, OperationError> {
    let volume = part.source();
    let refusal = |reason: String| {
        let id = part.snapshot.short_id();
        OperationError::Invalid(format!("the snapshot {id} of {volume} is a dump, {reason}"))
    };

    let Some(scope) = scope else {
        return Err(refusal(format!(
            "which only its service can load: deploy that service with the label \
             {RESTORE_COMMAND_LABEL}, and repeat this command with --replace"
        )));
    };
    if scope.excludes(volume) {
        return Err(refusal(format!(
            "which by the labels of {} has other data: select a copy of the files from `peer \
             volume snapshots {volume}`",
            scope.service_name
        )));
    }

    let command = scope.missing_labels_command().unwrap_or_default();
    let Some(loader) = scope.loader else {
        let service = &scope.service_name;
        return Err(refusal(format!(
            "and the update of {service} is paused or waits for its hook, so its task might not \
             read the loaded files: first run `peer service rollback {service}`, or, for the new \
             revision, `peer service scale {service}=0` and `peer service update {service}`"
        )));
    };

    match (scope.policy.restore_command, scope.dumped) {
        (Some(restore_command), Some(volumes)) => Ok(LoadPlan {
            restore_command,
            volumes,
            loader,
        }),
        (None, _) => Err(refusal(format!(
            "and no label has a command that reads it from standard input, such as `psql -U \
             postgres`: run `{command}`, and repeat this command"
        ))),
        (Some(_), None) => Err(refusal(format!(
            "and no label has the path in the container of the volume that it stands for: run \
             `{command}`, and repeat this command"
        ))),
    }
}

/// Fails if the service would start on loaded files in one volume, and on old ones in another.
fn check_is_complete(dump: &Part, plan: &LoadPlan, parts: &[Part]) -> Result<(), OperationError> {
    // A restore under another name does not affect the service.
    let is_trial = dump.destination != dump.source();
    let names = Vec::from_iter(plan.volumes.iter().map(|volume| volume.name.as_str()));
    let is_restored = |name: &&str| parts.iter().any(|part| part.source() == *name);

    if is_trial || names.iter().all(is_restored) {
        return Ok(());
    }
    Err(OperationError::Invalid(format!(
        "the dump has the data of several volumes: restore them together with `peer volume restore \
         {}`",
        names.join(" ")
    )))
}
