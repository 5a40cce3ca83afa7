//! `peer secret` and `peer config`.
//!
//! The subcommands match the docker CLI. The additional `update` subcommand stores new content and
//! rolls it out to each service according to that service's update policy.

mod pretty;

use super::client::{Client, POLL_INTERVAL, no_such, with_optional_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::inspect::{InspectFormat, print_objects};
use super::list::{self, FilteredListArgs, Row};
use super::progress::{self, Operation, WaitOptions};
use super::table::natural_cmp;
use super::units::format_ago;
use crate::flag_values::parse_pair;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use peer_api_types::{
    CreateResponse, EmptyResponse, Object, ObjectSpec, RenewResponse, ServiceRef, percent_encode,
};
use pretty::{pretty_config, pretty_secret};
use std::io::Read;

/// The type of object that a command operates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    /// A secret. The API never returns its content.
    Secret,
    /// A config.
    Config,
}

impl ObjectKind {
    fn noun(self) -> &'static str {
        match self {
            ObjectKind::Secret => "secret",
            ObjectKind::Config => "config",
        }
    }

    fn path(self, name: &str) -> String {
        format!("/{}s/{}", self.noun(), percent_encode(name))
    }

    /// Returns the column titles of `ls`.
    fn header(self) -> &'static [&'static str] {
        match self {
            ObjectKind::Secret => &["ID", "NAME", "DRIVER", "CREATED", "UPDATED"],
            ObjectKind::Config => &["ID", "NAME", "CREATED", "UPDATED"],
        }
    }

    /// Returns the name of each column in JSON and in templates.
    fn fields(self) -> &'static [&'static str] {
        match self {
            ObjectKind::Secret => &["ID", "Name", "Driver", "CreatedAt", "UpdatedAt"],
            ObjectKind::Config => &["ID", "Name", "CreatedAt", "UpdatedAt"],
        }
    }
}

/// The largest content that the agent accepts. One more byte is read to detect larger input.
const MAX_CONTENT_BYTES: u64 = 1024 * 1024;

const SECRET_CREATE_EXAMPLES: &str = "\
Examples:
  peer secret create token ./token
  openssl rand -hex 32 | peer secret create token -";

const SECRET_UPDATE_EXAMPLES: &str = "\
Examples:
  peer secret update token ./token
  peer secret update -d token -";

/// Manage secrets
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret from a file or standard input
    #[command(after_help = SECRET_CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List secrets
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer secret ls\n  peer secret ls --filter label=tier=front -q"
    )]
    Ls(LsArgs),
    /// Display detailed information on one or more secrets, without their content
    #[command(
        after_help = "Examples:\n  peer secret inspect token\n  peer secret inspect --pretty token"
    )]
    Inspect(InspectArgs),
    /// Update the content of a secret and roll it out to the services that use it
    ///
    /// The content is stored as a new version (token.v2). All services that use any version are
    /// switched to it in one atomic write. Older versions are kept for rollbacks; remove them with
    /// `peer secret rm`.
    #[command(
        after_help = SECRET_UPDATE_EXAMPLES
    )]
    Update(UpdateArgs),
    /// Remove one or more unused secrets
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer secret rm token\n  peer secret rm token token.v2"
    )]
    Rm(RmArgs),
}

const CONFIG_CREATE_EXAMPLES: &str = "\
Examples:
  peer config create motd ./motd
  peer config create --label tier=front motd -";

/// Manage configs
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Create a config from a file or standard input
    #[command(after_help = CONFIG_CREATE_EXAMPLES)]
    Create(CreateArgs),
    /// List configs
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer config ls\n  peer config ls --filter label=tier=front -q"
    )]
    Ls(LsArgs),
    /// Display detailed information on one or more configs
    #[command(
        after_help = "Examples:\n  peer config inspect motd\n  peer config inspect --pretty motd"
    )]
    Inspect(InspectArgs),
    /// Update the content of a config and roll it out to the services that use it
    ///
    /// The content is stored as a new version (motd.v2). All services that use any version are
    /// switched to it in one atomic write. Older versions are kept for rollbacks; remove them with
    /// `peer config rm`.
    #[command(
        after_help = "Examples:\n  peer config update motd ./motd\n  peer config update -d motd -"
    )]
    Update(UpdateArgs),
    /// Remove one or more unused configs
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer config rm motd\n  peer config rm motd motd.v2"
    )]
    Rm(RmArgs),
}

/// Arguments of `create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    #[arg(value_name = "NAME")]
    name: String,
    /// File to read the content from, or - for standard input
    #[arg(value_name = "FILE|-", default_value = "-", hide_default_value = true)]
    file: String,
    /// Add a label (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label: Vec<(String, String)>,
    /// Template driver that expands the content for each task
    #[arg(long, value_name = "DRIVER", value_parser = ["golang"])]
    template_driver: Option<String>,
}

/// Arguments of `ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: FilteredListArgs,
}

/// Arguments of `inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    /// Print the information in a human-friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Format the output: json, or a Go template such as '{{.Spec.Name}}'
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    #[arg(value_name = "NAME")]
    name: String,
    /// File to read the content from, or - for standard input
    #[arg(value_name = "FILE|-", default_value = "-", hide_default_value = true)]
    file: String,
    /// Labels of the new version (default: the labels of the previous version)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label: Vec<(String, String)>,
    /// Exit immediately instead of waiting for the services to converge
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Arguments of `rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

/// Runs a `peer secret` subcommand.
pub async fn secret(
    command: &SecretCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        SecretCommand::Create(args) => create(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Ls(args) => ls(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Inspect(args) => inspect(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Update(args) => update(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Rm(args) => rm(ObjectKind::Secret, args, client, console).await,
    }
}

/// Runs a `peer config` subcommand.
pub async fn config(
    command: &ConfigCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        ConfigCommand::Create(args) => create(ObjectKind::Config, args, client, console).await,
        ConfigCommand::Ls(args) => ls(ObjectKind::Config, args, client, console).await,
        ConfigCommand::Inspect(args) => inspect(ObjectKind::Config, args, client, console).await,
        ConfigCommand::Update(args) => update(ObjectKind::Config, args, client, console).await,
        ConfigCommand::Rm(args) => rm(ObjectKind::Config, args, client, console).await,
    }
}

/// Reads a file, or stdin for `-`, and returns its content in base64 as the API requires.
fn read_base64(file: &str) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let result = match file {
        "-" => std::io::stdin()
            .lock()
            .take(MAX_CONTENT_BYTES + 1)
            .read_to_end(&mut bytes),
        path => std::fs::File::open(path)
            .and_then(|file| file.take(MAX_CONTENT_BYTES + 1).read_to_end(&mut bytes)),
    };

    let name = if file == "-" { "standard input" } else { file };
    result.map_err(|error| {
        CliError::new(format!("cannot read {name}: {error}"))
            .hint("specify the file that contains the content, or - for standard input")
    })?;

    if bytes.len() as u64 > MAX_CONTENT_BYTES {
        return Err(CliError::new(format!(
            "{name} exceeds the size limit of {MAX_CONTENT_BYTES} bytes"
        )));
    }

    Ok(STANDARD.encode(bytes))
}

async fn create(
    kind: ObjectKind,
    args: &CreateArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut spec = ObjectSpec {
        name: Some(args.name.clone()),
        labels: Some(args.label.iter().cloned().collect()),
        data: Some(read_base64(&args.file)?),
        ..ObjectSpec::default()
    };
    if args.template_driver.is_some() {
        spec.set_template_driver(args.template_driver.clone());
    }

    let response: CreateResponse = client
        .post(&format!("/{}s/create", kind.noun()), &spec)
        .await?;
    console.print_warnings(&response.warnings);
    console.line(&response.id)
}

async fn ls(
    kind: ObjectKind,
    args: &LsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let filters = list::encode_filters(&args.list.filter);
    let path = with_optional_query(
        &format!("/{}s", kind.noun()),
        &[("filters", filters.as_deref())],
    );
    let mut objects: Vec<Object> = client.get(&path).await?;
    objects.sort_by(|a, b| natural_cmp(a.name(), b.name()));

    let now = console.now();
    let rows = objects
        .iter()
        .map(|object| row(kind, object, now))
        .collect();
    list::print_rows(&args.list.output, kind.header(), rows, console)
}

fn row(kind: ObjectKind, object: &Object, now: Timestamp) -> Row {
    let mut cells = vec![object.id.clone(), object.name().to_owned()];
    if kind == ObjectKind::Secret {
        cells.push(driver_name(object).to_owned());
    }
    cells.push(format_ago(&object.created_at, now));
    cells.push(format_ago(&object.updated_at, now));
    let mut row = Row::new(object.id.clone(), kind.fields(), cells);

    let labels: Vec<String> = object
        .spec
        .labels
        .iter()
        .flatten()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    row.fields
        .insert("Labels".to_owned(), labels.join(",").into());
    row
}

async fn inspect(
    kind: ObjectKind,
    args: &InspectArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut objects = Vec::new();
    let mut errors = Vec::new();
    for name in &args.names {
        match client.get_text(&kind.path(name)).await {
            Ok(text) => objects.push(text),
            Err(error) if error.is_not_found() => errors.push(not_found(kind, name)),
            Err(error) => return Err(error.into()),
        }
    }

    let pretty = match kind {
        ObjectKind::Secret => pretty_secret,
        ObjectKind::Config => pretty_config,
    };
    let format = if args.pretty {
        InspectFormat::Pretty(pretty)
    } else {
        InspectFormat::from_flag(args.format.as_deref())
    };
    print_objects(&objects, format, console)?;

    combine_errors(errors)
}

fn not_found(kind: ObjectKind, name: &str) -> CliError {
    no_such(kind.noun(), name)
}

fn driver_name(secret: &Object) -> &str {
    secret
        .spec
        .driver
        .as_ref()
        .and_then(|driver| driver.name.as_deref())
        .unwrap_or_default()
}

async fn update(
    kind: ObjectKind,
    args: &UpdateArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let spec = ObjectSpec {
        labels: (!args.label.is_empty()).then(|| args.label.iter().cloned().collect()),
        data: Some(read_base64(&args.file)?),
        ..ObjectSpec::default()
    };
    let path = format!(
        "/peer/{}s/{}/renew",
        kind.noun(),
        percent_encode(&args.name)
    );
    let response: RenewResponse = client.post(&path, &spec).await.map_err(|error| {
        if error.is_not_found() {
            not_found(kind, &args.name)
        } else {
            error.into()
        }
    })?;

    console.print_warnings(&response.warnings);
    console.line(&response.name)?;
    if response.unchanged {
        console.note("the content is identical: nothing was changed");
    }

    let mut errors = Vec::new();
    for ServiceRef { id, name } in &response.services {
        if args.detach {
            console.note(&format!("updating service {name} to the new version"));
            continue;
        }

        let target = progress::WaitTarget {
            id,
            display_name: name,
            // Wait for the revision that is the latest at the first poll.
            revision: None,
            operation: Operation::Deploy,
            options: WaitOptions::new(args.quiet, None),
            poll_interval: POLL_INTERVAL,
        };
        // One failed rollout does not end the wait for the others, but an interrupt does.
        if let Err(error) = progress::wait(&target, client, console).await {
            let is_interrupt = error.is_interrupt();
            errors.push(error);
            if is_interrupt {
                break;
            }
        }
    }

    combine_errors(errors)
}

async fn rm(
    kind: ObjectKind,
    args: &RmArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.names {
        match client.delete::<EmptyResponse>(&kind.path(name)).await {
            Ok(_) => console.line(name)?,
            Err(error) if error.is_not_found() => errors.push(not_found(kind, name)),
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}
