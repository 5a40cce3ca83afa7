//! Tests of the restore of dumps, and of the volumes beside a dump.

use super::Site;
use crate::examples::build_images;
use netsim_lab::{busybox_image, example_images};

impl Site {
    /// Starts the service `db` on `node`. It listens on a port, and has the volumes `data` and
    /// `media`.
    fn create_server(&self, node: usize) {
        self.run(&format!(
            "peer service create -d --name db --constraint node.hostname==node{node} \
             --stop-signal KILL --mount src=data,dst=/data --mount src=media,dst=/media {} \
             httpd -f -p 7000",
            busybox_image()
        ));
        self.wait_for_task(node);
    }

    fn sql(&self, statement: &str) -> anyhow::Result<String> {
        self.client("shop_db", &["psql", "-Atc", statement])
    }
}

#[test]
fn failed_load_changes_nothing_and_other_volume_is_copied() {
    let site = Site::up(2);
    site.create_server(2);
    site.in_volume(2, "data", "seq 500000 >rows");
    site.in_volume(2, "media", "echo saved >photo");

    site.expect_error(
        "service update -d --label-add peer.backup.dump-command=cat db",
        "it mounts /data and /media",
    );
    site.set_labels(&["dump-command=cat /data/rows", "dump-volume=/data"]);
    site.run("peer volume backup data");
    assert_eq!(
        site.run("peer volume snapshots --format '{{.Volume}} {{.Consistency}}' | sort"),
        "data dump\nmedia live"
    );

    site.in_volume(2, "data", "echo current >rows");
    site.in_volume(2, "media", "echo current >photo");
    let task = site.cluster.wait_container(2, "db");

    site.expect_error(
        "volume restore --replace data",
        "restore-command=COMMAND db",
    );
    for (command, expected) in [
        ("head -n 1 >/data/rows; echo no >&2; exit 3", "status 3: no"),
        ("touch /data/rows", "did not read the whole dump"),
        ("cat >/rows", "/data is still empty"),
        (
            "cat >/data/rows; echo 'ERROR:  x' >&2",
            "a statement failed",
        ),
    ] {
        site.set_labels(&[&format!("restore-command={command}")]);
        site.expect_error("volume restore --replace data media", expected);
    }
    assert_eq!(site.cluster.wait_container(2, "db"), task);
    assert_eq!(site.in_volume(2, "data", "cat rows"), "current");
    assert_eq!(site.in_volume(2, "media", "cat photo"), "current");

    site.set_labels(&["restore-command=cat >/data/rows; truncate -s 64M /data/holes"]);
    site.run("peer volume restore --to trial --node node1 data");
    site.in_volume(1, "trial", "seq 500000 | cmp - rows");
    assert_eq!(site.in_volume(1, "trial", "stat -c %b holes"), "0");

    site.run("peer volume restore --replace data media");
    site.wait_for_task(2);
    site.in_volume(2, "data", "seq 500000 | cmp - rows");
    assert_eq!(site.in_volume(2, "media", "cat photo"), "saved");

    site.wait_until("the instances and their volumes are removed", || {
        site.cluster.run(2, "docker volume ls -q").trim() == "data\nmedia"
    });
    site.tear_down();
}

#[test]
fn dump_of_other_server_is_stored_beside_the_files() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    site.in_volume(1, "data", "echo saved >photo");

    site.set_labels(&["dump-command=echo rows", "dump-volume=none"]);
    site.run("peer volume backup data; peer volume restore --to trial data");
    assert_eq!(site.in_volume(1, "trial", "cat photo"), "saved");

    let dump = "$(peer volume snapshots --format '{{.ID}} {{.Consistency}}' | sed -n 's/ dump//p')";
    let export = format!("peer volume restore --snapshot {dump} -o - data");
    assert_eq!(site.run(&export), "rows");
    site.tear_down();
}

/// The variable `V` stands for a database's major version, which cannot read the files of another.
#[test]
fn dump_is_loaded_only_for_the_revision_that_will_run() {
    let site = Site::up(1);
    let program =
        "[ -e /data/v ] || echo $V >/data/v; grep -qx $V /data/v && exec httpd -f -p 7000";
    site.run(&format!(
        "peer service create --name db --stop-signal KILL --restart-delay 500ms -e V=15 \
           --update-monitor 2s --mount src=data,dst=/data {} sh -c '{program}'",
        busybox_image()
    ));
    site.in_volume(1, "data", "echo saved >rows");
    site.set_labels(&[
        "dump-command=cat /data/rows",
        "dump-volume=/data",
        "restore-command=cat >/data/rows",
    ]);
    site.run("peer volume backup data");

    site.expect_error("service update --env-add V=17 db", "paused");
    site.expect_error("volume restore --replace data", "peer service scale db=0");
    assert_eq!(site.in_volume(1, "data", "cat v"), "15");

    // These are the steps of that error.
    site.run(
        "peer service scale db=0; peer service update db
         peer volume restore --replace data; peer service scale db=1",
    );
    assert_eq!(
        site.run("peer service exec db cat /data/v /data/rows"),
        "17\nsaved"
    );
    site.tear_down();
}

#[test]
fn lost_database_returns_with_command_of_its_alert() {
    build_images(&["postgres"]);
    let site = Site::up(3);
    let cluster = &site.cluster;
    cluster.wait_voters(1, 3);
    example_images::import(&cluster.lab, &[2, 3], &["postgres"]).unwrap();

    let compose = format!(
        "services:
           db:
             image: {}
             environment: {{POSTGRES_PASSWORD_FILE: /run/secrets/password}}
             secrets: [password]
             volumes: ['data:/var/lib/postgresql/data']
             ports: ['5432:5432']
             healthcheck: {{test: [CMD, pg_isready, -U, postgres], interval: 1s, start_period: 1m}}
             deploy:
               placement: {{constraints: [node.hostname != node1]}}
               labels:
                 peer.backup.dump-command: pg_dump -U postgres
                 peer.backup.dump-volume: /var/lib/postgresql/data
                 peer.backup.restore-command: psql -U postgres -c 'create table visits ()' -f -
         volumes: {{data: }}
         secrets: {{password: {{file: db-password}}}}",
        example_images::name("postgres")
    );
    let dir = &cluster.lab.config.dir;
    let compose = compose.replace("\n         ", "\n");
    std::fs::write(dir.join("shop.yaml"), compose).unwrap();
    site.run(&format!(
        "cd {}; echo s3cret >db-password; peer node update --availability pause node3
         peer stack deploy --detach=false -c shop.yaml shop
         peer node update --availability active node3",
        dir.display()
    ));

    site.sql("create table visits as select generate_series(1, 50000) id")
        .unwrap();
    site.run("peer volume backup shop_data");

    cluster.lab.power_off(2).unwrap();
    let has_alert = || {
        site.run("peer status 2>&1 || true")
            .contains("restore a backup with `peer volume restore shop_data`")
    };
    site.wait_until("the loss is reported", has_alert);

    // psql exits with 0, although the table already exists.
    site.expect_error("volume restore shop_data", "\"visits\" already exists");
    assert!(has_alert());
    assert!(cluster.containers(3, "shop_db").is_empty());

    site.run(
        "peer service update -d --label-add 'peer.backup.restore-command=psql -U postgres' shop_db
         peer volume restore shop_data",
    );

    // The first response already has all rows.
    let mut rows = None;
    site.wait_until("the database responds", || {
        site.client("shop_db", &["pg_isready"]).is_ok() && {
            rows = Some(site.sql("select count(*) from visits").unwrap());
            true
        }
    });
    assert_eq!(rows.unwrap(), "50000");
    assert!(!has_alert());
    site.tear_down();
}
