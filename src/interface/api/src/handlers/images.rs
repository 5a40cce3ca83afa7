//! Handlers for `/peer/images`, and for the registry lookup of a pushed image.
//!
//! To *push* an image is to distribute it to the cluster's nodes without a registry. The *base* of
//! an upload is an image that this node's engine already has, and whose layers the upload omits.

use crate::Api;
use crate::request::{self, ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use axum::extract::Request;
use axum::http::header::EXPECT;
use futures_util::StreamExt;
use peer_api_types::{ClusterImage, DistributionInspect, ImageLayers, KnownLayers, PushProgress};
use peer_core::io::Request as CoreRequest;
use peer_engine::images::{BaseImage, ImageError};
use peer_io_util::task;
use peer_model::images::ImageRef;
use peer_model::images::pushed::{PushedImage, normalize_name};
use peer_operations::agent_handle::{as_current_client, current_limits};
use peer_operations::discard_upload;
use peer_operations::images::{ImageService, ImageUpload, PushSource, UploadContent};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tracing::Instrument;

/// The interval between lines of progress. A failed write also shows that the client is gone.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long the response waits for the body of a client that expects `100 Continue`.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(5);

fn service(api: &Api) -> Result<&Arc<ImageService>, ApiError> {
    api.deps
        .images
        .as_ref()
        .ok_or_else(|| ApiError::unsupported("this agent does not distribute images"))
}

/// Handles `GET /peer/images`.
pub async fn list(api: &Api) -> ApiResult {
    let images = service(api)?.agent.query(|core| {
        let query = core.query();
        let images = query.pushed_images().into_iter();
        images.map(|image| render(query, image)).collect::<Vec<_>>()
    });
    let mut images = images.await?;

    if let Some(territory) = api.agent.territory().await? {
        images.retain(|image| territory.sees_image(&image.name));
    }
    response::ok(&images)
}

fn render(query: peer_core::Query<'_>, image: PushedImage) -> ClusterImage {
    ClusterImage {
        services: query.services_using_image(&image),
        name: image.name,
        id: image.current.id,
        size: image.current.size,
        platform: format!("{}/{}", image.current.os, image.current.arch),
        pushed_at: image.current.pushed.rfc3339(),
    }
}

/// Handles `DELETE /peer/images/NAME`.
pub async fn remove(api: &Api, name: &str) -> ApiResult {
    let request = CoreRequest::RemoveImage(parse_name(name)?);
    response::updated(api.agent.request(request).await?)
}

/// Returns the response to `GET /distribution/NAME/json` if `name` is a pushed image that the
/// current client may see.
pub async fn inspect_pushed(api: &Api, name: &str) -> Option<DistributionInspect> {
    let territory = api.agent.territory().await.ok()?;
    if territory.is_some_and(|territory| !territory.sees_image(name)) {
        return None;
    }

    api.deps.images.as_ref()?.inspect_pushed(name).await
}

/// Returns the name under which a request pushes an image. Fails before the upload if the leader
/// would refuse that name.
async fn name_to_push(api: &Api, query: &Query) -> Result<String, ApiError> {
    let name = parse_name(query.text("name").unwrap_or_default())?;
    if let Some(territory) = api.agent.territory().await? {
        territory.check_image_name(&name)?;
    }
    Ok(name)
}

/// Returns false if the current client may not take anything from the engine's image `engine_id`
/// for its image `name`. The engine has the images of all stacks.
async fn may_reuse(api: &Api, engine_id: &str, name: &str) -> Result<bool, ApiError> {
    if current_limits().is_none() {
        return Ok(true);
    }
    Ok(service(api)?
        .engine_for_push()?
        .is_version_of(engine_id, name)
        .await)
}

/// Validates and normalizes the name of a pushed image.
fn parse_name(text: &str) -> Result<String, ApiError> {
    let image = ImageRef::parse(text);
    image
        .validate()
        .map_err(|error| ApiError::invalid_field("name", error))?;
    if image.digest.is_some() {
        return Err(ApiError::invalid_field(
            "name",
            "expected a name and a tag, without a digest",
        ));
    }

    Ok(normalize_name(text))
}

/// Handles `POST /peer/images/push`, which pushes the image `id` of this node's engine, or gives
/// the pushed image `from` another name.
pub async fn push(api: &Api, call: &ParsedRequest) -> ApiResult {
    let name = name_to_push(api, &call.query).await?;

    if let Some(from) = call.query.text("from") {
        service(api)?.engine_for_push()?;
        let source = ImageRef::parse(from);
        check_id("from", source.digest.unwrap_or_default())?;
        if source.validate().is_err() || inspect_pushed(api, from).await.is_none() {
            return Err(ApiError::not_found(format!("No such image: {from}")));
        }
        return start_push(api, name, PushSource::Pushed(from.to_owned()));
    }

    let id = call.query.text("id").unwrap_or_default();
    let pinned = format!("{name}@{id}");
    check_id("id", id)?;

    let engine = service(api)?.engine_for_push()?;
    let found = engine.find_image(&pinned).await.map_err(ImageError::from)?;
    match found {
        Some((engine_id, details)) if may_reuse(api, &engine_id, &name).await? => {
            start_push(api, name, PushSource::Engine(engine_id, details))
        }
        _ => Err(ApiError::not_found(format!("No such image: {id}"))),
    }
}

/// Validates the image ID in a parameter. It becomes part of a request to the engine.
fn check_id(field: &'static str, id: &str) -> Result<(), ApiError> {
    let digits = id.strip_prefix("sha256:").unwrap_or_default();
    if digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(());
    }

    Err(ApiError::invalid_field(
        field,
        "expected an image ID like sha256:<hex>",
    ))
}

/// Handles `POST /peer/images/layers`, which reports the layers that an upload can omit.
pub async fn known_layers(api: &Api, call: &ParsedRequest) -> ApiResult {
    let name = name_to_push(api, &call.query).await?;
    let image: ImageLayers = request::json(&call.body)?;

    let engine = service(api)?.engine_for_push()?;
    let mut known = KnownLayers {
        accepts_parts: true,
        ..KnownLayers::default()
    };
    if let Some(base) = engine.find_base(&name, &image.layers).await
        && may_reuse(api, &base.engine_id, &name).await?
    {
        known.base = base.engine_id;
        known.count = base.known_layers;
    }
    response::ok(&known)
}

/// Checks that this node can accept an upload, and returns the image's name and its base.
async fn check_upload(api: &Api, query: &Query) -> Result<(String, Option<BaseImage>), ApiError> {
    service(api)?.engine_for_push()?;
    let name = name_to_push(api, query).await?;

    let Ok(known_layers) = query.text("omitted").unwrap_or("0").parse::<usize>() else {
        return Err(ApiError::invalid_field(
            "omitted",
            "expected a number of layers",
        ));
    };
    if known_layers == 0 {
        return Ok((name, None));
    }

    let engine_id = query.text("base").unwrap_or_default();
    check_id("base", engine_id)?;
    if !may_reuse(api, engine_id, &name).await? {
        return Err(ApiError::not_found(format!("No such image: {engine_id}")));
    }

    let base = BaseImage {
        engine_id: engine_id.to_owned(),
        known_layers,
    };
    Ok((name, Some(base)))
}

/// Handles `POST /peer/images/upload`. The body is an archive of `docker save`, which may be
/// compressed with gzip.
pub async fn upload(api: &Api, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let checking = async {
        let query = Query::from_uri(&parts.uri)?;
        Ok((check_upload(api, &query).await?, query))
    };
    let ((name, base), query) = match checking.await {
        Ok(checked) => checked,
        Err(error) => {
            task::spawn(discard_upload(crate::request::upload(body)));
            return Err(error);
        }
    };

    // Reading sends `100 Continue`. A client such as curl sends no body without it.
    let mut upload = Box::pin(crate::request::upload(body).peekable());
    if parts.headers.contains_key(EXPECT) {
        let _ = tokio::time::timeout(CONTINUE_TIMEOUT, upload.as_mut().peek()).await;
    }

    let content = match query.text("size").and_then(|size| size.parse().ok()) {
        None => UploadContent::Unknown,
        Some(size) if query.text("partial") == Some("true") => UploadContent::FirstLayers(size),
        Some(size) => UploadContent::Image(size),
    };
    let upload = ImageUpload {
        body: upload,
        base,
        content,
    };
    start_push(api, name, PushSource::Upload(upload))
}

/// Runs a push for as long as the client reads its response, which has one JSON object per line.
fn start_push(api: &Api, name: String, source: PushSource) -> ApiResult {
    let (out, lines) = mpsc::channel(1);

    let running = run_push(service(api)?.clone(), name, source, out);
    // The new task keeps the request's client and its tracing span.
    let running = as_current_client(running).in_current_span();
    task::spawn(api.stop.clone().run_until_cancelled_owned(running));

    Ok(response::json_lines(lines, std::convert::identity))
}

/// Pushes an image, and sends its progress and then its result to `out`.
async fn run_push(
    service: Arc<ImageService>,
    name: String,
    source: PushSource,
    out: mpsc::Sender<PushProgress>,
) {
    let progress = watch::Sender::new(PushProgress::default());
    let reporting = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let line = progress.borrow().clone();
            // A line is skipped while the client has not read the previous one.
            let _ = out.try_send(line);
        }
    };

    let result = tokio::select! {
        biased;
        () = out.closed() => return,
        result = service.push(&name, source, &progress) => result,
        () = reporting => return,
    };

    let mut last = PushProgress::default();
    match result {
        Ok(result) => last.result = Some(result),
        Err(error) => {
            last.error = Some(*ApiError::from(error).body);
            last.needs_all_layers = progress.borrow().needs_all_layers;
        }
    }
    // The client may be gone.
    let _ = out.send(last).await;
}
