//! The engine's labels, including those that describe its generic resources, such as GPUs.

use bollard::models::GenericResourcesInner;
use peer_model::nodes::generic_resources::{self, GenericResources, ResourceNames};
use std::collections::BTreeMap;

/// Parses the engine's `KEY=VALUE` labels, and adds the labels that describe its generic resources.
pub(super) fn engine_labels(
    labels: &[String],
    resources: &[GenericResourcesInner],
) -> BTreeMap<String, String> {
    let mut labels: BTreeMap<String, String> = labels
        .iter()
        .map(|label| label.split_once('=').unwrap_or((label.as_str(), "")))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();

    // Resources from the engine's `node-generic-resources` setting override those from labels.
    let counts = count_resources(resources);
    if !counts.is_empty() {
        labels.insert(
            generic_resources::RESOURCE_COUNTS_LABEL.to_owned(),
            generic_resources::format_counts(&counts),
        );
    }

    let names = named_resources(resources);
    if !names.is_empty() {
        labels.insert(
            generic_resources::RESOURCE_NAMES_LABEL.to_owned(),
            generic_resources::format_names(&names),
        );
    }
    labels
}

/// Counts generic resources by kind. Each named resource (GPU=UUID1) counts as one.
pub(super) fn count_resources(resources: &[GenericResourcesInner]) -> GenericResources {
    let mut counts = GenericResources::new();
    for resource in resources {
        if let Some(discrete) = &resource.discrete_resource_spec
            && let (Some(kind), Some(value)) = (&discrete.kind, discrete.value)
        {
            *counts.entry(kind.clone()).or_default() += u64::try_from(value).unwrap_or(0);
        }

        if let Some(named) = &resource.named_resource_spec
            && let Some(kind) = &named.kind
        {
            *counts.entry(kind.clone()).or_default() += 1;
        }
    }
    counts
}

/// Collects the names of the named generic resources by kind.
pub(super) fn named_resources(resources: &[GenericResourcesInner]) -> ResourceNames {
    let mut names = ResourceNames::new();
    for resource in resources {
        if let Some(named) = &resource.named_resource_spec
            && let (Some(kind), Some(name)) = (&named.kind, &named.value)
        {
            names.entry(kind.clone()).or_default().push(name.clone());
        }
    }
    names
}
