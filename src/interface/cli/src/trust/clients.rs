//! `peer cert`: client certificates for remote access to the API over TCP.

use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::credential;
use crate::error::CliError;
use crate::list;
use crate::list::{ListArgs, Row};
use crate::units;
use clap::{Args, Subcommand};
use peer_api_types::{
    CertLimits, CertScope, ClientCert, ErrorBody, IssueCertRequest, IssueCertResponse, StackStatus,
    UpdateResponse, WarningCode, percent_encode,
};
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::{Grant, Pattern};
use peer_model::units::Nanos;
use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const FILE_NAMES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

const ISSUE_EXAMPLES: &str = "\
Examples:
  peer cert issue --client ci --role deploy --stack shop-staging --stack 'shop-pr-*' \\
      --route-host '*.staging.example.com' --expires 90d --out -
  peer cert issue --client bob --role debug --stack shop-staging --expires 14d --out -
  peer cert issue --client ann --role admin --out ann-certs
  docker --tlsverify --tlscacert ann-certs/ca.pem --tlscert ann-certs/cert.pem \
--tlskey ann-certs/key.pem -H tcp://10.0.0.1:2376 node ls
  docker context create shop --docker host=tcp://10.0.0.1:2376,ca=ann-certs/ca.pem,\
cert=ann-certs/cert.pem,key=ann-certs/key.pem";

const REVOKE_EXAMPLES: &str = "\
Examples:
  peer cert revoke ann
  peer cert revoke ann && peer cert issue --client ann --role admin";

/// Manage client certificates for the TCP API (peer cluster settings --api on)
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Print the CA certificate that verifies the TCP API and the dashboard
    #[command(after_help = "Examples:\n  peer cert ca > ca.new && mv ca.new ann-certs/ca.pem")]
    Ca,
    /// Issue a client certificate, as one string or as the files for docker --tlsverify
    ///
    /// Each role includes the one before it. read lists and inspects, without environment values,
    /// config data or logs. debug adds logs, exec, one-off commands and port forwards. deploy adds
    /// releases, variables and the stacks' own volumes, but nothing that gives a container access
    /// to its node. admin is root on every node.
    #[command(after_help = ISSUE_EXAMPLES)]
    Issue(IssueArgs),
    /// List clients that have been issued a certificate
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer cert ls\n  peer cert ls --format '{{.Name}} {{.Status}}'"
    )]
    Ls(LsArgs),
    /// Revoke all current certificates of a client, and end the processes of its execs
    #[command(after_help = REVOKE_EXAMPLES)]
    Revoke(RevokeArgs),
}

/// Arguments of `peer cert issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Client name, also used to revoke the certificate
    #[arg(long, value_name = "NAME")]
    client: String,
    /// What the client may do
    #[arg(
        long,
        value_name = "read|debug|deploy|admin",
        hide_possible_values = true
    )]
    #[arg(value_parser = ClientRole::ALL.map(ClientRole::as_str))]
    role: String,
    /// Limit the role to this stack, and hide all others; one * matches any text (repeatable)
    #[arg(long, value_name = "STACK")]
    stack: Vec<String>,
    /// Allow routes for this host; one * matches any text within its first part (repeatable)
    #[arg(long, value_name = "HOST")]
    route_host: Vec<String>,
    /// Allow publishing this port or range (repeatable)
    #[arg(long, value_name = "PORT[-PORT]")]
    port: Vec<String>,
    /// Allow joining this network, which is not the stacks' own (repeatable)
    #[arg(long, value_name = "NETWORK")]
    network: Vec<String>,
    /// How long the certificate is valid, such as 12h or 90d (default: 365d)
    #[arg(long, value_name = "DURATION", value_parser = units::parse_lifetime)]
    expires: Option<Nanos>,
    /// Directory for ca.pem, cert.pem and key.pem, or - to print the string for PEER_CREDENTIAL
    /// (default: the current directory)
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
    let mut warnings = response.warnings.coded.iter();
    if warnings.any(|warning| warning.code == WarningCode::ProcessesRemain) {
        let message =
            format!("{name} is revoked, but not all its processes are known to have ended");
        return Err(CliError::new(message));
    }
    console.line(name)
}

const HEADER: [&str; 7] = [
    "NAME", "ROLE", "SCOPE", "STATUS", "EXPIRES", "CREATED", "CHANGED",
];
const FIELDS: [&str; 7] = [
    "Name", "Role", "Scope", "Status", "Expires", "Created", "Changed",
];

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

    // Certificates of one client can differ, and each then shows its role too.
    let scopes = BTreeSet::from_iter(cert.certificates.iter().map(
        |scope| match cert.roles.len() {
            1 => describe(&scope.limits),
            _ => format!("{}: {}", scope.role, describe(&scope.limits)),
        },
    ));

    let cells = vec![
        cert.name.clone(),
        cert.roles.join(","),
        Vec::from_iter(scopes).join("; "),
        status.to_owned(),
        expiry_date.to_owned(),
        units::format_ago(&cert.created_at, now),
        units::format_ago(&cert.updated_at, now),
    ];
    Row::new(cert.name, &FIELDS, cells)
}

/// Returns limits as one line, such as `stacks=a,b ports=80`.
fn describe(limits: &CertLimits) -> String {
    let mut parts = Vec::new();
    if limits.stacks.is_empty() {
        parts.push("cluster".to_owned());
    }

    for (name, list) in [
        ("stacks", &limits.stacks),
        ("hosts", &limits.route_hosts),
        ("ports", &limits.ports),
        ("networks", &limits.networks),
    ] {
        if !list.is_empty() {
            parts.push(format!("{name}={}", list.join(",")));
        }
    }
    parts.join(" ")
}

/// Converts an API error, replacing a field of the request with the flag that set it. `name_flag`
/// is that of the client's name.
fn error_for_flag(name_flag: &str, error: ApiError) -> CliError {
    let Some((field, reason)) = error.body().and_then(ErrorBody::field_and_reason) else {
        return error.into();
    };

    let flag = match field {
        "Name" => name_flag,
        "Stacks" => "--stack",
        "RouteHosts" => "--route-host",
        "Ports" => "--port",
        "Networks" => "--network",
        "Lifetime" => "--expires",
        _ => return error.into(),
    };
    CliError::usage(format!("{flag}: {reason}"))
}

async fn issue(args: &IssueArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    // The directory comes first, so that no certificate is issued that cannot be saved.
    let dir = Some(args.out.as_path()).filter(|dir| *dir != Path::new("-"));
    if let Some(dir) = dir {
        prepare_directory(dir)?;
    }

    let response = request_certificate(args, client).await?;
    console.print_warnings(&response.warnings);
    if let Some(scope) = &response.scope {
        note_reach(scope, client, console).await;
    }

    let Some(dir) = dir else {
        return console.line(&credential::encode(&response)?);
    };
    let contents = [response.ca, response.cert, response.key];
    for (name, pem) in FILE_NAMES.into_iter().zip(contents) {
        let path = dir.join(name);
        write_private_file(&path, &pem).map_err(|error| io_error(&path, error))?;
        console.line(&path.display().to_string())?;
    }

    Ok(())
}

fn prepare_directory(dir: &Path) -> Result<(), CliError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| io_error(dir, error))?;

    match FILE_NAMES
        .iter()
        .map(|name| dir.join(name))
        .find(|path| path.exists())
    {
        Some(path) => Err(CliError::new(format!("{} already exists", path.display()))
            .hint("choose another directory: --out DIR")),
        None => Ok(()),
    }
}

async fn request_certificate(
    args: &IssueArgs,
    client: &Client,
) -> Result<IssueCertResponse, CliError> {
    let request = IssueCertRequest {
        name: args.client.clone(),
        role: Some(args.role.clone()),
        limits: CertLimits {
            stacks: args.stack.clone(),
            route_hosts: args.route_host.clone(),
            ports: args.port.clone(),
            networks: args.network.clone(),
        },
        lifetime: args.expires.map(|Nanos(nanos)| nanos),
    };

    // An older agent would ignore the limits, and issue a certificate without them.
    let is_plain = request.limits == CertLimits::default() && request.lifetime.is_none();
    if (!is_plain || args.out == Path::new("-")) && client.who_am_i().await?.is_none() {
        let message = "the agent is too old for limits, --expires and --out -";
        return Err(CliError::new(message).hint("run: peer cluster upgrade"));
    }

    let issuing = client.post("/peer/certs", &request);
    issuing
        .await
        .map_err(|error| error_for_flag("--client", error))
}

/// Prints which of the existing stacks a limited certificate reaches, because a pattern can match
/// more than its author meant.
async fn note_reach(scope: &CertScope, client: &Client, console: &mut Console) {
    let patterns = scope
        .limits
        .stacks
        .iter()
        .flat_map(|it| Pattern::for_stacks(it));
    let grant = Grant {
        stacks: patterns.collect(),
        ..Grant::of_role(ClientRole::Read)
    };
    if !grant.is_limited() {
        return;
    }

    // The certificate exists, so a failure here must not lose it.
    let Ok(stacks) = client.get::<Vec<StackStatus>>("/peer/stacks").await else {
        return;
    };
    let mut names = Vec::from_iter(stacks.into_iter().map(|stack| stack.name));
    names.retain(|stack| grant.covers(Some(stack)));

    let reached = if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    };
    console.note(&format!(
        "Existing stacks that this certificate reaches: {reached}"
    ));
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
