//! `peer service ls`: lists services in the docker CLI's table format.

use crate::canary;
use crate::client::{Client, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference::familiar_name;
use crate::jobs;
use crate::list::{self as listing, FilteredListArgs, Row, short_id};
use crate::table::natural_cmp;
use clap::Args;
use peer_api_types::{ModeKind, PortConfig, PublishMode, RunState, Service};
use peer_compose::syntax::port_label;
use peer_model::spec::{PortLabel, SCHEDULE_LABEL};

const EXAMPLES: &str = "\
Examples:
  peer service ls
  peer service ls --filter name=web --filter label=tier=front
  peer service ls --format '{{.Name}} {{.Replicas}}'";

/// List services
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = EXAMPLES)]
pub struct Ls {
    #[command(flatten)]
    list: FilteredListArgs,
}

const HEADER: [&str; 6] = ["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"];
const FIELDS: [&str; 6] = ["ID", "Name", "Mode", "Replicas", "Image", "Ports"];

/// Runs `peer service ls`.
pub async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    print_services(&args.list, &[], client, console).await
}

/// Prints the services that match both the user's filters and `extra_filters`. Their notes
/// follow on stderr.
pub async fn print_services(
    args: &FilteredListArgs,
    extra_filters: &[(String, String)],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let filters = listing::encode_filters(&[&args.filter, extra_filters].concat());
    let parameters = [("status", Some("true")), ("filters", filters.as_deref())];
    let mut services: Vec<Service> = client
        .get(&with_optional_query("/services", &parameters))
        .await?;
    services.sort_by(|a, b| natural_cmp(a.name(), b.name()));

    let rows = services
        .iter()
        .map(|service| row(service, args.output.no_trunc))
        .collect();
    listing::print_rows(&args.output, &HEADER, rows, console)?;

    for service in &services {
        print_notes(service, console);
    }

    Ok(())
}

/// Prints what the tables of services and tasks do not show: port conflicts, and an unfinished
/// pre-start hook, which must succeed before the new tasks start.
pub fn print_notes(service: &Service, console: &mut Console) {
    for reason in &service.peer_port_conflicts {
        console.note(&format!("note: {reason}"));
    }

    if let Some(step) = &service.peer_awaited_step {
        let name = service.name();
        console.note(&format!(
            "note: {name} waits for {step}; see `peer service runs {name}`"
        ));
    }
}

fn row(service: &Service, no_trunc: bool) -> Row {
    let id = short_id(&service.id, no_trunc);
    let image = service.spec.image();
    let image = if no_trunc {
        image.to_owned()
    } else {
        familiar_name(image)
    };

    let cells = vec![
        id.clone(),
        service.name().to_owned(),
        mode(service).to_owned(),
        replicas_cell(service),
        image,
        ports_cell(service),
    ];

    Row::new(id, &FIELDS, cells)
}

/// Returns the service's mode as the MODE column shows it.
fn mode(service: &Service) -> &'static str {
    match service.spec.mode_kind() {
        Some(ModeKind::Global) => "global",
        Some(ModeKind::Replicated) => "replicated",
        Some(ModeKind::ReplicatedJob) => "replicated job",
        Some(ModeKind::GlobalJob) => "global job",
        Some(ModeKind::Other(_)) | None => "",
    }
}

/// Returns a note if the latest run of a scheduled job has ended without success.
fn last_run_note(job: &Service) -> &'static str {
    match job.peer_run_state {
        Some(RunState::Failed) => " (last run failed)",
        Some(RunState::TimedOut) => " (last run timed out)",
        Some(RunState::Unknown) => " (last run lost)",
        Some(RunState::Cancelled) => " (last run cancelled)",
        _ => "",
    }
}

/// Returns `RUNNING/DESIRED`, followed by notes in parentheses.
fn replicas_cell(service: &Service) -> String {
    let spec = &service.spec;
    let status = service.service_status.unwrap_or_default();
    let desired = status.desired_tasks;
    let completed = status.completed_tasks;

    let mut cell = format!("{}/{desired}", status.running_tasks);
    if let Some(schedule) = spec.label(SCHEDULE_LABEL) {
        let state = if jobs::is_suspended(spec) {
            "suspended"
        } else {
            "schedule"
        };
        return format!("{cell} ({state}: {schedule}){}", last_run_note(service));
    }

    match spec.mode_kind() {
        Some(ModeKind::ReplicatedJob) => {
            let total = spec
                .replicated_job()
                .and_then(|job| job.total_completions)
                .unwrap_or_default();
            cell.push_str(&format!(" ({completed}/{total} completed)"));
        }
        Some(ModeKind::GlobalJob) => {
            // For a global job, `desired` excludes the tasks that have completed.
            cell.push_str(&format!(" ({completed}/{} completed)", desired + completed))
        }
        _ if has_completed(service) => cell.push_str(" (completed)"),
        _ => {}
    }

    let max = spec
        .placement()
        .and_then(|placement| placement.max_replicas)
        .unwrap_or_default();
    if max > 0 && spec.mode_kind() == Some(ModeKind::Replicated) {
        cell.push_str(&format!(" (max {max} per node)"));
    }

    if let Some(canary) = canary::active(service) {
        cell.push_str(&format!(" ({})", canary::label(canary)));
    }

    cell
}

/// Returns true if the service has tasks, and all of them have exited successfully.
fn has_completed(service: &Service) -> bool {
    let progress = service.peer_progress.as_ref();
    progress.is_some_and(|progress| progress.is_complete && progress.desired_tasks > 0)
}

/// A range of consecutive published ports. The target ports are either consecutive or all the same.
struct PortRange<'a> {
    protocol: &'a str,
    /// The routing mesh options and the restrictions.
    label: PortLabel,
    published: Span,
    target: Span,
}

/// The port numbers from `first` to `last`, inclusive.
#[derive(Clone, Copy)]
struct Span {
    first: u32,
    last: u32,
}

impl Span {
    fn single(port: u16) -> Self {
        Self {
            first: port.into(),
            last: port.into(),
        }
    }

    fn is_single(self) -> bool {
        self.first == self.last
    }

    fn format(self) -> String {
        if self.is_single() {
            self.first.to_string()
        } else {
            format!("{}-{}", self.first, self.last)
        }
    }
}

impl PortRange<'_> {
    /// Returns true if `next`, which is a single port, continues this range.
    fn is_continued_by(&self, next: &Self) -> bool {
        if self.protocol != next.protocol || self.label != next.label {
            return false;
        }
        if next.published.first != self.published.last + 1 {
            return false;
        }

        // The second port of a range determines whether its targets are the same or consecutive.
        let has_same_target = next.target.first == self.target.last;
        let has_next_target = next.target.first == self.target.last + 1;
        if self.published.is_single() {
            has_same_target || has_next_target
        } else if self.target.is_single() {
            has_same_target
        } else {
            has_next_target
        }
    }

    fn format(&self) -> String {
        let options = if self.label == PortLabel::default() {
            String::new()
        } else {
            format!(" [{}]", self.label)
        };

        // The asterisk means all addresses.
        let is_everywhere = self.label.access.listen.is_empty();
        let addresses = if is_everywhere { "*:" } else { "" };

        format!(
            "{addresses}{}->{}/{}{options}",
            self.published.format(),
            self.target.format(),
            self.protocol
        )
    }
}

/// Formats the ingress ports with their routing mesh options. Consecutive ports are merged:
/// `*:80-81->80-81/tcp`.
fn ports_cell(service: &Service) -> String {
    let is_ingress = |port: &&PortConfig| port.publish_mode == Some(PublishMode::Ingress);
    let mut ports: Vec<&PortConfig> = service.endpoint.ports.iter().filter(is_ingress).collect();
    ports.sort_by_key(|port| (port.protocol_name(), port.published(), port.target()));

    let mut ranges: Vec<PortRange> = Vec::new();
    for port in ports {
        let next = PortRange {
            protocol: port.protocol_name(),
            label: port_label(&service.spec, port.published(), port.target()),
            published: Span::single(port.published()),
            target: Span::single(port.target()),
        };
        match ranges.last_mut() {
            Some(range) if range.is_continued_by(&next) => {
                range.published.last = next.published.last;
                range.target.last = next.target.last;
            }
            _ => ranges.push(next),
        }
    }

    let ranges: Vec<String> = ranges.iter().map(PortRange::format).collect();
    ranges.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::{FakeAgent, console, from_json};
    use serde_json::{Value, json};

    async fn run_ls(services: Value, args: &[&str]) -> (String, String) {
        #[derive(clap::Parser)]
        struct TestCli {
            #[command(flatten)]
            ls: Ls,
        }
        let agent = FakeAgent::start(move |_| (200, services.clone()));
        let (mut console, out, err) = console(false);
        let args: TestCli = clap::Parser::parse_from(std::iter::once(&"ls").chain(args));
        ls(&args.ls, &agent.client(), &mut console).await.unwrap();
        (out.text(), err.text())
    }

    #[tokio::test]
    async fn ls_output_matches_docker() {
        let (out, _) = run_ls(fixtures::services_two(), &[]).await;
        assert_eq!(out, fixtures::SERVICE_LS_TWO);
        let (out, _) = run_ls(json!([fixtures::service_greeters()]), &[]).await;
        assert_eq!(out, fixtures::SERVICE_LS);
        assert_eq!(
            run_ls(json!([]), &[]).await.0,
            "ID        NAME      MODE      REPLICAS   IMAGE     PORTS\n"
        );
    }

    #[tokio::test]
    async fn port_conflict_is_reported() {
        let mut service = fixtures::service_greeters();
        service["PeerPortConflicts"] = json!(["port 80/tcp leads to service a"]);
        let (_, err) = run_ls(json!([service]), &[]).await;
        assert_eq!(err, "note: port 80/tcp leads to service a\n");
    }

    #[tokio::test]
    async fn ls_prints_ids_or_json() {
        let services = || json!([fixtures::service_greeters()]);
        assert_eq!(run_ls(services(), &["-q"]).await.0, "6i7dqo2au2r1\n");
        let (out, _) = run_ls(services(), &["--format", "json"]).await;
        assert_eq!(
            serde_json::from_str::<Value>(&out).unwrap()["Ports"],
            "*:9000->5000/tcp"
        );
    }

    #[test]
    fn consecutive_ports_are_merged() {
        let ports = |list: &[(u64, u64)]| {
            let port = |(published, target): &(u64, u64)| json!({ "Protocol": "tcp", "PublishedPort": published, "TargetPort": target, "PublishMode": "ingress" });
            ports_cell(&from_json(
                json!({ "Endpoint": { "Ports": list.iter().map(port).collect::<Vec<_>>() } }),
            ))
        };
        assert_eq!(ports(&[(80, 80), (81, 81)]), "*:80-81->80-81/tcp");
        assert_eq!(ports(&[(80, 80), (81, 80)]), "*:80-81->80/tcp");
        assert_eq!(
            ports(&[(80, 80), (81, 81), (82, 80)]),
            "*:80-81->80-81/tcp, *:82->80/tcp"
        );
        assert_eq!(
            ports(&[(443, 8443), (80, 8080)]),
            "*:80->8080/tcp, *:443->8443/tcp"
        );
        let http = json!({
            "Spec": { "Labels": { "peer.port.81": "protocol=http", "peer.port.target.82": "listen=::1" } },
            "Endpoint": { "Ports": [
                { "Protocol": "tcp", "PublishedPort": 80, "TargetPort": 80, "PublishMode": "ingress" },
                { "Protocol": "tcp", "PublishedPort": 81, "TargetPort": 81, "PublishMode": "ingress" },
                { "Protocol": "tcp", "PublishedPort": 82, "TargetPort": 82, "PublishMode": "ingress" },
            ] },
        });
        assert_eq!(
            ports_cell(&from_json(http)),
            "*:80->80/tcp, *:81->81/tcp [protocol=http], 82->82/tcp [listen=::1]"
        );
    }
}
