//! Tests of the place of a repository, and of its other clients.

use super::Site;

#[test]
fn directory_is_refused_unless_another_full_node_opens_it() {
    let site = Site::up(2);
    let lab = &site.cluster.lab;
    let add = |directory: &str| {
        let password = site.password_file();
        format!(
            "volume repo add nas --init --url {directory}/nas --password-file {}",
            password.display()
        )
    };

    // An agent sees only the mounts from before its start, so only node 1 has this disk.
    lab.stop_engine(1).unwrap();
    let own_disk = lab.shrink_engine_disk(1, 100).unwrap();
    lab.start_engine(1).unwrap();
    site.cluster.restart_agent(1);
    site.cluster.wait_ready(1, 2);
    site.expect_error(&add(own_disk.to_str().unwrap()), "no other full node opens");

    let shared = lab.config.dir.to_str().unwrap();
    site.run(&format!("peer {}; peer volume repo rm nas", add(shared)));

    site.run(&format!("rm -r {shared}/nas; peer node demote node2"));
    site.expect_error(&add(shared), "is on this machine");
    assert!(!lab.config.dir.join("nas").exists());
    site.tear_down();
}

#[test]
fn lock_of_another_client_causes_no_needless_stop() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    site.set_labels(&["repo=offsite", "keep=last=1"]);
    site.in_volume(1, "data", "head -c 10M /dev/urandom >file");
    site.run("peer volume backup data");
    site.wait_for_task(1);

    // Runs a backup while `client` has its lock, and returns the output and the exit status.
    let back_up_beside = |client: &str| {
        site.run(&format!(
            "{client} >/dev/null 2>&1 &
             until [ -n \"$(restic list locks --no-lock -q)\" ]; do sleep 0.1; done
             peer volume backup data 2>&1 && echo status 0 || echo status $?
             kill -INT $!; wait $! || true"
        ))
    };

    let task = site.cluster.wait_container(1, "db");
    let exclusive = back_up_beside("restic check --read-data --limit-download 50");
    assert!(exclusive.contains("is locked"), "{exclusive}");
    assert!(exclusive.ends_with("status 1"), "{exclusive}");
    assert_eq!(site.cluster.wait_container(1, "db"), task);

    // Such a lock delays only the retention. An alert would cause another backup.
    let shared = back_up_beside("restic backup --stdin-from-command sleep 60");
    assert!(!shared.contains("locked"), "{shared}");
    assert!(shared.ends_with("status 0"), "{shared}");
    assert!(!site.run("peer status 2>&1").contains("locked"));

    site.run("peer volume backup data");
    assert_eq!(site.snapshot_count(), 1);
    site.tear_down();
}
