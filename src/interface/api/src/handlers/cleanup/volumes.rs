//! Handlers that delete the local engine's volumes, except for those of the cluster.
//!
//! The engine's prune cannot exclude a volume by its name, and a volume's labels cannot change. The
//! agent therefore selects the volumes as the engine would, and removes them one by one. The engine
//! still refuses each one that a container mounts.

use super::{encode, read, send};
use crate::filters::Filters;
use crate::handlers::engine::without_engine;
use crate::handlers::volumes::anonymous;
use crate::request::{ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, passthrough, router};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use peer_engine::docker::is_random_name;
use peer_model::spec::STACK_LABEL;
use peer_operations::engine_proxy::{ApiVersion, EngineProxy};
use peer_operations::volumes::mounted_names;
use peer_operations::{Snapshot, SnapshotScope};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// From this version on, a prune without the filter `all` removes only anonymous volumes.
const ANONYMOUS_ONLY_SINCE: ApiVersion = ApiVersion {
    major: 1,
    minor: 42,
};
/// The label by which the engine recognizes those.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// The volumes in the responses of `GET /volumes` and `GET /system/df`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolumes {
    volumes: Option<Vec<EngineVolume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolume {
    name: String,
    driver: String,
    labels: Option<BTreeMap<String, String>>,
    options: Option<BTreeMap<String, String>>,
    usage_data: Option<UsageData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UsageData {
    /// In bytes, or -1 if it is unknown.
    size: i64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PruneReport {
    volumes_deleted: Vec<String>,
    space_reclaimed: u64,
}

/// The mounts in the response of `GET /containers/{id}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    mounts: Option<Vec<MountPoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MountPoint {
    #[serde(default)]
    name: String,
}

/// What the cluster's records state about the volumes of this node's engine.
struct ClusterVolumes {
    snapshot: Snapshot,
    /// The cluster's name of each adopted volume, by the engine's random name.
    adopted: BTreeMap<String, String>,
}

impl ClusterVolumes {
    /// Reads what is needed to decide about the engine's volumes `names`.
    async fn read(api: &Api, names: &[&str]) -> Result<Self, ApiError> {
        let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;

        let mut adopted = BTreeMap::new();
        if names.iter().any(|name| is_random_name(name)) {
            let own = anonymous::of_node(api, &snapshot.cluster.node.to_string()).await?;
            for (name, engine_name) in own.engine_names {
                adopted.insert(engine_name, name);
            }
        }
        Ok(Self { snapshot, adopted })
    }

    fn cluster_name<'a>(&'a self, engine_name: &'a str) -> &'a str {
        self.adopted
            .get(engine_name)
            .map_or(engine_name, String::as_str)
    }

    /// Returns true if the volume has the data of a binding. Another node has only an old copy.
    fn is_bound_here(&self, engine_name: &str) -> bool {
        let view = self.snapshot.volume(self.cluster_name(engine_name));
        view.is_some_and(|view| view.binding.node == self.snapshot.cluster.node)
    }

    /// Returns true if a prune must skip the volume. A move may be writing the copy of a bound
    /// volume. The volume of a global service has no binding, also after its stack was removed.
    fn is_kept(&self, volume: &EngineVolume) -> bool {
        let name = self.cluster_name(&volume.name);
        if self.snapshot.volume(name).is_some() || volume.has_label(STACK_LABEL) {
            return true;
        }

        let mut mounted = self.snapshot.services.iter().flat_map(mounted_names);
        mounted.any(|mounted| mounted == name)
    }
}

impl EngineVolume {
    fn has_label(&self, key: &str) -> bool {
        self.labels.as_ref().is_some_and(|it| it.contains_key(key))
    }
}

/// The volumes that a prune request selects among the unused ones.
struct Selection {
    filters: Filters,
    includes_named: bool,
}

impl Selection {
    fn parse(query: &Query, version: ApiVersion) -> Result<Self, ApiError> {
        if version < ANONYMOUS_ONLY_SINCE {
            return Ok(Self {
                filters: Filters::from_query(query, &["label", "label!"])?,
                includes_named: true,
            });
        }

        let filters = Filters::from_query(query, &["all", "label", "label!"])?;
        let values = Vec::from_iter(filters.values("all").into_iter().flatten());
        let includes_named = match values[..] {
            [] => false,
            [value] if ["1", "t", "true"].contains(&value.to_lowercase().as_str()) => true,
            [value] if ["0", "f", "false"].contains(&value.to_lowercase().as_str()) => false,
            _ => {
                return Err(ApiError::invalid(
                    "invalid filter 'all': expected true or false",
                ));
            }
        };
        Ok(Self {
            filters,
            includes_named,
        })
    }

    fn includes(&self, volume: &EngineVolume) -> bool {
        // The engine prunes only the volumes whose files it stores.
        let has_options = volume.options.as_ref().is_some_and(|it| !it.is_empty());
        if volume.driver != "local" || has_options {
            return false;
        }
        if !self.includes_named && !volume.has_label(ANONYMOUS_LABEL) {
            return false;
        }

        let labels = volume.labels.clone().unwrap_or_default();
        let has_exclusion = self.filters.values("label!").is_some();
        if has_exclusion && self.filters.matches_labels("label!", &labels) {
            return false;
        }
        self.filters.matches_labels("label", &labels)
    }
}

/// Handles `POST /volumes/prune`.
pub async fn prune(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    let call = ParsedRequest::read(request).await?;
    router::check_version(&call, api.api_version())?;
    // The engine also reads a form. Ignoring its filters would delete more than was requested.
    if call.body.contains("filters=") {
        return Err(ApiError::invalid("send the filters in the query"));
    }
    let selection = Selection::parse(&call.query, call.version.unwrap_or(api.api_version()))?;

    let path = format!("/volumes?filters={}", encode(r#"{"dangling":["true"]}"#));
    let unused: EngineVolumes = read(engine, &path).await?.unwrap_or_default();
    let mut volumes = unused.volumes.unwrap_or_default();
    volumes.retain(|volume| selection.includes(volume));
    let sizes = measure(engine, &volumes).await;

    // This is read last, because measuring may take long.
    let names = Vec::from_iter(volumes.iter().map(|volume| volume.name.as_str()));
    let cluster = ClusterVolumes::read(api, &names).await?;

    let mut report = PruneReport::default();
    for volume in volumes.iter().filter(|volume| !cluster.is_kept(volume)) {
        let path = format!("/volumes/{}", encode(&volume.name));
        if send(engine, Method::DELETE, &path).await? {
            report.space_reclaimed += sizes.get(&volume.name).unwrap_or(&0);
            report.volumes_deleted.push(volume.name.clone());
        }
    }
    Ok(api.with_server_headers(response::ok(&report)?))
}

/// Returns the size of each of `volumes` in bytes, as far as the engine reports it.
async fn measure(engine: &EngineProxy, volumes: &[EngineVolume]) -> BTreeMap<String, u64> {
    if volumes.is_empty() {
        return BTreeMap::new();
    }

    // Newer versions have another format.
    let version = EngineProxy::advertised_version(Some(engine));
    let usage = read(engine, &format!("/v{version}/system/df?type=volume")).await;
    let usage: EngineVolumes = usage.ok().flatten().unwrap_or_default();

    let measured = usage.volumes.into_iter().flatten();
    measured
        .filter_map(|volume| Some((volume.name, volume.usage_data?.size.try_into().ok()?)))
        .collect()
}

/// Handles `DELETE /volumes/{name}`.
pub async fn remove(api: &Api, segments: &[&str], name: &str, request: Request) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    let cluster = ClusterVolumes::read(api, &[name]).await?;
    if cluster.is_bound_here(name) {
        let message = format!(
            "volume {name} has the data of a service: delete it with `peer volume rm {}`",
            cluster.cluster_name(name)
        );
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    passthrough::forward(engine, request).await
}

/// Handles `DELETE /containers/{id}`. The parameter `v` also removes the volumes with a random name,
/// so it is dropped if one of them is bound.
pub async fn remove_container(
    api: &Api,
    segments: &[&str],
    id: &str,
    mut request: Request,
) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    let query = Query::from_uri(request.uri())?;
    if query.flag("v") && has_adopted_volume(api, engine, id).await? {
        let uri = format!(
            "{}?force={}&link={}",
            request.uri().path(),
            query.flag("force"),
            query.flag("link")
        );
        *request.uri_mut() = uri.parse().map_err(|_| ApiError::invalid("invalid path"))?;
    }
    passthrough::forward(engine, request).await
}

/// Returns true if the container `id` mounts a bound volume under a random name.
async fn has_adopted_volume(api: &Api, engine: &EngineProxy, id: &str) -> Result<bool, ApiError> {
    let path = format!("/containers/{}/json", encode(id));
    let container: Option<Container> = read(engine, &path).await?;
    let mounts = container.and_then(|it| it.mounts).unwrap_or_default();

    let mut names = Vec::from_iter(mounts.iter().map(|mount| mount.name.as_str()));
    names.retain(|name| is_random_name(name));
    if names.is_empty() {
        return Ok(false);
    }

    let cluster = ClusterVolumes::read(api, &names).await?;
    Ok(names.iter().any(|name| cluster.is_bound_here(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn prune_selects_what_the_engine_of_that_version_would() {
        let volumes: Vec<EngineVolume> = serde_json::from_value(json!([
            {"Name": "plain", "Driver": "local", "Labels": null, "Options": null},
            {"Name": "cache", "Driver": "local", "Labels": {"kind": "cache"}, "Options": {}},
            {"Name": "anonymous", "Driver": "local", "Labels": {ANONYMOUS_LABEL: ""}},
            {"Name": "nfs", "Driver": "local", "Options": {"type": "nfs"}},
            {"Name": "plugin", "Driver": "other"},
        ]))
        .unwrap();
        let selected = |version, filters| {
            let uri = format!("/?filters={}", encode(filters)).parse().unwrap();
            let version = ApiVersion::parse(version).unwrap();
            let selection = Selection::parse(&Query::from_uri(&uri).ok()?, version).ok()?;

            let included = volumes.iter().filter(|volume| selection.includes(volume));
            Some(Vec::from_iter(included.map(|volume| volume.name.as_str())).join(" "))
        };

        for (version, filters, expected) in [
            ("1.41", "", Some("plain cache anonymous")),
            ("1.41", r#"{"label":["kind"]}"#, Some("cache")),
            (
                "1.41",
                r#"{"label!":["kind=cache"]}"#,
                Some("plain anonymous"),
            ),
            ("1.41", r#"{"until":["1h"]}"#, None),
            ("1.42", "", Some("anonymous")),
            (
                "1.42",
                r#"{"all":{"true":true}}"#,
                Some("plain cache anonymous"),
            ),
            ("1.42", r#"{"all":["maybe"]}"#, None),
        ] {
            let found = selected(version, filters);
            assert_eq!(found.as_deref(), expected, "{version} {filters}");
        }
    }
}
