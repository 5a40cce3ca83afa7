//! The recovery of a whole cluster with two PostgreSQL servers, which were backed up under load.

use super::{Site, url};
use crate::examples::build_images;
use netsim_lab::example_images;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The names of the services, which are also those of their volumes and modes.
const DATABASES: [&str; 2] = ["stop", "dump"];
const MAX_LOAD_TIME: Duration = Duration::from_secs(180);

/// Each transaction of pgbench adds the same amount to all four sums.
const DISTINCT_SUMS: &str = "select count(*) from (
    select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers
    union select sum(bbalance) from pgbench_branches union select sum(delta) from pgbench_history
) sums";

impl Site {
    /// Runs a client program in the task of `service`.
    pub(super) fn client(&self, service: &str, command: &[&str]) -> anyhow::Result<String> {
        let arguments = [&["service", "exec", service], command, &["-U", "postgres"]].concat();
        let output = self.cluster.lab.peer_ok(1, &arguments)?;
        Ok(output.trim().to_owned())
    }

    fn transactions(&self, service: &str) -> u64 {
        let count = self.client(
            service,
            &["psql", "-Atc", "select count(*) from pgbench_history"],
        );
        count.unwrap().parse().unwrap()
    }

    fn wait_for_database(&self, service: &str) {
        self.wait_until("the database responds", || {
            self.client(service, &["pg_isready"]).is_ok()
        });
    }

    /// Waits for a scheduled backup under load. Returns the number of transactions before it.
    fn back_up_under_load(&self, service: &str) -> u64 {
        let is_done = AtomicBool::new(false);
        let started = Instant::now();

        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) && started.elapsed() < MAX_LOAD_TIME {
                    // It fails while the database is stopped.
                    let _ = self.client(service, &["pgbench", "-n", "-c4", "-R500", "-T20"]);
                }
            });

            self.wait_until("pgbench runs", || self.transactions(service) > 500);
            let committed = self.transactions(service);

            let update = format!("peer service update -d {service}");
            self.run(&format!(
                "{update} --label-add 'peer.backup.schedule=*/10 * * * * *'"
            ));
            self.wait_until("the scheduled backup succeeds", || {
                self.run(&format!("peer volume inspect {service}"))
                    .contains("\"Consistency\"")
            });
            self.run(&format!("{update} --label-rm peer.backup.schedule"));

            is_done.store(true, Ordering::Relaxed);
            committed
        })
    }
}

#[test]
fn new_machines_restore_databases_secrets_and_certificates_from_repository() {
    build_images(&["postgres"]);
    let site = Site::up(2);
    let lab = &site.cluster.lab;
    example_images::import(lab, &[1, 2], &["postgres"]).unwrap();

    site.run(&format!(
        "cd {}
         echo s3cret | peer secret create password -
         openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -days 90 \
           -subj /CN=shop.test -addext subjectAltName=DNS:shop.test -addext basicConstraints=CA:FALSE
         peer tls add shop --cert cert.pem --key key.pem",
        lab.config.dir.display()
    ));

    let committed = DATABASES.map(|name| {
        site.run(&format!(
            "peer service create -d --name {name} --stop-signal INT --secret password \
             -e POSTGRES_PASSWORD_FILE=/run/secrets/password -e PGDATABASE=postgres \
             --mount src={name},dst=/var/lib/postgresql/data \
             -l peer.backup.repo=offsite -l peer.backup.consistency={name} \
             -l 'peer.backup.dump-command=pg_dump -U postgres' \
             -l peer.backup.dump-volume=/var/lib/postgresql/data \
             -l 'peer.backup.restore-command=psql -U postgres' {}",
            example_images::name("postgres")
        ));
        site.wait_for_database(name);
        site.client(name, &["pgbench", "-i", "-s2"]).unwrap();
        site.back_up_under_load(name)
    });
    site.run("peer cluster backup --repo offsite --schedule @daily");

    for node in [1, 2] {
        lab.wipe(node).unwrap();
    }

    // These are the steps of the guide.
    lab.start_agent_from_repository(1, &url(), &site.password_file())
        .unwrap();
    lab.start_agent(2, Some(&site.run("peer token -q")))
        .unwrap();
    site.run("peer volume restore --all");

    for (name, committed) in DATABASES.into_iter().zip(committed) {
        site.wait_for_database(name);

        assert!(site.transactions(name) >= committed);
        assert_eq!(
            site.client(name, &["psql", "-Atc", DISTINCT_SUMS]).unwrap(),
            "1"
        );
        site.client(
            name,
            &["pg_amcheck", "--install-missing", "--heapallindexed"],
        )
        .unwrap();
        eprintln!(
            "{name}: {} transactions were restored",
            site.transactions(name)
        );
    }

    assert_eq!(
        site.run("peer service exec stop cat /run/secrets/password"),
        "s3cret"
    );
    assert!(site.run("peer tls ls").contains("shop.test"));
    assert!(site.run("peer volume repo ls").contains("@daily"));
    assert!(site.run("peer audit").contains("cluster.restore"));
    assert_ne!(
        site.run("peer volume repo ls --format '{{.LastClusterBackup}}'"),
        ""
    );
    assert!(site.run("peer volume inspect stop").contains("offsite"));
    site.tear_down();
}
