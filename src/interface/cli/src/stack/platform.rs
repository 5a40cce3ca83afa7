//! Selects the platform for which `peer deploy` builds an image.

use crate::error::CliError;
use crate::images::platform::{parse_platform, platforms_of};
use peer_api_types::Node;
use peer_compose::{Service, Stack};
use peer_model::spec::Constraint;
use std::collections::BTreeSet;

/// Returns the platform of the nodes that can run `image`. Fails if they have several.
pub fn platform_for(image: &str, stack: &Stack, nodes: &[Node]) -> Result<String, CliError> {
    let mut platforms = BTreeSet::new();
    for service in &stack.services {
        if service.uses_image(image) {
            platforms.extend(platforms_of(&constraints(service), nodes));
        }
    }

    let platforms = supported(image, stack, platforms)?;
    match platforms.as_slice() {
        [platform] => Ok(platform.clone()),
        [] => Err(CliError::new(format!(
            "cannot select a platform for {image}: no available node meets the constraints of its \
             services"
        ))
        .hint("compare the constraints with peer node ls, or set --platform")),
        _ => Err(CliError::new(format!(
            "cannot select a platform for {image}: its services can run on {}",
            platforms.join(" and ")
        ))
        .hint("set --platform, or add a constraint such as node.platform.arch==amd64")),
    }
}

/// Returns the entries of the build's `platforms` that are among `available`, or all of `available`
/// if it has no such key. Fails if that key excludes all of them.
fn supported(
    image: &str,
    stack: &Stack,
    available: BTreeSet<String>,
) -> Result<Vec<String>, CliError> {
    let listed = &stack.builds[image].platforms;
    if listed.is_empty() || available.is_empty() {
        return Ok(Vec::from_iter(available));
    }

    let mut platforms = Vec::new();
    for platform in &available {
        let mut entries = listed.iter().filter_map(|text| parse_entry(text));
        platforms.extend(entries.find(|entry| entry.split('/').take(2).eq(platform.split('/'))));
    }

    if platforms.is_empty() {
        let available = Vec::from_iter(available).join(" or ");
        return Err(CliError::new(format!(
            "cannot build {image}: its services run on {available}, but build.platforms has only {}",
            listed.join(", ")
        ))
        .hint(format!("add {available} to that list")));
    }
    Ok(platforms)
}

/// Parses an entry of a build's `platforms`, which may omit the system.
fn parse_entry(text: &str) -> Option<String> {
    let with_system = || parse_platform(&format!("linux/{text}"));
    parse_platform(text).or_else(|_| with_system()).ok()
}

/// Returns the service's valid constraints. The agent reports the others.
fn constraints(service: &Service) -> Vec<Constraint> {
    let task = service.spec.task_template.as_ref();
    let placement = task.and_then(|task| task.placement.as_ref());
    let texts = placement.and_then(|placement| placement.constraints.as_ref());

    texts
        .into_iter()
        .flatten()
        .filter_map(|text| text.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::build::tests::load;

    #[test]
    fn platforms_of_a_build_limit_those_of_the_nodes() {
        let stack = load("services: {a: {build: {platforms: [linux/arm64/v8, linux/s390x]}}}");
        let select = |nodes: &[&str]| {
            let nodes = nodes.iter().map(|platform| (*platform).to_owned());
            supported("shop_a:latest", &stack, nodes.collect())
        };

        let mixed = select(&["linux/amd64", "linux/arm64"]);
        assert_eq!(mixed.unwrap(), ["linux/arm64/v8"]);

        let error = select(&["linux/amd64"]).unwrap_err();
        assert_eq!(error.hint_text(), Some("add linux/amd64 to that list"));
    }
}
