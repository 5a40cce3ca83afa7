//! The top-level networks, secrets and configs of a Compose file. This file has what they share
//! with volumes: their names and labels.

mod files;
mod networks;

pub use files::{Content, FileObject, default_target, file_objects};
pub use networks::{BRIDGE_DRIVER, Network, implicit_network, is_predefined_network, networks};

use crate::NAMESPACE_LABEL;
use crate::context::Context;
use crate::error::ComposeError;
use crate::field::Field;
use std::collections::BTreeMap;

/// The name of a network, volume, secret or config in the cluster.
pub struct ResolvedName {
    /// The name, with the stack prefix if it needs one.
    pub name: String,
    /// True if the resource must already exist.
    pub is_external: bool,
}

/// Returns a resource's name in the cluster. The stack prefix is added unless the resource is
/// external or sets `name`.
pub fn resolve_name(
    short_name: &str,
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<ResolvedName, ComposeError> {
    let mut explicit_name = field.non_empty("name")?;

    let is_external = match field.get("external") {
        // Legacy syntax: `external: {name: x}`.
        Some(external) if external.value.is_object() => {
            explicit_name = external.non_empty("name")?.or(explicit_name);
            true
        }
        Some(external) => external.boolean()?,
        None => false,
    };

    let name = match explicit_name {
        Some(name) => name,
        None if is_external => short_name.to_owned(),
        None => context.scoped(short_name),
    };
    Ok(ResolvedName { name, is_external })
}

/// Returns the resource's labels plus the stack's namespace label.
pub fn labels_with_namespace(
    field: &Field<'_>,
    context: &Context<'_>,
) -> Result<BTreeMap<String, String>, ComposeError> {
    let mut labels = field.optional("labels", Field::labels)?.unwrap_or_default();
    labels.insert(NAMESPACE_LABEL.to_owned(), context.stack.to_owned());
    Ok(labels)
}
