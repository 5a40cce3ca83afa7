//! The page of commands, which is also the snapshot of all help texts.

use std::fmt::Write;
use std::process::Command;

/// The start of the paragraph that is the same in the help of every command.
const GLOBAL_OPTIONS: &str = "Global options:";

fn help(command: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_peer"))
        .args(command)
        .arg("--help")
        .env_clear()
        .output()
        .unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");

    let text = String::from_utf8(output.stdout).unwrap();
    Vec::from_iter(text.lines().map(str::trim_end)).join("\n")
}

fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    // Lines with deeper indentation continue a description.
    help.lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| !line.is_empty())
        .filter(|line| !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| *name != "help")
}

/// Appends the help of `command` and of all commands below it.
fn render(command: &[&str], page: &mut String) {
    let help = help(command);

    let mut paragraphs = Vec::from_iter(help.split("\n\n"));
    if !command.is_empty() {
        paragraphs.retain(|paragraph| !paragraph.starts_with(GLOBAL_OPTIONS));
    }

    let words = [&["peer"], command].concat();
    let level = "#".repeat(words.len().max(2));
    let title = words.join(" ");
    let text = paragraphs.join("\n\n");
    write!(page, "\n{level} {title}\n\n```text\n{text}\n```\n").unwrap();

    for name in subcommands(&help) {
        render(&[command, &[name]].concat(), page);
    }
}

#[test]
fn page_is_current() {
    let mut page = "# Commands\n\nThe global options are listed only under `peer`.\n".to_owned();
    render(&[], &mut page);

    peer_golden::check_page("docs/reference/cli.md", "the --help of each command", &page);
}
