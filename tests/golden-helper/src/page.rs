//! Comparison of a generated page with its copy in the repository.

use std::fs;
use std::path::Path;

/// Compares the file at `path`, which is relative to the repository, with `text` below a first line
/// that names its `sources`. With `INSTA_UPDATE=always` in the environment, it writes the file.
///
/// # Panics
///
/// Panics if the file differs.
pub fn check_page(path: &str, sources: &str, text: &str) {
    let expected = format!("<!-- Generated from {sources}. Do not edit. -->\n\n{text}");
    let file = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path);

    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        fs::write(&file, &expected).expect("cannot write the page");
    }

    let actual = fs::read_to_string(&file).unwrap_or_default();
    assert!(
        actual == expected,
        "{path} is out of date: run this test with INSTA_UPDATE=always, and review the diff"
    );
}
