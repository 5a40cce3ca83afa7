//! Adapters from [`peer_compose::syntax::Port`] to specs in JSON form.

use crate::json::{Object, child_object, put};
pub use peer_compose::syntax::{Port, Ports};
use serde_json::{Value, json};

/// The methods of [`Port`], for specs in JSON form.
pub trait PortJson {
    /// See [`Port::to_config`].
    fn to_json(&self) -> Value;
    /// See [`Port::store_options`].
    fn put_options(&self, spec: &mut Object);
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
}

/// Removes a port's options label, if present.
pub fn remove_options(spec: &mut Object, label: &str) {
    if let Some(Value::Object(labels)) = spec.get_mut("Labels") {
        labels.remove(label);
    }
}
