//! Result types of all queries: those that several features share, and each feature's own.

pub use crate::alerts::queries::{AlertsView, ReceiverView};
pub use crate::backup_policies::{DumpScope, Snapshots};
pub use crate::backups::queries::{AssignedOperation, OpenRepository};
pub use crate::https::views::{
    AcmeView, CertificateState, CertificateStatus, CertificateView, HostCertificateView,
};
pub use crate::jobs::summary::{RecentRun, RunSummary};
pub use crate::nodes::cluster_view::ClusterView;
pub use crate::query::view::*;
pub use crate::services::updates::{RevisionSummary, UpdateSummary};
pub use crate::tasks::crashes::CrashedAttempt;
pub use crate::tasks::queries::RunningContainer;
pub use crate::volumes::queries::views::VolumeView;
pub use crate::volumes::standby::groups::RequestedStorage;
pub use crate::volumes::standby::queries::{StandbyView, StandbyWork};
pub use crate::volumes::standby::sets::UsableStandby;
