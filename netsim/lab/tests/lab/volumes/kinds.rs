//! Data that a service declares in another way than as a named volume.

use crate::support::{Cluster, output_text, path_from_env};
use netsim_lab::{Lab, busybox_image};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// An image that declares a volume at `/data`.
const IMAGE_WITH_VOLUME: &str = "with-volume:1";

/// A stack with one service, which keeps a list of notes in a file.
struct Notes<'a> {
    cluster: &'a Cluster,
    stack: &'static str,
    /// The service's keys, except for its environment.
    keys: String,
    /// The entries of the service's labels.
    labels: &'static str,
    file: &'static str,
    deploys: usize,
    written: Vec<String>,
}

impl<'a> Notes<'a> {
    fn new(cluster: &'a Cluster, stack: &'static str, keys: String) -> Self {
        Self {
            cluster,
            stack,
            keys,
            labels: "",
            file: "/data/notes",
            deploys: 0,
            written: Vec::new(),
        }
    }

    fn with_mount(cluster: &'a Cluster, stack: &'static str, mount: &str) -> Self {
        let keys = format!("image: '{}', volumes: ['{mount}']", busybox_image());
        Self::new(cluster, stack, keys)
    }

    fn with_image_volume(cluster: &'a Cluster, stack: &'static str) -> Self {
        let dockerfile = format!("FROM {}\\nVOLUME /data\\n", busybox_image());
        for node in 1..=cluster.lab.config.nodes {
            let build = format!("printf '{dockerfile}' | docker build -q -t {IMAGE_WITH_VOLUME} -");
            cluster.run(node, &build);
        }

        Self::new(cluster, stack, format!("image: '{IMAGE_WITH_VOLUME}'"))
    }

    fn service(&self) -> String {
        format!("{}_db", self.stack)
    }

    /// Deploys the stack with a changed variable, which replaces its task.
    fn deploy(&mut self) {
        self.deploys += 1;
        let folder = self.cluster.lab.config.dir.join(self.stack);
        std::fs::create_dir_all(&folder).unwrap();

        let compose = format!(
            "services: {{db: {{{}, environment: [DEPLOY={}], stop_grace_period: 1s, \
             deploy: {{labels: {{{}}}, restart_policy: {{delay: 500ms}}, \
             update_config: {{monitor: 500ms}}}}}}}}",
            self.keys, self.deploys, self.labels
        );
        std::fs::write(folder.join("compose.yaml"), compose).unwrap();

        let deploy = format!("cd {} && git init -q && peer deploy", folder.display());
        self.cluster.run(1, &deploy);
    }

    /// Waits until a container other than `old` runs on `node`, and returns it.
    fn container(&self, node: usize, old: &str) -> String {
        let mut found = None;
        self.cluster.wait_until(1, "a new container runs", || {
            let mut containers = self.cluster.containers(node, &self.service());
            containers.remove(old);
            found = containers.pop_first();
            found.is_some()
        });
        found.unwrap()
    }

    /// Checks that the task on `node` has all notes, and adds `step`. Returns its container.
    #[track_caller]
    fn check_and_write(&mut self, node: usize, step: &str) -> String {
        let container = self.container(node, "");
        let file = self.file;

        let script = format!("touch {file}; cat {file}; echo {step} >> {file}; sync");
        let notes = self.cluster.exec(node, &container, &script);
        assert_eq!(Vec::from_iter(notes.lines()), self.written, "at {step}");

        self.written.push(step.to_owned());
        container
    }

    fn crash(&self, node: usize) {
        let container = self.container(node, "");
        self.cluster.docker(node, &["kill", &container]);
        self.container(node, &container);
    }

    /// Waits until `peer status` names the volume and the command that ends the task's wait.
    fn wait_for_advice(&self, advice: &str) {
        self.cluster.wait_until(1, advice, || {
            output_text(&self.cluster.try_peer(1, &["status"])).contains(advice)
        });
        assert!(self.cluster.containers(1, &self.service()).is_empty());
        assert!(self.cluster.containers(3, &self.service()).is_empty());
    }
}

fn set_availability(cluster: &Cluster, nodes: &[usize], value: &str) {
    for node in nodes {
        cluster.run(
            1,
            &format!("peer node update --availability {value} node{node}"),
        );
    }
}

/// Returns the directory that a node has as `/srv`.
fn srv(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.lab.host_directory(node)
}

/// Takes `notes`, whose data is in `volume`, through deploys, a crash, moves and an import. It
/// ends on node 2.
fn assert_data_stays(notes: &mut Notes<'_>, volume: &str) {
    let cluster = notes.cluster;
    cluster.wait_voters(1, 3);

    set_availability(cluster, &[1, 3], "pause");
    notes.deploy();
    set_availability(cluster, &[1, 3], "active");
    notes.check_and_write(2, "first-deploy");

    notes.deploy();
    notes.check_and_write(2, "second-deploy");

    notes.crash(2);
    notes.check_and_write(2, "crash");

    cluster.peer(1, &["volume", "move", volume, "node3"]);
    notes.check_and_write(3, "move");

    // The import must remove the note and the file that came after the export.
    let archive = cluster.lab.config.dir.join("notes.tar");
    let archive = archive.to_str().unwrap();
    cluster.peer(1, &["volume", "export", "-o", archive, volume]);
    let container = notes.check_and_write(3, "after-export");
    cluster.exec(3, &container, "mkdir -p /data/later");
    notes.written.pop();

    cluster.peer(1, &["volume", "import", "--replace", volume, archive]);
    let container = notes.check_and_write(3, "import");
    cluster.exec(3, &container, "test ! -e /data/later");

    // The old copy on node 2 is overwritten only on request.
    let refused = cluster.try_peer(1, &["volume", "move", volume, "node2"]);
    assert!(output_text(&refused).contains("--replace"), "{refused:?}");
    cluster.peer(1, &["volume", "move", "--replace", volume, "node2"]);
    notes.check_and_write(2, "move-back");
}

/// Checks that the task waits for node 2 while that is drained or off. This rule is the same for
/// every kind of data that is bound to a node.
fn assert_task_waits_for_its_node(notes: &mut Notes<'_>, volume: &str) {
    let cluster = notes.cluster;

    set_availability(cluster, &[2], "drain --force");
    notes.wait_for_advice(&format!("peer volume move {volume} NODE"));
    notes.check_and_write(2, "drain");
    set_availability(cluster, &[2], "active");

    cluster.lab.power_off(2).unwrap();
    notes.wait_for_advice(&format!("peer volume release {volume}"));
    cluster.lab.power_on(2).unwrap();
    notes.check_and_write(2, "power-cut");

    cluster.wait_ready(1, 3);
}

#[test]
fn host_directory_keeps_its_data() {
    let cluster = Cluster::own(3);
    let mut notes = Notes::with_mount(&cluster, "shop", "/srv/shop/db:/data");
    assert_data_stays(&mut notes, "host-directory.srv.shop.db");
    assert_task_waits_for_its_node(&mut notes, "host-directory.srv.shop.db");

    // The directory is not created again, as if its disk were not mounted.
    let directory = srv(&cluster, 2).join("shop");
    let elsewhere = srv(&cluster, 2).join("elsewhere");
    std::fs::rename(&directory, &elsewhere).unwrap();
    cluster.docker(2, &["kill", &notes.container(2, "")]);
    notes.wait_for_advice("the host directory is gone");

    std::fs::rename(&elsewhere, &directory).unwrap();
    notes.check_and_write(2, "return-of-directory");
    cluster.tear_down();
}

#[test]
fn host_file_keeps_its_data() {
    let cluster = Cluster::own(3);
    std::fs::write(srv(&cluster, 2).join("notes.db"), "").unwrap();

    let mut notes = Notes::with_mount(&cluster, "shop", "/srv/notes.db:/notes");
    notes.file = "/notes";
    assert_data_stays(&mut notes, "host-directory.srv.notes..2edb");
    cluster.tear_down();
}

#[test]
fn data_folder_of_project_keeps_its_data() {
    let cluster = Cluster::shared(3);
    let mut notes = Notes::with_mount(&cluster, "shop", "./uploads:/data");
    assert_data_stays(&mut notes, "shop_uploads-1e7611c8");
    cluster.tear_down();
}

#[test]
fn anonymous_volume_keeps_its_data() {
    let cluster = Cluster::shared(3);
    let mut notes = Notes::with_mount(&cluster, "shop", "/data");
    assert_data_stays(&mut notes, "shop_db.anonymous.data");
    cluster.tear_down();
}

#[test]
fn volume_of_image_keeps_its_data() {
    let cluster = Cluster::shared(3);
    let mut notes = Notes::with_image_volume(&cluster, "shop");
    assert_data_stays(&mut notes, "shop_db.anonymous.data");

    let scaled = cluster.try_peer(1, &["service", "scale", "shop_db=2"]);
    assert!(
        output_text(&scaled).contains("peer.stateless=true"),
        "{scaled:?}"
    );
    cluster.tear_down();
}

#[test]
fn directory_on_storage_of_both_nodes_survives_a_move_onto_itself() {
    let cluster = Cluster::own(2);
    let shared = cluster.lab.config.dir.join("nfs");
    std::fs::create_dir(&shared).unwrap();
    for node in 1..=2 {
        std::os::unix::fs::symlink(&shared, srv(&cluster, node).join("nfs")).unwrap();
    }

    set_availability(&cluster, &[1], "pause");
    let mut notes = Notes::with_mount(&cluster, "shop", "/srv/nfs:/data");
    notes.deploy();
    notes.check_and_write(2, "first-deploy");
    set_availability(&cluster, &[1], "active");

    cluster.peer(1, &["volume", "move", "--replace", "/srv/nfs", "node1"]);
    notes.check_and_write(1, "move");
    cluster.tear_down();
}

#[test]
fn directory_inside_that_of_another_service_stays_with_it() {
    let cluster = Cluster::own(3);
    let mut outer = Notes::with_mount(&cluster, "outer", "/srv/media:/media");
    outer.file = "/media/films/notes";
    outer.labels = "peer.volume.owner: inner";
    let mut inner = Notes::with_mount(&cluster, "inner", "/srv/media/films:/data");

    set_availability(&cluster, &[1, 3], "pause");
    inner.deploy();
    set_availability(&cluster, &[1, 3], "active");
    inner.check_and_write(2, "inner");

    // The other nodes have fewer tasks.
    outer.deploy();
    outer.written.clone_from(&inner.written);
    outer.check_and_write(2, "outer");

    cluster.peer(1, &["volume", "move", "/srv/media/films", "node3"]);
    outer.check_and_write(3, "move");
    inner.written.clone_from(&outer.written);
    inner.check_and_write(3, "move");
    cluster.tear_down();
}

/// `PEER_TEST_OLD_RELEASE` is the program of a release that binds only named volumes.
#[test]
fn upgrade_from_old_release_restarts_no_task_and_adopts_all_data() {
    let old_release = path_from_env("PEER_TEST_OLD_RELEASE");
    let mut new_release = PathBuf::new();
    let cluster = Cluster::bring_up(3, |mut config| {
        new_release = config.peer.replace(old_release).unwrap();
        Lab::up(config)
    });
    cluster.wait_voters(1, 3);
    for node in 1..=3 {
        std::fs::create_dir(srv(&cluster, node).join("db")).unwrap();
        std::fs::create_dir(srv(&cluster, node).join("each")).unwrap();
    }
    std::fs::create_dir(srv(&cluster, 1).join("db/inside")).unwrap();

    // Two services on different nodes use one path or nested ones, and several replicas use one name.
    let image = busybox_image();
    let create = "peer service create -q --stop-grace-period 1s --name";
    let each = format!("--mount type=bind,src=/srv/each,dst=/data {image}");
    let inside = format!("--mount type=bind,src=/srv/db/inside,dst=/data {image}");
    let remote = "--mount src=remote,dst=/data,volume-opt=type=tmpfs,volume-opt=device=tmpfs";
    let shared = "--label peer.volume.shared=true --mount src=shared,dst=/data";
    for arguments in [
        format!("each1 --constraint node.hostname==node1 {each}"),
        format!("each3 --constraint node.hostname==node3 {each}"),
        format!("inside --constraint node.hostname==node1 {inside}"),
        format!("spread --replicas 3 --mount src=spread,dst=/data {image}"),
        format!("shared --replicas 3 {shared} {image}"),
        format!("tmpfs {remote} {image}"),
    ] {
        cluster.run(1, &format!("{create} {arguments}"));
    }

    set_availability(&cluster, &[1, 3], "pause");
    let mut all_notes = [
        Notes::with_mount(&cluster, "directory", "/srv/db:/data"),
        Notes::with_mount(&cluster, "anonymous", "/data"),
        Notes::with_image_volume(&cluster, "image"),
    ];
    for notes in &mut all_notes {
        notes.deploy();
        notes.check_and_write(2, "old-release");
    }
    set_availability(&cluster, &[1, 3], "active");

    let containers = || -> BTreeSet<String> {
        (1..=3)
            .map(|node| cluster.docker(node, &["ps", "-q"]))
            .collect()
    };
    let before = containers();
    for node in 1..=3 {
        cluster.lab.install(node, &new_release);
        cluster.restart_agent(node);
    }

    let volumes = [
        "host-directory.srv.db",
        "anonymous_db.anonymous.data",
        "image_db.anonymous.data",
    ];
    cluster.wait_until(1, "all data is bound", || {
        let list = cluster.peer(1, &["volume", "ls"]);
        volumes.iter().all(|volume| {
            let mut rows = list.lines();
            rows.any(|row| {
                row.starts_with(volume) && row.contains("node2") && row.contains("Bound")
            })
        })
    });

    // Each spec is still accepted.
    for service in ["each1", "each3", "spread", "shared"] {
        cluster.peer(
            1,
            &["service", "update", "-q", "--label-add", "a=b", service],
        );
    }
    assert_eq!(containers(), before);

    for (notes, volume) in all_notes.iter_mut().zip(volumes) {
        notes.crash(2);
        notes.check_and_write(2, "crash");

        // This removes every container that has had the volume.
        for replicas in [0, 1] {
            cluster.run(
                1,
                &format!("peer service scale {}={replicas}", notes.service()),
            );
        }
        notes.check_and_write(2, "scale");

        cluster.peer(1, &["volume", "move", volume, "node3"]);
        notes.check_and_write(3, "move");
    }
    cluster.tear_down();
}
