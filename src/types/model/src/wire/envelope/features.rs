//! The protocol feature that all members must support before an operator writes a value.

use crate::deletion::Leftover;
use crate::services::{REJECTION_SINCE, Revision, Service};
use crate::spec::{
    self, DUMP_VOLUME_LABEL, RESTORE_COMMAND_LABEL, ROUTE_LABEL_PREFIX, RULES_SINCE, Route,
    STANDBY_LABEL,
};
use crate::stacks::Release;
use crate::trust::access::ApiClient;
use crate::trust::grant::GRANTS_SINCE;
use crate::volumes::standby::STANDBY_SINCE;
use crate::volumes::{HoldPurpose, VolumeBinding};
use crate::wire::version::Feature;

/// Selects the feature that a write of a `T` needs. It is either one [`Feature`] for all values, or
/// a function of the value, so that only the writes that use a new field need an upgrade.
pub(super) trait FeatureRule<T> {
    fn feature_of(&self, value: &T) -> Feature;
}

impl<T> FeatureRule<T> for Feature {
    fn feature_of(&self, _: &T) -> Feature {
        *self
    }
}

impl<T, F: Fn(&T) -> Feature> FeatureRule<T> for F {
    fn feature_of(&self, value: &T) -> Feature {
        self(value)
    }
}

/// An older leader would not carry out a release.
pub(super) const RELEASES: Feature = Feature {
    name: "a release of a stack",
    since: crate::stacks::RELEASES_SINCE,
};

/// The feature of a release, whose record is boxed.
pub(super) struct ReleaseFeature;

impl FeatureRule<Box<Release>> for ReleaseFeature {
    fn feature_of(&self, release: &Box<Release>) -> Feature {
        // An older leader has no manifest for an undo, and so cannot create a service in it.
        if release.restores_services() {
            return Feature::LATEST;
        }
        RELEASES
    }
}

/// The feature of a leftover, whose record is boxed.
pub(super) struct LeftoverFeature;

impl FeatureRule<Box<Leftover>> for LeftoverFeature {
    fn feature_of(&self, leftover: &Box<Leftover>) -> Feature {
        // An older leader would delete the volume with its stack's data.
        if leftover.is_external {
            return Feature::LATEST;
        }
        RELEASES
    }
}

/// An older agent would start a task on an empty volume, or on a former primary.
const STANDBY: Feature = Feature {
    name: STANDBY_LABEL,
    since: STANDBY_SINCE,
};

pub(super) fn binding_feature(binding: &VolumeBinding) -> Feature {
    let is_converting = binding.hold.map(|hold| hold.purpose) == Some(HoldPurpose::Convert);
    if is_converting || binding.replication.is_some() {
        return STANDBY;
    }
    Feature::BASE
}

/// A leader of version 1 would take an automatic rollback for an operator's, and would run a
/// completed one-shot task again.
pub(super) fn service_feature(service: &Service) -> Feature {
    match service.rejection {
        Some(_) => Feature {
            name: "an automatic rollback",
            since: REJECTION_SINCE,
        },
        None => Feature::BASE,
    }
}

/// An older agent would ignore the label of a standby. One of version 1 cannot parse a spec that has
/// a later label of the backup policy.
pub(super) fn revision_feature(revision: &Revision) -> Feature {
    if needs_latest_version(&revision.spec_json) {
        return Feature::LATEST;
    }
    if has_route_rules(&revision.spec_json) {
        return Feature {
            name: "a rule of a route",
            since: RULES_SINCE,
        };
    }
    if revision.spec_json.contains(&format!("\"{STANDBY_LABEL}\"")) {
        return STANDBY;
    }

    for name in [RESTORE_COMMAND_LABEL, DUMP_VOLUME_LABEL] {
        if revision.spec_json.contains(&format!("\"{name}\"")) {
            return Feature { name, since: 2 };
        }
    }
    Feature::BASE
}

/// Returns true if an agent of the previous release would refuse or misread the spec.
fn needs_latest_version(spec_json: &str) -> bool {
    // It would run a placeholder as the command.
    if spec::has_placeholder(spec_json) {
        return true;
    }
    let Ok(spec) = spec::parse(spec_json) else {
        return false;
    };

    let mut mounts = spec.task.container.mounts.iter();
    let mut routes = spec.routes.iter();
    mounts.any(spec::Mount::protects_image_files)
        || routes.any(|route| !route.rules.auth_headers.is_empty())
        || spec.has_explicit_backup_scope()
}

/// Returns true if an older agent cannot parse a route of the spec.
fn has_route_rules(spec_json: &str) -> bool {
    if !spec_json.contains(ROUTE_LABEL_PREFIX) {
        return false;
    }

    let Ok(spec) = spec::parse(spec_json) else {
        return false;
    };
    spec.labels
        .iter()
        .any(|(key, value)| Route::needs_rules(key, value))
}

/// An older agent would keep serving the host.
pub(super) const MAINTENANCE: Feature = Feature {
    name: "the maintenance of a host",
    since: RULES_SINCE,
};

/// An older agent would not listen on the port.
pub(super) const API_PORT: Feature = Feature {
    name: "the cluster's setting for the TCP API",
    since: GRANTS_SINCE,
};

/// An older leader would not check the client's commands.
pub(super) fn client_feature(client: &ApiClient) -> Feature {
    if client.restricted.is_empty() {
        return Feature::BASE;
    }

    Feature {
        name: "a certificate with limits, or with the role debug or deploy",
        since: GRANTS_SINCE,
    }
}
