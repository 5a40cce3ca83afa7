//! `peer cert`: client certificates for remote access to the API over TCP.

use super::client::{ApiError, Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::list::{self, ListArgs, Row};
use super::units;
use clap::{Args, Subcommand};
use peer_api_types::{ClientCert, ErrorBody, IssueCertRequest, IssueCertResponse, UpdateResponse, percent_encode};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Manage client certificates for the TCP API (peer start --api)
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Issue a client certificate (ca.pem, cert.pem and key.pem, as used by docker --tlsverify)
    ///
    /// The files give full control of the cluster. The certificate is valid for one year, or until
    /// it is revoked.
    #[command(
        after_help = "Examples:\n  peer cert issue --client ann --out ann-certs\n  docker --tlsverify --tlscacert ann-certs/ca.pem --tlscert ann-certs/cert.pem --tlskey ann-certs/key.pem -H tcp://10.0.0.1:2376 node ls\n  docker context create shop --docker host=tcp://10.0.0.1:2376,ca=ann-certs/ca.pem,cert=ann-certs/cert.pem,key=ann-certs/key.pem"
    )]
    Issue(IssueArgs),
    /// List clients that have been issued a certificate
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer cert ls\n  peer cert ls --format '{{.Name}} {{.Status}}'"
    )]
    Ls(LsArgs),
    /// Revoke all current certificates of a client on all nodes
    #[command(after_help = "Examples:\n  peer cert revoke ann\n  peer cert revoke ann && peer cert issue --client ann")]
    Revoke(RevokeArgs),
}

/// Arguments of `peer cert issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Client name, also used to revoke the certificate
    #[arg(long, value_name = "NAME")]
    client: String,
    /// Output directory (default: the current directory)
    #[arg(long, value_name = "DIR", default_value = ".", hide_default_value = true)]
    out: PathBuf,
}

/// Arguments of `peer cert revoke`.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    #[arg(value_name = "NAME")]
    name: String,
    /// Revoke even if the cluster has no record of a certificate for this client
    #[arg(short, long)]
    force: bool,
}

/// Arguments of `peer cert ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// Runs a `peer cert` subcommand.
pub async fn run(command: &CertCommand, client: &Client, console: &mut Console) -> Result<(), CliError> {
    match command {
        CertCommand::Issue(args) => issue(args, client, console).await,
        CertCommand::Ls(args) => ls(&args.list, client, console).await,
        CertCommand::Revoke(args) => {
            let force: &[(&str, &str)] = if args.force { &[("force", "1")] } else { &[] };
            let path = with_query(&format!("/peer/certs/{}/revoke", percent_encode(&args.name)), force);
            let response: UpdateResponse = client.post_empty(&path).await.map_err(|error| match error {
                error if error.is_not_found() => {
                    CliError::new(format!("no such client: {}: no certificate was issued to it", args.name))
                        .hint("list clients with: peer cert ls; to revoke a client that is not listed, add --force")
                }
                error => error_for_flag("NAME", error),
            })?;
            console.print_warnings(&response.warnings);
            console.line(&args.name)
        }
    }
}

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    args.reject_filters("clients")?;
    let certs: Vec<ClientCert> = client.get("/peer/certs").await?;
    let row = |cert: ClientCert| {
        let status = if cert.revoked { "revoked" } else { "valid" };
        let ago = |time: &str| units::format_ago(time, console.now());
        let cells = vec![cert.name.clone(), status.to_owned(), ago(&cert.created_at), ago(&cert.updated_at)];
        Row::new(cert.name, &["Name", "Status", "Created", "Changed"], cells)
    };
    let rows = certs.into_iter().map(row).collect();
    list::print_rows(args, &["NAME", "STATUS", "CREATED", "CHANGED"], rows, console)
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
    let io_error = |path: &Path, error: std::io::Error| CliError::new(format!("{}: {error}", path.display()));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| io_error(dir, error))?;
    let files = ["ca.pem", "cert.pem", "key.pem"];
    if let Some(name) = files.iter().find(|name| dir.join(name).exists()) {
        return Err(CliError::new(format!("{} already exists", dir.join(name).display()))
            .hint("choose another directory: --out DIR"));
    }
    let response = client.post("/peer/certs", &IssueCertRequest { name: args.client.clone() }).await;
    let response: IssueCertResponse = response.map_err(|error| error_for_flag("--client", error))?;
    console.print_warnings(&response.warnings);
    for (name, pem) in files.into_iter().zip([response.ca, response.cert, response.key]) {
        let path = dir.join(name);
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
        let result = file.and_then(|mut file| file.write_all(pem.as_bytes()));
        result.map_err(|error| io_error(&path, error))?;
        console.line(&path.display().to_string())?;
    }
    Ok(())
}
