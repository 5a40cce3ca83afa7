//! Images without a registry: pushes, fetches from other nodes, and their failures.

use crate::support::{Cluster, KillOnDrop, get};
use netsim_lab::{ImageStore, image};
use std::process::Stdio;

/// Builds an image on a node, with a greeter of this version and a file of random hexadecimal
/// digits. Such a file compresses about as well as programs do.
fn build(cluster: &Cluster, node: usize, name: &str, version: u32, kibibytes: u32) {
    let dir = cluster.lab.config.dir.display();
    cluster.run(
        node,
        &format!(
            "set -e -o pipefail; mkdir {dir}/context; cd {dir}/context; cp ../image/greeter .; \
             head -c {}K /dev/urandom | basenc --base16 >random-data; tar -c greeter random-data | \
             docker import -c 'ENTRYPOINT [\"/greeter\", \"{version}\"]' - {name}; \
             rm -r {dir}/context",
            kibibytes / 2
        ),
    );
}

fn agent_host(cluster: &Cluster, node: usize) -> String {
    format!("unix://{}", cluster.lab.socket(node).display())
}

/// Returns the tags of the copies of a repository on a node.
fn copies(cluster: &Cluster, node: usize, repository: &str) -> Vec<String> {
    let format = "{{.Repository}}:{{.Tag}}";
    let list = cluster.docker(
        node,
        &[
            "image",
            "ls",
            "--format",
            format,
            &format!("peer.internal/{repository}"),
        ],
    );
    list.lines().map(str::to_owned).collect()
}

fn remove_copies(cluster: &Cluster, node: usize, repository: &str) {
    for tag in copies(cluster, node, repository) {
        cluster.docker(node, &["image", "rm", &tag]);
    }
}

fn create_on(cluster: &Cluster, node: usize, name: &str, image: &str) {
    let constraint = format!("node.hostname==node{node}");
    cluster.peer(
        1,
        &[
            "service",
            "create",
            "-d",
            "--name",
            name,
            "--constraint",
            &constraint,
            image,
        ],
    );
}

fn wait_greeting(cluster: &Cluster, version: u32) {
    let expected = format!("Hello from greeter {version} ");
    cluster.wait_until(1, &expected, || {
        (1..=4).all(|node| get(node, 9000).is_ok_and(|body| body.starts_with(&expected)))
    });
}

/// Kills a service's container, and waits for its replacement.
fn check_restart(cluster: &Cluster, node: usize, service: &str) {
    let old = cluster.wait_container(node, service);
    cluster.docker(node, &["kill", &old]);
    cluster.wait_until(1, "the container restarts", || {
        cluster
            .containers(node, service)
            .iter()
            .any(|id| *id != old)
    });
}

/// Limits the rate at which a node sends, so that a transfer lasts long enough to be interrupted.
fn set_throttled(cluster: &Cluster, node: usize, is_throttled: bool) {
    let change = if is_throttled {
        "add dev eth0 root tbf rate 4mbit burst 128k latency 20ms"
    } else {
        "del dev eth0 root"
    };
    cluster.run(node, &format!("tc qdisc {change}"));
}

/// Returns whether a node's engine has the temporary files of an image that it has not finished
/// loading.
fn has_partial_image(cluster: &Cluster, node: usize) -> bool {
    let pattern = match cluster.lab.image_store(node).unwrap() {
        ImageStore::Classic => "tmp/docker-import*",
        ImageStore::Containerd => "containerd/daemon/io.containerd.content.v1.content/ingest/*",
    };

    let dir = cluster.lab.config.dir.display();
    let script = format!("compgen -G '{dir}/{node}/data/{pattern}' || true");
    !cluster.run(node, &script).is_empty()
}

#[test]
fn images_reach_all_nodes_without_a_registry() {
    check_distribution(Cluster::own(4));
}

pub fn check_distribution(cluster: Cluster) {
    cluster.peer(1, &["node", "demote", "node4"]);
    dashboard_pins_a_private_image_with_stored_credentials(&cluster);
    pinned_image_comes_from_a_node_when_the_registry_is_down(&cluster);
    pushed_image_runs_updates_and_rolls_back(&cluster);
    invalid_upload_changes_nothing(&cluster);
    interrupted_transfers_leave_no_image_and_fetch_continues_elsewhere(&cluster);
    cluster.tear_down();
}

/// Builds `layered:1` on node 1: a base of 100 MiB that does not compress, and a small layer.
fn build_layered(cluster: &Cluster, version: u32) {
    let dir = cluster.lab.config.dir.display();
    cluster.run(
        1,
        &format!(
            r#"set -e -o pipefail; mkdir -p {dir}/layered; cd {dir}/layered
            if ! docker image inspect base:1 >/dev/null 2>&1; then
                cp ../image/greeter .; head -c 100M /dev/urandom >random-data
                tar -c greeter random-data | docker import - base:1; rm greeter random-data
            fi
            echo {version} >version
            printf '%s\n' 'FROM base:1' 'COPY version /' 'ENTRYPOINT ["/greeter", "{version}"]' \
                >Dockerfile
            DOCKER_BUILDKIT=0 docker build -q -t layered:1 ."#
        ),
    );
}

/// Returns the bytes that a node's interface has sent and received.
fn interface_bytes(cluster: &Cluster, node: usize) -> u64 {
    let counters = cluster.run(node, "sed -n 's/^ *eth0://p' /proc/net/dev");
    let counters: Vec<u64> = counters
        .split_whitespace()
        .map(|counter| counter.parse().unwrap())
        .collect();

    let received = counters[0];
    let sent = counters[8];
    received + sent
}

/// Pushes `layered:1` from the engine of node 1 through node 2, and returns the output.
fn push_layered(cluster: &Cluster) -> String {
    let host = agent_host(cluster, 2);
    let engine = cluster.lab.engine_socket(1);
    let push = format!(
        "DOCKER_HOST=unix://{} peer -H {host} image push layered:1 2>&1",
        engine.display()
    );

    // From another network namespace, the engine is like one in a virtual machine.
    match cluster.lab.image_store(1).unwrap() {
        ImageStore::Classic => cluster.run(1, &push),
        ImageStore::Containerd => cluster.run(2, &push),
    }
}

#[test]
fn small_change_on_large_base_sends_only_missing_layers() {
    check_small_change(Cluster::own(3));
}

pub fn check_small_change(cluster: Cluster) {
    cluster.wait_voters(1, 3);
    let counters = || [1, 2, 3].map(|node| interface_bytes(&cluster, node));

    // The engine of node 1 acts as a laptop's.
    build_layered(&cluster, 1);
    push_layered(&cluster);
    let before = counters();
    assert!(before[2] > 100 << 20, "{before:?}");

    // The upload uses a Unix socket, so only the summary shows its size.
    build_layered(&cluster, 2);
    let first_copies = copies(&cluster, 3, "layered");
    let summary = push_layered(&cluster);
    let (_, sent) = summary.split_once("(sent ").unwrap();
    assert!(!sent.contains("MiB"), "{summary}");

    // The builder has exported no whole image, and has no new name.
    let events = cluster.run(1, "docker events --since 1 --until 0s --filter event=save");
    let built = cluster.docker(1, &["image", "inspect", "-f", "{{.Id}}", "layered:1"]);
    assert!(!events.contains(built.trim()), "{events}");
    assert!(!summary.contains("reading all layers"), "{summary}");
    assert!(!cluster.docker(1, &["image", "ls"]).contains("peer-export"));

    // A task fetches the new layer on demand.
    let mut new_copies = copies(&cluster, 3, "layered");
    new_copies.retain(|tag| !first_copies.contains(tag));
    assert_eq!(new_copies.len(), 1);
    cluster.docker(3, &["image", "rm", &new_copies[0]]);
    create_on(&cluster, 3, "layered", "layered:1");
    cluster.wait_container(3, "layered");

    let after = counters();
    for (before, after) in before.into_iter().zip(after) {
        assert!(after - before < 2 << 20, "{before} bytes, then {after}");
    }

    let repeated = push_layered(&cluster);
    assert!(repeated.contains(", 0B between nodes)"), "{repeated}");

    // A copy without its base image is still complete, and can be sent to other nodes.
    cluster.docker(3, &["image", "rm", &first_copies[0]]);
    let exported = cluster.run(3, &format!("docker save {} | wc -c", new_copies[0]));
    assert!(exported.trim().parse::<u64>().unwrap() > 100 << 20);
    cluster.tear_down();
}

/// Node 1 builds, and its link is slow. An engine in another network namespace is like one in a
/// virtual machine.
#[test]
fn broken_upload_continues_and_engine_without_our_loopback_is_read_whole() {
    let cluster = Cluster::own(3);
    cluster.wait_voters(1, 3);
    let dir = cluster.lab.config.dir.display();
    cluster.run(
        1,
        &format!(
            r#"set -e; mkdir {dir}/parts; cd {dir}/parts; cp ../image/greeter .
            for file in a b; do head -c 40M /dev/urandom >$file; done
            printf 'FROM scratch\nCOPY greeter a /\nCOPY b /\nENTRYPOINT ["/greeter", "1"]\n' >Dockerfile
            DOCKER_BUILDKIT=0 docker build -q -t parts:1 .
            peer leave"#
        ),
    );
    let push = format!(
        "peer -H {} image push parts:1 2>&1",
        agent_host(&cluster, 2)
    );

    // The relay to node 3 limits the rate of the upload.
    cluster.run(
        2,
        "tc qdisc add dev eth0 root tbf rate 60mbit burst 256k latency 50ms",
    );
    let words = ["bash", "-c", &format!("exec {push}")].map(str::to_owned);
    let pushing = KillOnDrop(cluster.lab.command(1, &words).spawn().unwrap());
    cluster.wait_until(2, "the first part has arrived", || {
        (2..=3).all(|node| !copies(&cluster, node, "parts").is_empty())
    });
    drop(pushing);
    cluster.run(2, "tc qdisc del dev eth0 root");
    assert_eq!(cluster.peer(2, &["image", "ls", "-q"]), "");

    let summary = cluster.run(1, &push);
    assert!(summary.contains("(sent 40"), "{summary}");

    let change =
        "echo 'COPY Dockerfile /' >>Dockerfile; DOCKER_BUILDKIT=0 docker build -q -t parts:1 .";
    cluster.run(1, &format!("cd {dir}/parts; {change}"));
    let engine = cluster.lab.engine_socket(1);
    let summary = cluster.run(
        2,
        &format!("DOCKER_HOST=unix://{} {push}", engine.display()),
    );
    assert!(summary.contains("reading all layers"), "{summary}");
    assert!(!summary.contains("MiB"), "{summary}");

    let create = "peer service create --name parts --replicas 2 -p 9000:5000 parts:1";
    cluster.run(2, create);
    cluster.wait_response(3, 9000);
    cluster.tear_down();
}

/// Each image starts on node 3 only: one was built there, one has lost its pushed copies, and one
/// came from a registry that is gone.
#[test]
fn services_survive_the_loss_of_the_only_node_that_had_their_image() {
    let cluster = Cluster::own(3);
    cluster.wait_voters(1, 3);
    build(&cluster, 3, "built:1", 1, 64);
    build(&cluster, 3, "pushed:1", 1, 64);
    cluster.run(3, "peer image push pushed:1");
    for node in [1, 2] {
        remove_copies(&cluster, node, "pushed");
    }

    let pulled = image("1");
    let services = [
        ("built", "built:1"),
        ("pushed", "pushed:1"),
        ("pulled", pulled.as_str()),
    ];
    cluster.run(1, "peer node update --label-add runs=yes node3");
    for (name, image) in services {
        let options = "--constraint node.labels.runs==yes";
        cluster.run(
            1,
            &format!("peer service create -d --name {name} {options} {image}"),
        );
    }
    for (name, _) in services {
        cluster.wait_container(3, name);
    }

    let has_spare = |repository: &str| {
        let list = |node| cluster.docker(node, &["image", "ls", "--format", "{{.Repository}}"]);
        list(1).contains(repository) || list(2).contains(repository)
    };
    cluster.wait_until(1, "each image has a spare copy", || {
        ["built", "pushed", "greeter"].into_iter().all(has_spare)
    });

    cluster.lab.stop_registry().unwrap();
    cluster.lab.power_off(3).unwrap();
    cluster.run(1, "peer node update --label-add runs=yes node1");
    for (name, _) in services {
        cluster.wait_container(1, name);
    }

    // A rebuilt image replaces the copies of the earlier one.
    build(&cluster, 2, "built:1", 2, 64);
    cluster.run(
        1,
        "peer service update -d --force --publish-add 9000:5000 built",
    );
    cluster.wait_until(1, "the rebuilt image runs", || {
        get(1, 9000).is_ok_and(|body| body.starts_with("Hello from greeter 2 "))
    });
    cluster.tear_down();
}

/// Serves the lab's images with a password, creates a service with those credentials, and updates
/// it through the dashboard. The password of `ann` is `secret`.
const UPDATE_PRIVATE_IMAGE: &str = r#"
set -e
echo 'ann:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW' > htpasswd
REGISTRY_HTTP_ADDR=127.0.0.1:5001 REGISTRY_AUTH=htpasswd REGISTRY_AUTH_HTPASSWD_REALM=lab \
    REGISTRY_AUTH_HTPASSWD_PATH=htpasswd docker-registry serve config.yml > private.log 2>&1 &
trap "kill $!" EXIT
curl -sf -o /dev/null --retry 20 --retry-delay 1 --retry-connrefused -u ann:secret \
    http://127.0.0.1:5001/v2/

echo '{"auths": {"127.0.0.1:5001": {"auth": "YW5uOnNlY3JldA=="}}}' > config.json
id=$(DOCKER_CONFIG=. peer service create -d --with-registry-auth --name private --replicas 0 \
    127.0.0.1:5001/greeter:1)

link=$(peer dashboard)
curl -sf "${link%/#*}/actions" -H "Authorization: Bearer ${link#*token=}" \
    -H 'Content-Type: application/json' \
    -d '{"action": "update-image", "service": "'$id'", "image": "127.0.0.1:5001/greeter:2"}'
peer service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Image}}' private
peer service rm private
"#;

fn dashboard_pins_a_private_image_with_stored_credentials(cluster: &Cluster) {
    let dir = cluster.lab.config.dir.join("registry");
    let output = cluster.run(1, &format!("cd {}{UPDATE_PRIVATE_IMAGE}", dir.display()));
    assert!(output.contains("/greeter:2@sha256:"), "{output}");
}

fn pinned_image_comes_from_a_node_when_the_registry_is_down(cluster: &Cluster) {
    let options = [
        "--mode",
        "global",
        "--restart-delay",
        "100ms",
        "--constraint",
        "node.hostname==node1",
    ];
    cluster.peer(
        1,
        &[
            &["service", "create", "-d", "--name", "pinned"],
            &options[..],
            &[&image("1")],
        ]
        .concat(),
    );
    cluster.wait_container(1, "pinned");

    cluster.lab.stop_registry().unwrap();
    cluster.peer(
        1,
        &[
            "service",
            "update",
            "-d",
            "--constraint-rm",
            "node.hostname==node1",
            "pinned",
        ],
    );
    cluster.wait_running(1, "pinned", "1", 4);
    assert_eq!(copies(cluster, 4, "greeter").len(), 1);
    check_restart(cluster, 4, "pinned");

    cluster.peer(1, &["service", "rm", "pinned"]);
}

fn pushed_image_runs_updates_and_rolls_back(cluster: &Cluster) {
    // The engine of node 2 acts as a laptop's, so the image is uploaded to node 1.
    build(cluster, 2, "app:1", 1, 64);
    let first = cluster.run(
        2,
        &format!("peer -H {} image push app:1", agent_host(cluster, 1)),
    );
    let local_tag = format!(
        "peer.internal/app:{}",
        first.trim().strip_prefix("app:1@sha256:").unwrap()
    );
    for node in 1..=4 {
        assert_eq!(
            copies(cluster, node, "app"),
            [local_tag.as_str()],
            "node {node}"
        );
    }

    // A full node and a worker fetch it on demand.
    remove_copies(cluster, 3, "app");
    remove_copies(cluster, 4, "app");

    let options = "--mode global --publish 9000:5000 --restart-delay 100ms --update-parallelism 0 \
                   --rollback-parallelism 0";
    cluster.run(
        1,
        &format!("peer service create -d --name app {options} app:1"),
    );
    let spec_image = || {
        cluster.peer(
            1,
            &[
                "service",
                "inspect",
                "-f",
                "{{.Spec.TaskTemplate.ContainerSpec.Image}}",
                "app",
            ],
        )
    };
    assert_eq!(spec_image(), first);
    cluster.wait_running(1, "app", "1", 4);
    wait_greeting(cluster, 1);
    check_restart(cluster, 3, "app");

    build(cluster, 1, "app:1", 2, 64);
    let second = cluster.run(1, "peer image push app:1");
    cluster.run(
        1,
        &format!(
            "docker -H {} service update -d --image app:1 app",
            agent_host(cluster, 1)
        ),
    );
    assert_eq!(spec_image(), second);
    wait_greeting(cluster, 2);

    // The rollback must fetch the first version again.
    cluster.wait_until(1, "the first version is removed from node 3", || {
        let script = format!(
            "docker ps -aq -f ancestor={local_tag} -f status=exited | xargs -r docker rm; \
             docker rmi {local_tag}"
        );
        cluster
            .lab
            .exec(3, &["bash", "-c", &script].map(str::to_owned))
            .unwrap()
            .status
            .success()
    });

    cluster.peer(1, &["service", "rollback", "-d", "app"]);
    cluster.wait_until(1, "node 3 runs the first version", || {
        cluster
            .docker(3, &["ps", "--no-trunc", "--format", "{{.Image}}"])
            .contains(&local_tag)
    });
    assert_eq!(spec_image(), first);

    // A client that does not pin images gets the latest push.
    cluster.run(
        1,
        "peer service update -d --no-resolve-image --image app:1 app",
    );
    cluster.wait_until(1, "no node runs the first version", || {
        (1..=4).all(|node| {
            !cluster
                .docker(node, &["ps", "--no-trunc", "--format", "{{.Image}}"])
                .contains(&local_tag)
        })
    });
    wait_greeting(cluster, 2);

    assert_eq!(
        cluster.peer(2, &["image", "ls", "--format", "{{.Name}} {{.Services}}"]),
        "app:1 app\n"
    );

    let refusal = cluster.run(1, "! peer image rm app:1 2>&1");
    assert!(refusal.contains("image app:1 is in use"), "{refusal}");
    cluster.run(1, "peer service rm app && peer image rm app:1");
    assert_eq!(cluster.peer(1, &["image", "ls", "-q"]), "");
}

fn invalid_upload_changes_nothing(cluster: &Cluster) {
    build(cluster, 3, "other:1", 1, 1_024);
    let archive = cluster.lab.config.dir.join("other.tar");
    let socket = cluster.lab.socket(1);
    let archive = archive.display();
    let socket = socket.display();
    cluster.run(3, &format!("docker save -o {archive} other:1"));

    let upload = |input: &str| {
        let url = "http://peer/peer/images/upload?name=bad:1";
        cluster.run(
            1,
            &format!(
                "{input} | curl -sS -m 60 -H 'Expect: 100-continue' --unix-socket {socket} \
                 --data-binary @- '{url}' | tail -n 1"
            ),
        )
    };
    let images = || {
        cluster.run(
            1,
            "docker image ls -a --format '{{.ID}} {{.Repository}}:{{.Tag}}' | sort",
        )
    };

    let before = images();
    let truncated = upload(&format!("head -c 500000 {archive}"));
    assert!(truncated.contains("it is incomplete"), "{truncated}");

    // This overwrites seven bytes in the layer, which is larger than 512 KiB even if compressed.
    let corrupt = upload(&format!(
        "(head -c 400000 {archive}; printf corrupt; tail -c +400008 {archive})"
    ));
    let reason = match cluster.lab.image_store(1).unwrap() {
        ImageStore::Classic => "invalid diffID",
        ImageStore::Containerd => "Error unpacking",
    };
    assert!(corrupt.contains(reason), "{corrupt}");
    assert_eq!(
        (images(), cluster.peer(1, &["image", "ls", "-q"])),
        (before, String::new())
    );

    // The tag in the archive is ignored.
    let accepted = upload(&format!("cat {archive}"));
    assert!(accepted.contains("bad:1@sha256:"), "{accepted}");
    assert!(!images().contains("other:1"), "{}", images());
    cluster.peer(1, &["image", "rm", "bad:1"]);
}

fn interrupted_transfers_leave_no_image_and_fetch_continues_elsewhere(cluster: &Cluster) {
    build(cluster, 1, "big:1", 1, 16 * 1_024);
    set_throttled(cluster, 1, true);
    let log = cluster.lab.config.dir.join("push.log");
    let mut push = cluster
        .lab
        .command(1, &["peer", "image", "push", "big:1"].map(str::to_owned));
    let push = KillOnDrop(
        push.stderr(Stdio::from(std::fs::File::create(&log).unwrap()))
            .spawn()
            .unwrap(),
    );

    cluster.wait_until(1, "the push reports progress", || {
        has_partial_image(cluster, 2)
            && std::fs::read_to_string(&log)
                .unwrap()
                .contains("big:1: copying to node")
    });

    drop(push);
    set_throttled(cluster, 1, false);

    // The containerd store keeps the partial layer of a load whose client has disconnected.
    for node in 2..=4 {
        if cluster.lab.image_store(node).unwrap() == ImageStore::Classic {
            cluster.wait_until(1, "the engine discards the partial image", || {
                !has_partial_image(cluster, node)
            });
        }
    }
    assert_eq!(
        (
            copies(cluster, 2, "big"),
            cluster.peer(1, &["image", "ls", "-q"])
        ),
        (Vec::new(), String::new())
    );

    // Only nodes 2 and 3 keep the image. The one that the worker selects loses power.
    cluster.run(1, "peer image push big:1 && docker image rm big:1");
    for node in [1, 4] {
        remove_copies(cluster, node, "big");
    }
    for node in [2, 3] {
        set_throttled(cluster, node, true);
    }

    create_on(cluster, 4, "big", "big:1");

    let mut source = None;
    cluster.wait_until(1, "the task shows the progress of its fetch", || {
        let tasks = cluster.run(
            1,
            &format!(
                "curl -sS --unix-socket {} http://peer/tasks",
                cluster.lab.socket(1).display()
            ),
        );
        let has_progress = |node: &usize| {
            (1..6).any(|tens| tasks.contains(&format!("from node{node}: {tens}0% of")))
        };
        source = [2, 3].into_iter().find(has_progress);
        source.is_some()
    });

    let (source, survivor) = if source == Some(2) { (2, 3) } else { (3, 2) };
    cluster.lab.power_off(source).unwrap();
    set_throttled(cluster, survivor, false);
    cluster.wait_container(4, "big");
    assert_eq!(
        cluster.tasks(1, "big").len(),
        1,
        "the first attempt must succeed"
    );

    // With a corrupt copy on the last full node, the fetch continues with the worker. The classic
    // store exports the unpacked file, and the containerd store exports the layer's blob.
    let data = cluster.lab.config.dir.join(format!("{survivor}/data"));
    let corrupt = "'(' -name random-data -o -path '*/blobs/*' ')' -size +8M \
                   -exec dd if=/dev/zero of={} bs=1 count=1 conv=notrunc ';'";
    cluster.run(survivor, &format!("find {} {corrupt}", data.display()));
    create_on(cluster, 1, "second", "big:1");
    cluster.wait_container(1, "second");

    let log = std::fs::read_to_string(cluster.lab.log_file(1)).unwrap();
    let is_logged = |text: &str, node: usize| {
        log.lines()
            .any(|l| l.contains(text) && l.contains(&format!("node{node}")))
    };
    assert!(
        is_logged("cannot fetch an image", survivor) && is_logged("fetched an image", 4),
        "{log}"
    );
}
