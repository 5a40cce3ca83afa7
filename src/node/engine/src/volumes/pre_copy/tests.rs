//! Tests that extract both passes with the system's tar, and compare the result with the original.

use super::*;
use crate::volumes::tree::tests::collect;
use std::fs;
use std::process::Command;
use tempfile::TempDir;

const FILE_BYTES: usize = 1 << 20;

fn sh(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    output.stdout
}

/// Creates a directory with large files of these names, and runs `script` in it.
fn volume(files: &str, script: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    sh(
        dir.path(),
        &format!("for f in {files}; do head -c {FILE_BYTES} /dev/urandom >$f; done; {script}"),
    );

    // The next change must get another time, even from a coarse clock.
    let now = || FileVersion::of(&tempfile::tempfile().unwrap().metadata().unwrap());
    let created = now();
    while now() == created {}

    dir
}

/// Copies `root`, with the scripts `during` and `after` the pre-copy. Checks the copy, and returns
/// the number of large files in the final pass.
async fn copy(root: &Path, during: &str, after: &str) -> usize {
    let path = root.to_owned();
    let change_times = ChangeTimes::ReliableBefore(SystemTime::now());
    let pass = move |writer: &mut _| PreCopy::write(path, 7, change_times, writer);
    let (pre_copy, mut archive) = collect(pass, || drop(sh(root, during))).await;

    sh(root, after);
    let (result, rest) = collect(|writer| pre_copy.unwrap().finish(writer), || {}).await;
    result.unwrap();
    archive.extend(&rest);
    crate::volumes::check_archive_start(&archive, true).unwrap();

    let target = tempfile::tempdir().unwrap();
    let copy = target.path().join("copy");
    fs::write(target.path().join("archive"), archive).unwrap();
    sh(target.path(), "mkdir copy; tar -C copy -xpf archive");

    let outdated = sh(&copy, "find .peer-pre-copy-7 -type f -links 1 ! -empty");
    assert!(outdated.is_empty());
    remove_directory(&copy, 7).unwrap();

    let listing = r"find . -printf '%p %y %m %n %l %Ts\n' -type f -exec cksum {} + | sort";
    let describe = |directory| sh(directory, listing).escape_ascii().to_string();
    assert_eq!(describe(&copy), describe(root));
    rest.len() / FILE_BYTES
}

#[tokio::test]
async fn unchanged_files_are_sent_once_even_if_their_directory_moves() {
    let script = r#"long=$(printf %0200d 0); mkdir -p old/$long; mv a old/$long; ln b hard
        echo small >$long; ln $long short; ln -s /etc outside; ln -s $long//./x/ odd
        mkfifo pipe; chmod 640 b; echo >"$(printf 'line\nbreak\377')""#;
    let dir = volume("a b", script);

    assert_eq!(copy(dir.path(), "", "mv old new").await, 0);
}

#[tokio::test]
async fn every_kind_of_change_reaches_the_copy() {
    let dir = volume(
        "same patched chmod a b deleted retyped",
        "touch -d 2001-01-01 *",
    );
    let changes = "echo patch 1<>patched; touch -d 2001-01-01 patched; chmod 400 chmod
        mv a c; mv b a; mv c b; rm deleted retyped; mkdir retyped; cp same retyped/new";

    assert_eq!(copy(dir.path(), "", changes).await, 5);
}

#[tokio::test]
async fn file_that_changes_during_its_read_is_sent_again() {
    for change in ["echo short >a", "echo more >>a", "echo patch 1<>a", "rm a"] {
        let dir = volume("a", "head -c 4M /dev/urandom >a");
        copy(dir.path(), change, "").await;
    }
}

#[tokio::test]
async fn file_that_shrinks_in_the_final_pass_fails_the_archive() {
    let dir = volume("a", "head -c 4M /dev/urandom >a");
    let path = dir.path().to_owned();
    let passes =
        |writer: &mut _| PreCopy::write(path, 7, ChangeTimes::Unreliable, writer)?.finish(writer);

    let (result, archive) = collect(passes, || drop(sh(dir.path(), "echo >a"))).await;

    assert!(result.unwrap_err().to_string().contains("./a"));
    assert!(crate::volumes::check_archive_start(&archive, true).is_err());
}

#[test]
fn recent_and_setuid_files_are_left_to_the_final_pass() {
    let dir = volume("recent setuid", "chmod u+s setuid");
    let metadata = |name| fs::metadata(dir.path().join(name)).unwrap();

    assert!(!is_worth_copying(
        &metadata("recent"),
        prepare(dir.path()).unwrap()
    ));

    let change_times = ChangeTimes::ReliableBefore(SystemTime::now());
    assert!(!is_worth_copying(&metadata("setuid"), change_times));
}

#[test]
fn walk_stays_in_directory_that_is_replaced_by_a_link() {
    let dir = volume("a", "mkdir etc; mv a etc/passwd");
    let (_, mut walk) = Walk::start(dir.path()).unwrap();
    walk.next().unwrap().unwrap();

    sh(dir.path(), "mv etc moved; ln -s /etc etc");

    let entry = walk.next().unwrap().unwrap();
    assert_eq!(fs::read(entry.pinned_path()).unwrap().len(), FILE_BYTES);
}
