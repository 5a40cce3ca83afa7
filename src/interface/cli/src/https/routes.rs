//! `peer route`, and the URLs that a deploy prints for the routes of its services.
//!
//! A route is a service label. It leads to a service's port, or to a redirect.

use super::maintenance::{self, MaintenanceCommand};
use crate::client::{ApiResult, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::https;
use crate::list;
use crate::list::{ListArgs, Row};
use clap::{Args, Subcommand};
use peer_api_types::{HttpRoute, RouteState, ServiceSpec, TlsSettings};
use peer_model::spec::{Route, TlsMode};
use serde_json::json;

/// Lists the routes, and makes the node resolve their hosts.
const CHECKED_ROUTES_PATH: &str = "/peer/routes?check=true";

const LS_EXAMPLES: &str = "\
Examples:
  peer route ls
  peer route ls --format json
  peer route ls --format '{{.Route}} {{.State}} {{.NotAfter}}'";

/// Show the HTTP routes of services, or put a host into maintenance
#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// List the routes, with the reason if one does not work
    ///
    /// The node also resolves each host, and reports a name that does not point to the cluster.
    #[command(visible_alias = "list", after_help = LS_EXAMPLES)]
    Ls(LsArgs),
    /// Make every node respond to a host with 503, without changing a service
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),
}

/// Arguments of `peer route ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// Runs a `peer route` subcommand.
pub async fn run(
    command: &RouteCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        RouteCommand::Ls(args) => ls(&args.list, client, console).await,
        RouteCommand::Maintenance(command) => maintenance::run(command, client, console).await,
    }
}

/// Returns the routes in the labels of `spec`. It skips invalid labels, which the agent refuses.
pub fn routes_of(spec: &ServiceSpec) -> Vec<Route> {
    let labels = spec.labels.iter().flatten();
    labels
        .filter_map(|(key, value)| Route::from_label(key, value).ok().flatten())
        .collect()
}

/// Returns `HOST[/PATH]`, as `--route-rm` accepts it.
pub fn address(route: &HttpRoute) -> String {
    format!("{}{}", route.host, route.path.trim_end_matches('/'))
}

const HEADER: [&str; 9] = [
    "ROUTE", "SERVICE", "TARGET", "TLS", "REPLICAS", "RULES", "REFUSED", "STATE", "ERROR",
];
const FIELDS: [&str; 9] = [
    "Route", "Service", "Target", "TLS", "Replicas", "Rules", "Refused", "State", "Error",
];

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let routes: Vec<HttpRoute> = client.get(CHECKED_ROUTES_PATH).await?;
    list::print_rows(args, &HEADER, routes.iter().map(row).collect(), console)
}

fn row(route: &HttpRoute) -> Row {
    let mut target = route.target.to_string();
    let mut replicas = route.replicas.to_string();
    if !route.redirect.is_empty() {
        target = format!("redirect to {}", route.redirect);
        replicas = "-".to_owned();
    }

    // `Options` has the values of the rules.
    let mut rules = Vec::from_iter(route.rules.iter().filter_map(|it| it.split('=').next()));
    rules.dedup();
    let refused = route
        .refused
        .iter()
        .map(|(rule, count)| format!("{rule}={count}"));

    let cells = vec![
        address(route),
        route.service.clone(),
        target,
        route.tls.clone(),
        replicas,
        rules.join(","),
        Vec::from_iter(refused).join(","),
        route.state.to_string(),
        problems(route),
    ];
    let mut row = Row::new(address(route), &FIELDS, cells);

    for (name, value) in [
        ("Host", route.host.as_str()),
        ("Path", route.path.as_str()),
        ("Name", route.name.as_str()),
        ("Options", route.options.as_str()),
        ("DNS", route.dns.as_str()),
        ("NotAfter", route.not_after.as_deref().unwrap_or_default()),
        (
            "NextAttempt",
            route.next_attempt.as_deref().unwrap_or_default(),
        ),
    ] {
        row.fields.insert(name.to_owned(), json!(value));
    }
    row
}

/// Returns the route's error and the result of the DNS check on one line, which may be empty.
fn problems(route: &HttpRoute) -> String {
    let mut parts = Vec::new();
    if !route.error.is_empty() {
        parts.push(route.error.replace('\n', " "));
    }
    if !route.dns.is_empty() {
        parts.push(format!("DNS: {}", route.dns));
    }
    parts.join("; ")
}

/// Prints the URL and the state of each route of the named services, which have converged. With
/// `is_quiet`, it omits the routes that are ready.
///
/// The deploy has succeeded at this point, so a failed request is only a warning.
pub async fn report_urls(
    services: &[&str],
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) {
    if services.is_empty() {
        return;
    }

    if let Err(error) = print_urls(services, is_quiet, client, console).await {
        warn_state_unknown(&error.into(), console);
    }
}

/// Warns that the state of the routes could not be read because of `error`.
pub fn warn_state_unknown(error: &CliError, console: &mut Console) {
    console.warn(&format!(
        "cannot read the state of the routes: {error}; check it with: peer route ls"
    ));
}

async fn print_urls(
    services: &[&str],
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> ApiResult<()> {
    let routes: Vec<HttpRoute> = client.get(CHECKED_ROUTES_PATH).await?;
    let settings: TlsSettings = client.get(https::SETTINGS_PATH).await?;

    let mut are_all_ready = true;
    for route in &routes {
        if !services.contains(&route.service.as_str()) {
            continue;
        }

        let is_ready = route.state == RouteState::Ready;
        are_all_ready &= is_ready;
        if !is_ready || !is_quiet {
            console.note(&format!("{} {}", url(route, &settings), summary(route)));
        }
    }

    if !are_all_ready {
        console.note("Follow the state of the routes with: peer route ls");
    }
    Ok(())
}

fn url(route: &HttpRoute, settings: &TlsSettings) -> String {
    let HttpRoute { host, path, .. } = route;

    // The source of the certificate does not affect the URL.
    let mode = if route.tls == TlsMode::Off.as_str() {
        TlsMode::Off
    } else {
        TlsMode::Auto
    };
    mode.url(host, path, settings.http_port, settings.https_port)
}

/// Returns the route's state as the end of a sentence that starts with its URL.
fn summary(route: &HttpRoute) -> String {
    let problems = problems(route);

    match (&route.state, problems.is_empty()) {
        (RouteState::Ready, true) => "is ready".to_owned(),
        (RouteState::Ready, false) => format!("is served, with a warning: {problems}"),
        (state, true) => format!("is not ready ({state})"),
        (state, false) => format!("is not ready ({state}): {problems}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console, run_command};

    fn route(host: &str, service: &str) -> HttpRoute {
        HttpRoute {
            host: host.to_owned(),
            path: "/".to_owned(),
            service: service.to_owned(),
            target: 8080,
            tls: "auto".to_owned(),
            replicas: 2,
            state: RouteState::Ready,
            ..HttpRoute::default()
        }
    }

    fn agent() -> FakeAgent {
        let routes = [
            HttpRoute {
                path: "/api".to_owned(),
                tls: "off".to_owned(),
                ..route("a.test", "web")
            },
            HttpRoute {
                state: RouteState::NoCertificate,
                error: "the certificate is being ordered".to_owned(),
                dns: "has no address".to_owned(),
                ..route("b.test", "web")
            },
            route("c.test", "other"),
        ];
        let settings = TlsSettings {
            http_port: 80,
            https_port: 8443,
            ..TlsSettings::default()
        };

        FakeAgent::start(move |request| match request.path.as_str() {
            CHECKED_ROUTES_PATH => (200, json!(routes)),
            _ => (200, json!(settings)),
        })
    }

    #[tokio::test]
    async fn ls_shows_error_and_dns_finding() {
        let line = "route ls --format {{.Route}}|{{.State}}|{{.Error}}";
        let output = run_command(line, &agent()).await;

        output.result.unwrap();
        assert_eq!(
            output.out,
            "a.test/api|ready|\n\
             b.test|no-certificate|the certificate is being ordered; DNS: has no address\n\
             c.test|ready|\n"
        );
    }

    #[tokio::test]
    async fn report_shows_urls_of_service_and_omits_ready_ones_if_quiet() {
        let not_ready = "https://b.test:8443/ is not ready (no-certificate): the certificate is \
                         being ordered; DNS: has no address\n\
                         Follow the state of the routes with: peer route ls\n";
        let agent = agent();

        for (is_quiet, ready) in [(false, "http://a.test/api is ready\n"), (true, "")] {
            let (mut console, _, err) = console(false);
            report_urls(&["web"], is_quiet, &agent.client(), &mut console).await;
            assert_eq!(err.text(), format!("{ready}{not_ready}"));
        }
    }
}
