//! The list of peer's labels, and the detection of misspelled and misplaced ones.
//!
//! The parser does not run these checks. A stored spec must stay valid when a later version adds a
//! label that resembles one of the user's own.

use super::devices::{DEVICES_LABEL, GPUS_LABEL, PRIVILEGED_LABEL, SHM_SIZE_LABEL};
use super::error::MAX_WARNINGS;
use super::jobs::schedule;
use super::json_cursor::quoted;
use super::ports::options;
use super::{
    CANARY_LABEL, DOCKER_SOCKET_LABEL, Mount, PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, PortLabel,
    ROUTE_LABEL_PREFIX, SCHEDULE_LABEL, SHARED_LABEL, STATELESS_LABEL, STOP_AFTER_DISCONNECT_LABEL,
    ServiceSpec, SpecError, backups,
};
use crate::https::TLS_LABEL;
use crate::nodes::SSH_LABEL;
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeMap;

/// The start of the keys of all labels that users set for peer.
const PREFIX: &str = "peer.";
/// From this length on, a label tolerates two typing errors. A shorter one tolerates one, because
/// two would turn `peer.port` into `peer.host`.
const LONG_LABEL_BYTES: usize = 13;
/// Only this many characters of a key are compared, which bounds the work.
const MAX_COMPARED_CHARS: usize = 64;

/// The labels that peer reads from a service. One that ends with a dot is a *family*: it stands for
/// all keys with that prefix, which the parser checks.
const SERVICE_LABELS: [&str; 17] = [
    backups::LABEL_PREFIX,
    CANARY_LABEL,
    "peer.canary.",
    DEVICES_LABEL,
    DOCKER_SOCKET_LABEL,
    GPUS_LABEL,
    options::LABEL_PREFIX,
    PRE_START_LABEL,
    PRE_START_TIMEOUT_LABEL,
    PRIVILEGED_LABEL,
    ROUTE_LABEL_PREFIX,
    SCHEDULE_LABEL,
    schedule::OPTION_PREFIX,
    SHARED_LABEL,
    SHM_SIZE_LABEL,
    STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL,
];
/// Those that peer also reads from a service's container.
const CONTAINER_LABELS: [&str; 1] = [DOCKER_SOCKET_LABEL];
/// Those that peer also reads from a volume.
const VOLUME_LABELS: [&str; 1] = [STATELESS_LABEL];
/// The labels that peer reads from a node.
const NODE_LABELS: [&str; 2] = [SSH_LABEL, TLS_LABEL];

/// The comparison of a key with one of peer's labels.
struct Resemblance {
    label: &'static str,
    /// The number of typing errors, ignoring case.
    distance: usize,
    /// The key without those errors.
    corrected: String,
}

impl Resemblance {
    fn new(key: &str, label: &'static str) -> Self {
        let (compared, corrected) = if label.ends_with('.') {
            // What follows the prefix of a family is the user's choice, so it is not compared. For
            // `peer.prot.80` and `peer.port.`, this gives `peer.prot` and `peer.port.80`.
            let last_dot = label.matches('.').count() - 1;
            match key.match_indices('.').nth(last_dot) {
                Some((dot, _)) => (&key[..dot], format!("{label}{}", &key[dot + 1..])),
                None => (key, format!("{label}*")),
            }
        } else {
            (key, label.to_owned())
        };

        let compared: String = compared.chars().take(MAX_COMPARED_CHARS).collect();
        Self {
            label,
            distance: strsim::osa_distance(&compared.to_lowercase(), label.trim_end_matches('.')),
            corrected,
        }
    }

    /// Compares `key` with the most similar of `labels`. Returns `None` if it lacks [`PREFIX`].
    fn nearest(key: &str, labels: &[&'static str]) -> Option<Self> {
        if !key.get(..PREFIX.len())?.eq_ignore_ascii_case(PREFIX) {
            return None;
        }

        let candidates = labels.iter().map(|label| Self::new(key, label));
        candidates.min_by_key(|candidate| candidate.distance)
    }

    /// Like [`Self::nearest`], but also returns `None` if `key` is one of `labels`.
    fn of_unknown(key: &str, labels: &[&'static str]) -> Option<Self> {
        Self::nearest(key, labels).filter(|nearest| nearest.corrected != key)
    }

    /// Returns true if the key was probably meant to be the label.
    fn is_close(&self) -> bool {
        let is_long = self.label.len() >= LONG_LABEL_BYTES;
        self.distance <= if is_long { 2 } else { 1 }
    }

    fn warning(&self, key: &str) -> Warning {
        let reason = format!(
            "unknown label {} has no effect: the nearest of peer's labels is {}",
            quoted(key),
            quoted(&self.corrected)
        );
        Warning::for_field(WarningCode::NoEffect, "Labels", &reason)
    }

    fn error(&self, field: &str, key: &str) -> SpecError {
        let reason = format!(
            "unknown label {}: did you mean {}? A label of your own needs another prefix than \
             {PREFIX:?}",
            quoted(key),
            quoted(&self.corrected)
        );
        SpecError::new(field, reason)
    }
}

/// Returns a warning for each unknown key with peer's prefix that a node has in `new` but not in
/// `old`. Such a key is never an error, because a misspelled node label grants nothing.
pub fn node_label_warnings(
    new: &BTreeMap<String, String>,
    old: &BTreeMap<String, String>,
) -> Vec<Warning> {
    new.keys()
        .filter(|key| !old.contains_key(*key))
        .filter_map(|key| Some(Resemblance::of_unknown(key, &NODE_LABELS)?.warning(key)))
        .take(MAX_WARNINGS)
        .collect()
}

impl ServiceSpec {
    /// Returns a warning for each unknown key with peer's prefix among the service's labels.
    ///
    /// # Errors
    /// Fails for a key that was probably meant to be one of peer's labels, because it may have been
    /// meant to restrict something, and not every client prints warnings. Also fails for a misplaced
    /// label, and for backup labels that would leave out data. A fault that the `old` spec has too is
    /// accepted, so that the service remains updatable.
    pub fn check_label_keys(&self, old: Option<&Self>) -> Result<Vec<Warning>, SpecError> {
        self.check_container_label_keys(old)?;
        self.check_label_places(old)?;
        self.check_backup_scope(old)?;

        let mut warnings = Vec::new();
        for (key, value) in &self.labels {
            let Some(mut nearest) = Resemblance::of_unknown(key, &SERVICE_LABELS) else {
                continue;
            };

            // A value with `listen` or `allow` was meant for a port, however different the key is.
            let restricts_port = PortLabel::parse(value).is_ok_and(|port| port.access.is_private());
            if restricts_port {
                nearest = Resemblance::new(key, options::LABEL_PREFIX);
            }

            let is_new = old.is_none_or(|old| !old.labels.contains_key(key));
            if is_new && (restricts_port || nearest.is_close()) {
                return Err(nearest.error("Labels", key));
            }
            if warnings.len() < MAX_WARNINGS {
                warnings.push(nearest.warning(key));
            }
        }

        Ok(warnings)
    }

    fn check_container_label_keys(&self, old: Option<&Self>) -> Result<(), SpecError> {
        for key in self.task.container.labels.keys() {
            if old.is_some_and(|old| old.task.container.labels.contains_key(key)) {
                continue;
            }

            if let Some(nearest) = Resemblance::of_unknown(key, &CONTAINER_LABELS)
                && nearest.is_close()
            {
                return Err(nearest.error("TaskTemplate.ContainerSpec.Labels", key));
            }
        }

        Ok(())
    }

    fn check_label_places(&self, old: Option<&Self>) -> Result<(), SpecError> {
        let known = old.map(Self::misplaced).unwrap_or_default();
        let mut misplaced = self.misplaced().into_iter();
        let Some(new) = misplaced.find(|label| !known.contains(label)) else {
            return Ok(());
        };

        let reason = format!(
            "{} has no effect as a {} label: move it to deploy.labels, or set it with --label",
            quoted(new.key),
            new.place.noun()
        );
        Err(SpecError::new(new.place.field(), reason))
    }

    /// Returns the labels that have an effect only as service labels. A label that the service has
    /// too is not misplaced.
    fn misplaced(&self) -> Vec<MisplacedLabel<'_>> {
        let container = &self.task.container;
        let mut labels = Vec::new();

        for key in container.labels.keys() {
            if is_service_label(key, &CONTAINER_LABELS) {
                let place = Place::Container;
                labels.push(MisplacedLabel { key, place });
            }
        }

        for key in container.mounts.iter().flat_map(volume_label_keys) {
            if is_service_label(key, &VOLUME_LABELS) {
                let place = Place::Volume;
                labels.push(MisplacedLabel { key, place });
            }
        }

        labels.retain(|label| !self.labels.contains_key(label.key));
        labels
    }

    /// Returns true if the service has no backup policy, because all of its labels are misplaced.
    pub fn has_misplaced_backup_policy(&self) -> bool {
        let is_of_policy =
            |label: &MisplacedLabel<'_>| label.key.starts_with(backups::LABEL_PREFIX);
        self.backup.is_none() && self.misplaced().iter().any(is_of_policy)
    }

    /// Describes the labels that have an effect only as service labels, if there are any.
    pub fn misplaced_labels(&self) -> Option<String> {
        let misplaced = self.misplaced();
        let (first, others) = misplaced.split_first()?;

        let key = quoted(first.key);
        Some(match others.len() {
            0 => format!("{key} has no effect as a {} label", first.place.noun()),
            count => format!("{key} and {count} more have an effect only as service labels"),
        })
    }
}

/// A service label in another list of labels.
#[derive(PartialEq, Eq)]
struct MisplacedLabel<'a> {
    key: &'a str,
    place: Place,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Container,
    Volume,
}

impl Place {
    fn noun(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Volume => "volume",
        }
    }

    fn field(self) -> &'static str {
        match self {
            Self::Container => "TaskTemplate.ContainerSpec.Labels",
            Self::Volume => "TaskTemplate.ContainerSpec.Mounts",
        }
    }
}

fn volume_label_keys(mount: &Mount) -> impl Iterator<Item = &String> {
    let options = mount.options.get("VolumeOptions");
    let labels = options.and_then(|options| options.get("Labels")?.as_object());
    labels.into_iter().flat_map(|labels| labels.keys())
}

/// Returns true if `key` is, or was meant to be, one of a service's labels other than `exceptions`.
fn is_service_label(key: &str, exceptions: &[&str]) -> bool {
    Resemblance::nearest(key, &SERVICE_LABELS)
        .is_some_and(|nearest| nearest.is_close() && !exceptions.contains(&nearest.label))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;
    use serde_json::{Value, json};

    fn spec(of_container: Value, of_service: Value) -> ServiceSpec {
        let container = json!({"Image": "nginx", "Labels": of_container});
        let task = json!({"ContainerSpec": container});
        let spec = json!({"Name": "web", "Labels": of_service, "TaskTemplate": task});
        parse(&spec.to_string()).unwrap()
    }

    fn misplaced(of_container: Value, of_service: Value) -> Option<String> {
        spec(of_container, of_service).misplaced_labels()
    }

    #[test]
    fn misspelled_key_is_refused_unless_service_already_has_it() {
        for (key, value, expected) in [
            ("peer.ports.6000", "protocol=http", "peer.port.6000"),
            ("peer.publish.6000", "allow=10.0.0.3", "peer.port.6000"),
            ("peer.routes.a.test", "x", "peer.route.a.test"),
            ("peer.route", "x", "peer.route.*"),
            ("Peer.Route.Web", "x", "peer.route.Web"),
            ("peer.canry", "10", "peer.canary"),
            ("peer.canry.analysis", "off", "peer.canary.analysis"),
            ("peer.docker-sock", "read-only", "peer.docker-socket"),
        ] {
            let spec = spec(json!({}), json!({key: value}));

            let error = spec.check_label_keys(None).unwrap_err().to_string();
            let hint = format!("{key:?}: did you mean {expected:?}?");
            assert!(error.contains(&hint), "{error}");

            assert_eq!(spec.check_label_keys(Some(&spec)).unwrap().len(), 1);
        }
    }

    #[test]
    fn misspelled_socket_label_on_container_is_refused() {
        let spec = spec(json!({"peer.docker_socket": "read-only"}), json!({}));

        let error = spec.check_label_keys(None).unwrap_err();
        assert_eq!(error.field, "TaskTemplate.ContainerSpec.Labels");
    }

    #[test]
    fn only_unknown_key_with_prefix_causes_warning() {
        let labels = json!({
            "peer.canary": "off",
            "peer.canary.analysis": "off",
            "peer.docker-socket": "read-only",
            "peer.host": "a.test",
            "peer.port.80": "protocol=http",
            "peer.route.web": "host=a.test,target=80",
            "peering": "x",
            "peer\u{e9}": "x",
        });

        let warnings = spec(json!({}), labels).check_label_keys(None).unwrap();

        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].message.contains("\"peer.host\" has no effect"));
    }

    #[test]
    fn new_unknown_node_label_causes_warning() {
        let keys = ["peer.ssh", "peer.tls", "peer.tsl", "zone"];
        let labels = BTreeMap::from(keys.map(|key| (key.to_owned(), "true".to_owned())));

        let warnings = node_label_warnings(&labels, &BTreeMap::new());
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].message.ends_with("is \"peer.tls\""));

        assert!(node_label_warnings(&labels, &labels).is_empty());
    }

    #[test]
    fn service_labels_on_container_are_misplaced() {
        for key in ["peer.route.web", "peer.port.80", "peer.canary.analysis"] {
            assert_eq!(
                misplaced(json!({key: "x"}), json!({})),
                Some(format!("{key:?} has no effect as a container label"))
            );
        }

        let several = json!({"peer.canary": "10", "peer.gpus": "all"});
        let text = misplaced(several, json!({})).unwrap();
        assert!(text.starts_with("\"peer.canary\" and 1 more"), "{text}");
    }

    #[test]
    fn misplaced_label_is_refused_unless_it_was_misplaced_before() {
        let labels = json!({"peer.backup.repo": "offsite"});
        let on_container = spec(labels.clone(), json!({}));

        for old in [None, Some(&spec(labels.clone(), labels.clone()))] {
            let error = on_container.check_label_keys(old).unwrap_err().to_string();
            assert!(error.contains("move it to deploy.labels"), "{error}");
        }
        on_container.check_label_keys(Some(&on_container)).unwrap();
        assert!(on_container.has_misplaced_backup_policy());
    }

    #[test]
    fn service_label_on_volume_is_refused() {
        let check = |key: &str| {
            let options = json!({"Labels": {key: "true"}});
            let mount =
                json!({"Type": "volume", "Source": "a", "Target": "/a", "VolumeOptions": options});
            let task = json!({"ContainerSpec": {"Image": "nginx", "Mounts": [mount]}});
            let spec = parse(&json!({"Name": "web", "TaskTemplate": task}).to_string());
            spec.unwrap().check_label_keys(None)
        };

        let error = check("peer.backup.repo").unwrap_err().to_string();
        assert!(error.contains("no effect as a volume label"), "{error}");
        check(STATELESS_LABEL).unwrap();
    }

    #[test]
    fn other_and_repeated_labels_are_not_misplaced() {
        let of_container = json!({
            "peer.docker-socket": "engine",
            "peer.portal": "x",
            "peer.stateless": "false",
        });
        let of_service = json!({"peer.stateless": "false"});
        assert_eq!(misplaced(of_container, of_service), None);
    }
}
