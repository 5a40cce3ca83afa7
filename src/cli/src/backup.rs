//! `peer cluster backup`, and the flags with which `peer start --restore` reads a backup.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::hidden_input;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use peer_api_types::{BackupRequest, BackupResponse};
use peer_backup::{DecryptionKey, Recipient};
use peer_model::backup::Backup;
use peer_model::limits::MAX_BACKUP_BYTES;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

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
    let mut recipients = parse_recipients(&args.recipient)?;
    let output_error = |error: io::Error| file_error("--output", &args.output, error);
    let directory = output_directory(&args.output).map_err(output_error)?;

    // The agent never receives the passphrase. It encrypts the backup to a temporary key, which
    // this process then replaces with the passphrase.
    let mut key_and_passphrase = None;
    if recipients.is_empty() {
        let (key, recipient) = DecryptionKey::generate();
        let passphrase = new_passphrase(args.passphrase_file.as_deref())?;
        recipients.push(recipient);
        key_and_passphrase = Some((key, passphrase));
    }

    let temporary = NamedTempFile::new_in(directory).map_err(output_error)?;
    let request = BackupRequest {
        recipients: recipients.iter().map(Recipient::to_string).collect(),
    };
    let response: BackupResponse = client
        .without_retries()
        .post("/peer/backup", &request)
        .await?;

    let mut content = STANDARD.decode(&response.data).map_err(invalid_backup)?;
    if let Some((key, passphrase)) = key_and_passphrase {
        content = peer_backup::protect_with_passphrase(&content, &key, passphrase)
            .map_err(invalid_backup)?;
    }
    replace_file(temporary, &content, &args.output, directory).map_err(output_error)?;

    console.print_warnings(&response.warnings);
    console.line(&format!("{}: {}", args.output.display(), response.summary))
}

/// Parses the values of `--recipient`. The error omits the value, which could be a private key.
fn parse_recipients(texts: &[String]) -> Result<Vec<Recipient>, CliError> {
    texts
        .iter()
        .map(|text| {
            text.parse()
                .map_err(|error| CliError::usage(format!("--recipient: {error}")))
        })
        .collect()
}

fn invalid_backup(error: impl Display) -> CliError {
    CliError::new(format!("invalid backup from the agent: {error}"))
}

/// Writes `content` to `temporary`, and renames that to `path`. Both must be in `directory`. After
/// a crash, `path` has either its old or its new content.
fn replace_file(
    mut temporary: NamedTempFile,
    content: &[u8],
    path: &Path,
    directory: &Path,
) -> io::Result<()> {
    temporary.write_all(content)?;
    temporary.as_file().sync_all()?;

    temporary.persist(path).map_err(|error| error.error)?;
    File::open(directory)?.sync_all()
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
        let restore_error = |error| file_error("--restore", path, error);
        let file = read_file("--restore", path, MAX_BACKUP_BYTES)?;

        let key = if peer_backup::needs_passphrase(&file).map_err(restore_error)? {
            self.key_from_passphrase(path)?
        } else {
            self.key_from_identity(path)?
        };
        peer_backup::decrypt(&file, &key).map_err(restore_error)
    }

    /// Returns the key for the `backup` that is encrypted with a passphrase.
    fn key_from_passphrase(&self, backup: &Path) -> Result<DecryptionKey, CliError> {
        if self.restore_identity.is_some() {
            let error = file_error(
                "--restore",
                backup,
                "the backup is encrypted with a passphrase",
            );
            return Err(error.hint(
"replace --restore-identity with --restore-passphrase-file, or omit it for a prompt"));
        }

        let passphrase = match &self.restore_passphrase_file {
            Some(file) => read_passphrase("--restore-passphrase-file", file)?,
            None => prompt("Passphrase of the backup: ", "--restore-passphrase-file")?,
        };
        Ok(DecryptionKey::from_passphrase(passphrase))
    }

    /// Returns the key for the `backup` that is encrypted to a public key.
    fn key_from_identity(&self, backup: &Path) -> Result<DecryptionKey, CliError> {
        let Some(identity) = &self.restore_identity else {
            let error = file_error("--restore", backup, "the backup is encrypted to a key");
            return Err(error.hint("add the file with that key: --restore-identity FILE"));
        };

        let content = read_file("--restore-identity", identity, MAX_KEY_FILE_BYTES)?;
        DecryptionKey::from_identity_file(&content)
            .map_err(|error| file_error("--restore-identity", identity, error))
    }
}

fn file_error(flag: &str, path: &Path, reason: impl Display) -> CliError {
    CliError::new(format!("{flag} {}: {reason}", path.display()))
}

fn read_file(flag: &str, path: &Path, max_bytes: usize) -> Result<Vec<u8>, CliError> {
    // Reading one more byte detects a file that is too large.
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(max_bytes as u64 + 1).read_to_end(&mut content))
        .map_err(|error| file_error(flag, path, error))?;

    if content.len() > max_bytes {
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
    first_line(&text)
        .ok_or_else(|| file_error(flag, path, "expected a passphrase in the first line"))
}

/// Returns the first line without its line ending, or `None` if that line is empty.
fn first_line(text: &str) -> Option<String> {
    text.lines()
        .next()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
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
    if !io::stdin().is_terminal() {
        return Err(CliError::usage(
            "a passphrase is required, but standard input is not a terminal",
        )
        .hint(format!("add {flags}")));
    }

    let line = hidden_input::prompt(question)
        .map_err(|error| CliError::new(format!("cannot read the passphrase: {error}")))?
        .ok_or_else(CliError::interrupted)?;
    first_line(&line).ok_or_else(|| CliError::usage("the passphrase is empty"))
}
