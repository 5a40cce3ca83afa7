//! Checks the Docker compatibility document against the Docker CLI in `PATH`.
//!
//! The document must list every flag of every swarm-mode command, and each example command in it
//! must have the documented result. Its section on differences is generated from
//! `tests/differences.toml`.

use crate::support::cli::{CliCommand, CliHarness, docker};
use crate::support::require_program;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

const COMPAT_DOC: &str = include_str!("../../docs/reference/compatibility.md");
const STACK: &str =
    "services: {web: {image: 'demo/greeter:1', deploy: {update_config: {monitor: 100ms}}}}\n";

/// Renders the list of differences as one table for each area.
fn render_differences() -> String {
    let list: toml::Table = include_str!("../differences.toml").parse().unwrap();
    let entries = list["difference"].as_array().unwrap();
    let mut text = String::from(
        "\nThese differences are intended. This section is generated from \
         `tests/differences.toml`.\n",
    );
    let mut ids = BTreeSet::new();

    for (area, title) in [
        ("api", "API"),
        ("runtime", "Tasks and networks"),
        ("compose", "Compose files"),
    ] {
        let mut header = Some(format!(
            "\n### {title}\n\n| Swarm | peer | Reason |\n|---|---|---|\n"
        ));
        for entry in entries
            .iter()
            .filter(|entry| entry["area"].as_str() == Some(area))
        {
            let [id, swarm, peer, reason] =
                ["id", "swarm", "peer", "reason"].map(|key| entry[key].as_str().unwrap());
            ids.insert(id);
            writeln!(
                text,
                "{}| {swarm} | {peer} | {reason} |",
                header.take().unwrap_or_default()
            )
            .unwrap();
        }
    }

    assert_eq!(
        ids.len(),
        entries.len(),
        "an entry has an unknown area or repeats an id"
    );
    text
}

#[test]
fn differences_section_matches_the_list() {
    const HEADING: &str = "\n## Differences from Swarm\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/compatibility.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(HEADING).unwrap();
    let (_, after) = rest.split_once("\n## ").unwrap();
    let current = format!("{before}{HEADING}{}\n## {after}", render_differences());

    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        std::fs::write(&path, &current).unwrap();
    } else {
        assert!(
            page == current,
            "{} is out of date; run this test with INSTA_UPDATE=always",
            path.display()
        );
    }
}

/// Returns the documented flags, keyed by command (for example "service create").
fn documented_flags() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let mut commands: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for section in COMPAT_DOC.split("\n### docker ").skip(1) {
        let (command, text) = section.split_once('\n').unwrap();
        let text = text.split("\n## ").next().unwrap();
        let flags = text
            .split('`')
            .skip(1)
            .step_by(2)
            .filter(|word| word.starts_with("--"));
        commands.insert(command, flags.collect());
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
                    .filter(|flag| !known.contains(*flag))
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
        "missing from the compatibility document: {missing:#?}"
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

/// Parses the table of example commands. Each row has the arguments, whether the command succeeds,
/// and a fragment of its output.
fn documented_examples() -> Vec<(&'static str, bool, &'static str)> {
    let table = COMPAT_DOC.split("\n## Tried\n").nth(1).unwrap();
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `"));
    let parse_row = |row: &'static str| {
        let (args, rest) = row.split_once("` | ").unwrap();
        let (outcome, expected_output) = rest.split_once(" |").unwrap();
        let should_succeed = match outcome {
            "works" => true,
            "refused" => false,
            other => panic!("unknown outcome {other:?} in row: {row}"),
        };
        (
            args,
            should_succeed,
            expected_output.trim_end_matches('|').trim(),
        )
    };
    rows.map(parse_row).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn documented_examples_have_the_documented_result() {
    require_program("docker");
    let rows = documented_examples();
    assert!(
        rows.len() > 50,
        "failed to parse the table: found only {} rows",
        rows.len()
    );

    let cli = CliHarness::start("docker", 2).await;
    cli.write_file("token", "content");
    cli.write_file("bad-template", "{{.Service.Nmae}}");
    cli.write_file("compose.yml", STACK);

    let mut failures = Vec::new();
    for (args, should_succeed, expected_output) in rows {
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
