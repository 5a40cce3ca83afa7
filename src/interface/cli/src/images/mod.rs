//! `peer image`: commands that distribute images without a registry.
//!
//! A push reads the image with the `docker` program. It therefore uses the same engine as the
//! user's `docker build`, whichever context or `DOCKER_HOST` selects it.

mod local;
pub mod platform;
pub(crate) mod reference;

pub use local::LocalImage;

use super::client::{ApiError, Client, ResponseStream, Upload, parse_response, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::{self, ListArgs, Row};
use super::transfer::{IDLE_TIMEOUT, ProgressLines, StatusLine, reported_failure};
use super::units::format_ago;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use futures_util::StreamExt;
use peer_api_types::{
    ClusterImage, KnownLayers, Node, PushProgress, PushResult, UpdateResponse, percent_encode,
};
use peer_engine::images::{ContentImage, ImageArchive, ImageError, pack};
use peer_model::images::ImageRef;
use peer_model::units::format_size;
use platform::{node_platforms, parse_platform};
use std::time::Instant;
use tokio::sync::mpsc;

/// Manage the images that the cluster stores without a registry
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    Push(Push),
    /// List the pushed images
    Ls(Ls),
    Rm(Rm),
}

const PUSH_EXAMPLES: &str = "\
Examples:
  docker build -t shop:2 .
  peer image push shop:2
  peer service update --image shop:2 shop
  peer -H ssh://root@node1 image push shop:2   from a machine outside the cluster";

/// Make a local image available to all nodes
///
/// The image is read from the engine that the docker command uses, and is copied to up to five
/// nodes. Other nodes fetch it when a task needs it. From then on, the cluster resolves the name to
/// this image instead of a registry's. Running services change only when they are updated.
#[derive(Debug, Args)]
#[command(after_help = PUSH_EXAMPLES)]
pub struct Push {
    /// Push this platform of the image, such as linux/arm64 [default: that of the nodes]
    #[arg(long, value_name = "PLATFORM", value_parser = parse_platform)]
    platform: Option<String>,
    /// Name and tag of a local image
    #[arg(value_name = "IMAGE", required = true, value_parser = NonEmptyStringValueParser::new())]
    images: Vec<String>,
}

const LS_EXAMPLES: &str = "\
Examples:
  peer image ls
  peer image ls --format '{{.Name}} {{.ID}}'";

/// Arguments of `peer image ls`.
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = LS_EXAMPLES)]
pub struct Ls {
    #[command(flatten)]
    list: ListArgs,
}

const RM_EXAMPLES: &str = "\
Examples:
  peer image rm shop:1";

/// Remove the name of a pushed image
///
/// The command fails if a service uses the image. The nodes delete their copies once no kept
/// revision uses the image: after a day, or earlier if they need the disk space.
#[derive(Debug, Args)]
#[command(visible_alias = "remove", after_help = RM_EXAMPLES)]
pub struct Rm {
    /// Name and tag of a pushed image
    #[arg(value_name = "IMAGE", required = true, value_parser = NonEmptyStringValueParser::new())]
    images: Vec<String>,
}

/// Runs a `peer image` command.
pub async fn run(
    command: &ImageCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        ImageCommand::Ls(args) => ls(args, client, console).await,
        ImageCommand::Push(args) => {
            for image in &args.images {
                let name = tagged_name(image)?;
                let local = find_local(&name, args.platform.as_deref(), client).await?;
                let reference = push(&name, &local, false, client, console).await?;

                console.note(&format!(
                    "running services keep their image until: \
                     peer service update --image {name} SERVICE"
                ));
                console.line(&reference)?;
            }
            Ok(())
        }
        ImageCommand::Rm(args) => {
            let mut errors = Vec::new();
            for image in &args.images {
                if let Err(error) = remove(image, client, console).await {
                    errors.push(error);
                }
            }
            combine_errors(errors)
        }
    }
}

const HEADER: [&str; 6] = ["NAME", "IMAGE ID", "PLATFORM", "SIZE", "PUSHED", "SERVICES"];
const FIELDS: [&str; 6] = ["Name", "ID", "Platform", "Size", "Pushed", "Services"];

async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let images: Vec<ClusterImage> = client.get("/peer/images").await?;
    let now = console.now();
    let rows = images
        .into_iter()
        .map(|image| row(image, args.list.no_trunc, now))
        .collect();
    list::print_rows(&args.list, &HEADER, rows, console)
}

fn row(image: ClusterImage, no_trunc: bool, now: jiff::Timestamp) -> Row {
    let id = if no_trunc {
        image.id
    } else {
        image
            .id
            .trim_start_matches("sha256:")
            .chars()
            .take(12)
            .collect()
    };
    let cells = vec![
        image.name.clone(),
        id,
        image.platform,
        format_size(image.size),
        format_ago(&image.pushed_at, now),
        image.services.join(", "),
    ];

    // `--quiet` prints the name, because `peer image rm` takes names.
    Row::new(image.name, &FIELDS, cells)
}

async fn remove(image: &str, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let response: UpdateResponse = client
        .delete(&format!("/peer/images/{}", percent_encode(image)))
        .await?;
    console.print_warnings(&response.warnings);
    console.line(image)
}

/// Reads the local image `name` for `platform`, or else for the nodes if it has their platform.
async fn find_local(
    name: &str,
    platform: Option<&str>,
    client: &Client,
) -> Result<LocalImage, CliError> {
    let Some(platform) = platform else {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        return LocalImage::find(name, &node_platforms(&nodes)).await;
    };

    let image = LocalImage::find(name, &[platform.to_owned()]).await?;
    image.check_platform(name, platform)?;
    Ok(image)
}

/// Validates an image's name, and adds the default tag. With a tag, docker cannot mistake the name
/// for the prefix of an id.
fn tagged_name(image: &str) -> Result<String, CliError> {
    let reference = ImageRef::parse(image);
    reference
        .validate()
        .map_err(|error| CliError::usage(format!("invalid image name {image:?}: {error}")))?;

    if reference.digest.is_some() || reference.name == "sha256" {
        return Err(CliError::usage(format!(
            "cannot push {image}: expected a name and a tag, without a digest"
        ))
        .hint("name the image with: docker tag IMAGE NAME:TAG"));
    }

    Ok(reference.with_default_tag().to_string())
}

/// Pushes a local image under `name`. Returns the name, pinned to what was pushed. With `is_quiet`,
/// it prints only warnings.
pub async fn push(
    name: &str,
    local: &LocalImage,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let name = tagged_name(name)?;
    let started = Instant::now();

    // The agent's engine may already have the image. That shortcut sends only the id, so it cannot
    // select one of several platforms.
    let mut result = None;
    if local.selector.is_none() {
        result = push_if_present(&name, &local.id, is_quiet, client, console).await?;
    }

    let result = match result {
        Some(result) => result,
        None => upload(&name, local, is_quiet, client, console).await?,
    };
    Ok(report(&name, result, started, is_quiet, console))
}

/// Pushes the files of a project under `name`. It prints only warnings.
pub async fn push_content(
    name: &str,
    image: ContentImage,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let started = Instant::now();
    let is_quiet = true;

    let result = match push_if_present(name, &image.id, is_quiet, client, console).await? {
        Some(result) => result,
        None => {
            let path = with_query("/peer/images/upload", &[("name", name)]);
            let archive = into_upload(image.into_archive())?;
            let response = client
                .post_stream(&path, Some(archive), IDLE_TIMEOUT)
                .await
                .map_err(ApiError::for_single_attempt)?;
            follow_progress(response, name, is_quiet, console).await?
        }
    };

    report(name, result, started, is_quiet, console);
    Ok(())
}

/// Pushes the image `id` without an upload. Returns `None` if the agent's engine does not have it.
async fn push_if_present(
    name: &str,
    id: &str,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<Option<PushResult>, CliError> {
    let path = with_query("/peer/images/push", &[("name", name), ("id", id)]);

    match client.post_stream(&path, None, IDLE_TIMEOUT).await {
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.for_single_attempt().into()),
        Ok(response) => Ok(Some(
            follow_progress(response, name, is_quiet, console).await?,
        )),
    }
}

/// Prints the result of a push, and returns the pinned name.
fn report(
    name: &str,
    result: PushResult,
    started: Instant,
    is_quiet: bool,
    console: &mut Console,
) -> String {
    let PushResult {
        reference,
        nodes,
        failed_copies,
        uploaded_bytes,
        copied_bytes,
        warnings,
    } = result;

    for reason in failed_copies {
        console.warn(&format!(
            "{name} was not copied to {reason}; that node fetches it when a task needs it"
        ));
    }

    if !is_quiet {
        let nodes = nodes.join(", ");
        let outcome = if uploaded_bytes == 0 && copied_bytes == 0 {
            format!("already on {nodes}")
        } else {
            let seconds = started.elapsed().as_secs_f64();
            format!("pushed to {nodes} in {seconds:.1} s")
        };
        console.note(&format!(
            "{name}: {outcome} (sent {} to the cluster, {} between nodes)",
            format_size(uploaded_bytes),
            format_size(copied_bytes)
        ));
    }

    console.print_warnings(&warnings);
    reference
}

/// Uploads the layers that the agent's engine lacks, or all if it cannot load only those.
async fn upload(
    name: &str,
    local: &LocalImage,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<PushResult, CliError> {
    let path = with_query("/peer/images/layers", &[("name", name)]);
    let mut known: KnownLayers = client.post(&path, &local.root_fs).await?;

    // There are at most two attempts: the second one omits no layer.
    loop {
        let omitted = known.count.to_string();
        let parameters = [
            ("name", name),
            ("base", known.base.as_str()),
            ("omitted", omitted.as_str()),
        ];
        let path = with_query("/peer/images/upload", &parameters);
        let archive = pack_local(local, known.count)?;
        let response = client
            .post_stream(&path, Some(archive), IDLE_TIMEOUT)
            .await
            .map_err(ApiError::for_single_attempt)?;

        let last_line = read_progress(response, name, is_quiet, console).await?;
        if !last_line.needs_all_layers || known.count == 0 {
            return into_result(last_line, name);
        }

        if !is_quiet {
            console.note(&format!(
                "{name}: the node cannot reuse its layers; sending all layers"
            ));
        }
        known = KnownLayers::default();
    }
}

/// Returns the compressed archive of a local image, without its first `known_layers`.
fn pack_local(image: &LocalImage, known_layers: usize) -> Result<Upload, CliError> {
    let image = image.clone();
    into_upload(pack(move || image.save(), known_layers))
}

/// Returns an archive as the body of a request.
fn into_upload(archive: Result<ImageArchive<'static>, ImageError>) -> Result<Upload, CliError> {
    let mut archive = archive.map_err(|error| CliError::new(error.to_string()))?;

    let (sender, parts) = mpsc::channel(1);
    tokio::spawn(async move {
        // After a failure, the agent rejects the incomplete archive.
        while let Some(Ok(part)) = archive.next().await {
            if sender.send(part).await.is_err() {
                break;
            }
        }
    });
    Ok(Upload::Parts(parts))
}

/// Prints the progress of a push, and returns its result.
async fn follow_progress(
    response: ResponseStream,
    name: &str,
    is_quiet: bool,
    console: &mut Console,
) -> Result<PushResult, CliError> {
    into_result(
        read_progress(response, name, is_quiet, console).await?,
        name,
    )
}

/// Returns the result or the error in the last line of a push.
fn into_result(last_line: PushProgress, name: &str) -> Result<PushResult, CliError> {
    if let Some(error) = last_line.error {
        let error = reported_failure(&format!("cannot push {name}"), &error);
        return Err(
            error.hint("check the nodes with `peer doctor`; it is safe to repeat the command")
        );
    }

    last_line
        .result
        .ok_or_else(|| CliError::new("the agent's response ended without a result"))
}

/// Prints the progress of a push, and returns its last line.
async fn read_progress(
    response: ResponseStream,
    name: &str,
    is_quiet: bool,
    console: &mut Console,
) -> Result<PushProgress, CliError> {
    let mut status = StatusLine::new();
    let mut lines = ProgressLines::new(response);

    let result = loop {
        let line = match lines.next().await {
            Ok(line) => line,
            Err(error) => {
                break Err(error.into_outcome_unknown().hint(
                    "see the pushed images with: peer image ls; it is safe to repeat the command",
                ));
            }
        };

        let progress: PushProgress = parse_response(&line)?;
        if progress.result.is_some() || progress.error.is_some() {
            break Ok(progress);
        }

        // A node that already has the image is listed too, but receives nothing.
        let is_copying = !progress.nodes.is_empty() && progress.bytes > 0;
        if is_copying && !is_quiet {
            let sent = format_size(progress.bytes);
            let nodes = progress.nodes.join(", ");
            status.update(&format!("{name}: copying to {nodes}: {sent}"), console);
        }
    };

    status.clear(console);
    result
}
