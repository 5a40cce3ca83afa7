//! `peer cert`: client certificates for remote access to the API over TCP.

use super::client::{ApiError, Client};
use super::console::Console;
use super::error::CliError;
use super::list::{self, ListArgs, Row};
use super::units;
use clap::{Args, Subcommand};
use peer_api_types::{
    ClientCert, ErrorBody, IssueCertRequest, IssueCertResponse, UpdateResponse, percent_encode,
};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Manage client certificates for the TCP API (peer start --api)
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Print the CA certificate that verifies the TCP API and the dashboard
    #[command(after_help = "Examples:\n  peer cert ca > ca.new && mv ca.new ann-certs/ca.pem")]
    Ca,
    /// Issue a client certificate (ca.pem, cert.pem and key.pem, as used by docker --tlsverify)
    ///
    /// With the role admin, the files give full control of the cluster. The certificate is valid for
    /// one year, or until it is revoked.
    #[command(
        after_help = "Examples:\n  peer cert issue --client ann --out ann-certs\n  peer cert issue --client monitoring --role read --out monitoring-certs\n  docker --tlsverify --tlscacert ann-certs/ca.pem --tlscert ann-certs/cert.pem --tlskey ann-certs/key.pem -H tcp://10.0.0.1:2376 node ls\n  docker context create shop --docker host=tcp://10.0.0.1:2376,ca=ann-certs/ca.pem,cert=ann-certs/cert.pem,key=ann-certs/key.pem"
    )]
    Issue(IssueArgs),
    /// List clients that have been issued a certificate
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer cert ls\n  peer cert ls --format '{{.Name}} {{.Status}}'"
    )]
    Ls(LsArgs),
    /// Revoke all current certificates of a client on all nodes
    #[command(
        after_help = "Examples:\n  peer cert revoke ann\n  peer cert revoke ann && peer cert issue --client ann"
    )]
    Revoke(RevokeArgs),
}

/// Arguments of `peer cert issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Client name, also used to revoke the certificate
    #[arg(long, value_name = "NAME")]
    client: String,
    /// What the client may do: everything (admin, the default), or list and inspect objects and
    /// follow events, without tokens, environment values, config data or logs (read)
    #[arg(long, value_name = "read|admin", value_parser = ["read", "admin"], hide_possible_values = true)]
    role: Option<String>,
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
        CertCommand::Revoke(args) => {
            let path = format!("/peer/certs/{}/revoke", percent_encode(&args.name));
            let response: UpdateResponse =
                client
                    .post_empty(&path)
                    .await
                    .map_err(|error| match error {
                        error if error.is_not_found() => CliError::new(format!(
                            "no such client: {}: no certificate was issued to it",
                            args.name
                        ))
                        .hint("list clients with: peer cert ls"),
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
        let status = match (cert.revoked, cert.roles.is_empty()) {
            (true, _) => "revoked",
            (false, true) => "expired",
            (false, false) => "valid",
        };
        let ago = |time: &str| units::format_ago(time, console.now());
        let expires = cert
            .expires_at
            .split('T')
            .next()
            .unwrap_or_default()
            .to_owned();
        let (created, changed) = (ago(&cert.created_at), ago(&cert.updated_at));
        let cells = vec![
            cert.name.clone(),
            cert.roles.join(","),
            status.to_owned(),
            expires,
            created,
            changed,
        ];
        Row::new(
            cert.name,
            &["Name", "Role", "Status", "Expires", "Created", "Changed"],
            cells,
        )
    };
    let rows = certs.into_iter().map(row).collect();
    list::print_rows(
        args,
        &["NAME", "ROLE", "STATUS", "EXPIRES", "CREATED", "CHANGED"],
        rows,
        console,
    )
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
    let io_error =
        |path: &Path, error: std::io::Error| CliError::new(format!("{}: {error}", path.display()));
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| io_error(dir, error))?;
    let files = ["ca.pem", "cert.pem", "key.pem"];
    if let Some(name) = files.iter().find(|name| dir.join(name).exists()) {
        return Err(
            CliError::new(format!("{} already exists", dir.join(name).display()))
                .hint("choose another directory: --out DIR"),
        );
    }
    let request = IssueCertRequest {
        name: args.client.clone(),
        role: args.role.clone(),
    };
    let response = client.post("/peer/certs", &request).await;
    let response: IssueCertResponse =
        response.map_err(|error| error_for_flag("--client", error))?;
    console.print_warnings(&response.warnings);
    for (name, pem) in files
        .into_iter()
        .zip([response.ca, response.cert, response.key])
    {
        let path = dir.join(name);
        let file = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        let result = file.and_then(|mut file| file.write_all(pem.as_bytes()));
        result.map_err(|error| io_error(&path, error))?;
        console.line(&path.display().to_string())?;
    }
    Ok(())
}

/// Runs `peer cluster rotate-keys`.
pub async fn rotate_keys(client: &Client, console: &mut Console) -> Result<(), CliError> {
    let response: UpdateResponse = client.post_empty("/peer/rotate-keys").await?;
    console.print_warnings(&response.warnings);
    console.line(
        "The cluster key and the API's CA were replaced, and each node is replacing its own key.",
    )?;
    console.line("Existing clients keep working. To make one distrust the old CA, replace its ca.pem with the output of: peer cert ca")
}
