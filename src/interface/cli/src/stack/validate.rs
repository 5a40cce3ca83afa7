//! Validation of a stack's services with the agent's parser, before a deploy changes anything.
//!
//! A deploy writes one service at a time. Without this check, a mistake in the last service would
//! be found only after the migrations have run and the other services have been updated.

use crate::error::{CliError, combine_errors};
use crate::error_paths::compose_keys::spec_error;
use peer_api_types::{Node, Service, ServiceSpec};
use peer_compose::Stack;
use peer_model::images::normalize_arch;
use peer_model::spec::{CanonicalSpec, NodeAttribute, SpecError};
use serde_json::json;
use std::collections::BTreeMap;

/// Fails with one error for each service whose spec is invalid in any cluster.
pub fn check_services(stack: &Stack) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for service in &stack.services {
        let is_built = stack.builds_image(service.spec.image());
        if let Err(error) = check_spec(service.spec.clone(), is_built) {
            errors.push(spec_error(&error, &service.short_name));
        }
    }

    combine_errors(errors)
}

/// Like [`check_services`], but also fails for a spec that Swarm stores although no task can run.
pub fn check_project(stack: &Stack) -> Result<(), CliError> {
    check_services(stack)?;

    let mut errors = Vec::new();
    for service in &stack.services {
        let is_built = stack.builds_image(service.spec.image());
        if let Ok(Some(reason)) = check_spec(service.spec.clone(), is_built) {
            let name = &service.short_name;
            errors.push(CliError::new(format!(
                "services.{name}: no task could start: {reason}"
            )));
        }
    }

    combine_errors(errors)
}

/// Fails if a service needs an architecture that none of the `nodes` has. A file often names the
/// `platform` of a developer's machine, and the tasks would wait forever.
pub fn check_architectures(stack: &Stack, nodes: &[Node]) -> Result<(), CliError> {
    let platforms = nodes.iter().map(|node| &node.description.platform);
    let names = platforms.filter_map(|platform| platform.architecture.as_deref());
    let available = Vec::from_iter(names.map(normalize_arch));

    for service in &stack.services {
        let Ok(spec) = parse(service.spec.clone(), true) else {
            continue;
        };

        for constraint in &spec.task.placement.constraints {
            let arch = normalize_arch(&constraint.value);
            let is_required = constraint.attribute == NodeAttribute::Arch && constraint.equal;

            if is_required && !available.iter().any(|name| name.eq_ignore_ascii_case(arch)) {
                let name = &service.short_name;
                let message = format!("services.{name}: no node has the architecture {arch}");
                return Err(CliError::new(message)
                    .hint("delete its platform or its constraint, or add such a node"));
            }
        }
    }
    Ok(())
}

/// Fails with one error for each service whose change the cluster would refuse for its labels, or
/// that would lose the value of a variable. `deployed` has the current services by name.
pub fn check_changes(stack: &Stack, deployed: &BTreeMap<String, Service>) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for service in &stack.services {
        let old = deployed.get(&service.name).map(|old| &old.spec);
        let is_built = stack.builds_image(service.spec.image());

        if let Err(error) = check_labels(&service.spec, old, is_built) {
            errors.push(spec_error(&error, &service.short_name));
        }
        if let Some(name) = old.and_then(|old| lost_variable(&service.spec, old)) {
            let message = format!(
                "services.{}.environment: the variable {name} is not set, but the deployed service \
                 has a value for it",
                service.short_name
            );
            let hint = "set it in the environment or in .env, or remove it from the file";
            errors.push(CliError::new(message).hint(hint));
        }
    }

    combine_errors(errors)
}

fn check_labels(
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
    is_built: bool,
) -> Result<(), SpecError> {
    // An invalid spec fails when it is written, or in `check_services`.
    let Ok(new) = parse(spec.clone(), is_built) else {
        return Ok(());
    };

    let old = old.and_then(|old| parse(old.clone(), is_built).ok());
    new.check_label_keys(old.as_ref())?;
    Ok(())
}

/// Returns a variable that has a value in `old`, and only its name in `spec`. Such an entry was to
/// take its value from the client's environment.
fn lost_variable<'a>(spec: &ServiceSpec, old: &'a ServiceSpec) -> Option<&'a str> {
    let entries = spec.container()?.env.as_ref()?;
    let old_entries = old.container()?.env.as_ref()?;

    old_entries
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .find(|(name, value)| !value.is_empty() && entries.iter().any(|entry| entry == name))
        .map(|(name, _)| name)
}

/// Returns why the nodes would reject every task of `spec`, if they would. Fails if it is invalid.
fn check_spec(spec: ServiceSpec, is_built: bool) -> Result<Option<String>, SpecError> {
    Ok(parse(spec, is_built)?.task.container.rejection)
}

/// Parses a spec as the agent does, without the parts that a deploy completes later.
pub fn parse(
    mut spec: ServiceSpec,
    is_built: bool,
) -> Result<peer_model::spec::ServiceSpec, SpecError> {
    // Secrets and configs have no ids yet. A credential spec can refer to a config.
    let container = spec.container_mut();
    container.secrets = None;
    container.configs = None;
    container.privileges = None;

    // A built image has its final reference only after a push.
    if is_built {
        container.image = Some("image".to_owned());
    }

    let canonical = CanonicalSpec::parse(&json!(spec).to_string())?;
    peer_model::spec::parse(&canonical.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::{ComposeArgs, ResolveImage};

    fn check(text: &str) -> Result<(), CliError> {
        check_project(&load(text))
    }

    fn load(text: &str) -> Stack {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        std::fs::write(&file, text).unwrap();

        let args = ComposeArgs {
            files: vec![file],
            profile: Vec::new(),
            env_file: Vec::new(),
            resolve_image: ResolveImage::Never,
            with_registry_auth: false,
            stack: "st".to_owned(),
        };
        args.load(&mut crate::testing::console(false).0).unwrap()
    }

    #[test]
    fn architecture_without_a_node_is_refused() {
        let placement = "{constraints: [node.platform.arch==amd64]}";
        let stack = load(&format!(
            "services: {{db: {{image: x, deploy: {{placement: {placement}}}}}}}"
        ));

        for (arch, is_accepted) in [("x86_64", true), ("aarch64", false)] {
            let mut node = Node::default();
            node.description.platform.architecture = Some(arch.to_owned());
            assert_eq!(check_architectures(&stack, &[node]).is_ok(), is_accepted);
        }
    }

    #[test]
    fn schedule_without_job_mode_is_refused() {
        let text = "services: {nightly: {image: x, deploy: {labels: {peer.schedule: '@daily'}}}}";

        let error = check(text).unwrap_err();

        let expected = "services.nightly.deploy.labels: peer.schedule: only a job";
        assert!(error.message().starts_with(expected), "{error:?}");
    }

    #[test]
    fn project_whose_tasks_would_be_rejected_is_refused() {
        let error = check("services: {web: {image: x, volumes: ['d:/data']}}").unwrap_err();

        assert!(error.message().contains("no task could start"), "{error:?}");
    }

    #[test]
    fn invalid_template_in_a_variable_is_not_quoted() {
        let error =
            check("services: {web: {image: x, environment: ['A=a{{hunter2']}}").unwrap_err();

        assert!(
            error.message().contains("not a valid template"),
            "{error:?}"
        );
        assert!(!error.message().contains("hunter2"), "{error:?}");
    }

    #[test]
    fn secret_without_id_is_accepted() {
        let text = "services: {web: {image: x, secrets: [key]}}\nsecrets: {key: {external: true}}";

        assert_eq!(check(text), Ok(()));
    }
}
