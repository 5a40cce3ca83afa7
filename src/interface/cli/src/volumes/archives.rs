//! `peer volume import` and `peer volume export`.

use super::{Export, Import};
use crate::client::{Client, Upload, query_flag};
use crate::console::Console;
use crate::error::CliError;
use crate::transfer::volumes::{ExportSource, action_path, duplicate, save, transfer};
use std::path::Path;
use tokio::fs::File;

pub(super) async fn import(
    args: &Import,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let input = if args.file == Path::new("-") {
        duplicate(std::io::stdin())
    } else {
        File::open(&args.file).await
    };
    let input = input
        .map_err(|error| CliError::new(format!("cannot read {}: {error}", args.file.display())))?;

    let metadata = input.metadata().await.ok();
    if metadata.as_ref().is_some_and(|metadata| metadata.is_dir()) {
        return Err(CliError::usage(format!(
            "{} is a directory, not a tar archive",
            args.file.display()
        ))
        .hint(format!(
            "import its content with: tar -C DIRECTORY -cf - . | peer volume import {} -",
            args.volume
        )));
    }

    // The size of a pipe's content is unknown.
    let file = metadata.filter(|metadata| metadata.is_file());
    let size = file.map_or(0, |metadata| metadata.len()).to_string();

    let parameters = [
        ("node", args.node.as_deref().unwrap_or_default()),
        ("size", size.as_str()),
        ("replace", query_flag(args.replace)),
    ];
    let path = action_path(&args.volume, "import", &parameters);
    transfer(&path, Some(Upload::new(input)), client, console).await?;

    console.line(&args.volume)
}

pub(super) async fn export(
    args: &Export,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let source = ExportSource {
        volume: &args.volume,
        request_path: action_path(
            &args.volume,
            "export",
            &[("live", query_flag(args.live)), ("trailer", "1")],
        ),
    };
    save(&source, args.output.as_deref(), client, console).await
}
