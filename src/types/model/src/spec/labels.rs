//! The list of peer's labels, and the detection of misspelled and misplaced ones.
//!
//! The parser does not run these checks. A stored spec must stay valid when a later version adds a
//! label that resembles one of the user's own.

mod misplaced;
mod resemblance;

use super::devices::{DEVICES_LABEL, GPUS_LABEL, PRIVILEGED_LABEL, SHM_SIZE_LABEL};
use super::error::MAX_WARNINGS;
use super::jobs::schedule;
use super::ports::options;
use super::{
    CANARY_LABEL, DOCKER_SOCKET_LABEL, OWNER_LABEL, PRE_START_LABEL, PRE_START_TIMEOUT_LABEL,
    PortLabel, ROUTE_LABEL_PREFIX, SCHEDULE_LABEL, SHARED_LABEL, STANDBY_LABEL, STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL, ServiceSpec, SpecError, backups,
};
use crate::https::TLS_LABEL;
use crate::nodes::{REBOOT_LABEL, SSH_LABEL};
use peer_api_types::Warning;
use resemblance::Resemblance;
use std::collections::BTreeMap;

/// The start of the keys of all labels that users set for peer.
const PREFIX: &str = "peer.";

/// The labels that peer reads from a service. One that ends with a dot is a *family*: it stands for
/// all keys with that prefix, which the parser checks.
const SERVICE_LABELS: [&str; 19] = [
    backups::LABEL_PREFIX,
    CANARY_LABEL,
    "peer.canary.",
    DEVICES_LABEL,
    DOCKER_SOCKET_LABEL,
    GPUS_LABEL,
    options::LABEL_PREFIX,
    OWNER_LABEL,
    PRE_START_LABEL,
    PRE_START_TIMEOUT_LABEL,
    PRIVILEGED_LABEL,
    ROUTE_LABEL_PREFIX,
    SCHEDULE_LABEL,
    schedule::OPTION_PREFIX,
    SHARED_LABEL,
    SHM_SIZE_LABEL,
    STANDBY_LABEL,
    STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL,
];
/// Those that peer also reads from a service's container.
const CONTAINER_LABELS: [&str; 1] = [DOCKER_SOCKET_LABEL];
/// Those that peer also reads from a volume.
const VOLUME_LABELS: [&str; 1] = [STATELESS_LABEL];
/// The labels that peer reads from a node.
const NODE_LABELS: [&str; 3] = [REBOOT_LABEL, SSH_LABEL, TLS_LABEL];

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
