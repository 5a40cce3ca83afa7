//! `peer cert`: client certificates for remote access to the API over TCP.

use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::list;
use crate::list::{ListArgs, Row};
use crate::units;
use clap::{Args, Subcommand};
use peer_api_types::{
    ClientCert, ErrorBody, IssueCertRequest, IssueCertResponse, UpdateResponse, percent_encode,
};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const ISSUE_EXAMPLES: &str = "\
Examples:
  peer cert issue --client ann --role admin --out ann-certs
  peer cert issue --client monitoring --role read --out monitoring-certs
  docker --tlsverify --tlscacert ann-certs/ca.pem --tlscert ann-certs/cert.pem \
--tlskey ann-certs/key.pem -H tcp://10.0.0.1:2376 node ls
  docker context create shop --docker host=tcp://10.0.0.1:2376,ca=ann-certs/ca.pem,\
cert=ann-certs/cert.pem,key=ann-certs/key.pem";

const REVOKE_EXAMPLES: &str = "\
Examples:
  peer cert revoke ann
  peer cert revoke ann && peer cert issue --client ann --role admin";

/// Manage client certificates for the TCP API (peer start --api)
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Print the CA certificate that verifies the TCP API and the dashboard
    #[command(after_help = "Examples:\n  peer cert ca > ca.new && mv ca.new ann-certs/ca.pem")]
    Ca,
    /// Issue a client certificate (ca.pem, cert.pem and key.pem, as used by docker --tlsverify)
    ///
    /// With the role admin, the files give full control of the cluster. The certificate is valid
    /// for one year, or until it is revoked.
    #[command(after_help = ISSUE_EXAMPLES)]
    Issue(IssueArgs),
    /// List clients that have been issued a certificate
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer cert ls\n  peer cert ls --format '{{.Name}} {{.Status}}'"
    )]
    Ls(LsArgs),
    /// Revoke all current certificates of a client on all nodes
    #[command(after_help = REVOKE_EXAMPLES)]
    Revoke(RevokeArgs),
}

/// Arguments of `peer cert issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Client name, also used to revoke the certificate
    #[arg(long, value_name = "NAME")]
    client: String,
    /// What the client may do: everything (admin), or list and inspect objects and
    /// follow events, without tokens, environment values, config data or logs (read)
    #[arg(long, value_name = "read|admin")]
    #[arg(value_parser = ["read", "admin"], hide_possible_values = true)]
    role: String,
    /// Output directory (default: the current directory)
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        hide_default_value = true
    )]
    out: PathBuf,
}

/// Arguments of `peer cert revoke`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    #[arg(value_name = "NAME")]
    name: String,
}

/// Arguments of `peer cert ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// Runs a `peer cert` subcommand.
pub async fn run(
    command: &CertCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        CertCommand::Ca => {
            let swarm: peer_api_types::Swarm = client.get("/swarm").await?;
            console.line(swarm.tls_info.trust_root.trim_end())
        }
        CertCommand::Issue(args) => issue(args, client, console).await,
        CertCommand::Ls(args) => ls(&args.list, client, console).await,
        CertCommand::Revoke(args) => revoke(&args.name, client, console).await,
    }
}

async fn revoke(name: &str, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let path = format!("/peer/certs/{}/revoke", percent_encode(name));
    let response: UpdateResponse = match client.post_empty(&path).await {
        Ok(response) => response,
        Err(error) if error.is_not_found() => {
            let message = format!("no such client: {name}: no certificate was issued to it");
            return Err(CliError::new(message).hint("list clients with: peer cert ls"));
        }
        Err(error) => return Err(error_for_flag("NAME", error)),
    };

    console.print_warnings(&response.warnings);
    console.line(name)
}

const HEADER: [&str; 6] = ["NAME", "ROLE", "STATUS", "EXPIRES", "CREATED", "CHANGED"];
const FIELDS: [&str; 6] = ["Name", "Role", "Status", "Expires", "Created", "Changed"];

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let certs: Vec<ClientCert> = client.get("/peer/certs").await?;
    let now = console.now();
    let rows = certs.into_iter().map(|cert| row(cert, now)).collect();
    list::print_rows(args, &HEADER, rows, console)
}

fn row(cert: ClientCert, now: jiff::Timestamp) -> Row {
    let status = if cert.revoked {
        "revoked"
    } else if cert.roles.is_empty() {
        "expired"
    } else {
        "valid"
    };
    let expiry_date = cert.expires_at.split('T').next().unwrap_or_default();

    let cells = vec![
        cert.name.clone(),
        cert.roles.join(","),
        status.to_owned(),
        expiry_date.to_owned(),
        units::format_ago(&cert.created_at, now),
        units::format_ago(&cert.updated_at, now),
    ];
    Row::new(cert.name, &FIELDS, cells)
}

/// Converts an API error, replacing the request field `Name` with the flag that set it.
fn error_for_flag(flag: &str, error: ApiError) -> CliError {
    match error.body().and_then(ErrorBody::field_and_reason) {
        Some(("Name", reason)) => CliError::usage(format!("{flag}: {reason}")),
        _ => error.into(),
    }
}

async fn issue(args: &IssueArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let dir = &args.out;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| io_error(dir, error))?;

    // Check this before the request, so that no certificate is issued that cannot be saved.
    let files = ["ca.pem", "cert.pem", "key.pem"];
    if let Some(name) = files.iter().find(|name| dir.join(name).exists()) {
        return Err(
            CliError::new(format!("{} already exists", dir.join(name).display()))
                .hint("choose another directory: --out DIR"),
        );
    }

    let request = IssueCertRequest {
        name: args.client.clone(),
        role: Some(args.role.clone()),
    };
    let response: IssueCertResponse = client
        .post("/peer/certs", &request)
        .await
        .map_err(|error| error_for_flag("--client", error))?;
    console.print_warnings(&response.warnings);

    let contents = [response.ca, response.cert, response.key];
    for (name, pem) in files.into_iter().zip(contents) {
        let path = dir.join(name);
        write_private_file(&path, &pem).map_err(|error| io_error(&path, error))?;
        console.line(&path.display().to_string())?;
    }

    Ok(())
}

/// Creates a file that only its owner can read. Fails if it exists.
fn write_private_file(path: &Path, content: &str) -> std::io::Result<()> {
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content.as_bytes())
}

fn io_error(path: &Path, error: std::io::Error) -> CliError {
    CliError::new(format!("{}: {error}", path.display()))
}

/// Runs `peer cluster rotate-keys`.
pub async fn rotate_keys(client: &Client, console: &mut Console) -> Result<(), CliError> {
    let response: UpdateResponse = client.post_empty("/peer/rotate-keys").await?;
    console.print_warnings(&response.warnings);

    console.line(
        "The cluster key and the API's CA were replaced, and each node is replacing its own key.",
    )?;
    console.line(
        "Existing clients keep working. To make one distrust the old CA, replace its ca.pem with \
         the output of: peer cert ca",
    )
}
