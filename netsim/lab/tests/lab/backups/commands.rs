//! Tests of the dump command, the pre-command and the post-command.

use super::{CREDENTIAL_MARKER, Site};

#[test]
fn failed_empty_or_endless_dump_makes_no_snapshot() {
    let site = Site::up(2);
    site.run("peer node demote node2");
    site.create_service(2, &["data"]);

    for (command, expected) in [
        ("seq 99999; echo broken >&2; exit 3", "status 3: broken"),
        ("echo", "printed nothing"),
        ("false | gzip", "status 1"),
        ("false; echo rows", "status 1"),
        ("echo rows; kill -KILL $$", "status 137"),
        ("trap '' TERM; echo rows; sleep 777", "timeout of 10s"),
    ] {
        let command = format!("dump-command={command}");
        site.set_labels(&[&command, "dump-volume=/data", "timeout=10s"]);

        site.expect_error("volume backup data", expected);
        assert!(site.run("peer status 2>&1").contains(expected));
    }
    site.wait_until("the endless dump has ended", || {
        !site.run("peer service exec db ps").contains("777")
    });
    assert_eq!(site.snapshot_count(), 0);

    site.set_labels(&["dump-command=seq 2000000", "timeout=1h"]);
    site.run("peer volume backup data; peer volume restore -o - data | cmp - <(seq 2000000)");
    assert_eq!(
        site.run("peer volume inspect -f '{{.LastBackupError}}' data"),
        ""
    );
    site.tear_down();
}

#[test]
fn failed_command_reveals_neither_environment_nor_secret() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    site.run(&format!(
        "echo file-{CREDENTIAL_MARKER} | peer secret create token -
         peer service update --secret-add token --env-add PW=env-{CREDENTIAL_MARKER} db"
    ));

    site.set_labels(&["dump-volume=/data"]);

    let leak = "echo denied $PW $(cat /run/secrets/token) >&2; exit 1";
    for labels in [
        [&format!("dump-command={leak}"), "consistency=dump"],
        [&format!("pre-command={leak}"), "consistency=live"],
    ] {
        site.set_labels(&labels);

        site.expect_error("volume backup data", "denied *** ***");
        assert!(site.run("peer status 2>&1").contains("denied *** ***"));
    }
    site.tear_down();
}

#[test]
fn post_command_runs_after_failure_crash_of_agent_and_stop_of_task() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    let is_frozen = || site.in_volume(1, "data", "ls").contains("frozen");

    site.set_labels(&[
        "consistency=live",
        "pre-command=touch /data/frozen; false",
        "post-command=rm /data/frozen",
    ]);
    site.expect_error("volume backup data", "the pre-command failed");
    assert!(!is_frozen());

    site.set_labels(&["pre-command=touch /data/frozen; sleep 999"]);
    std::thread::scope(|scope| {
        scope.spawn(|| site.expect_error("volume backup data", "restarted"));

        site.wait_until("the pre-command runs", is_frozen);
        site.cluster.lab.kill_agent(1).unwrap();
        site.cluster.lab.start_agent(1, None).unwrap();
    });

    site.wait_until("the post-command has run", || !is_frozen());

    std::thread::scope(|scope| {
        scope.spawn(|| site.expect_error("volume backup data", "the pre-command failed"));

        site.wait_until("the pre-command runs", is_frozen);
        site.run("peer service scale db=0");
    });
    site.run("peer service scale -d db=1");

    site.wait_until("the post-command has run in the new task", || !is_frozen());
    assert_eq!(site.snapshot_count(), 0);
    site.tear_down();
}
