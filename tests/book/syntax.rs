//! Checks every `peer` command in the documentation against the definition of the command line.
//!
//! This is a module of the `peer` program's unit tests, because only that crate has the whole
//! definition. A command in a shell block must be complete. A command in running text may omit
//! arguments, but its subcommands and flags must exist.

mod blocks;

use clap::error::ErrorKind;
use std::path::{Path, PathBuf};

/// Splits the first line of a shell script into the words of its simple commands, without
/// redirections and comments.
fn split(script: &str) -> Vec<Vec<String>> {
    let script = script
        .replace("\\\n", " ")
        .replace("|\n", "| ")
        .replace("2>&1", "");

    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    // True if the current word is the target of a redirection.
    let mut is_redirection = false;

    // The final space ends the last word.
    let mut chars = script.chars().take_while(|c| *c != '\n').chain([' ']);
    while let Some(c) = chars.next() {
        match c {
            '\'' | '"' => word
                .get_or_insert_default()
                .extend(chars.by_ref().take_while(|next| *next != c)),
            '#' if word.is_none() => break,
            ' ' | '<' | '>' | '|' | ';' | '&' | '(' | ')' => {
                if let Some(word) = word.take() {
                    if !is_redirection {
                        words.push(word);
                    }
                    is_redirection = false;
                }

                match c {
                    ' ' => {}
                    '<' | '>' => is_redirection = true,
                    _ => commands.push(std::mem::take(&mut words)),
                }
            }
            _ => word.get_or_insert_default().push(c),
        }
    }

    commands.push(words);
    commands
}

/// Returns the errors of the `peer` commands in a script.
fn check(definition: &mut clap::Command, script: &str, is_complete: bool) -> Vec<String> {
    let mut errors = Vec::new();
    for words in split(script) {
        // Skip variable assignments and other words that may precede the program.
        let start = words
            .iter()
            .position(|word| !word.contains('=') && !["sudo", "do"].contains(&word.as_str()));
        let words = &words[start.unwrap_or_default()..];
        if words.first().is_none_or(|program| program != "peer") {
            continue;
        }

        let Err(error) = definition.try_get_matches_from_mut(words) else {
            continue;
        };

        let has_placeholder = words
            .iter()
            .any(|word| word.contains('$') || word.ends_with("..."));
        let is_accepted = match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
            ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => false,
            ErrorKind::ValueValidation => has_placeholder || !is_complete,
            _ => !is_complete,
        };
        if !is_accepted {
            errors.push(format!(
                "`{}`: {}",
                words.join(" "),
                error.to_string().lines().next().unwrap_or_default()
            ));
        }
    }
    errors
}

fn check_page(definition: &mut clap::Command, page: &str) -> Vec<String> {
    let mut errors = Vec::new();
    for block in blocks::parse(page) {
        for command in &block.commands {
            errors.extend(check(definition, command, true));
        }
    }

    // Every second part is outside of the fenced blocks. There, every second part is inline code.
    for text in page.split("```").step_by(2) {
        for span in text.split('`').skip(1).step_by(2) {
            errors.extend(check(definition, &span.replace('\n', " "), false));
        }
    }
    errors
}

fn find_pages(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries
            .flat_map(|entry| find_pages(entry.unwrap().path()))
            .collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "md") => vec![path],
        Err(_) => Vec::new(),
    }
}

#[test]
fn documented_commands_parse() {
    let mut definition = peer_cli::command::<crate::LocalCommand>();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pages = ["README.md", "docs", "examples"]
        .map(|path| find_pages(root.join(path)))
        .concat();
    assert!(pages.len() > 30, "the book was not found");

    let mut errors = Vec::new();
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap();
        for error in check_page(&mut definition, &text) {
            errors.push(format!("{}: {error}", page.display()));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn mistakes_in_commands_are_reported() {
    let mut definition = peer_cli::command::<crate::LocalCommand>();
    for (page, count) in [
        (
            "```console\n$ peer node ls -q > nodes # --comment\npeer is output\n```",
            0,
        ),
        ("Run `peer node rm`.", 0),
        ("```console\n$ peer node rm\n```", 1),
        (
            "```console\nnode1# echo | A=1 sudo peer node ls \\\n  --typo\n```",
            1,
        ),
        ("```sh\ntoken=$(peer tokn)\n```", 1),
        ("Run `peer node\nls --typo`.", 1),
    ] {
        assert_eq!(check_page(&mut definition, page).len(), count, "{page}");
    }
}

#[test]
fn marked_block_has_machines_and_whole_commands() {
    let page = "1. Step\n\n   <!-- run: node1 node3 -->\n   ```console\n   $ cat <<'END'\n   \
                # text\n   END\n   output\n   $ a \\\n    b\n   ```\n";
    let commands = ["cat <<'END'\n# text\nEND", "a \\\n b"]
        .map(str::to_owned)
        .into();
    assert_eq!(
        blocks::parse(page),
        [blocks::Block {
            line: 4,
            machines: vec![1, 3],
            commands
        }]
    );
}
