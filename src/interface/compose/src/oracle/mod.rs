//! Tests that compare [`crate::load_project`] with the program `docker-compose`, which must be in
//! `PATH`.
//!
//! - `folder` runs both on a project, and `compare` finds the differences of their results.
//! - `generate` makes projects from a seed.
//! - `differences` has the table of the intended differences.

mod compare;
mod differences;
mod folder;
mod generate;

use folder::{Folder, Outcome};

/// The number of generated projects. Docker Compose needs about 50 ms for each.
const GENERATED_PROJECTS: u64 = 150;

#[test]
fn generated_projects_mean_the_same_as_in_docker_compose() {
    let mut compared = 0;

    for seed in 0..GENERATED_PROJECTS {
        let project = generate::project(seed);
        let outcome = Folder::write(&project.files).compare(&project.command);

        // The generator avoids the cases in the table, so that no row can hide a fault.
        if !matches!(outcome, Outcome::Invalid(_)) {
            assert_eq!(
                outcome,
                Outcome::Compared(Vec::new()),
                "seed {seed}\n{project}"
            );
            compared += 1;
        }
    }

    assert!(
        compared > GENERATED_PROJECTS * 3 / 4,
        "only {compared} were valid"
    );
}

/// Each row is the content of `.env` and of an `env_file`, with `TAG=prod` in the process.
#[test]
fn environment_files_have_the_values_of_docker_compose() {
    let compose = "services: {web: {image: x, env_file: [first.env, .env], \
                   environment: {FROM_DOT_ENV: '${A}', PW: secret}}}";
    let command = folder::Command {
        variables: [("TAG".to_owned(), "prod".to_owned())].into(),
        ..Default::default()
    };

    for (text, expected) in [
        ("TAG=dev\nA=app:${TAG}", "app:prod"),
        ("A=u:${PW:-}@${HOST:-}", "u:secret@db"),
        (r#"A="\$HOME""#, "$HOME"),
        (r#"A="pa\$\$word""#, "pa$$word"),
        (r"A='it\'s'", "it's"),
        ("A: hello", "hello"),
        ("\u{feff}export\tA=x  \r\nB=y\r\n", "x"),
        ("A=${COMPOSE_PROJECT_NAME:-}-app", "myshop-app"),
    ] {
        let folder = Folder::write(&[
            ("compose.yaml", compose),
            ("first.env", "HOST=db"),
            (".env", text),
        ]);
        assert_eq!(
            folder.compare(&command),
            Outcome::Compared(Vec::new()),
            "{text}"
        );

        let stack = folder.load(&command).unwrap();
        let variables = stack.services[0].spec.container().unwrap().env.as_ref();
        assert_eq!(variables.unwrap()[0], format!("A={expected}"));
    }
}

#[test]
fn override_changes_one_limit_or_host() {
    let folder = Folder::write(&[
        (
            "1.yml",
            "services: {a: {image: a, ulimits: {nofile: {soft: 1, hard: 5}},
                   extra_hosts: {a: 10.0.0.1, b: 10.0.0.2, c: 10.0.0.3}}}",
        ),
        (
            "2.yml",
            "services: {a: {ulimits: {nofile: {hard: 9}},
                   extra_hosts: {a: !override 10.0.0.4, b: !reset null}}}",
        ),
    ]);
    let command = folder::Command {
        files: vec!["1.yml".to_owned(), "2.yml".to_owned()],
        ..Default::default()
    };

    assert_eq!(folder.compare(&command), Outcome::Compared(Vec::new()));
}

#[test]
fn included_project_passes_on_the_variables_of_its_own_dot_env() {
    let included = "{services: {db: {image: db, environment: [KEY], secrets: [key]}},
                     secrets: {key: {environment: KEY}}}";
    let folder = Folder::write(&[
        ("compose.yaml", "include: [db/compose.yaml]"),
        ("db/compose.yaml", included),
        ("db/.env", "KEY=own"),
    ]);
    let command = folder::Command::default();
    assert_eq!(folder.compare(&command), Outcome::Compared(Vec::new()));

    let stack = folder.load(&command).unwrap();
    assert_eq!(stack.secrets[0].content.as_ref().unwrap().data, b"own");
}
