//! Fuzz target for the Compose loader. Every input must load as a stack or fail with an error
//! message.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_compose::{LoadOptions, Variables, load};
use std::path::PathBuf;
use std::sync::LazyLock;

static DIR: LazyLock<tempfile::TempDir> =
    LazyLock::new(|| tempfile::tempdir().expect("failed to create a temporary directory"));

fuzz_target!(|data: &[u8]| {
    let file: PathBuf = DIR.path().join("compose.yml");
    std::fs::write(&file, data).expect("failed to write the Compose file");

    let options = LoadOptions {
        files: &[file],
        stack: "s",
        profiles: &[],
        environment: Variables::new(),
        env_files: &[],
    };
    if let Err(error) = load(&options) {
        assert!(!error.to_string().is_empty());
    }
});
