//! `peer service inspect`: prints the agent's JSON unchanged, or in Docker's `--pretty` layout.

mod pretty;

use crate::client::{Client, no_such, service_path, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, parse_for_display, print_objects};
use crate::networks::network_names;
use clap::Args;
use peer_api_types::{Service, StringMap};
use pretty::format_pretty;

const EXAMPLES: &str = "\
Examples:
  peer service inspect web
  peer service inspect --pretty web
  peer service inspect --format '{{.Spec.Mode.Replicated.Replicas}}' web";

/// Display detailed information on one or more services
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Inspect {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
    /// Print the information in a human-friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Output format: json, or a Go template (e.g. '{{.Spec.Name}}')
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs `peer service inspect`. Missing services are reported after the others are printed.
pub async fn inspect(
    args: &Inspect,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut bodies = Vec::new();
    let mut errors = Vec::new();
    for service in &args.services {
        let path = with_query(&service_path(service), &[("insertDefaults", "true")]);
        match client.get_text(&path).await {
            Ok(text) => bodies.push(text),
            Err(error) if error.is_not_found() => {
                errors.push(no_such("service", service));
            }
            Err(error) => return Err(error.into()),
        }
    }

    if args.pretty {
        print_pretty(&bodies, client, console).await?;
    } else {
        let format = InspectFormat::<Service>::from_flag(args.format.as_deref());
        print_objects(&bodies, format, console)?;
    }
    combine_errors(errors)
}

/// Prints services in the `--pretty` layout. `bodies` are the agent's unparsed responses.
async fn print_pretty(
    bodies: &[String],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let services = bodies
        .iter()
        .map(|text| parse_for_display(text))
        .collect::<Result<Vec<Service>, _>>()?;

    let mut networks = StringMap::new();
    if services
        .iter()
        .any(|service| !service.endpoint.virtual_ips.is_empty())
    {
        // The list fails while the engine is unreachable. The output then shows ids.
        networks = network_names(client).await.unwrap_or_default();
    }

    for service in &services {
        console.print(&format_pretty(service, &networks, console.now()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    fn args(services: &[&str], pretty: bool) -> Inspect {
        Inspect {
            services: services.iter().map(ToString::to_string).collect(),
            pretty,
            format: None,
        }
    }

    #[tokio::test]
    async fn pretty_output_matches_docker_and_adds_virtual_ips() {
        let agent = FakeAgent::start(|request| {
            if request.path == "/networks" {
                return (
                    200,
                    json!([{ "Id": "rr9aho3ynlwgd5yhkrw02yme0", "Name": "ingress" }]),
                );
            }
            assert_eq!(request.path, "/services/greeters?insertDefaults=true");
            (200, fixtures::service_updated())
        });
        let (mut console, out, _) = console(false);
        console.set_now("2026-11-22T20:36:15.5Z");
        inspect(&args(&["greeters"], true), &agent.client(), &mut console)
            .await
            .unwrap();
        let virtual_ips = "Virtual IPs:\n ingress = 10.0.0.7/24\nPorts:";
        assert_eq!(
            out.text(),
            fixtures::SERVICE_PRETTY.replace("Ports:", virtual_ips)
        );
    }

    #[tokio::test]
    async fn template_renders_missing_optional_field_as_null() {
        let agent = FakeAgent::start(|_| (200, json!({ "ID": "1", "Endpoint": {} })));
        let (mut console, out, _) = console(false);
        let format = Some("{{json .UpdateStatus}}".to_owned());
        let args = Inspect {
            format,
            ..args(&["web"], false)
        };
        inspect(&args, &agent.client(), &mut console).await.unwrap();
        assert_eq!(out.text(), "null\n");
    }

    #[tokio::test]
    async fn inspect_prints_other_services_when_one_is_missing() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/services/web?insertDefaults=true" => (200, json!({ "ID": "1" })),
            _ => (404, json!({ "message": "service missing not found" })),
        });
        let (mut console, out, _) = console(false);
        let error = inspect(
            &args(&["missing", "web"], false),
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap_err();
        assert_eq!(out.text(), "[\n    {\n        \"ID\": \"1\"\n    }\n]\n");
        assert_eq!(
            (error.message(), error.code()),
            ("no such service: missing", 1)
        );
    }
}
