//! `peer token`: join tokens and the metrics token.

use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::list;
use crate::list::{ListArgs, Row};
use crate::units;
use crate::units::parse_lifetime;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use peer_api_types::{
    ClusterStatus, ErrorBody, IssueTokenRequest, IssueTokenResponse, JoinTokenInfo,
    RotateTokenResponse, TokenResponse, UpdateResponse, percent_encode,
};
use peer_model::trust::DEFAULT_TOKEN_LIFETIME;
use peer_model::units::Nanos;
use std::time::Duration;

const EXAMPLES: &str = "\
Examples:
  peer token                              print a command that adds a full node
  peer token --role worker --uses 1       print a command that adds one worker
  TOKEN=$(sudo peer token -q)             print only the token
  peer token --rotate                     invalidate all join tokens and issue a new one
  peer token --metrics -q > FILE          save the read-only token for Prometheus";

/// Issue, list or revoke join tokens, or show the metrics token
///
/// Each run issues a new join token. The cluster does not store its secret, so it is shown only
/// once.
#[derive(Debug, Default, Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// Only display the token
    #[arg(short, long)]
    quiet: bool,
    /// Role of the nodes that join with the token (default: full)
    #[arg(long, value_name = "full|worker")]
    #[arg(value_parser = ["full", "manager", "worker"], hide_possible_values = true)]
    role: Option<String>,
    /// How long the token is valid, for example 10m or 7d (default: 1h)
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    expires: Option<Nanos>,
    /// How many nodes can join with the token (default: no limit)
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// First invalidate all join tokens, or replace the metrics token; existing nodes are not
    /// affected
    #[arg(long)]
    rotate: bool,
    /// Select the token that reads /metrics on every node and grants nothing else
    #[arg(long, conflicts_with_all = ["role", "expires", "uses"])]
    metrics: bool,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List the issued join tokens, without their secrets
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer token ls\n  peer token ls --format '{{.ID}} {{.Status}}'"
    )]
    Ls(ListArgs),
    /// Invalidate one or more join tokens; nodes that have joined with them are not affected
    #[command(after_help = "Examples:\n  peer token revoke 4kzq8w1n0c6hvx2m9s7tjb3re")]
    Revoke {
        /// ID or ID prefix of a token, shown by `peer token ls`
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
    },
}

/// Runs `peer token` or one of its subcommands.
pub async fn run(args: &TokenArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    match &args.command {
        Some(TokenCommand::Ls(args)) => ls(args, client, console).await,
        Some(TokenCommand::Revoke { ids }) => revoke(ids, client, console).await,
        None if args.metrics => metrics_token(args, client, console).await,
        None => issue(args, client, console).await,
    }
}

async fn issue(args: &TokenArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let expires_in = args.expires.map(|nanos| nanos.0);
    let request = IssueTokenRequest {
        role: args.role.clone(),
        expires_in,
        max_uses: args.uses,
    };
    let path = if args.rotate {
        "/peer/tokens/rotate"
    } else {
        "/peer/tokens"
    };

    let IssueTokenResponse {
        token,
        id,
        role,
        warnings,
        ..
    } = client.post(path, &request).await.map_err(error_for_flag)?;
    console.print_warnings(&warnings);
    if args.quiet {
        return console.line(&token);
    }

    let status: ClusterStatus = client.get("/peer/status").await?;
    let addr = match status.node.addr.as_str() {
        "" => "HOST",
        addr => addr,
    };

    if args.rotate {
        console.line("The join tokens were rotated. All earlier tokens are no longer valid.\n")?;
    }

    let noun = if role == "worker" { "worker" } else { "node" };
    let lifetime =
        units::format_age(expires_in.map_or(DEFAULT_TOKEN_LIFETIME, Duration::from_nanos))
            .to_lowercase();
    let limit = match args.uses {
        None => String::new(),
        Some(1) => ", and admits one node".to_owned(),
        Some(uses) => format!(", and admits {uses} nodes"),
    };

    console.line(&format!(
        "To add a {noun} to this cluster, run the following command on it:\n\
         \n    peer start --join {addr} --token {token}\n\n\
         The token expires in {lifetime}{limit}.\n\
         To revoke it, run: peer token revoke {id}"
    ))
}

/// Converts an API error, and replaces the name of a request field with the flag that set it.
fn error_for_flag(error: ApiError) -> CliError {
    match error.body().and_then(ErrorBody::field_and_reason) {
        Some(("ExpiresIn", reason)) => CliError::usage(format!("--expires: {reason}")),
        Some(("MaxUses", reason)) => CliError::usage(format!("--uses: {reason}")),
        _ => error.into(),
    }
}

async fn metrics_token(
    args: &TokenArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let token = if args.rotate {
        let response: RotateTokenResponse = client.post_empty("/peer/metrics/token/rotate").await?;
        console.print_warnings(&response.warnings);
        response.token
    } else {
        let response: TokenResponse = client.get("/peer/metrics/token").await?;
        response.token
    };

    if args.quiet {
        return console.line(&token);
    }

    if args.rotate {
        console.line("The metrics token was rotated. The old token is no longer valid.\n")?;
    }
    console.line(&format!(
        "To read /metrics on any node, send this header:\n\n    Authorization: Bearer {token}\n"
    ))
}

const HEADER: [&str; 6] = ["ID", "ROLE", "STATUS", "USES", "CREATED", "EXPIRES"];
const FIELDS: [&str; 6] = ["ID", "Role", "Status", "Uses", "Created", "Expires"];

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let tokens: Vec<JoinTokenInfo> = client.get("/peer/tokens").await?;
    let now = console.now();
    let rows = tokens.into_iter().map(|token| row(token, now)).collect();
    list::print_rows(args, &HEADER, rows, console)
}

fn row(token: JoinTokenInfo, now: Timestamp) -> Row {
    let uses = match token.uses.zip(token.max_uses) {
        Some((uses, max)) => format!("{uses}/{max}"),
        None => "unlimited".to_owned(),
    };

    let cells = vec![
        token.id.clone(),
        token.role,
        token.status,
        uses,
        units::format_ago(&token.created_at, now),
        format_expiry(&token.expires_at, now),
    ];
    Row::new(token.id, &FIELDS, cells)
}

/// Formats an RFC 3339 timestamp as "in 5 minutes" or "5 minutes ago".
fn format_expiry(expires_at: &str, now: Timestamp) -> String {
    // The conversion fails for a time in the past.
    if let Ok(time) = expires_at.parse::<Timestamp>()
        && let Ok(remaining) = Duration::try_from(time.duration_since(now))
    {
        return format!("in {}", units::format_age(remaining).to_lowercase());
    }

    units::format_ago(expires_at, now)
}

async fn revoke(ids: &[String], client: &Client, console: &mut Console) -> Result<(), CliError> {
    // Every token contains this marker. A token must not be sent in a URL, because the agent may
    // log it.
    if ids.iter().any(|id| id.contains("PEERTKN")) {
        return Err(
            CliError::usage("expected the ID of a token, not the token itself")
                .hint("list the IDs with: peer token ls"),
        );
    }

    let mut errors = Vec::new();
    for id in ids {
        let path = format!("/peer/tokens/{}/revoke", percent_encode(id));
        match client.post_empty::<UpdateResponse>(&path).await {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(id)?;
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    #[tokio::test]
    async fn token_prints_join_command_unless_quiet() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/peer/tokens" => (200, json!({ "Token": "PEERTKN-2-a-b" })),
            "/peer/tokens/rotate" => (
                200,
                json!({ "Token": "PEERTKN-2-a-c", "ID": "t1", "Role": "full" }),
            ),
            _ => (200, json!({ "Node": { "Addr": "10.0.0.1:7373" } })),
        });
        let (mut console, out, _) = console(false);
        run(
            &TokenArgs {
                quiet: true,
                ..TokenArgs::default()
            },
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap();
        assert_eq!(out.text(), "PEERTKN-2-a-b\n");
        let args = TokenArgs {
            rotate: true,
            uses: Some(2),
            ..TokenArgs::default()
        };
        run(&args, &agent.client(), &mut console).await.unwrap();
        assert!(
            out.text()
                .contains("    peer start --join 10.0.0.1:7373 --token PEERTKN-2-a-c\n")
        );
        assert!(
            out.text()
                .ends_with("admits 2 nodes.\nTo revoke it, run: peer token revoke t1\n"),
            "{}",
            out.text()
        );
    }

    #[tokio::test]
    async fn revoke_does_not_send_a_whole_token() {
        let agent = FakeAgent::start(|_| (200, json!({})));
        let (mut console, _, _) = console(false);
        revoke(&["PEERTKN-2-a-b".to_owned()], &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert!(agent.requests().is_empty());
    }
}
