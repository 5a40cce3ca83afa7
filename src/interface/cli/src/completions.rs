//! `peer completions` and `peer man`: shell completion scripts and man pages, generated from the
//! command definitions.

use super::completer;
use super::console::Console;
use super::error::CliError;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

const COMPLETIONS_EXAMPLES: &str = "\
Examples:
  source <(peer completions bash)
  peer completions zsh > ~/.zfunc/_peer
  peer completions fish > ~/.config/fish/completions/peer.fish";

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = COMPLETIONS_EXAMPLES)]
pub struct CompletionsArgs {
    #[arg(value_enum)]
    shell: Shell,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

const MAN_EXAMPLES: &str = "\
Examples:
  peer man /usr/local/share/man/man1
  peer man . && man ./peer-service-create.1";

/// Generate a man page for each command
#[derive(Debug, Args)]
#[command(after_help = MAN_EXAMPLES)]
pub struct ManArgs {
    /// Output directory, created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Runs `peer completions`.
pub fn completions(args: &CompletionsArgs, console: &mut Console) -> Result<(), CliError> {
    let shell = match args.shell {
        Shell::Bash => "bash",
        Shell::Zsh => "zsh",
        Shell::Fish => "fish",
    };
    console.print(&completer::script(shell)?)
}

/// Runs `peer man` for `command` and its subcommands.
pub fn man(args: &ManArgs, command: clap::Command, console: &mut Console) -> Result<(), CliError> {
    let io_error =
        |error: std::io::Error| CliError::new(format!("{}: {error}", args.dir.display()));

    let is_new = !args.dir.exists();
    std::fs::create_dir_all(&args.dir).map_err(io_error)?;

    let pages = count_pages(&command);
    clap_mangen::generate_to(command, &args.dir).map_err(io_error)?;

    let suffix = if is_new { " (directory created)" } else { "" };
    console.line(&format!(
        "{pages} man pages written to {}{suffix}",
        args.dir.display()
    ))
}

/// Counts `command` and all its visible subcommands, recursively. Each gets one man page.
fn count_pages(command: &clap::Command) -> usize {
    let subcommand_pages: usize = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
        .map(count_pages)
        .sum();
    1 + subcommand_pages
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::console;

    fn command() -> clap::Command {
        crate::command::<crate::testing::NoLocalCommands>()
    }

    #[test]
    fn man_writes_page_for_every_visible_command() {
        let dir = tempfile::tempdir().unwrap();
        let args = ManArgs {
            dir: dir.path().join("man"),
        };
        for suffix in [" (directory created)", ""] {
            let (mut console, out, _) = console(false);
            man(&args, command(), &mut console).unwrap();
            let count = std::fs::read_dir(&args.dir).unwrap().count();
            assert_eq!(
                out.text(),
                format!(
                    "{count} man pages written to {}{suffix}\n",
                    args.dir.display()
                )
            );
        }
        for page in [
            "peer.1",
            "peer-service-create.1",
            "peer-stack-deploy.1",
            "peer-secret-update.1",
            "peer-cert-issue.1",
        ] {
            let text = std::fs::read_to_string(dir.path().join("man").join(page)).unwrap();
            assert!(text.contains("Examples") && text.contains(".TH"), "{page}");
        }
        assert!(!dir.path().join("man/peer-greeter.1").exists());
    }
}
