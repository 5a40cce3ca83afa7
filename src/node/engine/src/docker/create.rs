//! Conversion of a container plan to the body of Docker's `POST /containers/create`.

mod defaults;
pub(super) mod relabel;

use super::{drift, refused};
use bollard::models::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, EndpointIpamConfig, EndpointSettings,
    HealthConfig, HostConfig, HostConfigLogConfig, NetworkingConfig, PortBinding, PortMap,
    ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use peer_io_util::engine_config::EngineLogs;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, LABEL_ATTEMPT, LABEL_CLUSTER, LABEL_NODE, LABEL_SERVICE,
    LABEL_TASK, OpError,
};
use peer_model::secrets::ResolvedNetwork;
use peer_model::spec::devices::{Device, Gpus};
use peer_model::spec::{
    ContainerSpec, HOST_NETWORK, Healthcheck, Mount, MountKind, PublishedPort, Resources, Seccomp,
    SecurityOptions,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Builds the request body. `files` are the bind mounts of the secrets and configs, which must
/// already exist.
pub(super) fn body(
    owner: ContainerOwner,
    plan: &ContainerPlan,
    files: Vec<bollard::models::Mount>,
) -> Result<ContainerCreateBody, OpError> {
    let spec = &plan.spec.container;
    Ok(ContainerCreateBody {
        image: Some(spec.image.clone()),
        hostname: plan.hostname.clone(),
        user: spec.user.clone(),
        tty: Some(spec.tty),
        open_stdin: Some(spec.open_stdin),
        stdin_once: plan.stdin_once.then_some(true),
        env: non_empty(plan.env.clone()),
        entrypoint: non_empty(spec.command.clone()),
        cmd: non_empty(spec.args.clone()),
        working_dir: spec.dir.clone(),
        healthcheck: spec.healthcheck.as_ref().map(health),
        labels: Some(labels(owner, plan)),
        stop_signal: spec.stop_signal.clone(),
        stop_timeout: spec.stop_grace.map(whole_seconds),
        exposed_ports: non_empty(bound_ports(plan).iter().map(port_key).collect()),
        host_config: Some(host_config(plan, files)?),
        networking_config: networking(plan),
        ..Default::default()
    })
}

/// Returns the network that a container is created with: the first overlay (a network that spans
/// nodes) that is not internal, or else any overlay, or else the first network. Published ports and
/// the container's reported address use it.
pub(super) fn primary_network(networks: &[ResolvedNetwork]) -> Option<&ResolvedNetwork> {
    networks
        .iter()
        .min_by_key(|network| match &network.overlay {
            Some(overlay) if !overlay.subnet.internal => 0,
            Some(_) => 1,
            None => 2,
        })
}

/// Returns true if the plan has a mount, a secret or a config at `path`.
pub(super) fn has_mount_at(plan: &ContainerPlan, path: &str) -> bool {
    let mounts = &plan.spec.container.mounts;
    let has_mount = mounts.iter().any(|mount| mount.target == path);
    let has_file = plan
        .files
        .iter()
        .any(|resolved| resolved.file.target == path);
    has_mount || has_file
}

/// Configures only the primary network, because engines before API 1.44 accept just one here.
/// The others are connected before the container starts.
fn networking(plan: &ContainerPlan) -> Option<NetworkingConfig> {
    let primary = primary_network(&plan.networks)?;
    let endpoints = HashMap::from([(primary.name.clone(), endpoint(plan, primary))]);
    Some(NetworkingConfig {
        endpoints_config: Some(endpoints),
    })
}

/// Returns the settings for connecting the container of `plan` to `network`.
pub(super) fn endpoint(plan: &ContainerPlan, network: &ResolvedNetwork) -> EndpointSettings {
    let address = network.overlay.as_ref().and_then(|overlay| overlay.address);
    let ipam_config = address.map(|address| EndpointIpamConfig {
        ipv4_address: Some(address.to_string()),
        ..Default::default()
    });

    let links = match network.overlay {
        // These links make the engine's resolver forward the names to the cluster's DNS server,
        // instead of answering with a local container that has such a hostname.
        Some(_) => super::dns::hiding_links(&plan.hidden_hostnames),
        None => Vec::new(),
    };

    EndpointSettings {
        ipam_config,
        links: non_empty(links),
        aliases: non_empty(network.aliases.clone()),
        driver_opts: non_empty_map(&network.driver_options),
        ..Default::default()
    }
}

fn host_config(
    plan: &ContainerPlan,
    files: Vec<bollard::models::Mount>,
) -> Result<HostConfig, OpError> {
    let spec = &plan.spec.container;
    let mut mounts = spec
        .mounts
        .iter()
        .map(mount)
        .collect::<Result<Vec<_>, _>>()?;
    mounts.extend(files);

    let Resources {
        limit_nano_cpus,
        limit_memory,
        limit_pids,
        ..
    } = plan.spec.resources;
    let log = defaults::log_driver(plan.spec.log_driver.as_ref(), &EngineLogs::read());

    Ok(HostConfig {
        nano_cpus: non_zero(limit_nano_cpus),
        memory: non_zero(limit_memory),
        pids_limit: non_zero(limit_pids),
        log_config: log.map(|log| HostConfigLogConfig {
            typ: Some(log.name),
            config: non_empty_map(&log.options),
        }),
        port_bindings: bindings(plan),
        // The core's executor handles restarts. An engine restart policy would conflict with it.
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        mounts: non_empty(mounts),
        network_mode: match primary_network(&plan.networks) {
            Some(network) => Some(network.name.clone()),
            None => spec.host_network.then(|| HOST_NETWORK.to_owned()),
        },
        devices: non_empty(spec.hardware.devices.iter().map(device).collect()),
        device_requests: spec
            .hardware
            .gpus
            .as_ref()
            .map(|gpus| vec![gpu_request(gpus)]),
        privileged: spec.hardware.privileged.then_some(true),
        shm_size: spec.hardware.shm_bytes.and_then(non_zero),
        cap_add: non_empty(spec.cap_add.clone()),
        cap_drop: non_empty(defaults::dropped_capabilities(spec)),
        security_opt: non_empty(security_options(&spec.security)),
        dns: non_empty(super::dns::servers(&plan.networks, &spec.dns.servers)),
        dns_search: non_empty(spec.dns.search.clone()),
        dns_options: non_empty(spec.dns.options.clone()),
        extra_hosts: non_empty(
            spec.hosts
                .iter()
                .flat_map(|line| extra_hosts(line))
                .collect(),
        ),
        group_add: non_empty(spec.groups.clone()),
        init: spec.init,
        oom_score_adj: Some(spec.oom_score_adj),
        readonly_rootfs: Some(spec.read_only),
        sysctls: non_empty_map(&spec.sysctls),
        ulimits: non_empty(ulimits(spec)),
        ..Default::default()
    })
}

/// Converts the options to the syntax of `docker run --security-opt`, as Swarm does.
fn security_options(security: &SecurityOptions) -> Vec<String> {
    let SecurityOptions {
        no_new_privileges,
        seccomp,
        apparmor_disabled,
        selinux,
    } = security;
    let mut options = Vec::new();

    if selinux.disabled {
        options.push("label=disable".to_owned());
    }
    let label_parts = [
        ("user", &selinux.user),
        ("role", &selinux.role),
        ("level", &selinux.level),
        ("type", &selinux.kind),
    ];
    for (part, value) in label_parts {
        if let Some(value) = value {
            options.push(format!("label={part}:{value}"));
        }
    }

    match seccomp {
        Seccomp::Default => {}
        Seccomp::Unconfined => options.push("seccomp=unconfined".to_owned()),
        Seccomp::Custom(profile) => options.push(format!("seccomp={profile}")),
    }
    if *apparmor_disabled {
        options.push("apparmor=unconfined".to_owned());
    }
    if *no_new_privileges {
        options.push("no-new-privileges=true".to_owned());
    }
    options
}

/// Returns the ports to bind. A container on the host network binds its ports itself.
fn bound_ports(plan: &ContainerPlan) -> &[PublishedPort] {
    if plan.spec.container.host_network {
        &[]
    } else {
        &plan.host_ports
    }
}

fn device(device: &Device) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(device.host.clone()),
        path_in_container: Some(device.container.clone()),
        cgroup_permissions: Some(device.permissions.clone()),
    }
}

/// Builds the same device request as `docker run --gpus`.
fn gpu_request(gpus: &Gpus) -> DeviceRequest {
    let (count, device_ids) = match gpus {
        Gpus::All => (Some(-1), None),
        Gpus::Count(count) => (Some(i64::from(*count)), None),
        Gpus::Named(ids) => (None, Some(ids.clone())),
    };

    let capabilities = Some(vec![vec!["gpu".to_owned()]]);
    DeviceRequest {
        count,
        device_ids,
        capabilities,
        ..Default::default()
    }
}

/// Returns the container's labels. Those that identify its cluster, node and task override spec
/// labels with the same key.
fn labels(owner: ContainerOwner, plan: &ContainerPlan) -> HashMap<String, String> {
    let ownership = [
        (LABEL_CLUSTER, owner.cluster.to_string()),
        (LABEL_NODE, owner.node.to_string()),
        (LABEL_TASK, plan.task.to_string()),
        (LABEL_ATTEMPT, plan.attempt.to_string()),
        (LABEL_SERVICE, plan.context.service_id.to_string()),
        (drift::LABEL_NAME, plan.name.clone()),
        (drift::LABEL_NETWORKS, drift::networks_label(&plan.networks)),
    ];

    let mut labels = HashMap::from_iter(plan.labels.clone());
    for (key, value) in ownership {
        labels.insert(key.to_owned(), value);
    }
    labels
}

/// Converts "IP host alias" to "host:IP" and "alias:IP".
fn extra_hosts(line: &str) -> Vec<String> {
    let mut fields = line.split_whitespace();
    let Some(ip) = fields.next() else {
        return Vec::new();
    };
    fields.map(|name| format!("{name}:{ip}")).collect()
}

/// Converts a mount through JSON, because the spec stores its options in Docker's JSON format.
fn mount(mount: &Mount) -> Result<bollard::models::Mount, OpError> {
    let kind = match mount.kind {
        MountKind::Bind => "bind",
        MountKind::Volume => "volume",
        MountKind::Tmpfs => "tmpfs",
    };

    let mut fields = serde_json::Map::from_iter(mount.options.clone());
    fields.insert("Type".to_owned(), json!(kind));
    fields.insert("Target".to_owned(), json!(mount.target));
    fields.insert("ReadOnly".to_owned(), json!(mount.read_only));
    if let Some(source) = &mount.source {
        fields.insert("Source".to_owned(), json!(source));
    }

    serde_json::from_value(Value::Object(fields))
        .map_err(|error| refused(format!("invalid mount of {}: {error}", mount.target)))
}

fn health(check: &Healthcheck) -> HealthConfig {
    HealthConfig {
        test: non_empty(check.test.clone()),
        interval: nanos(check.interval),
        timeout: nanos(check.timeout),
        retries: non_zero(u64::from(check.retries)),
        start_period: nanos(check.start_period),
        start_interval: nanos(check.start_interval),
    }
}

fn ulimits(spec: &ContainerSpec) -> Vec<ResourcesUlimits> {
    spec.ulimits
        .iter()
        .map(|ulimit| ResourcesUlimits {
            name: Some(ulimit.name.clone()),
            soft: Some(ulimit.soft),
            hard: Some(ulimit.hard),
        })
        .collect()
}

fn port_key(port: &PublishedPort) -> String {
    format!("{}/{}", port.target, port.protocol.as_str())
}

/// Returns the port bindings. For a published port of 0, the engine chooses the port.
fn bindings(plan: &ContainerPlan) -> Option<PortMap> {
    let mut bindings = PortMap::new();
    for port in bound_ports(plan) {
        let number = if port.published == 0 {
            String::new()
        } else {
            port.published.to_string()
        };

        // A binding without an address is for all addresses.
        let host_ips = match plan.spec.container.host_port_addresses.get(port) {
            Some(addresses) => addresses.iter().map(|ip| Some(ip.to_string())).collect(),
            None => vec![None],
        };

        let of_target = bindings
            .entry(port_key(port))
            .or_default()
            .get_or_insert_default();
        for host_ip in host_ips {
            of_target.push(PortBinding {
                host_ip,
                host_port: Some(number.clone()),
            });
        }
    }

    if bindings.is_empty() {
        None
    } else {
        Some(bindings)
    }
}

/// Rounds up to whole seconds, the unit of Docker's stop timeout.
fn whole_seconds(grace: Duration) -> i64 {
    i64::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Converts zero to `None`. Zero means "not set" both in the spec and in Docker.
fn non_zero(value: u64) -> Option<i64> {
    if value == 0 {
        None
    } else {
        Some(i64::try_from(value).unwrap_or(i64::MAX))
    }
}

fn nanos(duration: Duration) -> Option<i64> {
    non_zero(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    if list.is_empty() { None } else { Some(list) }
}

fn non_empty_map(from: &BTreeMap<String, String>) -> Option<HashMap<String, String>> {
    if from.is_empty() {
        None
    } else {
        Some(from.iter().map(|(k, v)| (k.clone(), v.clone())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::DockerEngine;
    use peer_model::ids::{ClusterId, NodeId, ObjectId, PublicId, ServiceId, TaskId};
    use peer_model::secrets::{FileContent, FileRef, ObjectKind, ResolvedFile};
    use peer_model::spec::template::TemplateContext;
    use peer_model::spec::{
        DnsConfig, HardwareAccess, LogDriver, Placement, Protocol, PublishMode,
        RestartPolicy as SpecRestart, TaskSpec, Ulimit,
    };
    use peer_model::tasks::Slot;
    use std::sync::Arc;

    fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|t| (*t).to_owned()).collect()
    }

    fn network(name: &str, aliases: &[&str]) -> ResolvedNetwork {
        let id = ObjectId::from_u128(9);
        ResolvedNetwork {
            id,
            name: name.to_owned(),
            spec_json: Some("{}".to_owned()),
            aliases: strings(aliases),
            driver_options: BTreeMap::new(),
            overlay: None,
        }
    }

    fn full_plan() -> ContainerPlan {
        let container = ContainerSpec {
            image: "app:1".into(),
            command: strings(&["/bin/app"]),
            args: strings(&["--serve"]),
            dir: Some("/srv".into()),
            user: Some("1000".into()),
            groups: strings(&["audio"]),
            read_only: true,
            init: Some(true),
            mounts: vec![Mount {
                kind: MountKind::Volume,
                source: Some("data".into()),
                target: "/data".into(),
                read_only: true,
                options: BTreeMap::from([(
                    "VolumeOptions".to_owned(),
                    json!({"NoCopy": true, "Labels": {"a": "b"}}),
                )]),
            }],
            stop_signal: Some("SIGINT".into()),
            stop_grace: Some(Duration::from_millis(1_500)),
            healthcheck: Some(Healthcheck {
                test: strings(&["CMD", "true"]),
                interval: Duration::from_secs(2),
                retries: 4,
                ..Default::default()
            }),
            hosts: strings(&["10.0.0.9 db database"]),
            dns: DnsConfig {
                servers: strings(&["9.9.9.9"]),
                ..Default::default()
            },
            sysctls: BTreeMap::from([("net.core.somaxconn".to_owned(), "1024".to_owned())]),
            cap_add: strings(&["NET_ADMIN"]),
            ulimits: vec![Ulimit {
                name: "nofile".into(),
                soft: 10,
                hard: 20,
            }],
            ..Default::default()
        };
        let resources = Resources {
            limit_nano_cpus: 500_000_000,
            limit_memory: 64 << 20,
            ..Default::default()
        };
        let spec = TaskSpec {
            container,
            resources,
            restart: SpecRestart::default(),
            placement: Placement::default(),
            log_driver: Some(LogDriver {
                name: "json-file".into(),
                options: BTreeMap::from([("max-size".to_owned(), "1m".to_owned())]),
            }),
            force_update: 0,
        };
        let host_port = |published| PublishedPort {
            name: String::new(),
            protocol: Protocol::Tcp,
            target: 5000,
            published,
            mode: PublishMode::Host,
        };
        ContainerPlan {
            name: "web.1.x".into(),
            service: ServiceId::from_u128(1),
            task: TaskId::from_u128(2),
            attempt: 3,
            labels: BTreeMap::from([
                ("com.example".to_owned(), "yes".to_owned()),
                (LABEL_NODE.to_owned(), "forged".to_owned()),
            ]),
            spec: Arc::new(spec),
            hostname: Some("web-1".into()),
            env: strings(&["A=1"]),
            host_ports: vec![host_port(8080), host_port(0)],
            files: Vec::new(),
            hidden_hostnames: Default::default(),
            stdin_once: false,
            keeps_anonymous_volumes: false,
            networks: vec![
                network("front", &["web", "tasks.web"]),
                network("back", &["web"]),
            ],
            context: TemplateContext {
                service_id: PublicId::from_u128(1),
                service_name: "web".into(),
                service_labels: BTreeMap::new(),
                node_id: NodeId::from_u128(8),
                node_hostname: "n1".into(),
                node_os: "linux".into(),
                node_arch: "x86_64".into(),
                task_id: TaskId::from_u128(2),
                task_name: "web.1.x".into(),
                slot: Slot::Replica(1),
            },
        }
    }

    #[test]
    fn private_port_is_bound_on_each_of_its_addresses() {
        let mut plan = full_plan();
        let addresses = vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
        let container = &mut Arc::make_mut(&mut plan.spec).container;
        container
            .host_port_addresses
            .insert(plan.host_ports[0].clone(), addresses);

        let expected = json!({"5000/tcp": [
            {"HostIp": "127.0.0.1", "HostPort": "8080"},
            {"HostIp": "::1", "HostPort": "8080"},
            {"HostPort": ""},
        ]});
        assert_eq!(json!(bindings(&plan)), expected);
    }

    #[test]
    fn create_body_includes_every_field() {
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(7),
            node: NodeId::from_u128(8),
        };
        let bind = bollard::models::Mount {
            target: Some("/run/secrets/x".to_owned()),
            ..Default::default()
        };
        let sent = serde_json::to_value(body(owner, &full_plan(), vec![bind]).unwrap()).unwrap();
        let expected = json!({
            "Image": "app:1", "Hostname": "web-1", "User": "1000", "Env": ["A=1"], "Entrypoint": ["/bin/app"],
            "Cmd": ["--serve"], "WorkingDir": "/srv", "StopSignal": "SIGINT", "StopTimeout": 2,
            "ExposedPorts": {"5000/tcp": {}},
            "Healthcheck": {"Test": ["CMD", "true"], "Interval": 2_000_000_000i64, "Retries": 4},
        });
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(&sent[key], value, "{key}");
        }
        let host = &sent["HostConfig"];
        let expected = json!({
            "NanoCpus": 500_000_000, "Memory": 64 << 20, "ReadonlyRootfs": true, "Init": true, "GroupAdd": ["audio"],
            "Dns": ["9.9.9.9"], "ExtraHosts": ["db:10.0.0.9", "database:10.0.0.9"], "CapAdd": ["NET_ADMIN"],
            "Sysctls": {"net.core.somaxconn": "1024"}, "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
            "RestartPolicy": {"Name": "no"},
            "CapDrop": ["CAP_NET_RAW"],
            "LogConfig": {"Type": "json-file", "Config": {"max-size": "1m"}},
            "PortBindings": {"5000/tcp": [{"HostPort": "8080"}, {"HostPort": ""}]},
            "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data", "ReadOnly": true,
                        "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}}},
                       {"Target": "/run/secrets/x"}],
            "NetworkMode": "front",
        });
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(&host[key], value, "{key}");
        }
        let endpoints = json!({"front": {"Aliases": ["web", "tasks.web"]}});
        assert_eq!(sent["NetworkingConfig"]["EndpointsConfig"], endpoints);
        assert_eq!(sent["Labels"]["com.example"], "yes");
        assert_eq!(
            sent["Labels"][LABEL_NODE],
            owner.node.to_string(),
            "a spec must not override ownership labels"
        );
        assert_eq!(sent["Labels"][LABEL_ATTEMPT], "3");
    }

    #[test]
    fn task_is_created_on_first_ordinary_network_with_static_address_and_router_as_dns() {
        use super::super::bridge_spec::tests::overlay;
        let networks = vec![
            overlay("back", 1, true),
            overlay("front", 2, false),
            overlay("admin", 3, false),
        ];
        let host = host_config(
            &ContainerPlan {
                networks: networks.clone(),
                ..full_plan()
            },
            Vec::new(),
        )
        .unwrap();
        assert_eq!(host.network_mode.as_deref(), Some("front"));
        assert_eq!(host.dns, Some(strings(&["10.0.2.254", "9.9.9.9"])));
        let sent = serde_json::to_value(networking(&ContainerPlan {
            networks,
            ..full_plan()
        }))
        .unwrap();
        assert_eq!(
            sent["EndpointsConfig"],
            json!({"front": {"IPAMConfig": {"IPv4Address": "10.0.2.5"}}})
        );
    }

    #[test]
    fn valid_hostnames_are_hidden_on_overlays_only() {
        use super::super::bridge_spec::tests::overlay;

        let plan = ContainerPlan {
            hidden_hostnames: strings(&["db", "a:b", ""]).into_iter().collect(),
            ..full_plan()
        };

        let links = endpoint(&plan, &overlay("front", 2, false)).links;
        assert_eq!(links, Some(strings(&["peer-router.invalid:db"])));
        assert_eq!(endpoint(&plan, &network("local", &[])).links, None);
    }

    #[test]
    fn network_driver_options_reach_endpoint() {
        let options = BTreeMap::from([(
            "com.docker.network.endpoint.ifname".to_owned(),
            "front0".to_owned(),
        )]);
        let settings = endpoint(
            &full_plan(),
            &ResolvedNetwork {
                driver_options: options.clone(),
                ..network("front", &[])
            },
        );
        assert_eq!(json!(settings)["DriverOpts"], json!(options));
    }

    #[test]
    fn host_network_and_devices_match_docker_run() {
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(7),
            node: NodeId::from_u128(8),
        };
        let mut plan = full_plan();
        plan.networks.clear();
        let spec = Arc::make_mut(&mut plan.spec);
        spec.container.host_network = true;
        spec.container.hardware = HardwareAccess {
            devices: vec!["/dev/fuse:rw".parse().unwrap()],
            privileged: true,
            shm_bytes: Some(1 << 20),
            gpus: Some(Gpus::Count(2)),
        };
        let sent = serde_json::to_value(body(owner, &plan, Vec::new()).unwrap()).unwrap();
        let host = &sent["HostConfig"];
        let expected = json!({
            "NetworkMode": "host", "Privileged": true, "ShmSize": 1 << 20,
            "Devices": [{"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse", "CgroupPermissions": "rw"}],
            "DeviceRequests": [{"Count": 2, "Capabilities": [["gpu"]]}],
        });
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(&host[key], value, "{key}");
        }
        assert_eq!(
            (host.get("PortBindings"), sent.get("ExposedPorts")),
            (None, None),
            "host networking needs no port bindings"
        );
        assert_eq!(sent.get("NetworkingConfig"), None);
    }

    #[test]
    fn security_options_match_docker_run() {
        let mut plan = full_plan();
        assert_eq!(host_config(&plan, Vec::new()).unwrap().security_opt, None);
        let security = &mut Arc::make_mut(&mut plan.spec).container.security;
        security.selinux.kind = Some("svirt_t".into());
        security.seccomp = Seccomp::Custom("{}".into());
        security.apparmor_disabled = true;
        security.no_new_privileges = true;
        let expected = [
            "label=type:svirt_t",
            "seccomp={}",
            "apparmor=unconfined",
            "no-new-privileges=true",
        ];
        assert_eq!(
            host_config(&plan, Vec::new()).unwrap().security_opt,
            Some(strings(&expected))
        );
    }

    #[test]
    fn invalid_mount_options_error_names_the_mount() {
        let mut plan = full_plan();
        let spec = Arc::make_mut(&mut plan.spec);
        spec.container.mounts[0].options =
            BTreeMap::from([("VolumeOptions".to_owned(), json!({"NoCopy": "maybe"}))]);
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(7),
            node: NodeId::from_u128(8),
        };
        let error = body(owner, &plan, Vec::new()).unwrap_err().to_string();
        assert!(error.starts_with("invalid mount of /data"), "{error}");
    }

    #[tokio::test]
    async fn invalid_mount_leaves_no_secret_files() {
        // Without networks and named volumes, the creation fails before it needs the engine.
        let mut plan = full_plan();
        plan.networks.clear();
        let mount = &mut Arc::make_mut(&mut plan.spec).container.mounts[0];
        mount.source = None;
        mount.options = BTreeMap::from([("VolumeOptions".to_owned(), json!({"NoCopy": "maybe"}))]);

        plan.files.push(ResolvedFile {
            file: FileRef {
                kind: ObjectKind::Secret,
                id: PublicId::from_u128(1),
                name: "token".into(),
                target: "/run/secrets/token".into(),
                uid: rustix::process::geteuid().as_raw(),
                gid: rustix::process::getegid().as_raw(),
                mode: 0o440,
            },
            content: FileContent::Plain(b"hush".to_vec()),
            is_template: false,
        });

        // All processes of a user share the base directory, so the node's id must be unique.
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(7),
            node: NodeId::from_u128(std::process::id().into()),
        };
        let engine = DockerEngine::new("/nonexistent/docker.sock");
        let error = engine.create(owner, &plan).await.unwrap_err().to_string();
        assert!(error.starts_with("invalid mount of /data"), "{error}");

        let dir = engine.inner.files.container_dir(owner, &plan.name).unwrap();
        assert!(!dir.exists(), "{}", dir.display());
    }
}
