//! Tests of how `peer` reads Compose files.

mod docker_cli;
mod generate;
mod print;
mod project;
mod recorder;
