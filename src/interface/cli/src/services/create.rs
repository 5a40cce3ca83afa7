//! `peer service create`: converts flags to the same `ServiceSpec` that the docker CLI sends.

use super::flags::ServiceFlags;
use super::references::ReferenceArgs;
use super::{mounts, routes};
use crate::error::CliError;
use crate::flag_values::{self, set_label};
use clap::Args;
use peer_api_types::{
    ContainerSpec, DnsConfig, EndpointSpec, GenericResource, ModeKind, Mount, Placement,
    PlacementPreference, ReplicatedJob, ResolutionMode, ResourceRequirements, Resources,
    ServiceMode, ServiceSpec, TaskSpec, Ulimit, omit_empty,
};
use peer_compose::syntax::{Port, Ports, parse_ulimit, store_restrictions};
use peer_model::spec::PortOptions;
use peer_model::spec::Route;
use peer_model::spec::devices::{self, Device};
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  peer service create --name web --replicas 3 --publish 80:8080 nginx:1.29
  peer service create --name api --publish published=80,target=8080,protocol=http acme/api:3
  peer service create --name shop --route host=shop.example.com,target=8080 acme/shop:1
  peer service create --name db --mount type=volume,source=data,target=/data \\
      --constraint node.labels.disk==ssd postgres:18
  peer service create --name agent --mode global acme/agent:7 --verbose
  peer service create --name migrate --mode replicated-job --restart-max-attempts 3 \
acme/web:7 ./migrate
  peer service create --name web --pre-start './manage.py migrate' acme/web:7
  peer service create --name report --schedule '0 3 * * *' acme/web:7 ./report
  peer service create -d --name api --health-cmd 'curl -f localhost' \\
      --update-order start-first --update-failure-action rollback acme/api:3";

/// Create a service and wait until its tasks are running
#[derive(Debug, Args)]
#[command(
    override_usage = "peer service create [OPTIONS] IMAGE [COMMAND] [ARG...]",
    after_help = EXAMPLES
)]
pub struct Create {
    /// Service name (generated if omitted)
    #[arg(long)]
    name: Option<String>,
    /// Service mode: replicated, global (one task per node), replicated-job or global-job (run to
    /// completion). The default is replicated, or replicated-job with --schedule
    #[arg(
        long,
        value_name = "MODE",
        value_parser = ["replicated", "global", "replicated-job", "global-job"],
        hide_possible_values = true
    )]
    mode: Option<String>,
    /// Publish a port on every node (e.g. 80:8080[/udp] or published=80,target=8080,mode=host). The
    /// long form also accepts routing mesh options: protocol=http|h2c, sticky=source, prefer=local,
    /// proxy-protocol=v1|v2, preview=true. For a private port, listen=ADDRESS|CIDR selects the
    /// nodes' addresses and allow=CIDR the clients; both can be repeated
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<Ports>,
    /// Serve a host over HTTPS on every node (e.g. host=app.example.com,target=8080). Further
    /// options: path=/PREFIX, strip-path=true, tls=auto|custom|off, http=redirect|allow,
    /// hsts=DURATION, max-body=SIZE, protocol=http|h2c, sticky=source, prefer=local, preview=true,
    /// and redirect=HOST in place of target
    #[arg(long, value_name = "ROUTE", value_parser = Route::parse)]
    route: Vec<Route>,
    /// Set an environment variable (KEY alone copies the value from the current environment)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = flag_values::parse_env)]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Add a service label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair)]
    label: Vec<(String, String)>,
    /// Add a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair)]
    container_label: Vec<(String, String)>,
    /// Attach a filesystem mount (type=bind|volume|tmpfs,source=…,target=…[,readonly][,…])
    #[arg(long, value_name = "MOUNT", value_parser = mounts::parse)]
    mount: Vec<Mount>,
    /// Add a placement constraint (e.g. node.labels.zone==east)
    #[arg(
        long,
        value_name = "EXPRESSION",
        value_parser = flag_values::parse_constraint,
        help_heading = "Resources and placement"
    )]
    constraint: Vec<String>,
    /// Reserve a user-defined resource (e.g. gpu=2)
    #[arg(
        long,
        value_name = "KIND=NUMBER",
        value_parser = flag_values::parse_generic_resource,
        help_heading = "Resources and placement"
    )]
    generic_resource: Vec<(String, u64)>,
    /// Add a placement preference (e.g. spread=node.labels.zone)
    #[arg(
        long,
        value_name = "PREFERENCE",
        value_parser = flag_values::parse_spread,
        help_heading = "Resources and placement"
    )]
    placement_pref: Vec<String>,
    /// Set a custom DNS server
    #[arg(long, value_name = "IP", value_parser = flag_values::parse_ip)]
    dns: Vec<String>,
    /// Set a custom DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Add a custom host-to-IP mapping (e.g. db:10.0.0.9)
    #[arg(long, value_name = "HOST:IP", value_parser = flag_values::parse_host)]
    pub host: Vec<String>,
    /// Set a sysctl option (e.g. net.core.somaxconn=1024)
    #[arg(long, value_name = "KEY=VALUE", value_parser = flag_values::parse_pair_with_value)]
    sysctl: Vec<(String, String)>,
    /// Set a ulimit (e.g. nofile=1024:2048)
    #[arg(long, value_name = "LIMIT", value_parser = parse_ulimit)]
    ulimit: Vec<Ulimit>,
    /// Add a host device to the containers (HOST-PATH[:CONTAINER-PATH[:PERMISSIONS]])
    #[arg(long, value_name = "DEVICE")]
    device: Vec<Device>,
    /// Add a supplementary user group to the containers
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// The secrets, configs and networks that the service uses.
    #[command(flatten)]
    pub references: ReferenceArgs,
    /// The flags shared with `service update`.
    #[command(flatten)]
    pub shared: ServiceFlags,
    /// Image to run, optionally followed by a command that overrides the image's CMD
    #[arg(
        value_name = "IMAGE [COMMAND] [ARG...]",
        required = true,
        num_args = 1..,
        trailing_var_arg = true
    )]
    image: Vec<String>,
}

impl Create {
    /// Builds the spec from the flags. The image, secrets, configs and networks are not resolved
    /// yet. Fails if flags conflict or an env file cannot be read.
    pub fn to_spec(&self) -> Result<ServiceSpec, CliError> {
        let ports = self.publish.iter().flat_map(|ports| &ports.0);
        let mut spec = ServiceSpec {
            name: self.name.clone().and_then(omit_empty),
            labels: Some(self.label.iter().cloned().collect()),
            mode: Some(self.mode()),
            task_template: Some(self.task()?),
            endpoint_spec: Some(EndpointSpec {
                mode: Some(ResolutionMode::Vip),
                ports: omit_empty(ports.clone().map(Port::to_config).collect()),
                ..Default::default()
            }),
            ..Default::default()
        };

        for port in ports
            .clone()
            .filter(|port| port.options != PortOptions::default())
        {
            // Docker's spec has no field for routing mesh options, so they become labels.
            port.store_options(&mut spec);
        }
        store_restrictions(ports, &mut spec)
            .map_err(|error| CliError::usage(format!("--publish: {error}")))?;

        if !self.device.is_empty() {
            let label = devices::format_devices(&self.device);
            set_label(&mut spec, devices::DEVICES_LABEL, &label);
        }

        routes::add("--route", &self.route, &mut spec)?;
        self.shared.apply(&mut spec)?;
        Ok(spec)
    }

    fn mode(&self) -> ServiceMode {
        let kind = match self.mode.as_deref() {
            Some(name) => ModeKind::from(name),
            None if self.shared.runs.sets_schedule() => ModeKind::ReplicatedJob,
            None => ModeKind::Replicated,
        };

        let mut mode = ServiceMode::default();
        match kind {
            ModeKind::Global => mode.global = Some(Default::default()),
            ModeKind::GlobalJob => mode.global_job = Some(Default::default()),
            ModeKind::ReplicatedJob => {
                // Always send both fields, because other clients do not apply defaults. Without
                // `--max-concurrent`, all tasks run at once.
                let total = self.shared.replicas.or(Some(1));
                mode.replicated_job = Some(ReplicatedJob {
                    max_concurrent: total,
                    total_completions: total,
                    ..Default::default()
                });
            }
            ModeKind::Replicated | ModeKind::Other(_) => mode.replicated = Some(Default::default()),
        }
        mode
    }

    fn task(&self) -> Result<TaskSpec, CliError> {
        let generic = self
            .generic_resource
            .iter()
            .map(|(kind, count)| GenericResource::discrete(kind, *count));

        Ok(TaskSpec {
            container_spec: Some(self.container()?),
            resources: Some(ResourceRequirements {
                limits: Some(Default::default()),
                reservations: Some(Resources {
                    generic_resources: omit_empty(generic.collect()),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            placement: Some(Placement {
                constraints: omit_empty(self.constraint.clone()),
                preferences: omit_empty(
                    self.placement_pref
                        .iter()
                        .map(PlacementPreference::spread_over)
                        .collect(),
                ),
                ..Default::default()
            }),
            force_update: Some(0),
            ..Default::default()
        })
    }

    fn container(&self) -> Result<ContainerSpec, CliError> {
        let (image, args) = self
            .image
            .split_first()
            .ok_or_else(|| CliError::usage("an image is required"))?;
        if image.is_empty() {
            return Err(CliError::usage("the image name is empty"));
        }

        let env = self.environment()?;
        self.check_mount_targets()?;

        let mut ulimits = self.ulimit.clone();
        ulimits.sort_by(|a, b| a.name.cmp(&b.name));

        Ok(ContainerSpec {
            image: Some(image.clone()),
            args: omit_empty(args.to_vec()),
            init: Some(false),
            env: omit_empty(env),
            labels: omit_empty(self.container_label.iter().cloned().collect()),
            mounts: omit_empty(self.mount.clone()),
            hosts: omit_empty(self.host.clone()),
            groups: omit_empty(self.group.clone()),
            dns_config: Some(DnsConfig {
                nameservers: omit_empty(self.dns.clone()),
                search: omit_empty(self.dns_search.clone()),
                options: omit_empty(self.dns_option.clone()),
                ..Default::default()
            }),
            sysctls: omit_empty(self.sysctl.iter().cloned().collect()),
            ulimits: omit_empty(ulimits),
            ..Default::default()
        })
    }

    /// Returns the variables of the env files and of `--env`. The last assignment wins.
    fn environment(&self) -> Result<Vec<String>, CliError> {
        let mut env = Vec::new();
        for file in &self.env_file {
            let variables = flag_values::read_env_file(file).map_err(|error| {
                CliError::new(format!("--env-file {}: {error}", file.display())).hint(
                    "expected a file with one KEY=VALUE per line; use --env to set a single \
                     variable",
                )
            })?;
            env.extend(variables);
        }

        env.extend(self.env.iter().cloned());
        Ok(flag_values::dedup_env(env))
    }

    /// Fails if two mounts have the same target.
    fn check_mount_targets(&self) -> Result<(), CliError> {
        let mut targets: Vec<&str> = self.mount.iter().map(mounts::target).collect();
        targets.sort_unstable();

        if let Some([duplicate, _]) = targets.windows(2).find(|pair| pair.first() == pair.last()) {
            return Err(CliError::usage(format!(
                "--mount: two mounts have the target {duplicate}"
            )));
        }
        Ok(())
    }
}
