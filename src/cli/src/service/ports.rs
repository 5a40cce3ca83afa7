//! Adapters from [`peer_compose::syntax::Port`] to specs in JSON form.

use crate::json::{Object, child_object, put, u64_at};
pub use peer_compose::syntax::{Port, Ports};
use peer_model::spec::PortOptions;
use serde_json::{Value, json};

/// The methods of [`Port`], for specs in JSON form.
pub trait PortJson {
    /// See [`Port::to_config`].
    fn to_json(&self) -> Value;
    /// See [`Port::store_options`].
    fn put_options(&self, spec: &mut Object);
    /// See [`Port::matches`].
    fn matches_for_removal(&self, entry: &Value) -> bool;
}

impl PortJson for Port {
    fn to_json(&self) -> Value {
        json!(self.to_config())
    }

    fn put_options(&self, spec: &mut Object) {
        let options = self.options.to_string();
        if options.is_empty() {
            remove_options(spec, &self.options_label());
        } else {
            put(child_object(spec, "Labels"), &self.options_label(), options);
        }
    }

    fn matches_for_removal(&self, entry: &Value) -> bool {
        serde_json::from_value(entry.clone()).is_ok_and(|entry| self.matches(&entry))
    }
}

/// Removes a port's options label, if present.
pub fn remove_options(spec: &mut Object, label: &str) {
    if let Some(Value::Object(labels)) = spec.get_mut("Labels") {
        labels.remove(label);
    }
}

/// Returns the key of the options label for a port entry of a spec.
pub fn options_label_of(entry: &Value) -> String {
    let port = |pointer: &str| u16::try_from(u64_at(entry, pointer)).unwrap_or_default();
    PortOptions::label_key(port("/PublishedPort"), port("/TargetPort"))
}

/// Returns the routing mesh options of a published port, from the service's labels. For an
/// automatically assigned port, the label is keyed by the target port.
pub fn mesh_options(service: &Value, published: u64, target: u64) -> Option<String> {
    let label = |published: u64| {
        let (published, target) = (u16::try_from(published).ok()?, u16::try_from(target).ok()?);
        let labels = service.pointer("/Spec/Labels")?.as_object()?;
        labels.get(&PortOptions::label_key(published, target))?.as_str().map(str::to_owned)
    };
    label(published).or_else(|| label(0)).filter(|text| !text.is_empty())
}
