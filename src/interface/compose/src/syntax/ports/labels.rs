//! Stores the routing mesh options and the restrictions (`listen`, `allow`) of ports in service
//! labels, because Docker's spec has no field for them.
//!
//! A label is keyed by the published port, or by the target if the cluster assigns the number.
//! Several ports can therefore share one label.

use super::{Port, PortError};
use peer_api_types::{PortConfig, ServiceSpec};
use peer_model::spec::{PortAccess, PortLabel, PortOptions};
use std::collections::BTreeMap;

impl Port {
    /// Returns the key of the service label that stores the port's options.
    pub fn options_label(&self) -> String {
        PortOptions::label_key(self.published, self.target)
    }

    /// Replaces the routing mesh options in the port's label, and removes a label that becomes
    /// empty. The label keeps its `listen` and `allow`, so that this never opens a private port.
    pub fn store_options(&self, spec: &mut ServiceSpec) {
        let key = self.options_label();

        // An invalid label may have been meant to restrict the port. The agent refuses it.
        let Ok(mut label) = PortLabel::parse(spec.label(&key).unwrap_or_default()) else {
            return;
        };
        label.options = self.options;

        if label == PortLabel::default() {
            remove_options(spec, &key);
        } else {
            spec.labels_mut().insert(key, label.to_string());
        }
    }

    /// Writes the port's `listen` and `allow` to its label. If the port lacks one of them, the
    /// label keeps its value.
    fn store_access(&self, spec: &mut ServiceSpec) -> Result<(), PortError> {
        let key = self.options_label();
        let mut label = match spec.label(&key).map(PortLabel::parse) {
            Some(Ok(label)) => label,
            Some(Err(error)) => {
                let reason = Box::new(error);
                return Err(PortError::InvalidLabel { key, reason });
            }
            // Without a label of its own, the port has used the label that is keyed by its target.
            // The new label takes precedence over that one, so it repeats its options.
            None => PortLabel {
                options: port_label(spec, self.published, self.target).options,
                access: PortAccess::default(),
            },
        };

        label.access = self.access.clone().or(label.access);
        spec.labels_mut().insert(key, label.to_string());
        Ok(())
    }
}

/// Removes a port's options label, if present.
pub fn remove_options(spec: &mut ServiceSpec, label: &str) {
    if let Some(labels) = &mut spec.labels {
        labels.remove(label);
    }
}

/// Returns the key of the options label for a port entry of a spec.
pub fn options_label_of(entry: &PortConfig) -> String {
    PortOptions::label_key(entry.published(), entry.target())
}

/// Stores the `listen` and `allow` of `ports` in the labels of `spec`, which already lists them.
///
/// # Errors
/// Fails if that would change a port in a way that was not requested, because it shares a label.
pub fn store_restrictions<'a>(
    ports: impl IntoIterator<Item = &'a Port>,
    spec: &mut ServiceSpec,
) -> Result<(), PortError> {
    let old_labels = spec.labels.clone().unwrap_or_default();

    let mut requested = BTreeMap::new();
    for port in ports.into_iter().filter(|port| port.access.is_private()) {
        port.store_access(spec)?;
        requested.insert(entry_name(&port.to_config()), &port.access);
    }
    if requested.is_empty() {
        return Ok(());
    }

    // Each port must now have the restrictions that were requested for it, or else its old ones.
    for entry in spec.ports() {
        let name = entry_name(entry);
        let old = PortAccess::from_labels(&old_labels, entry.published(), entry.target());
        let expected = match requested.get(&name) {
            Some(&access) => access.clone().or(old),
            None => old,
        };

        if port_label(spec, entry.published(), entry.target()).access != expected {
            return Err(PortError::SharedRestrictions(name));
        }
    }
    Ok(())
}

/// Returns a port entry in the short form of `--publish`.
fn entry_name(entry: &PortConfig) -> String {
    let target = format!("{}/{}", entry.target(), entry.protocol_name());
    match entry.published() {
        0 => target,
        published => format!("{published}:{target}"),
    }
}

/// Returns the options and the restrictions that the service's labels give a published port.
pub fn port_label(spec: &ServiceSpec, published: u16, target: u16) -> PortLabel {
    match &spec.labels {
        Some(labels) => PortLabel::from_labels(labels, published, target),
        None => PortLabel::default(),
    }
}
