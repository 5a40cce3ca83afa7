//! Detection of peer's service labels among a container's labels, where they have no effect.

use super::devices::{DEVICES_LABEL, GPUS_LABEL, PRIVILEGED_LABEL, SHM_SIZE_LABEL};
use super::json_cursor::quoted;
use super::{
    CANARY_LABEL, DISPOSABLE_LABEL, ROUTE_LABEL_PREFIX, SHARED_LABEL, STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL, ServiceSpec, port_options,
};

/// The labels that peer reads only from a service, and their families such as `peer.canary.*`.
const SERVICE_LABELS: [&str; 11] = [
    CANARY_LABEL,
    DEVICES_LABEL,
    DISPOSABLE_LABEL,
    GPUS_LABEL,
    port_options::LABEL_PREFIX,
    PRIVILEGED_LABEL,
    ROUTE_LABEL_PREFIX,
    SHARED_LABEL,
    SHM_SIZE_LABEL,
    STATELESS_LABEL,
    STOP_AFTER_DISCONNECT_LABEL,
];

impl ServiceSpec {
    /// Describes the container labels that have an effect only as service labels, if there are any.
    /// A label that the service has too is not misplaced.
    pub fn misplaced_labels(&self) -> Option<String> {
        let container_keys = self.task.container.labels.keys();
        let mut misplaced =
            container_keys.filter(|key| is_service_label(key) && !self.labels.contains_key(*key));

        let first = quoted(misplaced.next()?);
        Some(match misplaced.count() {
            0 => format!("{first} has no effect as a container label"),
            others => format!("{first} and {others} more have no effect as container labels"),
        })
    }
}

fn is_service_label(key: &str) -> bool {
    SERVICE_LABELS.iter().any(|label| {
        let rest = key.strip_prefix(label.trim_end_matches('.'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    })
}

#[cfg(test)]
mod tests {
    use crate::spec::parse;
    use serde_json::{Value, json};

    fn misplaced(of_container: Value, of_service: Value) -> Option<String> {
        let container = json!({"Image": "nginx", "Labels": of_container});
        let task = json!({"ContainerSpec": container});
        let spec = json!({"Name": "web", "Labels": of_service, "TaskTemplate": task});
        parse(&spec.to_string()).unwrap().misplaced_labels()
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
