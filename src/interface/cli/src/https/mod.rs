//! `peer tls`: the certificates of HTTP routes, and the settings of ACME and of the listeners that
//! serve the routes.
//!
//! A certificate is either *added* by an operator, or *ordered* by the cluster through ACME.
//!
//! The certificates of API clients are in [`crate::trust::clients`].

mod maintenance;
mod renew;
pub(crate) mod routes;
mod settings;
#[cfg(test)]
mod tests;

use super::client::{ApiError, Client, no_such};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::{self, ListArgs, Row};
use clap::{Args, Subcommand};
use peer_api_types::{TlsCertificate, TlsCertificateAdd, TlsWriteResponse, percent_encode};
use peer_model::limits::{MAX_CHAIN_BYTES, MAX_PRIVATE_KEY_BYTES};
use serde_json::json;
use std::io::Read;

/// The API path of the settings.
pub const SETTINGS_PATH: &str = "/peer/tls/settings";
/// The API path of the list of certificates.
pub const CERTIFICATES_PATH: &str = "/peer/tls/certificates";

const LS_EXAMPLES: &str = "\
Examples:
  peer tls ls
  peer tls ls --format json
  peer tls ls --format '{{.Name}} {{.Serial}} {{.NotAfter}}'";

const ADD_EXAMPLES: &str = "\
Examples:
  peer tls add shop --cert chain.pem --key key.pem";

/// Manage HTTPS for routes: certificates, ACME and the ports
#[derive(Debug, Subcommand)]
pub enum TlsCommand {
    Settings(Box<settings::SettingsArgs>),
    /// List the certificates, and the hosts that wait for one
    #[command(visible_alias = "list", after_help = LS_EXAMPLES)]
    Ls(LsArgs),
    /// Add your own certificate, or replace the one with this name
    ///
    /// Routes use it for every host that it covers. peer does not renew it: repeat the command with
    /// a new certificate before it expires.
    #[command(after_help = ADD_EXAMPLES)]
    Add(AddArgs),
    /// Remove one or more certificates
    ///
    /// A host loses HTTPS until it has another certificate. To replace an ordered certificate
    /// without that gap, use `peer tls renew`.
    #[command(visible_alias = "remove", after_help = "Examples:\n  peer tls rm shop")]
    Rm(RmArgs),
    Renew(renew::RenewArgs),
}

/// Arguments of `peer tls ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `peer tls add`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the certificate
    #[arg(value_name = "NAME")]
    name: String,
    /// PEM file with the certificate, followed by its intermediates
    #[arg(long, value_name = "FILE")]
    cert: String,
    /// PEM file with the private key, without a passphrase
    #[arg(long, value_name = "FILE")]
    key: String,
}

/// Arguments of `peer tls rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Name of an added certificate, or host of an ordered one
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

/// Runs a `peer tls` subcommand.
pub async fn run(
    command: &TlsCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        TlsCommand::Settings(args) => settings::settings(args, client, console).await,
        TlsCommand::Ls(args) => ls(&args.list, client, console).await,
        TlsCommand::Add(args) => add(args, client, console).await,
        TlsCommand::Rm(args) => remove(args, client, console).await,
        TlsCommand::Renew(args) => renew::renew(args, client, console).await,
    }
}

/// Returns true if the cluster orders the certificate. Its name is then its host.
pub fn is_ordered(certificate: &TlsCertificate) -> bool {
    certificate.source == "acme"
}

const HEADER: [&str; 7] = [
    "NAME",
    "HOSTS",
    "SOURCE",
    "STATE",
    "NOT AFTER",
    "NEXT ATTEMPT",
    "ERROR",
];
const FIELDS: [&str; 7] = [
    "Name",
    "Hosts",
    "Source",
    "State",
    "NotAfter",
    "NextAttempt",
    "Error",
];

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let certificates: Vec<TlsCertificate> = client.get(CERTIFICATES_PATH).await?;
    let rows = certificates.into_iter().map(row).collect();
    list::print_rows(args, &HEADER, rows, console)
}

fn row(certificate: TlsCertificate) -> Row {
    let cells = vec![
        certificate.name.clone(),
        certificate.hosts.join(","),
        certificate.source,
        certificate.state,
        whole_seconds(certificate.not_after.as_deref()),
        whole_seconds(certificate.next_attempt.as_deref()),
        certificate.error.replace('\n', " "),
    ];

    let mut row = Row::new(certificate.name, &FIELDS, cells);
    row.fields
        .insert("Serial".to_owned(), json!(certificate.serial));
    row
}

/// Formats an RFC 3339 time without fractions of a second. An absent time is empty.
fn whole_seconds(time: Option<&str>) -> String {
    let text = time.unwrap_or_default();
    match text.parse::<jiff::Timestamp>() {
        Ok(time) => format!("{time:.0}"),
        Err(_) => text.to_owned(),
    }
}

fn certificate_path(name: &str) -> String {
    format!("{CERTIFICATES_PATH}/{}", percent_encode(name))
}

async fn add(args: &AddArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let AddArgs { name, cert, key } = args;
    let request = TlsCertificateAdd {
        chain: read_file("--cert", cert, MAX_CHAIN_BYTES)?,
        key: read_file("--key", key, MAX_PRIVATE_KEY_BYTES)?,
    };

    let cert_flag = format!("--cert {cert}");
    let key_flag = format!("--key {key}");
    let flags = [("Chain", cert_flag.as_str()), ("Key", key_flag.as_str())];

    let response: TlsWriteResponse = client
        .put(&certificate_path(name), &request)
        .await
        .map_err(|error| error_with_flag(error, &flags))?;

    print_warnings(&response, &flags, console);
    console.line(name)
}

async fn remove(args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.names {
        match client
            .delete::<TlsWriteResponse>(&certificate_path(name))
            .await
        {
            Ok(response) => {
                print_warnings(&response, &[], console);
                console.line(name)?;
            }
            Err(error) if error.is_not_found() => {
                let hint = "list the certificates with: peer tls ls";
                errors.push(no_such("certificate", name).hint(hint));
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

/// The fields of a request, each with the flag that sets it.
type FieldFlags<'a> = [(&'a str, &'a str)];

/// Returns `<flag>: <reason>` for a message about `field`, or `None` if the field has no flag.
fn message_with_flag((field, reason): (&str, &str), flags: &FieldFlags<'_>) -> Option<String> {
    let (_, flag) = flags.iter().find(|(name, _)| *name == field)?;
    Some(format!("{flag}: {reason}"))
}

fn error_with_flag(error: ApiError, flags: &FieldFlags<'_>) -> CliError {
    let parts = error.body().and_then(|body| body.field_and_reason());
    match parts.and_then(|parts| message_with_flag(parts, flags)) {
        Some(message) => CliError::new(message),
        None => error.into(),
    }
}

fn print_warnings(response: &TlsWriteResponse, flags: &FieldFlags<'_>, console: &mut Console) {
    for warning in &response.warnings {
        let parts = warning.field_and_reason();
        let translated = parts.and_then(|parts| message_with_flag(parts, flags));
        console.warn(translated.as_ref().unwrap_or(&warning.message));
    }
}

/// Reads the text file that `flag` names. Fails if it is empty or has more than `max_bytes`.
fn read_file(flag: &str, path: &str, max_bytes: usize) -> Result<String, CliError> {
    let refuse = |reason: &str| CliError::new(format!("{flag} {path}: {reason}"));

    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(max_bytes as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| refuse(&format!("cannot read the file: {error}")))?;

    if bytes.is_empty() {
        return Err(refuse("the file is empty"));
    }
    if bytes.len() > max_bytes {
        return Err(refuse(&format!(
            "the file has more than the {max_bytes} bytes allowed"
        )));
    }

    // Between the sections of PEM, `openssl pkcs12` prints names in other encodings than UTF-8.
    let text = String::from_utf8_lossy(&bytes).into_owned();
    if text.as_bytes() != bytes && !text.contains("-----BEGIN ") {
        return Err(refuse(
            "expected a text file: convert DER or PKCS #12 to PEM",
        ));
    }
    Ok(text)
}
