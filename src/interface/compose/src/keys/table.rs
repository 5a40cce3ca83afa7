//! The table of what a deploy does with each key of a Compose file.
//! `docs/reference/compose-keys.md` is generated from it.
//!
//! A section lists the keys at its *places*: key paths in which `*` stands for a name. Each
//! function that makes a row is named after a variant of [`Fate`], and takes the keys separated by
//! spaces. `.when(CASE)` limits a row to one case, and the first row that matches decides.
//! `InStack` means `peer stack deploy`, as opposed to `peer deploy`.

use super::Case::{self, InStack, Value, ValueWithoutBuild, WithAlias, WithAliasInStack};
use super::{Fate, Row, Section, TOP_LEVEL};

/// The places at which Docker matches keys in any case.
pub const ANY_CASE: [&str; 5] = [
    "services.*.secrets",
    "services.*.configs",
    "services.*.volumes.bind",
    "services.*.volumes.volume",
    "services.*.volumes.tmpfs",
];

/// The keys of each kind of mapping. The last row of a key must apply in every case.
pub const SECTIONS: &[Section] = &[
    Section {
        places: &[TOP_LEVEL],
        rows: &[
            applied("services networks volumes secrets configs"),
            refused(
                "include",
                "only `peer deploy` reads other projects; name their files with `-c`",
            )
            .when(InStack),
            no_effect("name", "the command names the stack").when(InStack),
            applied("include name"),
            no_effect("version", "it is obsolete"),
            no_effect("models", "a service that uses a model is refused"),
        ],
    },
    Section {
        places: &["include"],
        rows: &[applied("path env_file project_directory")],
    },
    Section {
        places: &["services.*"],
        rows: SERVICE,
    },
    Section {
        places: &["services.*.build"],
        rows: &[
            applied(
                "additional_contexts args cache_from context dockerfile dockerfile_inline \
                 entitlements extra_hosts labels network no_cache no_cache_filter privileged pull \
                 secrets shm_size ssh tags target ulimits",
            ),
            adapted(
                "cache_to",
                "a builder that cannot export a cache leaves it out, with a note",
            ),
            adapted("platforms", "only that of the nodes is built"),
            no_effect("provenance sbom", "the cluster stores no attestations"),
            no_effect("isolation", "it concerns only Windows"),
        ],
    },
    Section {
        places: &["services.*.build.secrets"],
        rows: &[
            applied("source target"),
            no_effect("uid gid mode", "the Dockerfile's `--mount` sets it"),
        ],
    },
    Section {
        places: &["services.*.ulimits.*", "services.*.build.ulimits.*"],
        rows: &[applied("soft hard")],
    },
    Section {
        places: &["services.*.secrets", "services.*.configs"],
        rows: &[applied("source target uid gid mode")],
    },
    Section {
        places: &["services.*.credential_spec"],
        rows: &[applied("config file registry")],
    },
    Section {
        places: &["services.*.depends_on.*"],
        rows: &[
            applied("condition required"),
            no_effect(
                "restart",
                "a dependency keeps its address when it is updated",
            ),
        ],
    },
    Section {
        places: &["services.*.devices"],
        rows: &[applied("source target permissions")],
    },
    Section {
        places: &["services.*.env_file"],
        rows: &[applied("path format required")],
    },
    Section {
        places: &["services.*.extends"],
        rows: &[applied("service file")],
    },
    Section {
        places: &[
            "services.*.gpus",
            "services.*.deploy.resources.reservations.devices",
        ],
        rows: &[
            applied("count device_ids"),
            adapted("capabilities", "a request must be for a GPU"),
            no_effect("driver", "this is the default").when(Value("nvidia")),
            left_out(
                "driver options",
                "the engine's default GPU driver is used, without options",
            ),
        ],
    },
    Section {
        places: &["services.*.healthcheck"],
        rows: &[applied(
            "test interval timeout retries start_period start_interval disable",
        )],
    },
    Section {
        places: &["services.*.logging"],
        rows: &[applied("driver options")],
    },
    Section {
        places: &["services.*.networks.*"],
        rows: &[
            applied("aliases driver_opts"),
            left_out(
                "ipv4_address",
                "the service has other addresses; reach it by its name",
            )
            .when(InStack),
            adapted(
                "ipv4_address",
                "it is the service's virtual IP, unless the network is `external`. The tasks connect \
                 from other addresses",
            ),
            left_out(
                "ipv6_address link_local_ips",
                "the service has other addresses; reach it by its name",
            ),
            left_out("mac_address", "each task gets a MAC address of its own"),
            left_out("interface_name", "the engine names the interface"),
            no_effect("gw_priority", "this is the default").when(Value("0")),
            left_out(
                "gw_priority",
                "another network may provide the default route",
            ),
            no_effect("priority", "a task starts with all of its networks"),
        ],
    },
    Section {
        places: &["services.*.ports"],
        rows: &[
            applied("target protocol mode host_ip"),
            adapted("published", "each port of a range is published"),
            no_effect("name app_protocol", "it only describes the port"),
        ],
    },
    Section {
        places: &["services.*.pre_start"],
        rows: &[
            applied("command image user working_dir environment"),
            no_effect("per_replica privileged", "this is the default").when(Value("false")),
            refused(
                "per_replica",
                "a step runs once for the service; delete the key, or use the entrypoint",
            ),
            refused(
                "privileged",
                "a step has the privileges of its service; set the key there",
            ),
        ],
    },
    Section {
        places: &["services.*.volumes"],
        rows: &[
            applied("source target read_only bind volume tmpfs"),
            adapted("type", "tasks can mount `bind`, `volume` and `tmpfs`"),
            no_effect("consistency", "it concerns only Docker Desktop"),
            refused(
                "image",
                "a task cannot mount an image; copy its files in a Dockerfile",
            ),
        ],
    },
    Section {
        places: &["services.*.volumes.bind"],
        rows: &[
            applied("propagation create_host_path recursive"),
            adapted("selinux", "only `peer deploy` relabels the path"),
        ],
    },
    Section {
        places: &["services.*.volumes.volume"],
        rows: &[applied("nocopy subpath labels")],
    },
    Section {
        places: &["services.*.volumes.tmpfs"],
        rows: &[applied("size mode")],
    },
    Section {
        places: &["services.*.deploy"],
        rows: &[applied(
            "mode replicas labels endpoint_mode placement resources restart_policy \
                 update_config rollback_config",
        )],
    },
    Section {
        places: &["services.*.deploy.placement"],
        rows: &[applied("constraints preferences max_replicas_per_node")],
    },
    Section {
        places: &["services.*.deploy.placement.preferences"],
        rows: &[applied("spread")],
    },
    Section {
        places: &["services.*.deploy.resources"],
        rows: &[applied("limits reservations")],
    },
    Section {
        places: &["services.*.deploy.resources.limits"],
        rows: &[applied("cpus memory pids")],
    },
    Section {
        places: &["services.*.deploy.resources.reservations"],
        rows: &[applied("cpus memory devices generic_resources")],
    },
    Section {
        places: &["services.*.deploy.resources.reservations.generic_resources"],
        rows: &[applied("discrete_resource_spec")],
    },
    Section {
        places: &[
            "services.*.deploy.resources.reservations.generic_resources.discrete_resource_spec",
        ],
        rows: &[applied("kind value")],
    },
    Section {
        places: &["services.*.deploy.restart_policy"],
        rows: &[applied("condition delay max_attempts window")],
    },
    Section {
        places: &[
            "services.*.deploy.update_config",
            "services.*.deploy.rollback_config",
        ],
        rows: &[applied(
            "parallelism delay failure_action monitor max_failure_ratio order",
        )],
    },
    Section {
        places: &["networks.*"],
        rows: &[
            applied("name external internal attachable labels ipam"),
            adapted(
                "driver driver_opts",
                "`peer deploy` makes a `bridge` span all nodes, and refuses an option that \
                 restricts it",
            ),
            no_effect("enable_ipv4", "this is the default").when(Value("true")),
            refused(
                "enable_ipv4",
                "every network has IPv4; delete the key to accept that",
            ),
            no_effect("enable_ipv6", "this is the default").when(Value("false")),
            left_out(
                "enable_ipv6",
                "the tasks have only IPv4 addresses on this network",
            ),
        ],
    },
    Section {
        places: &["networks.*.ipam"],
        rows: &[
            applied("driver config"),
            left_out(
                "options",
                "the cluster assigns the addresses by its own rules",
            ),
        ],
    },
    Section {
        places: &["networks.*.ipam.config"],
        rows: &[applied("subnet gateway ip_range aux_addresses")],
    },
    Section {
        places: &["volumes.*"],
        rows: &[applied("name external driver driver_opts labels")],
    },
    Section {
        places: &["secrets.*"],
        rows: &[applied(
            "name external file environment labels driver driver_opts template_driver",
        )],
    },
    Section {
        places: &["configs.*"],
        rows: &[applied(
            "name external file environment content labels template_driver",
        )],
    },
    Section {
        places: &[
            "networks.*.external",
            "volumes.*.external",
            "secrets.*.external",
            "configs.*.external",
        ],
        rows: &[applied("name")],
    },
];

const SERVICE: &[Row] = &[
    applied(
        "cap_add cap_drop command configs cpu_period cpu_quota cpus credential_spec depends_on \
         deploy devices dns dns_opt dns_search entrypoint env_file environment extends \
         extra_hosts gpus group_add healthcheck hostname image init isolation labels logging \
         mem_limit networks oom_score_adj pids_limit ports pre_start privileged profiles \
         read_only scale secrets security_opt shm_size stdin_open stop_grace_period stop_signal \
         sysctls tty ulimits user volumes working_dir",
    ),
    left_out(
        "build",
        "nothing is built, and the nodes pull the image from its registry",
    )
    .when(InStack),
    applied("build"),
    refused(
        "label_file",
        "only `peer deploy` reads such a file; write the entries under `labels`",
    )
    .when(InStack),
    applied("label_file"),
    adapted(
        "tmpfs",
        "`exec` needs `peer deploy` and Docker 27 on the nodes. `uid` and `gid` cause a warning",
    ),
    adapted(
        "mem_reservation",
        "the scheduler reserves that much memory on a node",
    ),
    adapted(
        "restart",
        "without it, a service always restarts. In `peer deploy`, one without a port, a route or a health check may end with exit code 0",
    ),
    left_out(
        "container_name",
        "other services cannot resolve this name; add it to `aliases`",
    )
    .when(InStack),
    adapted(
        "container_name",
        "the name resolves on each network of the service",
    ),
    left_out(
        "links",
        "the alias does not resolve; add it to the other service's `aliases`",
    )
    .when(WithAliasInStack),
    adapted(
        "links",
        "an alias resolves for all services on a network that the two services share",
    ),
    left_out(
        "external_links",
        "the alias does not resolve; use the other container's own name",
    )
    .when(WithAlias),
    no_effect(
        "external_links",
        "the name resolves on a shared network anyway",
    ),
    adapted(
        "network_mode",
        "`host` is applied, and in `peer deploy` also `bridge`. Other modes are refused",
    ),
    refused(
        "volumes_from",
        "only `peer deploy` copies mounts; repeat them under `volumes`",
    )
    .when(InStack),
    adapted(
        "volumes_from",
        "the service gets the named volumes and paths that the other one lists",
    ),
    left_out(
        "platform",
        "the tasks can run on any platform that the image has",
    )
    .when(InStack),
    adapted(
        "platform",
        "the tasks run only on nodes of that architecture",
    ),
    left_out(
        "pull_policy",
        "the nodes pull the image unless the deploy builds it",
    )
    .when(ValueWithoutBuild("never")),
    no_effect(
        "pull_policy pull_refresh_after",
        "`--resolve-image` decides when a service follows its tag",
    ),
    no_effect(
        "expose",
        "services on one network reach all ports of each other",
    ),
    no_effect(
        "attach develop",
        "it concerns only the terminal and `docker compose watch`",
    ),
    no_effect("cpu_count cpu_percent", "it concerns only Windows"),
    no_effect(
        "cpu_shares cpu_rt_period cpu_rt_runtime mem_swappiness memswap_limit oom_kill_disable \
         use_api_socket",
        "this is the default",
    )
    .when(Value("0 false")),
    left_out(
        "cpu_shares",
        "the tasks get the default share of a busy CPU",
    ),
    unenforced(
        "cpuset",
        "a task can use all CPUs of its node; limit it with `cpus`, and delete the key",
    ),
    left_out(
        "cpu_rt_period cpu_rt_runtime",
        "the tasks get no real-time CPU budget",
    ),
    left_out("memswap_limit", "the tasks swap by their node's defaults").when(Value("-1")),
    unenforced(
        "memswap_limit",
        "a task swaps by its node's defaults; delete the key to accept that",
    ),
    left_out("mem_swappiness", "the tasks swap by their node's defaults"),
    left_out(
        "oom_kill_disable",
        "the kernel can kill a task that runs out of memory",
    ),
    unenforced(
        "blkio_config",
        "a task's disk throughput is not limited; delete the key to accept that",
    ),
    unenforced(
        "storage_opt",
        "the size of a container's own files is not limited; delete the key to accept that",
    ),
    left_out(
        "device_cgroup_rules",
        "the tasks can use only the devices under `devices`",
    ),
    left_out("annotations", "the container runtime does not get them"),
    left_out(
        "domainname",
        "the tasks have no domain name; write the full name in `hostname`",
    ),
    left_out("mac_address", "each task gets a MAC address of its own"),
    left_out("pid", "a task sees only its own processes"),
    left_out(
        "uts",
        "a task does not share its node's hostname; set `hostname`",
    ),
    no_effect("ipc", "each task has an IPC namespace of its own").when(Value("private shareable")),
    refused(
        "ipc",
        "every task has a `/dev/shm`; delete the key to accept that",
    )
    .when(Value("none")),
    left_out(
        "ipc",
        "a task shares no memory with others; `shm_size` gives it more of its own",
    ),
    left_out(
        "cgroup cgroupns_mode",
        "the tasks may not see their node's cgroups",
    )
    .when(Value("host")),
    refused(
        "cgroup cgroupns_mode cgroup_parent",
        "the engine selects a task's cgroup; delete the key to accept that",
    ),
    left_out(
        "userns_mode",
        "an engine with `userns-remap` also remaps these tasks",
    )
    .when(Value("host")),
    refused(
        "userns_mode",
        "the engine selects a task's user namespace; delete the key to accept that",
    ),
    no_effect("runtime", "this is the default").when(Value("runc")),
    left_out(
        "runtime",
        "the tasks get GPUs only through `gpus` or a reservation",
    )
    .when(Value("nvidia")),
    refused(
        "runtime",
        "tasks use their engine's default runtime; select it there, and delete the key",
    ),
    refused(
        "post_start",
        "nothing is run in a started task; move the command to `pre_start` or the entrypoint",
    ),
    refused(
        "pre_stop",
        "nothing is run in a stopping task; handle `stop_signal` in the entrypoint",
    ),
    refused(
        "models provider",
        "a cluster runs no plugins of Docker Compose; define a service with an `image`",
    ),
    refused(
        "use_api_socket",
        "tasks get no credentials of yours; mount `/var/run/docker.sock` instead",
    ),
];

impl Row {
    const fn new(keys: &'static str, fate: Fate) -> Self {
        Self {
            keys,
            case: Case::Always,
            fate,
        }
    }

    const fn when(self, case: Case) -> Self {
        Self { case, ..self }
    }
}

const fn applied(keys: &'static str) -> Row {
    Row::new(keys, Fate::Applied)
}

const fn adapted(keys: &'static str, how: &'static str) -> Row {
    Row::new(keys, Fate::Adapted(how))
}

const fn no_effect(keys: &'static str, reason: &'static str) -> Row {
    Row::new(keys, Fate::NoEffect(reason))
}

const fn left_out(keys: &'static str, consequence: &'static str) -> Row {
    Row::new(keys, Fate::LeftOut(consequence))
}

const fn unenforced(keys: &'static str, reason: &'static str) -> Row {
    Row::new(keys, Fate::Unenforced(reason))
}

const fn refused(keys: &'static str, reason: &'static str) -> Row {
    Row::new(keys, Fate::Refused(reason))
}
