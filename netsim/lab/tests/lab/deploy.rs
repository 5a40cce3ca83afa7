//! `peer deploy`: from a folder with a Dockerfile to running tasks.

use crate::support::{Cluster, get, output_text, start_load};
use netsim_lab::busybox_image;
use std::collections::BTreeSet;
use std::process::Output;

const COMPOSE_FILE: &str = "\
services:
  web:
    build: .
    ports: ['9000:5000']
    volumes: ['.:/app']
    deploy:
      replicas: 2
      update_config: {monitor: 2s}
      rollback_config: {monitor: 1s}
";

/// Deploys the folder `shop` from node 1, with a greeter that has the JSON list `arguments`.
fn deploy(cluster: &Cluster, arguments: &str) -> Output {
    let lab_dir = &cluster.lab.config.dir;
    let dir = lab_dir.join("shop");
    std::fs::create_dir_all(&dir).unwrap();

    let dockerfile = format!(
        "FROM scratch\nCOPY greeter /greeter\nENTRYPOINT [\"/greeter\"]\nCMD {arguments}\n"
    );
    std::fs::write(dir.join("Dockerfile"), dockerfile).unwrap();
    std::fs::write(dir.join("compose.yaml"), COMPOSE_FILE).unwrap();
    std::fs::copy(lab_dir.join("image/greeter"), dir.join("greeter")).unwrap();

    let command = ["peer", "deploy", "--timeout", "90s"].map(str::to_owned);
    let mut process = cluster.lab.command(1, &command);
    process.current_dir(dir).output().unwrap()
}

fn containers(cluster: &Cluster) -> BTreeSet<String> {
    (1..=2)
        .flat_map(|node| cluster.containers(node, "shop_web"))
        .collect()
}

fn wait_first_release(cluster: &Cluster) {
    cluster.wait_until(1, "the first release responds", || {
        get(2, 9000).is_ok_and(|body| body.starts_with("Hello from greeter 1 "))
    });
}

#[test]
fn folder_is_deployed_once_and_crashing_release_rolls_back() {
    check_folder_deploy(Cluster::shared(2));
}

pub fn check_folder_deploy(cluster: Cluster) {
    let first = deploy(&cluster, r#"["1"]"#);
    let text = output_text(&first);
    assert!(first.status.success(), "{text}");
    assert!(text.contains("+ service shop_web"), "{text}");
    assert!(text.contains("Path .: sources of web"), "{text}");
    wait_first_release(&cluster);

    let before = containers(&cluster);
    let repeated = deploy(&cluster, r#"["1"]"#);
    let text = output_text(&repeated);
    assert!(repeated.status.success(), "{text}");
    assert!(text.contains("Stack shop has no changes"), "{text}");
    assert_eq!(before.len(), 2);
    assert_eq!(containers(&cluster), before);

    let dir = cluster.lab.config.dir.display();
    let plan = cluster.run(1, &format!("cd {dir}/shop; peer deploy --dry-run 2>&1"));
    assert!(plan.contains("no changes"), "{plan}");

    let crashing = deploy(&cluster, r#"["2", "crash"]"#);
    let text = output_text(&crashing);
    assert_eq!(crashing.status.code(), Some(1), "{text}");
    assert!(text.contains("  greeter crashes on purpose"), "{text}");
    assert!(text.contains("rolled back: shop_web"), "{text}");
    wait_first_release(&cluster);

    cluster.tear_down();
}

/// The engine's own first check would come after an hour. The second service has the check of its
/// image, which fails more often than its `retries` before it passes.
const PROJECT_WITHOUT_POLICY: &str = r#"
cp ../image/greeter .
printf 'FROM scratch\nCOPY greeter /\nARG V\nENV V=$V\nENTRYPOINT ["/greeter", "1"]\n' > Dockerfile
cat > compose.yaml <<'END'
services:
  web:
    build: {args: [V]}
    ports: ['9000:5000']
    healthcheck: {test: [CMD, /greeter, --check], interval: 1h}
    depends_on: {slow: {condition: service_healthy}}
  slow:
    build:
      dockerfile_inline: |
        FROM IMAGE
        HEALTHCHECK --interval=1h --retries=1 CMD echo >>/checks; [ $$(wc -l </checks) -ge 4 ]
    entrypoint: [sleep, '1000']
    stop_grace_period: 0s
END
"#;

#[test]
fn one_replica_without_a_policy_is_ready_at_once_and_fails_no_request() {
    check_default_update(Cluster::shared(2));
}

pub fn check_default_update(cluster: Cluster) {
    in_project(&cluster, PROJECT_WITHOUT_POLICY);
    let deploy = |value| in_project(&cluster, &format!("V={value} peer deploy --timeout 90s"));

    let output = deploy(1);
    assert!(output.contains("shop_slow:latest | "), "{output}");
    assert!(
        output.lines().last().unwrap().starts_with("Took "),
        "{output}"
    );
    wait_first_release(&cluster);

    let before = containers(&cluster);
    let load = start_load(2, 9000);
    deploy(2);
    load.stop();
    assert!(containers(&cluster).is_disjoint(&before));

    // The checks have ended with the first success.
    let checks = in_project(&cluster, "peer service exec shop_slow cat /checks | wc -l");
    assert_eq!(checks.trim(), "4");

    cluster.tear_down();
}

/// The first check hangs, the second one passes, and all later ones fail.
#[test]
fn failures_after_an_early_success_count_during_the_start_period() {
    let cluster = Cluster::shared(2);
    in_project(
        &cluster,
        r#"
        check='echo >>/checks; case $(wc -l </checks) in 1) sleep 999;; 2) ;; *) exit 1;; esac'
        peer service create -d --name flaky --restart-condition none --stop-signal KILL \
            --health-cmd "$check" --health-timeout 2s --health-interval 8s --health-retries 1 \
            --health-start-period 1h --entrypoint sleep IMAGE 999
        "#,
    );

    cluster.wait_until(1, "the task is ready", || {
        cluster.running(1, "flaky").len() == 1
    });
    cluster.wait_until(1, "the task has failed", || {
        let tasks = cluster.tasks(1, "flaky");
        tasks.iter().any(|task| task.error.contains("unhealthy"))
    });
    cluster.tear_down();
}

/// A project with each kind of path. `IMAGE` stands for the lab's busybox.
const PROJECT: &str = r#"
git init -q .
mkdir -p 'site/a b' uploads src
echo one > site/index.html
touch 'site/a b/é{{' empty.conf
echo code > src/main
printf '#!/bin/sh\necho ran\n' > init.sh
chmod 755 init.sh
ln -s index.html site/link
echo KEY=hunter2 > app.env
chmod 600 app.env
printf 'uploads\napp.env\n' | tee .gitignore > .dockerignore
printf 'FROM IMAGE\nCOPY src /app/src\nCOPY src /app/modules\nVOLUME /app/db\n' > Dockerfile

cat > compose.yaml <<'END'
x-service: &service
  entrypoint: [sleep, '1000']
  healthcheck: {disable: true}
  stop_grace_period: 0s
services:
  web:
    <<: *service
    build: .
    deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
    volumes:
      - .:/app
      - /app/modules
      - /app/state
      - ./site:/site
      - ./uploads:/site/new/uploads
      - ./empty.conf:/site/empty.conf
      - ./init.sh:/init.sh
      - ${PWD}/app.env:/app.env:ro
  edge:
    <<: *service
    image: IMAGE
    deploy: {mode: global, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
    volumes: ['./site:/site:ro']
END
git add .
"#;

/// Runs a script in the folder `shop` on node 1, and returns both of its outputs.
fn in_project(cluster: &Cluster, script: &str) -> String {
    let dir = cluster.lab.config.dir.join("shop");
    std::fs::create_dir_all(&dir).unwrap();

    let script = script.replace("IMAGE", &busybox_image());
    let dir = dir.display();
    cluster.run(1, &format!("set -e; exec 2>&1; cd {dir}\n{script}"))
}

/// Runs a script in the task of `shop_web`, on whichever node it is.
fn in_web(cluster: &Cluster, script: &str) -> String {
    for node in 1..=2 {
        if let Some(container) = cluster.containers(node, "shop_web").first() {
            return cluster.exec(node, container, script).trim().to_owned();
        }
    }
    panic!("shop_web has no container");
}

#[test]
fn content_travels_with_each_deploy_and_data_stays() {
    let cluster = Cluster::shared(2);
    in_project(&cluster, PROJECT);
    let deploy = || in_project(&cluster, "peer deploy --timeout 90s");

    let plan = deploy();
    assert!(plan.contains("Path ./uploads: data"), "{plan}");
    assert!(plan.contains("Path /app/modules of web"), "{plan}");
    assert!(!plan.contains("Path /app/state"), "{plan}");
    assert!(!plan.contains("hunter2"), "{plan}");
    for (script, expected) in [
        ("cat /site/link /site/empty.conf '/site/a b/é{{'", "one"),
        ("/init.sh", "ran"),
        ("stat -c %a /app.env; cat /app.env", "600\nKEY=hunter2"),
        ("touch /site/x || touch /init.sh || echo denied", "denied"),
        ("cat /app/src/main /app/modules/main", "code\ncode"),
        ("touch /app/x || touch /app/modules/x || echo no", "no"),
        ("touch /app/state/x /app/db/x && echo yes", "yes"),
        ("cd /site/new/uploads; echo kept > photo; ls", "photo"),
    ] {
        assert_eq!(in_web(&cluster, script), expected, "{script}");
    }

    let before = containers(&cluster);
    in_project(
        &cluster,
        "touch site/index.html; echo local > uploads/local",
    );
    let plan = deploy();
    assert!(plan.contains("Stack shop has no changes"), "{plan}");
    assert_eq!(containers(&cluster), before);

    let read = "cat /site/index.html /site/new/uploads/photo /app/src/main /app/state/x";
    in_project(&cluster, "echo two | tee site/index.html > src/main");
    deploy();
    assert_eq!(in_web(&cluster, read), "two\nkept\ntwo");

    // A node that lacks the earlier files gets them from another node.
    let images = "docker images -q 'peer.internal/peer-content/*'";
    cluster.run(2, &format!("docker rmi $({images})"));
    cluster.peer(1, &["stack", "rollback", "shop"]);
    assert_eq!(in_web(&cluster, read), "one\nkept\ncode");
    let edge = cluster.wait_container(2, "shop_edge");
    assert_eq!(cluster.exec(2, &edge, "cat /site/link").trim(), "one");

    cluster.peer(1, &["stack", "rm", "shop"]);
    let copies = ["volume", "ls", "-q", "--filter", "label=peer.content.node"];
    cluster.wait_until(1, "the tasks' copies are removed", || {
        (1..=2).all(|node| cluster.docker(node, &copies).trim().is_empty())
    });

    cluster.tear_down();
}

#[test]
fn deploy_ships_its_own_build_although_the_name_has_moved() {
    let cluster = Cluster::shared(2);

    // This docker gives the name to another image after the second build, as a parallel deploy can.
    in_project(
        &cluster,
        r#"
        mkdir bin
        cat > bin/docker <<END
#!/bin/sh
$(command -v docker) "\$@" || exit
case "\$*" in build*shop_worker*) $(command -v docker) tag IMAGE app:latest;; esac
END
        chmod +x bin/docker
        printf 'FROM IMAGE\nARG V\nENV V=$V\n' > Dockerfile
        echo 'services:
          web: {image: app, build: {args: [V=own]}}
          worker: {build: {args: [V=other]}, depends_on: [web]}' > compose.yaml
        PATH=$PWD/bin:$PATH peer deploy --timeout 90s
        "#,
    );

    assert_eq!(in_web(&cluster, "echo $V"), "own");
    cluster.tear_down();
}

#[test]
fn update_warns_about_the_last_task_that_it_has_killed() {
    let cluster = Cluster::shared(1);
    cluster.create(1, "web", 9000, &["--env=DEAF=1", "--stop-grace-period=2s"]);

    for order in ["start-first", "stop-first"] {
        let update = format!("peer service update -q --force --update-order {order} web 2>&1");
        let output = cluster.run(1, &update);

        assert!(output.contains("were killed"), "{order}: {output}");
    }

    cluster.tear_down();
}

/// A project whose service has a built image, a volume and a variable, and runs on node 2.
const PREVIEW_PROJECT: &str = r#"
printf 'FROM IMAGE\nCOPY Dockerfile /\n' > Dockerfile
touch compose.preview.yaml

cat > compose.yaml <<'END'
services:
  db:
    build: .
    entrypoint: [sh, -c, 'echo $$WORD >> /data/words; exec sleep 1000']
    environment: {WORD: '${WORD:-none}'}
    stop_grace_period: 0s
    volumes: ['data:/data']
    deploy:
      update_config: {monitor: 1s}
      placement: {constraints: [node.hostname==node2]}
volumes:
  data:
END
"#;

#[test]
fn expired_preview_leaves_no_volume_or_image_and_spares_other_stack() {
    let cluster = Cluster::own(2);
    in_project(&cluster, PREVIEW_PROJECT);
    in_project(&cluster, "peer deploy; peer env set WORD=kept");
    in_project(&cluster, "peer deploy -e preview --ttl 1h");

    let list = "docker volume ls -q; docker images --format '{{.Repository}}'; peer image ls";
    let before = cluster.run(2, list);
    assert!(before.contains("shop-preview_data"), "{before}");
    assert!(before.contains("peer.internal/shop-preview_db"), "{before}");

    in_project(&cluster, "peer deploy -e preview --ttl 2s");
    cluster.wait_until(2, "the preview's data is deleted", || {
        !cluster.run(2, list).contains("shop-preview")
    });

    let container = cluster.wait_container(2, "shop_db");
    assert_eq!(
        cluster.exec(2, &container, "cat /data/words"),
        "none\nkept\n"
    );

    in_project(&cluster, "peer stack rm --volumes --yes shop");
    assert_eq!(cluster.run(2, "docker volume ls -q -f name=shop"), "");
    cluster.tear_down();
}

#[test]
fn service_without_restart_returns_after_docker_stop_but_not_after_its_own_exit() {
    let cluster = Cluster::own(1);
    let project = r#"
cat >compose.yaml <<'END'
services:
  seed: {image: IMAGE, command: sleep 2}
  worker: {image: IMAGE, command: [sh, -c, 'trap "exit 0" TERM; sleep 600 & wait']}
END
peer deploy"#;
    in_project(&cluster, project);

    let stopped = cluster.wait_container(1, "shop_worker");
    cluster.docker(1, &["stop", &stopped]);
    cluster.wait_until(1, "the worker has a new container", || {
        let running = cluster.containers(1, "shop_worker");
        !running.is_empty() && !running.contains(&stopped)
    });

    let seeds = cluster.docker(1, &["ps", "-aq", "--filter", "name=shop_seed"]);
    assert_eq!(seeds.lines().count(), 1);
    cluster.tear_down();
}
