//! The name of a project.

use crate::context::Context;
use crate::error::ComposeError;
use crate::field::Field;
use serde_json::Value;

/// Returns the stack name from `COMPOSE_PROJECT_NAME`, the files' `name`, or else their folder. As
/// in Docker Compose, it has only lowercase letters, digits, hyphens and underscores.
pub fn stack_name(merged: &Value, context: &Context<'_>) -> Result<String, ComposeError> {
    let variable = context.variables.get("COMPOSE_PROJECT_NAME");
    let folder = context.dir.file_name().unwrap_or_default();

    let text = match (variable, &merged["name"]) {
        (Some(name), _) if !name.is_empty() => name.to_owned(),
        (_, Value::Null) => folder.display().to_string(),
        (_, name) => Field::new("name", name).text()?,
    };

    let mut name = text.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    let name = name.trim_matches(['-', '_']);

    if name.is_empty() {
        return Err(ComposeError::NoStackName(text));
    }
    Ok(name.to_owned())
}

#[cfg(test)]
pub mod tests {
    use crate::{LoadError, LoadOptions, Stack, Variables, load_project};

    /// Loads `files` from a folder with the name `My Shop`.
    pub fn load(files: &[&str]) -> Result<Stack, LoadError> {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("My Shop");
        std::fs::create_dir(&dir).unwrap();

        let mut paths = Vec::new();
        for (index, content) in files.iter().enumerate() {
            let path = dir.join(format!("{index}.yml"));
            std::fs::write(&path, content).unwrap();
            paths.push(path);
        }

        load_project(&LoadOptions {
            files: &paths,
            stack: "",
            profiles: &[],
            environment: Variables::from([("SET".to_owned(), "1".to_owned())]),
            env_files: &[],
        })
    }

    #[test]
    fn env_file_is_read_as_by_docker_compose_unless_it_is_raw() {
        let env_of = |text: &str, options: &str| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, text).unwrap();

            let entry = format!("{{path: {}{options}}}", file.path().display());
            let compose = format!("services: {{web: {{image: a, env_file: [{entry}]}}}}");
            let stack = load(&[&compose]).unwrap();
            serde_json::to_value(&stack.services[0].spec.container().unwrap().env).unwrap()
        };

        let text = "export A='$2a$12'\nB=\"x\\d${SET}\" # note\nC=\"one\ntwo\"\nD=pa$sword";
        let expected = ["A=$2a$12", "B=x\\d1", "C=one\ntwo", "D=pa$sword"];
        assert_eq!(env_of(text, ""), serde_json::json!(expected));
        assert_eq!(env_of("A='1'", ", format: raw")[0], "A='1'");
    }

    fn first_container(stack: &Stack) -> serde_json::Value {
        serde_json::to_value(stack.services[0].spec.container()).unwrap()
    }

    /// The expected variables are the output of `docker compose config`.
    #[test]
    fn values_mean_the_same_as_in_docker_compose() {
        let file = "services: {web: {image: a, entrypoint: [], environment:
            {A: '${UNSET:-${SET}}', B: '$SET-x', C: 'a$ b$1 $$SET', SET: ''}}}";
        let container = first_container(&load(&[file]).unwrap());

        let expected = ["A=1", "B=1-x", "C=a$ b$1 $SET", "SET="];
        assert_eq!(container["Env"], serde_json::json!(expected));
        assert_eq!(container["Command"], serde_json::json!([""]));
    }

    #[test]
    fn profiles_come_from_the_variable_unless_the_command_names_any() {
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("compose.yaml")];
        let services = "services: {a: {image: a, profiles: [a]}, b: {image: b, profiles: [b]}}";
        std::fs::write(&files[0], services).unwrap();
        std::fs::write(dir.path().join(".env"), "COMPOSE_PROFILES=a,b").unwrap();

        for (profile, expected) in [(None, 2), (Some("a"), 1), (Some("*"), 2)] {
            let stack = load_project(&LoadOptions {
                files: &files,
                stack: "shop",
                profiles: &Vec::from_iter(profile.map(str::to_owned)),
                environment: Variables::new(),
                env_files: &[],
            });
            assert_eq!(stack.unwrap().services.len(), expected, "{profile:?}");
        }
    }

    /// The expected values are the output of `docker compose config`.
    #[test]
    fn files_are_merged_as_by_docker_compose() {
        let stack = load(&[
            "services: {web: {image: a, environment: [A=x, B=x], ports: ['53:53/udp'], tty: true,
               dns: 1.1.1.1, volumes: ['./a:/a'], healthcheck: {test: [CMD, a]}}}",
            "services: {web: {environment: {A: '', B: !reset null}, ports: ['53:53'], tty: false,
               dns: 2.2.2.2, volumes: !override ['/c:/c'], healthcheck: {test: [CMD, b]}}}",
        ])
        .unwrap();

        let container = first_container(&stack);
        assert_eq!(container["Env"], serde_json::json!(["A="]));
        assert_ne!(container["TTY"], true);
        assert_eq!(container["DNSConfig"]["Nameservers"][1], "2.2.2.2");
        assert_eq!(container["Mounts"][0]["Target"], "/c");
        assert_eq!(container["Healthcheck"]["Test"][1], "b");

        let endpoint = stack.services[0].spec.endpoint_spec.as_ref().unwrap();
        assert_eq!(endpoint.ports.iter().flatten().count(), 2);
        assert_eq!(stack.warnings, [""; 0]);
    }

    #[test]
    fn braces_are_literal_and_kept_quotes_cause_a_warning() {
        let file = r#"services: {web: {image: a, environment:
            ['A={{x}}', 'B={{.Task.Slot}}', 'C="c"']}}"#;
        let stack = load(&[file]).unwrap();

        let expected = [r#"A={{"{{"}}x}}"#, "B={{.Task.Slot}}", r#"C="c""#];
        assert_eq!(first_container(&stack)["Env"], serde_json::json!(expected));
        assert!(stack.warnings[0].contains("quotes around the value of C"));
    }

    #[test]
    fn project_name_variable_overrides_name_in_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, "{name: shop, services: {web: {build: .}}}").unwrap();
        std::fs::write(dir.path().join(".env"), "COMPOSE_PROJECT_NAME=staging").unwrap();

        let stack = load_project(&LoadOptions {
            files: &[file],
            stack: "",
            profiles: &[],
            environment: Variables::new(),
            env_files: &[],
        });

        assert_eq!(stack.unwrap().name, "staging");
    }
}
