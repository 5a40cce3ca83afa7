//! Expansion of the secrets and configs whose content is a template.

use peer_model::engine::ContainerPlan;
use peer_model::secrets::{FileContent, ObjectKind, ResolvedFile};
use peer_model::spec::{target_path, template};

/// Expands the plan's file templates in the task's context. A template may include the task's other
/// files, in their unexpanded form.
pub(super) fn expand_file_templates(plan: &mut ContainerPlan) {
    if !plan.files.iter().any(|resolved| resolved.is_template) {
        return;
    }

    let unexpanded = plan.files.clone();
    let lookup = |function: &str, name: &str| match function {
        "secret" => file_content(&unexpanded, ObjectKind::Secret, name),
        "config" => file_content(&unexpanded, ObjectKind::Config, name),
        _ => Ok(variable_value(&plan.env, name).into_bytes()),
    };

    for file in plan.files.iter_mut().filter(|file| file.is_template) {
        let FileContent::Plain(bytes) = &file.content else {
            continue;
        };

        file.content = match template::expand_content(bytes, &plan.context, &lookup) {
            Ok(expanded) => FileContent::Plain(expanded),
            Err(reason) => FileContent::TemplateError(reason.to_string()),
        };
        file.is_template = false;
    }
}

/// Returns the content of the task's secret or config whose target is `name`.
fn file_content(
    files: &[ResolvedFile],
    kind: ObjectKind,
    name: &str,
) -> Result<Vec<u8>, template::CustomError> {
    let target = target_path(kind, name);
    let found = files
        .iter()
        .find(|resolved| resolved.file.kind == kind && resolved.file.target == target);

    let kind = kind.as_str();
    match found.map(|resolved| &resolved.content) {
        Some(FileContent::Plain(bytes)) => Ok(bytes.clone()),
        Some(_) => Err(format!("{kind} {name} is not available").into()),
        None => Err(format!("the service has no {kind} with the target {name}").into()),
    }
}

/// Returns the value of an environment variable, or an empty string if it is not set.
fn variable_value(env: &[String], name: &str) -> String {
    env.iter()
        .filter_map(|variable| variable.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value.to_owned())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
    use peer_model::secrets::{FileRef, ResolvedFile};
    use peer_model::spec::parse;
    use peer_model::spec::template::TemplateContext;
    use peer_model::tasks::Slot;
    use std::sync::Arc;

    fn plan(files: Vec<ResolvedFile>) -> ContainerPlan {
        let service = ServiceId::from_u128(1);
        let task = TaskId::from_u128(2);
        let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#;
        ContainerPlan {
            name: "web.3.x".to_owned(),
            service,
            task,
            attempt: 0,
            labels: Default::default(),
            spec: Arc::new(parse(spec).unwrap().task),
            hostname: None,
            env: vec!["LEVEL=debug".to_owned()],
            host_ports: Vec::new(),
            files,
            networks: Vec::new(),
            hidden_hostnames: Default::default(),
            stdin_once: false,
            keeps_anonymous_volumes: false,
            context: TemplateContext {
                service_id: PublicId::from_u128(1),
                service_name: "web".to_owned(),
                service_labels: Default::default(),
                node_id: NodeId::from_u128(9),
                node_hostname: "n1".to_owned(),
                node_os: "linux".to_owned(),
                node_arch: "x86_64".to_owned(),
                task_id: task,
                task_name: "web.3.x".to_owned(),
                slot: Slot::Replica(3),
            },
        }
    }

    fn file(
        kind: ObjectKind,
        id: u128,
        target: &str,
        content: FileContent,
        is_template: bool,
    ) -> ResolvedFile {
        let id = PublicId::from_u128(id);
        let target = target.to_owned();
        let file = FileRef {
            kind,
            id,
            name: "x".to_owned(),
            target,
            uid: 0,
            gid: 0,
            mode: 0o444,
        };
        ResolvedFile {
            file,
            content,
            is_template,
        }
    }

    #[test]
    fn template_and_included_secret_keep_bytes_that_are_not_utf8() {
        let plain = |bytes: &[u8]| FileContent::Plain(bytes.to_vec());
        let secret = plain(b"\xff\x00\xc3");
        let config = plain(b"caf\xe9={{secret \"key\"}}");
        let mut plan = plan(vec![
            file(ObjectKind::Secret, 1, "/run/secrets/key", secret, false),
            file(ObjectKind::Config, 2, "/etc/app", config, true),
        ]);

        expand_file_templates(&mut plan);

        assert_eq!(plan.files[1].content, plain(b"caf\xe9=\xff\x00\xc3"));
    }

    #[test]
    fn templates_expand_and_can_include_other_files() {
        let plain = |text: &str| FileContent::Plain(text.as_bytes().to_vec());
        let config = r#"{{.Service.Name}}.{{.Task.Slot}}@{{.Node.Hostname}} {{env "LEVEL"}} {{secret "token"}} {{config "/etc/raw"}}"#;
        let mut plan = plan(vec![
            file(
                ObjectKind::Secret,
                1,
                "/run/secrets/token",
                plain("hush"),
                false,
            ),
            file(
                ObjectKind::Secret,
                2,
                "/run/secrets/url",
                plain(r#"pg://{{secret "token"}}@db"#),
                true,
            ),
            file(ObjectKind::Config, 3, "/etc/app", plain(config), true),
            file(
                ObjectKind::Config,
                4,
                "/etc/raw",
                plain("{{.Not.Touched}}"),
                false,
            ),
            file(
                ObjectKind::Config,
                5,
                "/etc/bad",
                plain(r#"{{secret "other"}}"#),
                true,
            ),
        ]);
        expand_file_templates(&mut plan);
        let contents: Vec<FileContent> = plan.files.into_iter().map(|file| file.content).collect();
        assert_eq!(
            contents,
            [
                plain("hush"),
                plain("pg://hush@db"),
                plain("web.3@n1 debug hush {{.Not.Touched}}"),
                plain("{{.Not.Touched}}"),
                FileContent::TemplateError(
                    "secret: the service has no secret with the target other".to_owned()
                ),
            ]
        );
    }
}
