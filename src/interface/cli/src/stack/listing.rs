//! `peer stack ls`, `peer stack ps` and `peer stack services`.

use super::target::StackArg;
use super::{deployed_services, no_such_stack};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, FilteredListArgs, Row};
use crate::table::natural_cmp;
use crate::units::{format_age, format_ago};
use crate::{services, tasks};
use clap::Args;
use jiff::Timestamp;
use peer_api_types::StackStatus;
use peer_compose::NAMESPACE_LABEL;
use serde_json::json;
use std::time::Duration;

const HEADER: [&str; 5] = ["NAME", "SERVICES", "STATE", "LAST RELEASE", "EXPIRES"];
const FIELDS: [&str; 5] = ["Name", "Services", "State", "LastRelease", "Expires"];

/// Arguments of `peer stack ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: FilteredListArgs,
}

/// Arguments of `peer stack ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    #[command(flatten)]
    stack: StackArg,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

/// Arguments of `peer stack services`.
#[derive(Debug, Args)]
pub struct ServicesArgs {
    #[command(flatten)]
    stack: StackArg,
    #[command(flatten)]
    list: FilteredListArgs,
}

pub async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let filters = &args.list.filter;
    if let Some((key, _)) = filters.iter().find(|(key, _)| key != "name") {
        return Err(CliError::usage(format!(
            "--filter {key}: stacks can only be filtered by name, such as name=web"
        )));
    }

    let mut stacks: Vec<StackStatus> = client.get("/peer/stacks").await?;
    stacks.sort_by(|a, b| natural_cmp(&a.name, &b.name));

    // Names match by prefix, as in `service ls`.
    if !filters.is_empty() {
        stacks.retain(|stack| filters.iter().any(|(_, name)| stack.name.starts_with(name)));
    }

    let now = console.now();
    let rows = stacks.iter().map(|stack| row(stack, now));
    list::print_rows(&args.list.output, &HEADER, rows.collect(), console)
}

fn row(stack: &StackStatus, now: Timestamp) -> Row {
    let last_release = stack.last_release.as_ref().map(|release| {
        let age = format_ago(&release.submitted, now);
        format!("{} ({}, {age})", release.number, release.state)
    });
    let expires = stack.expires.parse::<Timestamp>().ok().map(|time| {
        let left = Duration::try_from(time.duration_since(now)).unwrap_or_default();
        format!("in {}", format_age(left).to_lowercase())
    });

    let cells = vec![
        stack.name.clone(),
        stack.services.to_string(),
        stack.state.to_string(),
        last_release.unwrap_or_default(),
        expires.unwrap_or_default(),
    ];
    let mut row = Row::new(stack.name.clone(), &FIELDS, cells);

    row.fields
        .insert("ExpiresAt".to_owned(), json!(stack.expires));
    row.fields.insert("URLs".to_owned(), json!(stack.urls));
    row
}

pub async fn ps(args: &PsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    let services = deployed_services(&stack, client).await?;
    if services.is_empty() {
        return Err(no_such_stack(&stack));
    }

    let services = Vec::from_iter(services.into_values());
    tasks::print_tasks(
        &args.tasks,
        tasks::Owners::Services(&services),
        client,
        console,
    )
    .await
}

pub async fn services(
    args: &ServicesArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    if deployed_services(&stack, client).await?.is_empty() {
        return Err(no_such_stack(&stack));
    }

    let stack_filter = [("label".to_owned(), format!("{NAMESPACE_LABEL}={stack}"))];
    services::list::print_services(&args.list, &stack_filter, client, console).await
}
