//! Result types of all queries: those that several features share, and each feature's own.

pub use crate::features::alerts::queries::{AlertsView, ReceiverView};
pub use crate::features::backup_policies::{DumpScope, Snapshots};
pub use crate::features::backups::queries::{AssignedOperation, OpenRepository};
pub use crate::features::https::views::{
    AcmeView, CertificateState, CertificateStatus, CertificateView, HostCertificateView,
};
pub use crate::features::jobs::summary::{RecentRun, RunSummary};
pub use crate::features::nodes::cluster_view::ClusterView;
pub use crate::features::services::updates::{RevisionSummary, UpdateSummary};
pub use crate::features::tasks::crashes::CrashedAttempt;
pub use crate::features::tasks::queries::RunningContainer;
pub use crate::features::volumes::queries::views::VolumeView;
pub use crate::features::volumes::standby::groups::RequestedStorage;
pub use crate::features::volumes::standby::queries::{StandbyView, StandbyWork};
pub use crate::features::volumes::standby::sets::UsableStandby;
pub use crate::machinery::query::view::*;
