//! A cluster that orders its certificates from Pebble, and clients of its routes.

use super::pebble::{Extension, MockDns, Pebble, parse_serial};
use super::programs::{run, try_run};
use crate::support::{Cluster, output_text};
use netsim_lab::{Lab, StopOnDrop, address, image};
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The host of most routes.
pub const HOST: &str = "app.example.com";
/// The three nodes of every test.
pub const NODES: [usize; 3] = [1, 2, 3];
/// The node that is a worker if [`Setup::has_worker`] is set.
pub const WORKER: usize = 3;
/// The number of requests in one run of `h2load`, which takes about two seconds.
const REQUESTS_PER_RUN: usize = 120;

/// What differs between the tests' clusters.
pub struct Setup {
    /// Without a worker, the cluster has three voters and survives the loss of its leader.
    pub has_worker: bool,
    pub certificate_lifetime: Duration,
    pub extension: Option<Extension>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            has_worker: true,
            certificate_lifetime: Duration::from_secs(90 * 24 * 60 * 60),
            extension: None,
        }
    }
}

/// A cluster and its CA. If a test panics, the drop prints the state of both.
pub struct Site<'a> {
    pub cluster: &'a Cluster,
    pub lab: &'a Lab,
    pub pebble: Pebble,
}

/// Runs a test on a new cluster whose ACME settings name a new CA.
pub fn with_site(setup: Setup, test: impl FnOnce(&Site)) {
    let cluster = start_cluster(setup.has_worker);
    let site = Site {
        cluster: &cluster,
        lab: &cluster.lab,
        pebble: Pebble::start(&cluster.lab, setup.certificate_lifetime, setup.extension),
    };

    site.peer(&format!(
        "tls settings --acme-email ops@example.com --acme-directory {} --acme-ca-file {}",
        site.pebble.directory,
        site.pebble.server_certificate.display()
    ));
    test(&site);

    drop(site);
    cluster.tear_down();
}

fn start_cluster(has_worker: bool) -> Cluster {
    if !has_worker {
        let cluster = Cluster::own(NODES.len());
        cluster.wait_voters(1, NODES.len());
        return cluster;
    }

    // The worker joins as one. A demoted node would have had the cluster key.
    Cluster::bring_up(NODES.len(), |config| {
        let lab = Lab::up_without_agents(config)?;
        lab.start_agent(1, None)?;

        for (node, role) in [(2, "full"), (WORKER, "worker")] {
            let token = lab.peer_ok(1, &["token", "-q", "--role", role])?;
            lab.start_agent(node, Some(token.trim()))?;
        }
        Ok(lab)
    })
}

impl Site<'_> {
    /// Runs `peer` on node 1 with arguments that are separated by spaces.
    pub fn peer(&self, args: &str) -> String {
        let args: Vec<&str> = args.split_whitespace().collect();
        self.cluster.peer(1, &args)
    }

    /// Creates the service `web` with a greeter on each node, and waits until they run.
    pub fn create_greeters(&self) {
        self.peer(&format!(
            "service create -q --name web --replicas 3 --update-monitor 500ms {}",
            image("1")
        ));
    }

    /// Routes a host to `web`. It does not wait, so that a test can act during the order.
    pub fn add_route(&self, host: &str) {
        self.peer(&format!(
            "service update -d --route-add host={host},target=5000 web"
        ));
    }

    /// Creates the greeters, and routes [`HOST`] to them without waiting for its certificate. The
    /// name resolves to node 2 until the result is dropped.
    #[must_use]
    pub fn route_to_greeters(&self) -> MockDns<'_> {
        let dns = MockDns::start(self.lab);
        dns.point_at(2);

        self.create_greeters();
        self.add_route(HOST);
        dns
    }

    /// Runs `curl` against a node, whatever the DNS says. `args` includes a URL with `host`.
    pub fn curl(&self, node: usize, host: &str, args: &str) -> Output {
        let line = format!(
            "curl -sS -m 20 --cacert {} --connect-to {host}::{}: {args}",
            self.pebble.root.display(),
            address(node)
        );
        try_run(self.lab, &line)
    }

    /// Requests `/` over HTTPS. An error response counts as a failure.
    pub fn get(&self, node: usize, host: &str) -> Output {
        self.curl(node, host, &format!("--fail https://{host}/"))
    }

    /// Waits until every node serves the host with a certificate of the CA.
    pub fn wait_served(&self, host: &str) {
        for node in NODES {
            let description = format!("node {node} serves https://{host}/");
            self.cluster
                .wait_until(1, &description, || self.get(node, host).status.success());
        }
    }

    /// Returns the serial number of the certificate that a node presents.
    pub fn serial(&self, node: usize, host: &str) -> u128 {
        let line = format!(
            "timeout 20 openssl s_client -connect {}:443 -servername {host} \
             | openssl x509 -noout -serial",
            address(node)
        );
        parse_serial(run(self.lab, &line).trim_start_matches("serial="))
    }

    /// Runs `work` while `h2load` sends requests to every node. Panics if any of them fails.
    pub fn under_load(&self, host: &str, work: impl FnOnce()) {
        let reports = repeat_during(|node| self.h2load(node, host), work);

        // h2load's exit status ignores failed requests, and it counts a redirect as a success.
        let succeeded = format!(" {REQUESTS_PER_RUN} succeeded, 0 failed");
        let statuses = format!("status codes: {REQUESTS_PER_RUN} 2xx");
        for report in reports {
            assert!(report.contains("Application protocol: h2"), "{report}");
            assert!(report.contains(&succeeded), "{report}");
            assert!(report.contains(&statuses), "{report}");
        }
    }

    /// Sends a fixed number of requests. A run of a fixed duration would ignore those that hang.
    fn h2load(&self, node: usize, host: &str) -> String {
        let line = format!(
            "h2load -n {REQUESTS_PER_RUN} -c 3 -m 4 --rps 20 -T 30 \
             --connect-to {}:443 https://{host}/",
            address(node)
        );
        format!("node {node}: {}", output_text(&try_run(self.lab, &line)))
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }

        eprintln!("Pebble's log:\n{}", self.pebble.process.log());

        // A test may have stopped some agents.
        for node in NODES {
            for command in ["tls", "route"] {
                if let Ok(output) = self.lab.peer_with_timeout(node, 10, &[command, "ls"]) {
                    eprintln!("node {node}: peer {command} ls\n{}", output_text(&output));
                }
            }
        }
        eprintln!("{}", self.cluster.log_tails());
    }
}

/// Calls `client` for every node in parallel, at least once and until `work` has returned. Returns
/// all results.
pub fn repeat_during<T: Send>(client: impl Fn(usize) -> T + Sync, work: impl FnOnce()) -> Vec<T> {
    let is_done = AtomicBool::new(false);
    let repeat = |node: usize| {
        let mut results = vec![client(node)];
        while !is_done.load(Ordering::Relaxed) {
            results.push(client(node));
        }
        results
    };

    thread::scope(|scope| {
        let stop = StopOnDrop(&is_done);
        let repeat = &repeat;
        let threads = NODES.map(|node| scope.spawn(move || repeat(node)));

        work();
        drop(stop);

        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    })
}
