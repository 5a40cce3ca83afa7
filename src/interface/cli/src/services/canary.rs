//! The flags that set a canary policy, and `peer service promote` and `peer service abort`.
//!
//! A *preview port* reaches only the new revision of a canary release. A service label holds each
//! port's options and its *access*: `listen` and `allow`, which restrict the local addresses and
//! the clients.

use super::flags::{WaitArgs, edit_list};
use super::write::AcceptedWrite;
use crate::canary;
use crate::client::{Client, fetch_service, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::set_label;
use crate::progress::Operation;
use clap::Args;
use peer_api_types::{PortConfig, PublishMode, ServiceSpec, UpdateResponse, percent_encode};
use peer_compose::syntax::{options_label_of, port_label, remove_options};
use peer_model::spec::{
    BLUE_GREEN_STEPS, CANARY_LABEL, CanaryStepsError, PortLabel, parse_canary_steps,
};

/// The flags of `service create` and `service update` for canary releases.
#[derive(Debug, Default, Args)]
pub struct CanaryFlags {
    /// Release updates in steps that give the new revision these percentages of the traffic, and
    /// roll back if it is worse. A step is PERCENT[:DURATION|:manual] and lasts 1m by default (e.g.
    /// 10,50 or 5:10m,25:manual; off to disable)
    #[arg(long, value_name = "STEPS", value_parser = parse_steps, help_heading = "Updates")]
    canary: Option<String>,
    /// Start all new tasks without traffic, and wait for `peer service promote` (same as --canary
    /// 0:manual)
    #[arg(long, conflicts_with = "canary", help_heading = "Updates")]
    blue_green: bool,
    /// Also publish the service on this port, which reaches only the new revision during a canary
    /// release
    #[arg(
        long,
        value_name = "PORT",
        value_parser = clap::value_parser!(u16).range(1..),
        help_heading = "Updates"
    )]
    preview_port: Option<u16>,
}

/// Validates `--canary`, and returns "" for `off`.
fn parse_steps(text: &str) -> Result<String, CanaryStepsError> {
    if ["", "off", "none"].contains(&text) {
        Ok(String::new())
    } else {
        parse_canary_steps(text).map(|_| text.to_owned())
    }
}

impl CanaryFlags {
    /// Applies the flags to `spec`, which must already have its other ports.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if let Some(steps) = &self.canary {
            set_label(spec, CANARY_LABEL, steps);
        } else if self.blue_green {
            set_label(spec, CANARY_LABEL, BLUE_GREEN_STEPS);
        }

        if let Some(number) = self.preview_port {
            set_preview_port(spec, number)?;
        }
        Ok(())
    }
}

/// Publishes the service's only target port again as `number`. It replaces earlier preview ports.
fn set_preview_port(spec: &mut ServiceSpec, number: u16) -> Result<(), CliError> {
    let ingress = spec
        .ports()
        .iter()
        .filter(|port| port.publish_mode != Some(PublishMode::Host));
    let (previews, others): (Vec<PortConfig>, Vec<PortConfig>) = ingress
        .cloned()
        .partition(|port| label_of(spec, port).options.preview);

    let Some(main) = others
        .first()
        .filter(|first| others.iter().all(|port| port.target() == first.target()))
    else {
        return Err(CliError::usage(
            "--preview-port requires a service that publishes exactly one target port",
        )
        .hint(format!(
            "name the target yourself by publishing published={number},target=PORT,preview=true"
        )));
    };
    if others.iter().any(|port| port.published() == number) {
        return Err(CliError::usage(format!(
            "--preview-port: the service already publishes port {number}: use another port"
        )));
    }

    // The preview port leads to the same target, so it must not be more open than the others.
    // Its `listen` and `allow` each come from the first of these that has one: its own label, an
    // earlier preview port, the other ports.
    let mut label = label_of(spec, main);
    label.options.preview = true;
    for port in &others {
        label.access = label.access.or(label_of(spec, port).access);
    }
    for old in &previews {
        label.access = label_of(spec, old).access.or(label.access);
    }
    let own = port_label(spec, number, main.target());
    label.access = own.access.or(label.access);

    let preview = PortConfig {
        name: None,
        published_port: Some(number),
        ..main.clone()
    };

    for old in &previews {
        remove_options(spec, &options_label_of(old));
    }
    set_label(spec, &options_label_of(&preview), &label.to_string());

    // A preview port that stays the same keeps its position, so that the spec does not change.
    let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
    edit_list(ports, |ports| {
        ports.retain(|port| *port == preview || !previews.contains(port));
        if !ports.contains(&preview) {
            ports.push(preview);
        }
    });
    Ok(())
}

/// Returns the routing mesh options, `listen` and `allow` of one of the spec's ports.
fn label_of(spec: &ServiceSpec, port: &PortConfig) -> PortLabel {
    port_label(spec, port.published(), port.target())
}

const PROMOTE_EXAMPLES: &str = "\
Examples:
  peer service promote web                continue with the next step
  peer service promote --full web         end all steps, and complete the update";

/// End the current step of a canary release, and wait for the rollout
#[derive(Debug, Args)]
#[command(after_help = PROMOTE_EXAMPLES)]
pub struct Promote {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    service: String,
    /// End the remaining steps too
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    wait_args: WaitArgs,
}

const ABORT_EXAMPLES: &str = "\
Examples:
  peer service abort web
  peer service abort -d web               do not wait for the rollback";

/// Return all traffic of a canary release to the stable revision, and roll back
#[derive(Debug, Args)]
#[command(after_help = ABORT_EXAMPLES)]
pub struct Abort {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    wait_args: WaitArgs,
}

/// Runs `peer service promote`.
pub async fn promote(
    args: &Promote,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let service = fetch_service(&args.service, client).await?;

    // Naming the step keeps this command from ending a later step, if the release advances
    // meanwhile.
    let release = canary::active(&service);
    let step = release.map(|release| release.step.to_string());
    let parameters = [
        ("change", release.map(|release| release.change.as_str())),
        ("step", step.as_deref()),
        ("full", args.full.then_some("true")),
    ];
    send(&service.id, "promote", &parameters, client, console).await?;

    console.line(&args.service)?;
    let write = AcceptedWrite {
        id: &service.id,
        display_name: &args.service,
        revision: None,
        operation: Operation::Deploy,
    };
    write
        .wait_unless_detached(args.wait_args, client, console)
        .await
}

/// Runs `peer service abort`.
pub async fn abort(args: &Abort, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let id = fetch_service(&args.service, client).await?.id;
    send(&id, "abort", &[], client, console).await?;

    console.line(&args.service)?;
    let write = AcceptedWrite {
        id: &id,
        display_name: &args.service,
        revision: None,
        operation: Operation::Abort,
    };
    write
        .wait_unless_detached(args.wait_args, client, console)
        .await
}

/// Sends a command and prints its warnings.
async fn send(
    id: &str,
    command: &str,
    parameters: &[(&str, Option<&str>)],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = with_optional_query(
        &format!("/peer/services/{}/{command}", percent_encode(id)),
        parameters,
    );
    let response: UpdateResponse = client.post_empty(&path).await?;
    console.print_warnings(&response.warnings);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    fn publishing(targets: &[u16]) -> ServiceSpec {
        let ports: Vec<_> = targets
            .iter()
            .map(|port| json!({ "TargetPort": port, "PublishedPort": port }))
            .collect();
        from_json(
            json!({ "Labels": { "peer.port.80": "protocol=http" }, "EndpointSpec": { "Ports": ports } }),
        )
    }

    #[test]
    fn preview_port_copies_options_and_replaces_earlier_one() {
        let mut spec = publishing(&[80]);
        for number in [8081, 8082, 8082] {
            set_preview_port(&mut spec, number).unwrap();
        }
        let ports: Vec<_> = spec
            .ports()
            .iter()
            .map(|port| (port.published(), port.target()))
            .collect();
        assert_eq!(ports, [(80, 80), (8082, 80)]);
        assert_eq!(
            spec.label("peer.port.8082"),
            Some("protocol=http,preview=true")
        );
        assert_eq!(spec.label("peer.port.8081"), None);
    }

    #[test]
    fn preview_port_needs_one_target_and_a_new_number() {
        for (targets, number, expected) in [
            (&[][..], 81, "exactly one"),
            (&[80, 443], 81, "exactly one"),
            (&[80], 80, "already publishes"),
        ] {
            let error = set_preview_port(&mut publishing(targets), number).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }
}
