//! `peer image`: commands that distribute images without a registry.
//!
//! A push reads the image with the `docker` program. It therefore uses the same engine as the
//! user's `docker build`, whichever context or `DOCKER_HOST` selects it.

mod export;
mod local;
pub mod platform;
mod push;
pub(crate) mod reference;

pub use local::LocalImage;
pub use push::{push, push_again, push_content};

use super::client::Client;
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::{self, ListArgs, Row};
use super::units::format_ago;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use peer_api_types::{ClusterImage, Node, UpdateResponse, percent_encode};
use peer_model::images::ImageRef;
use peer_model::units::format_size;
use platform::{node_platforms, parse_platform};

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
        ImageCommand::Push(args) => push_all(args, client, console).await,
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

/// Runs `peer image push`. It stops at the first failure.
async fn push_all(args: &Push, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let is_quiet = false;
    for image in &args.images {
        let name = tagged_name(image)?;
        let local = find_local(&name, args.platform.as_deref(), client).await?;
        let reference = push(&name, &local, is_quiet, client, console).await?;

        console.note(&format!(
            "running services keep their image until: peer service update --image {name} SERVICE"
        ));
        console.line(&reference)?;
    }

    Ok(())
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
