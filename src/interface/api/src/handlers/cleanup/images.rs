//! Handlers that delete the local engine's images, except for the agent's *copies*.
//!
//! A copy is an image from a push or from another node. It has a tag below [`LOCAL_REGISTRY`], and
//! no registry may have it. The agent removes a copy once the cluster no longer needs it.
//!
//! The engine's prune cannot exclude an image by its name, but it skips the image of any container.
//! Each copy therefore gets a container for that time, which is never started.

use super::{encode, read, send};
use crate::filters::Filters;
use crate::handlers::engine::without_engine;
use crate::request::{self, Query};
use crate::response::{ApiError, ApiResult};
use crate::{Api, passthrough};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use peer_io_util::task;
use peer_model::images::LOCAL_REGISTRY;
use peer_operations::engine_proxy::EngineProxy;
use serde::Deserialize;
use serde_json::json;
use std::sync::Arc;

/// An image in the responses of `GET /images/json` and `GET /images/{name}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Image {
    id: String,
    repo_tags: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedContainer {
    id: String,
}

impl Image {
    /// Iterates over the tags that mark the image as a copy.
    fn copy_tags(&self) -> impl Iterator<Item = &str> {
        let tags = self.repo_tags.iter().flatten().map(String::as_str);
        tags.filter(|tag| is_copy_tag(tag))
    }

    /// Returns true if removing `reference`, which names this image, would remove a copy. Removing
    /// another tag leaves the image.
    fn loses_copy(&self, reference: &str) -> bool {
        let digest = reference.trim_start_matches("sha256:");
        let is_id = self.id.trim_start_matches("sha256:").starts_with(digest);
        let removes_all_tags = is_id || reference.contains('@');

        self.copy_tags().next().is_some() && (removes_all_tags || is_copy_tag(reference))
    }
}

fn is_copy_tag(tag: &str) -> bool {
    tag.split_once('/')
        .is_some_and(|(registry, _)| registry == LOCAL_REGISTRY)
}

/// Handles `DELETE /images/{name}`.
pub async fn remove(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    let reference = segments[1..].join("/");
    let path = format!("/images/{}/json", encode(&reference));
    let image: Option<Image> = read(engine, &path).await?;
    if image.is_some_and(|image| image.loses_copy(&reference)) {
        let message = format!(
            "image {reference} may be the cluster's last copy, and the agent removes it once it is \
             unused: to give up a pushed image, run `peer image rm`"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    passthrough::forward(engine, request).await
}

/// Handles `POST /images/prune`.
pub async fn prune(api: &Arc<Api>, segments: &[&str], request: Request) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    // By default, a prune removes only images without a tag.
    let filters = Filters::with_any_keys(&Query::from_uri(request.uri())?)?;
    let mut dangling = filters.values("dangling").into_iter().flatten();
    if dangling.all(|value| value == "true" || value == "1") {
        return passthrough::forward(engine, request).await;
    }

    // The containers must be removed even if the client disconnects.
    let api = api.clone();
    let pruning = task::spawn(async move {
        let engine = api.engine.as_ref().expect("checked above");
        prune_around_copies(engine, request).await
    });
    pruning
        .await
        .map_err(|error| ApiError::unavailable(error.to_string()))?
}

async fn prune_around_copies(engine: &EngineProxy, request: Request) -> ApiResult {
    let images: Vec<Image> = read(engine, "/images/json").await?.unwrap_or_default();

    let mut containers = Vec::new();
    let pruning = async {
        for tag in images.iter().filter_map(|image| image.copy_tags().next()) {
            containers.extend(create_container(engine, tag).await?);
        }
        passthrough::forward(engine, request).await
    };
    let result = pruning.await;

    // The engine leaves only one tag of an image that is in use.
    for image in &images {
        for (repo, tag) in image.copy_tags().filter_map(|tag| tag.rsplit_once(':')) {
            let path = format!("/images/{}/tag?repo={}&tag={tag}", image.id, encode(repo));
            send(engine, Method::POST, &path).await?;
        }
    }
    for id in containers {
        send(engine, Method::DELETE, &format!("/containers/{id}?v=1")).await?;
    }
    result
}

/// Creates a container of `image`, and returns its id. Returns `None` if the image is gone.
async fn create_container(engine: &EngineProxy, image: &str) -> Result<Option<String>, ApiError> {
    let config = json!({
        "Image": image,
        "Entrypoint": ["/never-started"],
        "HostConfig": {"NetworkMode": "none"},
    });
    let mut create = passthrough::empty_request(Method::POST, "/containers/create");
    let json = HeaderValue::from_static("application/json");
    create.headers_mut().insert(header::CONTENT_TYPE, json);
    *create.body_mut() = Body::from(config.to_string());

    let response = passthrough::forward(engine, create).await?;
    if response.status() == StatusCode::NOT_FOUND {
        return Ok(None);
    }

    let body = request::read_body(response.into_body()).await?;
    match serde_json::from_str(&body) {
        Ok(CreatedContainer { id }) => Ok(Some(id)),
        Err(_) => Err(ApiError::unavailable(format!(
            "nothing was pruned, because {image} cannot be kept from it: {}",
            body.trim()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_lost_by_its_id_or_own_tag_but_not_by_another_tag() {
        let image = |tags: &[&str]| Image {
            id: "sha256:4f1c09".to_owned(),
            repo_tags: Some(tags.iter().map(ToString::to_string).collect()),
        };
        let copy = image(&["shop:1", "peer.internal/shop:4f1c09"]);

        for reference in ["4f1c", "sha256:4f1c09", "peer.internal/shop:4f1c09"] {
            assert!(copy.loses_copy(reference), "{reference}");
        }
        assert!(!copy.loses_copy("shop:1"));
        assert!(!image(&["shop:1"]).loses_copy("4f1c"));
    }
}
