//! Generators of the look-up pages in `docs/`, and the check of all links to documents.
//!
//! Each page has a test that fails if the page is out of date. To write the pages, run
//! `INSTA_UPDATE=always scripts/test quick reference::`. The page of Compose keys has its test in
//! `peer-compose`, because its table is private.
//!
//! A page's prose is in `templates`. Its rows come from declarations and their comments, which
//! `source` reads as text, so that the program does not carry them.

mod cli;
mod conditions;
mod constants;
mod differences;
mod events;
mod invariants;
mod labels;
mod limits;
mod links;
mod metrics;
mod page;
pub mod source;
mod systems;
