//! Handlers for `/_ping`, `/version` and `/info`.
//!
//! Each handler adds the agent's fields to the local engine's response. Without an engine, the
//! agent builds the whole response. While the engine does not respond, its last response is used. If
//! it has never responded, the fields that only the engine can fill are empty.

use crate::response::{self, ApiResult};
use crate::{Api, render, swarm_settings};
use axum::body::Body;
use axum::http::HeaderValue;
use axum::response::Response;
use peer_api_types::{
    ComponentVersion, PluginsInfo, ProductInfo, SwarmInfo, SystemInfo, SystemVersion, Warning,
};
use peer_operations::engine_proxy::{API_VERSION, ApiVersion, EngineProxy, MIN_API_VERSION};
use peer_operations::{Snapshot, SnapshotScope};
use serde_json::{Map, Value, json};

/// Handles `/_ping` on a member of a cluster.
pub async fn ping_member(api: &Api) -> ApiResult {
    let swarm = if api.agent.is_worker() {
        "active/worker"
    } else {
        "active/manager"
    };
    ping(api.engine.as_ref(), swarm).await
}

/// Handles `GET /version` on a member of a cluster.
pub async fn member_version(api: &Api) -> ApiResult {
    version(api.engine.as_ref(), &api.agent_version, || {
        api.api_version()
    })
    .await
}

/// Handles `/_ping`, which the docker CLI uses to negotiate the API version. `swarm` is the value
/// of the `Swarm` header, which reports cluster membership.
pub async fn ping(engine: Option<&EngineProxy>, swarm: &'static str) -> ApiResult {
    let mut response = Response::new(Body::from("OK"));
    let headers = response.headers_mut();

    if let Some(engine) = engine {
        // If the engine does not respond, use the headers of its last response.
        let engine_headers = match engine.ping().await {
            Some(current) => current,
            None => engine.description().ping.clone(),
        };
        for name in ["builder-version", "docker-experimental"] {
            if let Some(value) = engine_headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
    }

    for (name, value) in [
        ("cache-control", "no-cache, no-store, must-revalidate"),
        ("pragma", "no-cache"),
        ("content-type", "text/plain; charset=utf-8"),
        ("swarm", swarm),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }

    Ok(response)
}

/// Handles `GET /version`. `api_version` is called after the engine has responded, because its
/// result depends on the engine's version.
pub async fn version(
    engine: Option<&EngineProxy>,
    agent_version: &str,
    api_version: impl Fn() -> ApiVersion,
) -> ApiResult {
    let version = match engine {
        Some(engine) => merged_version(engine_version(engine).await, agent_version, api_version()),
        None => agent_only_version(agent_version),
    };

    // `json!` sorts all keys, including those that the response type does not declare.
    response::ok(&json!(version))
}

/// Returns the engine's current or last known `/version`.
async fn engine_version(engine: &EngineProxy) -> SystemVersion {
    if let Ok(current) = engine.version().await {
        return current;
    }

    let last_known = engine.description().version.clone();
    last_known.unwrap_or_else(|| SystemVersion {
        platform: None,
        components: None,
        ..agent_only_version("")
    })
}

/// Adds the agent to the engine's `/version`, and narrows the range of API versions to what both
/// support.
fn merged_version(
    mut engine: SystemVersion,
    agent_version: &str,
    api: ApiVersion,
) -> SystemVersion {
    let oldest = engine
        .min_api_version
        .as_deref()
        .and_then(ApiVersion::parse);
    let oldest = oldest.map_or(MIN_API_VERSION, |engine_min| {
        engine_min.max(MIN_API_VERSION)
    });

    let agent = component(
        "peer",
        agent_version,
        &[("ApiVersion", &API_VERSION.to_string())],
    );
    engine.components.get_or_insert_default().push(agent);

    SystemVersion {
        api_version: Some(api.to_string()),
        min_api_version: Some(oldest.to_string()),
        ..engine
    }
}

/// Builds `/version` without an engine.
fn agent_only_version(agent_version: &str) -> SystemVersion {
    let kernel = kernel_release();
    let api = API_VERSION.to_string();
    let oldest = MIN_API_VERSION.to_string();
    let details = [
        ("ApiVersion", api.as_str()),
        ("Arch", go_arch()),
        ("BuildTime", ""),
        ("Experimental", "false"),
        ("GitCommit", ""),
        ("GoVersion", ""),
        ("KernelVersion", &kernel),
        ("MinAPIVersion", &oldest),
        ("Os", "linux"),
    ];

    SystemVersion {
        platform: Some(ProductInfo {
            name: text("peer"),
            ..ProductInfo::default()
        }),
        components: Some(vec![component("Engine", agent_version, &details)]),
        version: text(agent_version),
        api_version: Some(api),
        min_api_version: Some(oldest),
        git_commit: text(""),
        go_version: text(""),
        os: text("linux"),
        arch: text(go_arch()),
        kernel_version: Some(kernel),
        build_time: text(""),
        ..SystemVersion::default()
    }
}

fn component(name: &str, version: &str, details: &[(&str, &str)]) -> ComponentVersion {
    ComponentVersion {
        name: text(name),
        version: text(version),
        details: Some(
            details
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        ),
        ..ComponentVersion::default()
    }
}

fn text(value: &str) -> Option<String> {
    Some(value.to_owned())
}

fn kernel_release() -> String {
    rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned()
}

/// Returns this machine's architecture under its Go name, which Docker uses in `/version`.
fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Handles `GET /info`.
pub async fn info(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::NODE_CONDITIONS).await?;
    let swarm = render::cluster::swarm(&snapshot, &snapshot.cluster.trust_root);

    let cluster = &snapshot.cluster;
    // One warning for each Swarm setting that is stored, but has no effect.
    let ignored = swarm_settings::warnings(
        &swarm_settings::current(cluster),
        swarm_settings::data_path_port(cluster),
    );
    info_response(api.engine.as_ref(), swarm, &ignored, || {
        member_info(&snapshot, &api.agent_version)
    })
    .await
}

/// Responds with the engine's `/info`, this node's `swarm` section and `warnings`. `fallback`
/// replaces the engine's part if there is no engine or it has never responded.
pub async fn info_response(
    engine: Option<&EngineProxy>,
    swarm: SwarmInfo,
    warnings: &[Warning],
    fallback: impl Fn() -> SystemInfo,
) -> ApiResult {
    let mut info = match engine {
        Some(engine) => engine.info().await.unwrap_or_else(|reason| {
            let last_known = engine.description().info.clone();
            let mut info = last_known.unwrap_or_else(|| SystemInfo {
                id: text(""),
                server_version: text(""),
                ..fallback()
            });

            let warning = format!("WARNING: this node's Docker Engine is unreachable: {reason}");
            info.warnings.get_or_insert_default().push(warning);
            info
        }),
        None => fallback(),
    };

    for warning in warnings {
        info.warnings
            .get_or_insert_default()
            .push(format!("WARNING: {}", warning.message));
    }

    // `json!` sorts all keys, including those that the response type does not declare.
    response::ok(&json!(SystemInfo {
        swarm: Some(swarm),
        ..info
    }))
}

/// Builds `/info` without an engine, from the description of a node that is in a cluster.
fn member_info(snapshot: &Snapshot, agent_version: &str) -> SystemInfo {
    let description = snapshot
        .local_node()
        .and_then(|node| node.description.as_ref());
    let mut info = agent_only_info(
        description.map_or("", |description| &description.hostname),
        agent_version,
    );

    info.id = Some(snapshot.cluster.node.to_string());
    if let Some(description) = description {
        info.architecture = text(&description.arch);
        info.ncpu = Some(description.nano_cpus / 1_000_000_000);
        info.mem_total = Some(description.memory_bytes);
    }

    info
}

/// Builds `/info` without an engine. It has only the fields that the docker CLI needs.
pub fn agent_only_info(hostname: &str, agent_version: &str) -> SystemInfo {
    SystemInfo {
        id: text(""),
        containers: Some(0),
        containers_running: Some(0),
        containers_paused: Some(0),
        containers_stopped: Some(0),
        images: Some(0),
        driver: text(""),
        driver_status: Some(Vec::new()),
        plugins: Some(PluginsInfo {
            volume: Some(Vec::new()),
            network: Some(Vec::new()),
            log: Some(Vec::new()),
            ..PluginsInfo::default()
        }),
        memory_limit: Some(true),
        swap_limit: Some(true),
        cpu_cfs_period: Some(true),
        cpu_cfs_quota: Some(true),
        cpu_shares: Some(true),
        cpu_set: Some(true),
        pids_limit: Some(true),
        ipv4_forwarding: Some(true),
        oom_kill_disable: Some(true),
        debug: Some(false),
        logging_driver: text(""),
        cgroup_driver: text(""),
        kernel_version: Some(kernel_release()),
        operating_system: Some(operating_system()),
        os_type: text("linux"),
        architecture: text(std::env::consts::ARCH),
        ncpu: Some(0),
        mem_total: Some(0),
        name: text(hostname),
        labels: Some(Vec::new()),
        experimental_build: Some(false),
        server_version: text(agent_version),
        runtimes: Some(Map::new()),
        default_runtime: text(""),
        security_options: Some(Vec::new()),
        extra: Map::from_iter([("Warnings".to_owned(), Value::Null)]),
        ..SystemInfo::default()
    }
}

fn operating_system() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    pretty_name(&text).unwrap_or("Linux").to_owned()
}

/// Extracts `PRETTY_NAME` from the contents of os-release(5).
fn pretty_name(text: &str) -> Option<&str> {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    Some(value.trim().trim_matches('"')).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_keeps_engine_fields_and_adds_agent() {
        let engine = json!({ "Version": "20.10.24", "ApiVersion": "1.41", "MinAPIVersion": "1.12",
            "Components": [{ "Name": "Engine" }] });
        let engine = serde_json::from_value(engine).unwrap();
        let version = json!(merged_version(
            engine,
            "0.1.0",
            ApiVersion {
                major: 1,
                minor: 41
            }
        ));
        assert_eq!(version["Version"], "20.10.24");
        assert_eq!(
            (&version["ApiVersion"], &version["MinAPIVersion"]),
            (&json!("1.41"), &json!("1.24"))
        );
        assert_eq!(version["Components"][1]["Name"], "peer");
    }

    #[test]
    fn pretty_name_strips_quotes() {
        assert_eq!(
            pretty_name("ID=debian\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n"),
            Some("Debian GNU/Linux 12")
        );
        assert_eq!(pretty_name("ID=x\n"), None);
    }
}
