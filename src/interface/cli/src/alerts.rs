//! `peer alert`: the active alerts, and the webhooks that receive them.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, ListArgs, Row};
use crate::user_file::read_credential;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use peer_api_types::{
    AlertMessage, EmptyResponse, ReceiverSpec, ReceiverStatus, ReceiverType, UpdateResponse,
    percent_encode,
};
use peer_model::units::{Nanos, format_duration};
use std::path::PathBuf;

/// Send alerts to a webhook, Slack, Discord or ntfy
#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    Add(Add),
    /// List the receivers
    #[command(visible_alias = "list", after_help = "Examples:\n  peer alert ls")]
    Ls(ListArgs),
    /// Send a test message to a receiver
    #[command(after_help = "Examples:\n  peer alert test ops")]
    Test(Name),
    /// Remove a receiver
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer alert rm ops"
    )]
    Rm(Name),
    /// List the alerts that are active now
    #[command(after_help = "Examples:\n  peer alert active --format json")]
    Active(ListArgs),
}

/// The argument that names a receiver.
#[derive(Debug, Args)]
pub struct Name {
    /// Name of the receiver
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

const ADD_EXAMPLES: &str = "\
Examples:
  peer alert add phone --url https://ntfy.sh/my-secret-topic
  peer alert add ops --type slack --url-file slack-url
  peer alert add watchdog --heartbeat 5m --url-file ping-url";

/// Add a receiver of alerts
///
/// The receiver gets one message when a problem has lasted for a while, and one when it has ended.
/// The cluster encrypts the URL, and never shows it.
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub struct Add {
    #[command(flatten)]
    receiver: Name,
    /// URL to which the messages are posted
    #[arg(long, value_name = "URL", required_unless_present = "url_file")]
    url: Option<String>,
    /// Read the URL from this file
    #[arg(long, value_name = "FILE", conflicts_with = "url")]
    url_file: Option<PathBuf>,
    /// Format of the messages (default: that of a known host, or else json)
    #[arg(long = "type", value_name = "TYPE", value_parser = ["json", "slack", "discord", "ntfy"])]
    format: Option<String>,
    /// Sign each message with the secret in this file, in the header Peer-Signature
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// How long a problem must last before it is sent (default: 1m)
    #[arg(long = "for", value_name = "DURATION")]
    delay: Option<Nanos>,
    /// Send a heartbeat at this interval, for a monitor that reports when they stop. Heartbeats
    /// report a failure or pause while an alert fires
    #[arg(long, value_name = "DURATION")]
    heartbeat: Option<Nanos>,
}

/// Runs a `peer alert` command.
pub async fn run(
    command: &AlertCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        AlertCommand::Add(args) => add(args, client, console).await,
        AlertCommand::Ls(args) => ls(args, client, console).await,
        AlertCommand::Active(args) => active(args, client, console).await,
        AlertCommand::Test(Name { name }) => {
            let path = format!("{}/test", path(name));
            client
                .without_retries()
                .post_empty::<EmptyResponse>(&path)
                .await?;
            console.line(&format!("{name} accepted the test message"))
        }
        AlertCommand::Rm(Name { name }) => {
            client.delete::<UpdateResponse>(&path(name)).await?;
            console.line(name)
        }
    }
}

fn path(name: &str) -> String {
    format!("/peer/receivers/{}", percent_encode(name))
}

async fn add(args: &Add, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let name = &args.receiver.name;
    let url = match &args.url_file {
        Some(file) => read_credential("--url-file", file)?,
        None => args.url.clone().unwrap_or_default(),
    };
    let secret = match &args.secret_file {
        Some(file) => Some(read_credential("--secret-file", file)?),
        None => None,
    };

    let spec = ReceiverSpec {
        url,
        format: args.format.as_deref().map(ReceiverType::from),
        secret,
        delay: args.delay.map(|Nanos(nanos)| nanos),
        heartbeat: args.heartbeat.map(|Nanos(nanos)| nanos),
    };
    client.put::<UpdateResponse>(&path(name), &spec).await?;

    console.note(&format!(
        "Check that messages arrive with: peer alert test {name}"
    ));
    console.line(name)
}

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    const HEADER: [&str; 5] = ["NAME", "TYPE", "FOR", "HEARTBEAT", "ERROR"];
    const FIELDS: [&str; 5] = ["Name", "Type", "For", "Heartbeat", "Error"];
    let mut rows = Vec::new();
    for receiver in client.get::<Vec<ReceiverStatus>>("/peer/receivers").await? {
        let cells = vec![
            receiver.name.clone(),
            receiver.format.to_string(),
            format_duration(receiver.delay),
            receiver.heartbeat.map(format_duration).unwrap_or_default(),
            receiver.error,
        ];
        rows.push(Row::new(receiver.name, &FIELDS, cells));
    }

    list::print_rows(args, &HEADER, rows, console)
}

async fn active(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    const HEADER: [&str; 4] = ["NAME", "STATE", "SINCE", "MESSAGE"];
    const FIELDS: [&str; 4] = ["Name", "State", "Since", "Message"];
    let mut rows = Vec::new();
    for alert in client.get::<AlertMessage>("/peer/alerts").await?.alerts {
        let cells = vec![
            alert.name.clone(),
            alert.state.to_string(),
            alert.since,
            alert.message,
        ];

        let mut row = Row::new(alert.name, &FIELDS, cells);
        row.fields.insert("ID".to_owned(), alert.id.into());
        row.fields
            .insert("Subject".to_owned(), alert.subject.into());
        rows.push(row);
    }

    list::print_rows(args, &HEADER, rows, console)
}
