//! Tests of alerts, with a webhook that first responds with 500 to each of them.

use crate::support::{Cluster, KillOnDrop};
use netsim_lab::{busybox_image, host_address, image};
use std::process::Stdio;

const PORT: &str = "18322";

/// Writes `key.pem`, and `cert.pem` with a certificate that has one of its 90 days left.
const EXPIRING_CERTIFICATE: &str = r"
    printf '%s\n' '[ca]' database=index serial=serial policy=any copy_extensions=copy \
      '[any]' CN=supplied >ca.cnf
    touch index
    openssl req -newkey rsa:2048 -nodes -keyout key.pem -out request.pem -subj /CN=shop.test \
      -addext subjectAltName=DNS:shop.test
    openssl ca -batch -config ca.cnf -name ca -selfsign -keyfile key.pem -rand_serial -md sha256 \
      -startdate $(date -ud '-89 days' +%Y%m%d%H%M%SZ) -days 1 -outdir . -in request.pem -out cert.pem";

/// A cluster and the receiver of its alerts.
struct Watched {
    server: KillOnDrop,
    cluster: Cluster,
}

impl Watched {
    fn new(cluster: Cluster) -> Self {
        let mut command = cluster.lab.marked_command("python3");
        command
            .args(["-c", include_str!("webhook.py"), &host_address(), PORT])
            .arg(cluster.lab.config.dir.join("alerts"))
            .stderr(Stdio::null());
        let server = KillOnDrop(command.spawn().unwrap());

        let url = format!("http://{}:{PORT}/hook", host_address());
        cluster.run(
            1,
            &format!(
                "peer alert add ops --for 5s --heartbeat 1s --url {url} --secret-file <(echo key)"
            ),
        );
        Self { server, cluster }
    }

    /// Returns the accepted messages that start with `prefix`, without it.
    fn received(&self, prefix: &str) -> Vec<String> {
        let path = self.cluster.lab.config.dir.join("alerts");
        let text = std::fs::read_to_string(path).unwrap_or_default();

        let mut lines = Vec::from_iter(
            text.lines()
                .filter_map(|line| Some(line.strip_prefix(prefix)?.to_owned())),
        );
        lines.sort();
        lines
    }

    fn wait_for(&self, message: &str) {
        self.cluster
            .wait_until(1, message, || !self.received(message).is_empty());
    }

    /// Waits until a leader has had enough time to send another alert.
    fn wait_for_heartbeats(&self) {
        let expected = self.received("heartbeat").len() + 20;
        self.cluster.wait_until(1, "heartbeats arrive", || {
            self.received("heartbeat").len() >= expected
        });
    }

    fn tear_down(self) {
        drop(self.server);
        self.cluster.tear_down();
    }
}

#[test]
fn incident_has_two_messages_across_leaders_and_planned_changes_have_none() {
    let watched = Watched::new(Cluster::own(4));
    let cluster = &watched.cluster;
    let lab = &cluster.lab;
    cluster.wait_voters(1, 3);

    cluster.create(1, "web", 8080, &["--replicas", "3"]);
    cluster.peer(1, &["service", "update", "--image", &image("2"), "web"]);
    for node in 1..=4 {
        cluster.restart_agent(node);
    }
    watched.wait_for_heartbeats();
    assert_eq!(watched.received("firing"), [""; 0]);

    lab.power_off(4).unwrap();
    watched.wait_for("firing PeerNodeDown node node4");
    watched.wait_for_heartbeats();

    let leader = cluster.leader(1).unwrap();
    let other = leader % 3 + 1;
    lab.kill_agent(leader).unwrap();
    cluster.wait_until(other, "another node leads", || {
        cluster.leader(other).is_some_and(|new| new != leader)
    });
    lab.start_agent(leader, None).unwrap();
    watched.wait_for_heartbeats();

    lab.power_on(4).unwrap();
    watched.wait_for("resolved PeerNodeDown node node4");
    watched.wait_for_heartbeats();

    assert_eq!(
        watched.received("firing").len(),
        1,
        "{:?}",
        watched.received("firing")
    );
    assert_eq!(watched.received("resolved"), watched.received("firing"));
    watched.tear_down();
}

#[test]
fn lost_quorum_is_sent_once_by_survivor_that_restarts() {
    let watched = Watched::new(Cluster::own(2));
    let lab = &watched.cluster.lab;
    watched.cluster.run(2, "peer alert ls");

    lab.kill_agent(1).unwrap();
    watched.wait_for("firing PeerNoQuorum");
    watched.cluster.wait_until(2, "the delivery is saved", || {
        let saved = std::fs::read_to_string(lab.agent_data_dir(2).join("alerts-ops.json"));
        saved.is_ok_and(|text| text.contains("\"is_sent\":true"))
    });
    lab.stop_agent(2).unwrap();
    lab.spawn_agent(2).unwrap();

    lab.start_agent(1, None).unwrap();
    watched.wait_for("resolved PeerNoQuorum");

    assert_eq!(watched.received("firing").len(), 1);
    assert_eq!(watched.received("resolved"), watched.received("firing"));
    watched.tear_down();
}

#[test]
fn each_kind_of_failure_reaches_webhook() {
    let cluster = Cluster::own(2);
    cluster.lab.stop_engine(2).unwrap();
    let disk = cluster.lab.shrink_engine_disk(2, 200).unwrap();
    cluster.lab.start_engine(2).unwrap();

    // An agent sees only the mounts from before its start.
    cluster.restart_agent(2);
    let watched = Watched::new(cluster);

    let script = format!(
        "set -e; cd {dir}
         create() {{ peer service create -d --constraint node.hostname==node1 --name \"$@\"; }}
         head -c 200M /dev/zero >{disk}/ballast || true

         create unplaced --constraint node.labels.gpu==yes {busybox} sleep 999
         create job --mode replicated-job --restart-condition none {busybox} false
         create web --detach=false --stop-signal KILL {busybox} sleep 999
         peer service update -d --update-failure-action rollback --args false web

         echo password >password
         peer volume repo add local --init --url $PWD/repository --password-file password
         create db --mount src=data,dst=/data -l peer.backup.repo=local \
           -l 'peer.backup.schedule=*/10 * * * * *' -l peer.backup.dump-command=false \
           -l peer.backup.dump-volume=/data {busybox} sleep 999

         {EXPIRING_CERTIFICATE}
         peer tls add shop --cert cert.pem --key key.pem
         create site -l peer.route.shop=host=shop.test,target=5000 {greeter}",
        dir = watched.cluster.lab.config.dir.display(),
        disk = disk.display(),
        busybox = busybox_image(),
        greeter = image("1"),
    );
    watched.cluster.run(1, &script);

    for alert in [
        "PeerDiskPressure node node2",
        "PeerReplicasMissing service unplaced",
        "PeerJobFailed service job",
        "PeerRolledBack service web",
        "PeerBackupOverdue volume data",
        "PeerCertificateExpiring certificate shop",
    ] {
        watched.wait_for(&format!("firing {alert}"));
    }
    watched.tear_down();
}
