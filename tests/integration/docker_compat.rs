//! Checks the lists in `tests/docker-cli` against the Docker CLI in `PATH`.

use crate::support::cli::{CliCommand, CliHarness, docker};
use crate::support::require_program;
use std::collections::{BTreeMap, BTreeSet};

const STACK: &str =
    "services: {web: {image: 'demo/greeter:1', deploy: {update_config: {monitor: 100ms}}}}\n";

/// Returns the listed flags, keyed by command (for example "service create").
fn documented_flags() -> BTreeMap<String, BTreeSet<String>> {
    let list: toml::Table = include_str!("../docker-cli/flags.toml").parse().unwrap();

    let mut commands = BTreeMap::new();
    for command in list["command"].as_array().unwrap() {
        let groups = command.get("flags").and_then(toml::Value::as_array);
        let with_status = groups.into_iter().flatten().map(|group| &group["names"]);
        let flags = with_status
            .chain(command.get("works"))
            .flat_map(|names| names.as_str().unwrap().split(' '))
            .map(str::to_owned);

        let name = command["name"].as_str().unwrap().to_owned();
        commands.insert(name, flags.collect());
    }
    commands
}

/// Returns the long options in a help text.
fn parse_flags(help: &str) -> BTreeSet<&str> {
    // Lines with deeper indentation continue the description of an option.
    let options = help.lines().filter(|line| {
        line.find('-')
            .is_some_and(|at| at <= 6 && line[..at].trim().is_empty())
    });
    options
        .filter_map(|line| line.split([' ', ',']).find(|word| word.starts_with("--")))
        .collect()
}

#[tokio::test]
async fn every_swarm_command_flag_is_documented() {
    require_program("docker");
    let documented = documented_flags();
    let mut missing = Vec::new();
    let mut flag_count = 0;

    for noun in ["swarm", "node", "service", "stack", "secret", "config"] {
        let help = help(noun).await;
        let listed = help
            .split("Commands:")
            .nth(1)
            .unwrap_or_else(|| panic!("no commands in {help}"));
        let verbs = listed
            .lines()
            .skip(1)
            .take_while(|line| line.starts_with("  "))
            .filter_map(|l| l.split_whitespace().next());
        for verb in verbs {
            let command = format!("{noun} {verb}");
            let Some(known) = documented.get(command.as_str()) else {
                missing.push(command);
                continue;
            };

            let help = self::help(&command).await;
            let flags = parse_flags(&help);
            flag_count += flags.len();
            missing.extend(
                flags
                    .iter()
                    .filter(|flag| !known.contains(**flag))
                    .map(|flag| format!("{command} {flag}")),
            );
        }
    }

    assert!(
        flag_count > 200,
        "failed to parse the CLI's help: found only {flag_count} flags"
    );
    assert!(
        missing.is_empty(),
        "missing from tests/docker-cli/flags.toml: {missing:#?}"
    );
}

async fn help(command: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    docker(dir.path())
        .words(command)
        .arg("--help")
        .run()
        .await
        .stdout
}

/// One line of `commands.txt`.
struct Example {
    args: &'static str,
    should_succeed: bool,
    expected_output: &'static str,
}

fn examples() -> Vec<Example> {
    let lines = include_str!("../docker-cli/commands.txt").lines();

    let mut examples = Vec::new();
    for line in lines.filter(|line| !line.starts_with('#')) {
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        let [result @ ("works" | "refused"), args, expected_output] = cells[..] else {
            panic!("invalid line: {line}");
        };
        examples.push(Example {
            args,
            should_succeed: result == "works",
            expected_output,
        });
    }
    examples
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_examples_have_the_documented_result() {
    require_program("docker");

    let cli = CliHarness::start("docker", 2).await;
    cli.write_file("token", "content");
    cli.write_file("bad-template", "{{.Service.Nmae}}");
    cli.write_file("compose.yml", STACK);

    let mut failures = Vec::new();
    for Example {
        args,
        should_succeed,
        expected_output,
    } in examples()
    {
        let output = cli.try_run(0, args).await;
        if output.success() != should_succeed || !output.text().contains(expected_output) {
            failures.push(format!(
                "docker {args}: expected {}, {expected_output:?}; got {output:?}",
                if should_succeed { "success" } else { "failure" }
            ));
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
    cli.demo.shutdown().await;
}
