//! `peer cluster backup`, and the flags with which `peer start --restore` reads a backup.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use peer_api_types::{BackupRequest, BackupResponse};
use peer_backup::{DecryptionKey, Recipient};
use peer_model::backup::Backup;
use peer_model::limits::MAX_BACKUP_BYTES;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

/// The maximum size of a file with a passphrase or with keys.
const MAX_KEY_FILE_BYTES: usize = 64 * 1024;

const EXAMPLES: &str = "\
Examples:
  peer cluster backup -o shop.age                          prompt for a passphrase
  peer cluster backup -o shop.age --recipient age1...      encrypt to a key from age-keygen
  peer start --restore shop.age                            create a cluster from the backup";

/// Write an encrypted backup of everything that operators have defined
///
/// The file contains the services with their revisions, the secrets, configs and networks, the
/// settings of the cluster and its nodes, and the bindings of volumes. It does not contain the data
/// in volumes: save that with `peer volume export`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct BackupArgs {
    /// File to write; an existing file is replaced once the backup is complete
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// Encrypt to this public key from age-keygen (repeatable)
    #[arg(short, long, value_name = "age1...")]
    recipient: Vec<String>,
    /// Encrypt with the passphrase in the first line of this file
    #[arg(long, value_name = "FILE", conflicts_with = "recipient")]
    passphrase_file: Option<PathBuf>,
}

/// Runs `peer cluster backup`.
pub async fn backup(
    args: &BackupArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // The error omits the value, which could be a private key.
    let parse = |text: &String| {
        text.parse()
            .map_err(|error| CliError::usage(format!("--recipient: {error}")))
    };
    let mut recipients: Vec<Recipient> =
        args.recipient.iter().map(parse).collect::<Result<_, _>>()?;
    let output_error = |error: io::Error| file_error("--output", &args.output, error);
    let directory = output_directory(&args.output).map_err(output_error)?;
    let with_passphrase = if recipients.is_empty() {
        let (key, recipient) = DecryptionKey::generate();
        recipients.push(recipient);
        Some((key, new_passphrase(args.passphrase_file.as_deref())?))
    } else {
        None
    };
    let mut temporary = tempfile::NamedTempFile::new_in(directory).map_err(output_error)?;
    let request = BackupRequest {
        recipients: recipients.iter().map(Recipient::to_string).collect(),
    };
    let response: BackupResponse = client.post("/peer/backup", &request).await?;
    let invalid =
        |error: &dyn Display| CliError::new(format!("invalid backup from the agent: {error}"));
    let mut file = STANDARD
        .decode(&response.data)
        .map_err(|error| invalid(&error))?;
    if let Some((key, passphrase)) = with_passphrase {
        file = peer_backup::protect_with_passphrase(&file, &key, passphrase)
            .map_err(|error| invalid(&error))?;
    }
    temporary
        .write_all(&file)
        .and_then(|()| temporary.as_file().sync_all())
        .map_err(output_error)?;
    temporary
        .persist(&args.output)
        .map_err(|error| output_error(error.error))?;
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(output_error)?;
    console.print_warnings(&response.warnings);
    console.line(&format!("{}: {}", args.output.display(), response.summary))
}

/// Returns the directory of `path`. Fails if renaming a file to `path` would replace a device or a
/// link, such as `/dev/stdout`.
fn output_directory(path: &Path) -> io::Result<&Path> {
    if path == Path::new("-")
        || path
            .symlink_metadata()
            .is_ok_and(|metadata| !metadata.is_file())
    {
        return Err(io::Error::other("expected the path of a regular file"));
    }
    Ok(path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new(".")))
}

/// The flags of `peer start` that create a cluster from a backup.
#[derive(Debug, Default, Args)]
pub struct RestoreArgs {
    /// Create the cluster from a file of `peer cluster backup` (first start only)
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub restore: Option<PathBuf>,
    /// Decrypt the backup with the keys in this file from age-keygen
    #[arg(long, value_name = "FILE", requires = "restore")]
    restore_identity: Option<PathBuf>,
    /// Decrypt the backup with the passphrase in the first line of this file (default: prompt)
    #[arg(
        long,
        value_name = "FILE",
        requires = "restore",
        conflicts_with = "restore_identity"
    )]
    restore_passphrase_file: Option<PathBuf>,
}

impl RestoreArgs {
    /// Reads and decrypts the backup in `path`. Prompts for the passphrase if no flag gives a key.
    pub fn read(&self, path: &Path) -> Result<Backup, CliError> {
        let error = |error| file_error("--restore", path, error);
        let file = read_file("--restore", path, MAX_BACKUP_BYTES)?;
        let needs_passphrase = peer_backup::needs_passphrase(&file).map_err(error)?;
        let key = match (
            needs_passphrase,
            &self.restore_identity,
            &self.restore_passphrase_file,
        ) {
            (false, Some(keys), _) => {
                let content = read_file("--restore-identity", keys, MAX_KEY_FILE_BYTES)?;
                DecryptionKey::from_identity_file(&content)
                    .map_err(|e| file_error("--restore-identity", keys, e))?
            }
            (false, None, _) => {
                return Err(
                    file_error("--restore", path, "the backup is encrypted to a key")
                        .hint("add the file with that key: --restore-identity FILE"),
                );
            }
            (true, Some(_), _) => {
                return Err(file_error("--restore", path, "the backup is encrypted with a passphrase")
                    .hint("replace --restore-identity with --restore-passphrase-file, or omit it for a prompt"));
            }
            (true, None, Some(file)) => {
                DecryptionKey::from_passphrase(read_passphrase("--restore-passphrase-file", file)?)
            }
            (true, None, None) => DecryptionKey::from_passphrase(prompt(
                "Passphrase of the backup: ",
                "--restore-passphrase-file",
            )?),
        };
        peer_backup::decrypt(&file, &key).map_err(error)
    }
}

fn file_error(flag: &str, path: &Path, reason: impl Display) -> CliError {
    CliError::new(format!("{flag} {}: {reason}", path.display()))
}

fn read_file(flag: &str, path: &Path, max_bytes: usize) -> Result<Vec<u8>, CliError> {
    let mut content = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(max_bytes as u64 + 1).read_to_end(&mut content));
    if read.map_err(|error| file_error(flag, path, error))? > max_bytes {
        return Err(file_error(
            flag,
            path,
            format!("the file is larger than the limit of {max_bytes} bytes"),
        ));
    }
    Ok(content)
}

fn read_passphrase(flag: &str, path: &Path) -> Result<String, CliError> {
    let text = String::from_utf8(read_file(flag, path, MAX_KEY_FILE_BYTES)?).unwrap_or_default();
    let line = text.lines().next().filter(|line| !line.is_empty());
    line.map(str::to_owned)
        .ok_or_else(|| file_error(flag, path, "expected a passphrase in the first line"))
}

/// Reads the passphrase of a new backup from `file`, or twice from the terminal.
fn new_passphrase(file: Option<&Path>) -> Result<String, CliError> {
    if let Some(file) = file {
        return read_passphrase("--passphrase-file", file);
    }
    let flags = "--recipient or --passphrase-file";
    let passphrase = prompt("Passphrase for the backup: ", flags)?;
    if passphrase != prompt("Repeat the passphrase: ", flags)? {
        return Err(CliError::new("the passphrases differ"));
    }
    Ok(passphrase)
}

/// Reads a passphrase from the terminal without showing it. `flags` names the alternatives.
fn prompt(question: &str, flags: &str) -> Result<String, CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(CliError::usage(
            "a passphrase is required, but standard input is not a terminal",
        )
        .hint(format!("add {flags}")));
    }
    let read = || {
        let original = tcgetattr(&stdin)?;
        let mut hidden = original.clone();
        hidden.local_modes = (original.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        tcsetattr(&stdin, OptionalActions::Now, &hidden)?;
        let mut line = String::new();
        let result = io::stderr()
            .write_all(question.as_bytes())
            .and_then(|()| stdin.read_line(&mut line));
        tcsetattr(&stdin, OptionalActions::Now, &original)?;
        result.map(|_| line)
    };
    let line = read().map_err(|error: io::Error| {
        CliError::new(format!("cannot read the passphrase: {error}"))
    })?;
    let passphrase = line
        .lines()
        .next()
        .filter(|passphrase| !passphrase.is_empty());
    passphrase
        .map(str::to_owned)
        .ok_or_else(|| CliError::usage("the passphrase is empty"))
}
