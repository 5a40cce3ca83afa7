//! Tests of environments, of the cluster's variables, and of the record of a load.

use super::TestFiles;
use crate::{BuildSecret, Dialect, LoadOptions, Loader, Source, Stack, Variables};
use std::collections::BTreeSet;

const BASE: (&str, &str) = (
    "compose.yaml",
    "{name: shop, services: {web: {image: a, environment: ['A=${A:-none}']}}}",
);

fn variables(pairs: &[(&str, &str)]) -> Variables {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

fn open(files: &TestFiles, env_name: Option<&str>, process: &[(&str, &str)]) -> Loader {
    let options = LoadOptions {
        files: &[files.0.path().join("compose.yaml")],
        stack: "",
        profiles: &[],
        environment: variables(process),
        env_files: &[],
    };
    Loader::open(Dialect::Project, &options, env_name).unwrap()
}

fn environment(stack: &Stack) -> Vec<String> {
    let container = stack.services[0].spec.container().unwrap();
    container.env.clone().unwrap()
}

#[test]
fn environment_reads_its_own_files_and_not_dotenv() {
    let files = TestFiles::new(&[
        BASE,
        (
            "compose.staging.yaml",
            "{include: [db.yaml], services: {web: {environment: [B=$B]}}}",
        ),
        (
            "db.yaml",
            "services: {web: {environment: ['C=${A:-none}']}}",
        ),
        (".env", "A=development"),
        (".env.staging", "B=2"),
    ]);

    let loader = open(&files, Some("staging"), &[]);
    let stack = loader.load(&Variables::new()).unwrap();

    assert_eq!(environment(&stack), ["A=none", "B=2", "C=none"]);
    assert_eq!(
        stack.file_names,
        ["compose.yaml", "compose.staging.yaml", ".env.staging"]
    );
    assert_eq!(loader.missing_environment_files(), None);
}

#[test]
fn each_key_reads_the_file_of_the_environment_in_place_of_dotenv() {
    let compose = "
        include: [{path: db.yaml, env_file: .env}]
        services:
          web:
            extends: {file: base.yaml, service: base}
            build: {context: ., secrets: [key]}
            label_file: .env
            secrets: [key]
            configs: [key]
        secrets: {key: {file: .env}}
        configs: {key: {file: ./.env}}";
    let files = TestFiles::new(&[
        ("compose.yaml", compose),
        (
            "db.yaml",
            "services: {db: {image: a, environment: [B=$DB]}}",
        ),
        ("base.yaml", "services: {base: {env_file: .env}}"),
        (".env", "DB=production"),
        (".env.staging", "DB=staging"),
    ]);

    let stack = open(&files, Some("staging"), &[]).load(&Variables::new());

    let stack = stack.unwrap();
    let all = format!("{stack:?}");
    assert!(all.contains("DB=staging") && !all.contains("production"));
    for object in stack.secrets.iter().chain(&stack.configs) {
        assert_eq!(object.content.as_ref().unwrap().data, b"DB=staging");
    }
    let secret = &stack.builds.values().next().unwrap().secrets["key"];
    assert!(matches!(secret, BuildSecret::File(path) if path.ends_with(".env.staging")));
}

#[test]
fn environment_never_falls_back_to_the_file_of_another() {
    for (entry, expected) in [
        (".env", "reads .env.staging in place of .env, but"),
        (".env.production", "another environment than staging"),
    ] {
        let compose = format!("services: {{web: {{image: a, env_file: {entry}}}}}");
        let files = TestFiles::new(&[("compose.yaml", &compose), (entry, "DB=production")]);

        let result = open(&files, Some("staging"), &[]).load(&Variables::new());

        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn dotenv_is_refused_if_the_command_replaces_it() {
    let compose = (
        "compose.yaml",
        "services: {web: {image: a, env_file: .env}}",
    );
    let files = TestFiles::new(&[compose, (".env", "A=1"), ("qa.env", "A=2")]);

    for (names, is_refused) in [(&["qa.env"][..], true), (&[".env", "qa.env"], false)] {
        let result = crate::load_project(&LoadOptions {
            files: &[files.0.path().join("compose.yaml")],
            stack: "qa",
            profiles: &[],
            environment: Variables::new(),
            env_files: &Vec::from_iter(names.iter().map(|name| files.0.path().join(name))),
        });

        assert_eq!(result.is_err(), is_refused, "{names:?}");
    }
}

#[test]
fn source_of_an_older_client_loads_as_it_did() {
    let source = serde_json::json!({
        "dialect": "Project", "stack": "shop-qa", "profiles": [], "process": {}, "cluster": {},
        "selection": {"current_dir": "/p", "compose_files": ["c.yml"], "env_name": "qa"},
        "texts": {
            "c.yml": "services: {web: {image: a, env_file: .env, cpuset: '0'}}",
            "/p/.env": "A=1",
            "/p/.env.qa": null,
        },
    });

    let stack = Source::parse(&source.to_string()).unwrap().load().unwrap();

    assert_eq!(environment(&stack), ["A=1"]);
}

#[test]
fn environment_without_files_is_reported() {
    let files = TestFiles::new(&[BASE]);

    let missing = open(&files, Some("typo"), &[]).missing_environment_files();

    assert_eq!(missing.unwrap(), ["compose.typo.yaml", ".env.typo"]);
}

#[test]
fn stack_has_suffix_unless_own_files_name_it() {
    for (file, process, expected) in [
        ((".env", "COMPOSE_PROJECT_NAME=dev"), None, "shop-qa"),
        ((".env.qa", ""), Some("other"), "other-qa"),
        ((".env.qa", "COMPOSE_PROJECT_NAME=test"), None, "test"),
        (("compose.qa.yaml", "name: test"), Some("other"), "test"),
        (("compose.qa.yaml", "services: {}"), None, "shop-qa"),
    ] {
        let files = TestFiles::new(&[BASE, file]);
        let process = Vec::from_iter(process.map(|name| ("COMPOSE_PROJECT_NAME", name)));

        assert_eq!(open(&files, Some("qa"), &process).stack_name(), expected);
    }
}

#[test]
fn file_names_do_not_depend_on_checkout_or_on_existence_of_dotenv() {
    for files in [&[BASE][..], &[BASE, (".env", "A=1")]] {
        let stack = open(&TestFiles::new(files), None, &[]).load(&Variables::new());

        assert_eq!(stack.unwrap().file_names, ["compose.yaml", ".env"]);
    }
}

#[test]
fn cluster_overrides_files_and_process_overrides_cluster() {
    let files = TestFiles::new(&[
        (
            "compose.yaml",
            "services: {web: {image: a, env_file: web.env, environment: [A=$A, B=$B, C=$C, D]}}",
        ),
        (".env", "A=file\nB=file\nC=file"),
        ("web.env", "E=file\nF=x$E"),
    ]);
    let process = [("C", "shell"), ("D", "shell")];
    let cluster = variables(&[("B", "cluster"), ("C", "cluster"), ("E", "cluster")]);

    let stack = open(&files, None, &process).load(&cluster).unwrap();

    assert_eq!(
        environment(&stack).join(" "),
        "A=file B=cluster C=shell D=shell E=cluster F=xcluster"
    );
    assert_eq!(
        stack.notes,
        [
            "variables from the shell, which override those of the cluster: C",
            "variables from the shell: D",
            "variables from the cluster: B, E",
            "variables from .env: A",
        ]
    );
}

#[test]
fn source_loads_without_the_disk_and_has_no_unneeded_secret() {
    let compose = "
        include: [db.yaml]
        services:
          web:
            build: {context: ., secrets: [token]}
            extends: {file: base.yaml, service: base}
            env_file: [web.env, {path: none.env, required: false}]
            security_opt: [seccomp=profile.json]
            secrets: [key]
        secrets: {key: {file: key.txt}, token: {environment: TOKEN}}";
    let files = TestFiles::new(&[
        ("compose.yaml", compose),
        ("db.yaml", "services: {db: {image: 'db:$TAG'}}"),
        ("base.yaml", "services: {base: {user: $A}}"),
        (".env", "A=a$B"),
        ("web.env", "C=1"),
        ("profile.json", "{}"),
        ("key.txt", "hunter2"),
    ]);
    let process = [("TAG", "1"), ("TOKEN", "hunter2"), ("UNUSED", "hunter2")];
    let cluster = variables(&[("B", "b"), ("OTHER", "hunter2")]);
    let stack = open(&files, None, &process).load(&cluster).unwrap();
    drop(files);

    let again = Source::parse(&stack.source).unwrap().load().unwrap();

    assert!(!stack.source.contains("hunter2"), "{}", stack.source);
    assert_eq!(again.source, stack.source);
    for (first, second) in stack.services.iter().zip(&again.services) {
        assert_eq!(first.spec, second.spec);
    }
}

#[test]
fn recorded_process_value_applies_until_its_variable_changes() {
    let files = TestFiles::new(&[BASE]);
    let old = variables(&[("A", "old")]);
    let stack = open(&files, None, &[("A", "shell")]).load(&old).unwrap();
    let source = Source::parse(&stack.source).unwrap();

    for (value, assigned, expected) in [
        ("old", "B", "A=shell"),
        ("old", "A", "A=old"),
        ("new", "B", "A=new"),
    ] {
        let assigned = BTreeSet::from([assigned.to_owned()]);
        let stack = source.load_with(&variables(&[("A", value)]), &assigned);

        assert_eq!(environment(&stack.unwrap()), [expected]);
    }
}

#[test]
fn source_refuses_optional_file_that_it_has_not_seen() {
    let compose = "services: {web: {image: a, env_file: [{path: '${A:-a}.env', required: false}]}}";
    let files = TestFiles::new(&[("compose.yaml", compose), ("b.env", "B=1")]);
    let stack = open(&files, None, &[]).load(&Variables::new()).unwrap();

    let source = Source::parse(&stack.source).unwrap();
    let result = source.load_with(&variables(&[("A", "b")]), &BTreeSet::new());

    let error = result.unwrap_err().to_string();
    assert!(error.contains("has no copy of this file"), "{error}");
}
