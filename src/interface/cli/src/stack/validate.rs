//! The checks of a stack's services that need its files, or that should precede a long build.

use super::DeployedServices;
use crate::error::{CliError, combine_errors};
use crate::error_paths::compose_keys::spec_error;
use peer_api_types::{Node, ServiceSpec};
use peer_compose::Stack;
use peer_model::images::normalize_arch;
use peer_model::spec::{NodeAttribute, parse_without_files};

/// Fails with one error for each service whose spec is invalid in any cluster, or that Swarm stores
/// although no task can run.
pub fn check_project(stack: &Stack) -> Result<(), CliError> {
    let mut errors = Vec::new();

    for service in &stack.services {
        let name = &service.short_name;
        match parse_without_files(service.spec.clone()) {
            // `rejection` is the reason why the executor would refuse every task.
            Ok(spec) => errors.extend(spec.task.container.rejection.map(|reason| {
                CliError::new(format!("services.{name}: no task could start: {reason}"))
            })),
            Err(error) => errors.push(spec_error(&error, name)),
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
        if service
            .spec
            .placement()
            .is_none_or(|it| it.constraints.is_none())
        {
            continue;
        }
        let Ok(spec) = parse_without_files(service.spec.clone()) else {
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

/// Fails with one error for each service that would lose the value of a variable.
pub fn check_lost_variables(stack: &Stack, deployed: &DeployedServices) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for service in &stack.services {
        let old = deployed.get(&service.name).map(|old| &old.spec);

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

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<(), CliError> {
        check_project(&load(text))
    }

    fn load(text: &str) -> Stack {
        crate::stack::files::tests::load(text).unwrap()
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
