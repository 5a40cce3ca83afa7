//! Tests that extract the archive of a tree with the system's tar.

#[path = "../../../../../../tests/conformance/trees.rs"]
mod trees;

use super::*;
use std::process::Command;

/// Returns the result and the output of `pass`. Calls `on_data` when the first file has begun.
pub async fn collect<T: Send + 'static>(
    pass: impl FnOnce(&mut ArchiveWriter) -> io::Result<T> + Send + 'static,
    on_data: impl FnOnce(),
) -> (Result<T, OpError>, Vec<u8>) {
    let (out, mut parts) = mpsc::channel::<Bytes>(1);
    let mut on_data = Some(on_data);

    tokio::join!(run(out, pass), async {
        let mut archive = Vec::new();
        while let Some(part) = parts.recv().await {
            archive.extend_from_slice(&part);
            if archive.len() > 100_000
                && let Some(on_data) = on_data.take()
            {
                on_data();
            }
        }
        archive
    })
}

#[tokio::test]
async fn random_tree_is_extracted_exactly() {
    for seed in 0..20 {
        let source = tempfile::tempdir().unwrap();
        trees::generate(source.path(), seed, 60);

        let root = source.path().to_owned();
        let pass =
            move |writer: &mut _| write_directory(&root, Activity::Stopped, |_| None, writer);
        let (result, archive) = collect(pass, || {}).await;
        result.unwrap();
        crate::volumes::check_archive_start(&archive, true).unwrap();

        let target = tempfile::tempdir().unwrap();
        std::fs::write(target.path().join("archive"), archive).unwrap();
        let script = "mkdir copy
            tar -C copy --numeric-owner --xattrs --xattrs-include='*' -xpf archive";
        let mut tar = Command::new("sh");
        let output = tar
            .args(["-ec", script])
            .current_dir(&target)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        let expected = trees::describe(source.path());
        trees::assert_same(
            &target.path().join("copy"),
            &expected,
            &format!("seed {seed}"),
        );
    }
}

#[tokio::test]
async fn file_deleted_during_the_walk_fails_only_a_stopped_volume() {
    for (activity, succeeds) in [(Activity::InUse, true), (Activity::Stopped, false)] {
        let source = tempfile::tempdir().unwrap();
        let paths = ["a", "b"].map(|name| source.path().join(name));
        for path in &paths {
            std::fs::write(path, vec![1; 4 << 20]).unwrap();
        }

        let root = source.path().to_owned();
        let pass = move |writer: &mut _| write_directory(&root, activity, |_| None, writer);
        let delete = || {
            for path in paths {
                std::fs::remove_file(path).unwrap();
            }
        };

        assert_eq!(collect(pass, delete).await.0.is_ok(), succeeds);
    }
}
