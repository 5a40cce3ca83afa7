//! Resolves the tag of an image to a digest. A pushed image takes precedence over a registry's.

use super::ImageService;
use crate::engine_proxy::{EngineProxy, empty_request};
use hyper::http::Method;
use peer_api_types::{DistributionInspect, OciDescriptor, OciPlatform};
use peer_model::images::ImageRef;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A registry that does not respond within this time is treated as unreachable.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives other parts of the agent the result of `GET /distribution/NAME/json`.
pub struct ImageResolver {
    images: Arc<ImageService>,
    engine: Option<EngineProxy>,
}

impl ImageResolver {
    /// Creates a resolver that queries registries through the engine at `socket`, if any.
    pub fn new(socket: Option<PathBuf>, images: Arc<ImageService>) -> Self {
        let engine = socket.map(|socket| EngineProxy::new(socket, images.stop.clone()));
        Self { images, engine }
    }

    /// Returns the digest and the platforms of `image`, or `None` if it is not found. `auth` is
    /// the value of `X-Registry-Auth` for its registry.
    pub async fn lookup(&self, image: &str, auth: Option<&str>) -> Option<DistributionInspect> {
        ImageRef::parse(image).validate().ok()?;
        if let Some(pushed) = self.images.inspect_pushed(image).await {
            return Some(pushed);
        }

        let engine = self.engine.as_ref()?;
        let mut request = empty_request(Method::GET, &format!("/distribution/{image}/json"));
        if let Some(auth) = auth {
            let value = auth.parse().ok()?;
            request.headers_mut().insert("x-registry-auth", value);
        }

        let body = engine.fetch_body(request, LOOKUP_TIMEOUT).await.ok()?;
        serde_json::from_slice(&body).ok()
    }
}

impl ImageService {
    /// Describes a pushed image as a registry would.
    pub async fn inspect_pushed(&self, image: &str) -> Option<DistributionInspect> {
        let version = self.pushed_version(image).await?;

        Some(DistributionInspect {
            descriptor: OciDescriptor { digest: version.id },
            platforms: vec![OciPlatform {
                architecture: version.arch,
                os: version.os,
            }],
        })
    }
}
