//! `peer secret` and `peer config`.
//!
//! The subcommands match the docker CLI. The additional `update` subcommand stores new content and
//! rolls it out to each service according to that service's update policy.

use super::client::{Client, escaped, no_such, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::inspect::{InspectFormat, print_objects};
use super::json::{bool_at, items, str_at, string_pairs_at};
use super::list::{self, ListArgs, Row};
use super::progress::{self, Operation, WaitOptions};
use super::service::{parse_pair, print_warnings};
use super::table::natural_cmp;
use super::units::{format_ago, format_timestamp};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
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
        format!("/{}s/{}", self.noun(), escaped(name))
    }
}

/// The largest content that the agent accepts. One more byte is read to detect larger input.
const MAX_CONTENT_BYTES: u64 = 1024 * 1024;

/// Manage secrets
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create a secret from a file or standard input
    #[command(
        after_help = "Examples:\n  peer secret create token ./token\n  openssl rand -hex 32 | peer secret create token -"
    )]
    Create(CreateArgs),
    /// List secrets
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer secret ls\n  peer secret ls --filter label=tier=front -q"
    )]
    Ls(LsArgs),
    /// Display detailed information on one or more secrets, without their content
    #[command(after_help = "Examples:\n  peer secret inspect token\n  peer secret inspect --pretty token")]
    Inspect(InspectArgs),
    /// Update the content of a secret and roll it out to the services that use it
    ///
    /// The content is stored as a new version (token.v2). All services that use any version are
    /// switched to it in one atomic write. Older versions are kept for rollbacks; remove them with
    /// `peer secret rm`.
    #[command(after_help = "Examples:\n  peer secret update token ./token\n  peer secret update -d token -")]
    Update(UpdateArgs),
    /// Remove one or more unused secrets
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer secret rm token\n  peer secret rm token token.v2"
    )]
    Rm(RmArgs),
}

/// Manage configs
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Create a config from a file or standard input
    #[command(
        after_help = "Examples:\n  peer config create motd ./motd\n  peer config create --label tier=front motd -"
    )]
    Create(CreateArgs),
    /// List configs
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer config ls\n  peer config ls --filter label=tier=front -q"
    )]
    Ls(LsArgs),
    /// Display detailed information on one or more configs
    #[command(after_help = "Examples:\n  peer config inspect motd\n  peer config inspect --pretty motd")]
    Inspect(InspectArgs),
    /// Update the content of a config and roll it out to the services that use it
    ///
    /// The content is stored as a new version (motd.v2). All services that use any version are
    /// switched to it in one atomic write. Older versions are kept for rollbacks; remove them with
    /// `peer config rm`.
    #[command(after_help = "Examples:\n  peer config update motd ./motd\n  peer config update -d motd -")]
    Update(UpdateArgs),
    /// Remove one or more unused configs
    #[command(visible_alias = "remove", after_help = "Examples:\n  peer config rm motd\n  peer config rm motd motd.v2")]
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
    list: ListArgs,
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
pub async fn secret(command: &SecretCommand, client: &Client, console: &mut Console) -> Result<(), CliError> {
    match command {
        SecretCommand::Create(args) => create(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Ls(args) => ls(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Inspect(args) => inspect(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Update(args) => update(ObjectKind::Secret, args, client, console).await,
        SecretCommand::Rm(args) => rm(ObjectKind::Secret, args, client, console).await,
    }
}

/// Runs a `peer config` subcommand.
pub async fn config(command: &ConfigCommand, client: &Client, console: &mut Console) -> Result<(), CliError> {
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
        "-" => std::io::stdin().lock().take(MAX_CONTENT_BYTES + 1).read_to_end(&mut bytes),
        path => std::fs::File::open(path).and_then(|file| file.take(MAX_CONTENT_BYTES + 1).read_to_end(&mut bytes)),
    };
    let name = if file == "-" { "standard input" } else { file };
    result.map_err(|error| {
        CliError::new(format!("can't read {name}: {error}"))
            .hint("specify the file that contains the content, or - for standard input")
    })?;
    if bytes.len() as u64 > MAX_CONTENT_BYTES {
        return Err(CliError::new(format!("{name} exceeds the size limit of {MAX_CONTENT_BYTES} bytes")));
    }
    Ok(STANDARD.encode(bytes))
}

async fn create(kind: ObjectKind, args: &CreateArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let labels: BTreeMap<&String, &String> = args.label.iter().map(|(key, value)| (key, value)).collect();
    let mut spec = json!({ "Name": args.name, "Labels": labels, "Data": read_base64(&args.file)? });
    if let Some(driver) = &args.template_driver {
        spec["Templating"] = json!({ "Name": driver });
    }
    let response = client.post(&format!("/{}s/create", kind.noun()), Some(&spec)).await?;
    print_warnings(&response, console);
    console.line(str_at(&response, "/ID"))
}

async fn ls(kind: ObjectKind, args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let filters = list::encode_filters(&args.list.filter);
    let parameters: Vec<_> = filters.as_deref().map(|filters| ("filters", filters)).into_iter().collect();
    let response = client.get(&with_query(&format!("/{}s", kind.noun()), &parameters)).await?;
    let mut objects: Vec<&Value> = items(&response).iter().collect();
    objects.sort_by(|a, b| natural_cmp(str_at(a, "/Spec/Name"), str_at(b, "/Spec/Name")));
    let (header, names): (&[&str], &[&str]) = match kind {
        ObjectKind::Secret => {
            (&["ID", "NAME", "DRIVER", "CREATED", "UPDATED"], &["ID", "Name", "Driver", "CreatedAt", "UpdatedAt"])
        }
        ObjectKind::Config => (&["ID", "NAME", "CREATED", "UPDATED"], &["ID", "Name", "CreatedAt", "UpdatedAt"]),
    };
    let now = console.now();
    let row = |object: &&Value| {
        let id = str_at(object, "/ID").to_owned();
        let times = ["/CreatedAt", "/UpdatedAt"].map(|time| format_ago(str_at(object, time), now));
        let mut cells = vec![id.clone(), str_at(object, "/Spec/Name").to_owned()];
        if kind == ObjectKind::Secret {
            cells.push(str_at(object, "/Spec/Driver/Name").to_owned());
        }
        cells.extend(times);
        let mut row = Row::new(id, names, cells);
        let labels: Vec<String> =
            string_pairs_at(object, "/Spec/Labels").iter().map(|(key, value)| format!("{key}={value}")).collect();
        row.fields.insert("Labels".to_owned(), json!(labels.join(",")));
        row
    };
    list::print_rows(&args.list, header, objects.iter().map(row).collect(), console)
}

async fn inspect(kind: ObjectKind, args: &InspectArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let (mut objects, mut errors) = (Vec::new(), Vec::new());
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
    print_objects(
        &objects,
        if args.pretty { InspectFormat::Pretty(pretty) } else { InspectFormat::from_flag(args.format.as_deref()) },
        console,
    )?;
    combine_errors(errors)
}

fn not_found(kind: ObjectKind, name: &str) -> CliError {
    no_such(kind.noun(), name)
}

fn pretty_labels(object: &Value) -> String {
    let pairs = string_pairs_at(object, "/Spec/Labels");
    let line = |(key, value): &(&str, &str)| match *value {
        "" => format!(" - {key}\n"),
        value => format!(" - {key}={value}\n"),
    };
    let lines: String = pairs.iter().map(line).collect();
    if lines.is_empty() { lines } else { format!("Labels:\n{lines}") }
}

fn pretty_secret(secret: &Value, _: Timestamp) -> String {
    format!(
        "ID:              {}\nName:              {}\n{}Driver:            {}\nCreated at:        {}\nUpdated at:        {}\n",
        str_at(secret, "/ID"),
        str_at(secret, "/Spec/Name"),
        pretty_labels(secret),
        str_at(secret, "/Spec/Driver/Name"),
        format_timestamp(str_at(secret, "/CreatedAt")),
        format_timestamp(str_at(secret, "/UpdatedAt")),
    )
}

fn pretty_config(config: &Value, _: Timestamp) -> String {
    let data = STANDARD.decode(str_at(config, "/Spec/Data")).unwrap_or_default();
    format!(
        "ID:\t\t\t{}\nName:\t\t\t{}\n{}Created at:            \t{}\nUpdated at:            \t{}\nData:\n{}\n",
        str_at(config, "/ID"),
        str_at(config, "/Spec/Name"),
        pretty_labels(config),
        format_timestamp(str_at(config, "/CreatedAt")),
        format_timestamp(str_at(config, "/UpdatedAt")),
        String::from_utf8_lossy(&data),
    )
}

async fn update(kind: ObjectKind, args: &UpdateArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut body = json!({ "Data": read_base64(&args.file)? });
    if !args.label.is_empty() {
        body["Labels"] = args.label.iter().cloned().collect::<BTreeMap<_, _>>().into_iter().collect();
    }
    let path = format!("/peer/{}s/{}/renew", kind.noun(), escaped(&args.name));
    let response = client
        .post(&path, Some(&body))
        .await
        .map_err(|error| if error.is_not_found() { not_found(kind, &args.name) } else { error.into() })?;
    let pending = print_warnings(&response, console);
    console.line(str_at(&response, "/Name"))?;
    if bool_at(&response, "/Unchanged") {
        console.note("the content is identical: nothing was changed");
    }
    let mut errors = Vec::new();
    for service in response.get("Services").map(items).unwrap_or_default() {
        let (id, name) = (str_at(service, "/ID"), str_at(service, "/Name"));
        if args.detach {
            console.note(&format!("updating service {name} to the new version"));
            continue;
        }
        if pending {
            errors.push(CliError::pending(name));
            continue;
        }
        let limits = WaitOptions::new(args.quiet, None);
        let wait = progress::WaitTarget {
            id,
            display_name: name,
            operation: Operation::Deploy,
            options: limits,
            poll_interval: progress::POLL_INTERVAL,
        };
        errors.extend(progress::wait(&wait, client, console).await.err());
    }
    combine_errors(errors)
}

async fn rm(kind: ObjectKind, args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for name in &args.names {
        match client.delete(&kind.path(name)).await {
            Ok(_) => console.line(name)?,
            Err(error) if error.is_not_found() => errors.push(not_found(kind, name)),
            Err(error) => errors.push(error.into()),
        }
    }
    combine_errors(errors)
}
