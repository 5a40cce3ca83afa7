//! `peer service create`: converts flags to the same `ServiceSpec` that the docker CLI sends.

use super::flags::{ServiceFlags, put_label};
use super::mounts::Mount;
use super::ports::{PortJson, Ports};
use super::references::ReferenceArgs;
use super::values;
use crate::error::CliError;
use crate::json::{Object, child_object, put, put_list, put_nonempty, put_strings};
use clap::Args;
use peer_api_types::Ulimit;
use peer_model::spec::PortOptions;
use peer_model::spec::devices::{self, Device};
use serde_json::{Value, json};
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  peer service create --name web --replicas 3 --publish 80:8080 nginx:1.29
  peer service create --name api --publish published=80,target=8080,protocol=http acme/api:3
  peer service create --name db --mount type=volume,source=data,target=/data \\
      --constraint node.labels.disk==ssd postgres:18
  peer service create --name agent --mode global acme/agent:7 --verbose
  peer service create --name migrate --mode replicated-job --restart-max-attempts 3 acme/web:7 ./migrate
  peer service create -d --name api --health-cmd 'curl -f localhost' \\
      --update-order start-first --update-failure-action rollback acme/api:3";

/// Create a service and wait until its tasks are running
#[derive(Debug, Args)]
#[command(override_usage = "peer service create [OPTIONS] IMAGE [COMMAND] [ARG...]", after_help = EXAMPLES)]
pub struct Create {
    /// Service name (generated if omitted)
    #[arg(long)]
    name: Option<String>,
    /// Service mode: replicated, global (one task per node), replicated-job or global-job (run to
    /// completion)
    #[arg(long, value_name = "MODE", value_parser = ["replicated", "global", "replicated-job", "global-job"], hide_possible_values = true, default_value = "replicated")]
    mode: String,
    /// Publish a port on every node (e.g. 80:8080[/udp] or published=80,target=8080,mode=host). The
    /// long form also accepts routing mesh options: protocol=http|h2c, sticky=source, prefer=local,
    /// proxy-protocol=v1|v2
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<Ports>,
    /// Set an environment variable (KEY alone copies the value from the current environment)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = values::parse_env)]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Add a service label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = values::parse_pair)]
    label: Vec<(String, String)>,
    /// Add a container label
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair)]
    container_label: Vec<(String, String)>,
    /// Attach a filesystem mount (type=bind|volume|tmpfs,source=…,target=…[,readonly][,…])
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<Mount>,
    /// Add a placement constraint (e.g. node.labels.zone==east)
    #[arg(long, value_name = "EXPRESSION", value_parser = values::parse_constraint, help_heading = "Resources and placement")]
    constraint: Vec<String>,
    /// Reserve a user-defined resource (e.g. gpu=2)
    #[arg(long, value_name = "KIND=NUMBER", value_parser = values::parse_generic_resource, help_heading = "Resources and placement")]
    generic_resource: Vec<(String, u64)>,
    /// Add a placement preference (e.g. spread=node.labels.zone)
    #[arg(long, value_name = "PREFERENCE", value_parser = values::parse_spread, help_heading = "Resources and placement")]
    placement_pref: Vec<String>,
    /// Set a custom DNS server
    #[arg(long, value_name = "IP", value_parser = values::parse_ip)]
    dns: Vec<String>,
    /// Set a custom DNS search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Set a DNS option
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Add a custom host-to-IP mapping (e.g. db:10.0.0.9)
    #[arg(long, value_name = "HOST:IP", value_parser = values::parse_host)]
    pub host: Vec<String>,
    /// Set a sysctl option (e.g. net.core.somaxconn=1024)
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_pair_with_value)]
    sysctl: Vec<(String, String)>,
    /// Set a ulimit (e.g. nofile=1024:2048)
    #[arg(long, value_name = "LIMIT", value_parser = values::parse_ulimit)]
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
    #[arg(value_name = "IMAGE [COMMAND] [ARG...]", required = true, num_args = 1.., trailing_var_arg = true)]
    image: Vec<String>,
}

impl Create {
    /// Builds the spec from the flags. The image, secrets, configs and networks are not resolved
    /// yet. Fails if flags conflict or an env file cannot be read.
    pub fn to_spec(&self) -> Result<Object, CliError> {
        let mut spec = Object::new();
        put_nonempty(&mut spec, "Name", self.name.as_deref().unwrap_or_default());
        put(&mut spec, "Labels", pairs_to_object(&self.label));
        let mode = match self.mode.as_str() {
            "global" => json!({ "Global": {} }),
            "global-job" => json!({ "GlobalJob": {} }),
            "replicated-job" => {
                // Always send both fields, because other clients do not apply defaults. Without
                // `--max-concurrent`, all tasks run at once.
                let total = self.shared.replicas.unwrap_or(1);
                json!({ "ReplicatedJob": { "MaxConcurrent": total, "TotalCompletions": total } })
            }
            _ => json!({ "Replicated": {} }),
        };
        put(&mut spec, "Mode", mode);
        let task = child_object(&mut spec, "TaskTemplate");
        put(task, "ForceUpdate", 0);
        put(task, "Resources", json!({ "Limits": {}, "Reservations": {} }));
        if !self.generic_resource.is_empty() {
            let list: Vec<Value> = self.generic_resource.iter().map(values::generic_resource_json).collect();
            put_list(child_object(child_object(task, "Resources"), "Reservations"), "GenericResources", list);
        }
        let placement = child_object(task, "Placement");
        put_strings(placement, "Constraints", self.constraint.clone());
        put_list(
            placement,
            "Preferences",
            self.placement_pref.iter().map(|attribute| values::spread_json(attribute)).collect(),
        );
        self.container(child_object(task, "ContainerSpec"))?;
        let endpoint = child_object(&mut spec, "EndpointSpec");
        put(endpoint, "Mode", "vip");
        put_list(
            endpoint,
            "Ports",
            self.publish.iter().flat_map(|ports| &ports.0).map(super::ports::Port::to_json).collect(),
        );
        for port in self.publish.iter().flat_map(|ports| &ports.0) {
            if port.options != PortOptions::default() {
                port.put_options(&mut spec);
            }
        }
        if !self.device.is_empty() {
            put_label(&mut spec, devices::DEVICES_LABEL, &devices::format_devices(&self.device));
        }
        self.shared.apply(&mut spec)?;
        Ok(spec)
    }

    fn container(&self, container: &mut Object) -> Result<(), CliError> {
        let (image, args) = self.image.split_first().ok_or_else(|| CliError::usage("an image is required"))?;
        if image.is_empty() {
            return Err(CliError::usage("the image name is empty"));
        }
        put(container, "Image", image.as_str());
        put_strings(container, "Args", args.to_vec());
        put(container, "Init", false);
        let mut env = Vec::new();
        for file in &self.env_file {
            env.extend(values::read_env_file(file).map_err(|reason| {
                CliError::new(reason)
                    .hint("expected a file with one KEY=VALUE per line; use --env to set a single variable")
            })?);
        }
        env.extend(self.env.iter().cloned());
        put_strings(container, "Env", values::dedup_env(env));
        if !self.container_label.is_empty() {
            put(container, "Labels", pairs_to_object(&self.container_label));
        }
        let mut targets: Vec<&str> = self.mount.iter().map(Mount::target).collect();
        targets.sort_unstable();
        if let Some(duplicate) =
            targets.windows(2).find(|pair| pair.first() == pair.last()).and_then(|pair| pair.first())
        {
            return Err(CliError::usage(format!("--mount: two mounts have the target {duplicate}")));
        }
        put_list(container, "Mounts", self.mount.iter().cloned().map(Value::from).collect());
        put_strings(container, "Hosts", self.host.clone());
        put_strings(container, "Groups", self.group.clone());
        let dns = child_object(container, "DNSConfig");
        put_strings(dns, "Nameservers", self.dns.clone());
        put_strings(dns, "Search", self.dns_search.clone());
        put_strings(dns, "Options", self.dns_option.clone());
        if !self.sysctl.is_empty() {
            put(container, "Sysctls", pairs_to_object(&self.sysctl));
        }
        let mut ulimits: Vec<&Ulimit> = self.ulimit.iter().collect();
        ulimits.sort_by_key(|ulimit| &ulimit.name);
        put_list(container, "Ulimits", ulimits.into_iter().map(|ulimit| serde_json::json!(ulimit)).collect());
        Ok(())
    }
}

fn pairs_to_object(pairs: &[(String, String)]) -> Value {
    Value::Object(pairs.iter().map(|(key, value)| (key.clone(), json!(value))).collect())
}
