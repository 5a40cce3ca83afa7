//! `peer doctor` with real faults. Each must produce its finding, and each printed fix must work.

use crate::support::{Cluster, TIMEOUT};
use netsim_lab::{AgentOptions, Lab, wait_until};
use serde_json::Value;

/// A finding: the start of its description, and a part of its fix. See [`describe`].
type Expected<'a> = (&'a str, &'a str);

fn describe(finding: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let nodes: Vec<String> = finding["Nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(text)
        .collect();
    let [severity, check, problem] =
        ["Severity", "Check", "Problem"].map(|key| text(&finding[key]));
    format!("{severity} {check} [{}] {problem}", nodes.join(","))
}

/// Waits until `peer doctor` on `node` reports exactly the expected findings, and returns its
/// output.
#[track_caller]
fn expect(cluster: &Cluster, node: usize, expected: &[Expected<'_>]) -> Value {
    let data_dir = cluster.lab.agent_data_dir(node).display().to_string();
    let command = [
        "peer",
        "doctor",
        "--format",
        "json",
        "--data-dir",
        &data_dir,
    ]
    .map(str::to_owned);

    let mut report = Value::Null;
    let mut last = None;
    let result = wait_until(
        &format!("node {node} reports {expected:#?}"),
        TIMEOUT,
        || {
            let output = last.insert(cluster.lab.exec(node, &command).unwrap());
            report = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let matches = |(finding, (start, fix)): (&Value, &Expected<'_>)| {
                describe(finding).starts_with(start)
                    && finding["Fix"].as_str().unwrap().contains(fix)
            };
            let findings = report["Findings"].as_array();
            findings.is_some_and(|findings| {
                findings.len() == expected.len() && findings.iter().zip(expected).all(matches)
            })
        },
    );

    let output = last.unwrap();
    if let Err(error) = result {
        panic!(
            "{error}\n{report:#}\n{}\n{}",
            String::from_utf8_lossy(&output.stderr),
            cluster.log_tails()
        );
    }

    let has_error = expected.iter().any(|(start, _)| start.starts_with("error"));
    assert_eq!(output.status.code(), Some(has_error.into()), "{report:#}");
    report
}

/// Runs the first command in the fix of a report's finding.
fn apply_fix(cluster: &Cluster, node: usize, report: &Value, finding: usize) {
    cluster.run(
        node,
        report["Findings"][finding]["Fix"]
            .as_str()
            .unwrap()
            .split('`')
            .nth(1)
            .unwrap(),
    );
}

#[test]
fn doctor_reports_each_fault_and_nothing_in_healthy_cluster() {
    let options = AgentOptions {
        adjustable_clocks: true,
        ..AgentOptions::default()
    };
    let cluster = Cluster::bring_up(3, |config| Lab::up_with(config, options));
    let lab = &cluster.lab;
    cluster.wait_voters(1, 3);
    expect(&cluster, 1, &[]);

    // A note comes first if the test machine's kernel is not among the tested ones.
    let output = cluster.peer(2, &["doctor"]);
    assert!(
        output.ends_with("Checked 3 nodes: no problems found.\n"),
        "{output}"
    );

    // An earlier node on this engine has left a container behind.
    cluster.run(
        3,
        "tar -c -T /dev/null | docker import - empty && docker create --label peer.task=x \
         --label peer.node=0000000000000000000000001 empty true",
    );
    lab.stop_agent(3).unwrap();
    lab.start_agent(3, None).unwrap();
    let leftover = ("warning leftover-containers [node3]", "docker rm -f");
    let report = expect(&cluster, 1, &[leftover]);
    apply_fix(&cluster, 3, &report, 0);
    expect(&cluster, 1, &[]);

    // A machine before its first start, whose port belongs to another process.
    let unused = lab.config.dir.join("unused");
    let socket = lab.engine_socket(1);
    let engine = unused.join("docker.sock");
    let check = |engine: &std::path::Path| {
        cluster.run(
            1,
            &format!(
                "! peer doctor -H {0}/s --data-dir {0} --engine {1}",
                unused.display(),
                engine.display()
            ),
        )
    };
    let with_engine = check(&socket);
    let without_engine = check(&engine);
    assert!(
        with_engine.contains("cannot listen on UDP") && !with_engine.contains("[engine]"),
        "{with_engine}"
    );
    assert!(
        without_engine.contains("error [engine]"),
        "{without_engine}"
    );
    assert!(!unused.exists(), "the checks must change nothing");

    // Without an agent, the machine is checked with the saved options.
    lab.stop_agent(3).unwrap();
    lab.shrink_disk(3).unwrap();
    let stopped = (
        "error agent [] no agent is listening",
        "systemctl start peer",
    );
    let blocked =
        "warning firewall [] this machine's firewall drops incoming packets to UDP port 7373";
    cluster.run(
        3,
        "nft 'table inet site { chain in { type filter hook input priority 0; policy drop; \
         iif lo accept; ct state vmap { established: accept, invalid: drop }; \
         tcp dport { 22, 80 } accept; }; }'",
    );
    let report = expect(
        &cluster,
        3,
        &[stopped, (blocked, "nft insert rule inet site in")],
    );
    apply_fix(&cluster, 3, &report, 1);
    assert_eq!(expect(&cluster, 3, &[stopped])["MachineOnly"], true);

    cluster.run(3, "nft delete table inet site");
    lab.start_agent(3, None).unwrap();

    // Faults of single machines. Node 1 coordinates the checks, and its own clock is the wrong one.
    lab.stop_engine(2).unwrap();
    lab.set_clock(1, -3 * 3_600).unwrap();

    // Without its reserve, node 3 could not replicate its report of the full disk.
    cluster.wait_voters(3, 3);
    lab.fill_disk(3).unwrap();
    cluster.wait_until(1, "node1 shows the full disk of node3", || {
        let status = cluster.peer(1, &["status", "--format", "{{.Warnings}}"]);
        status.contains("node node3: the file system of")
    });
    let expected = [
        (
            "error engine-unreachable [node2] cannot connect to the Docker Engine",
            "systemctl restart docker",
        ),
        (
            "warning clock [node1] the clock is 3 hours behind",
            "timedatectl set-ntp true",
        ),
        ("warning data-disk-low [node3] the file system of", "df -h"),
    ];
    expect(&cluster, 1, &expected);

    lab.start_engine(2).unwrap();
    lab.set_clock(1, 0).unwrap();
    lab.free_disk(3).unwrap();

    // One path is blocked, and both of its nodes stay alive through the third.
    lab.cut(2, 3).unwrap();
    let expected = [
        ("error ports [node", "allow UDP port 7373"),
        (
            "error peers-unreachable [node3] it cannot reach node2",
            "peer network check",
        ),
        (
            "error peers-unreachable [node2] it cannot reach node3",
            "peer network check",
        ),
    ];
    let report = expect(&cluster, 1, &expected);
    let finding = describe(&report["Findings"][0]);
    assert!(
        finding.contains("node2") && finding.contains("node3"),
        "{finding}"
    );

    lab.heal().unwrap();

    // A firewall rule isolates node 3, which thereby loses the quorum.
    cluster.run(3, "iptables -w -A INPUT -p udp --dport 7373 -j DROP");
    let expected = [
        (
            "error node-down [node1] the node is down",
            "allow UDP port 7373",
        ),
        (
            "error node-down [node2] the node is down",
            "peer node rm node2",
        ),
        (
            "error quorum-lost [] the quorum is lost: 1 of 3",
            "start or reconnect node1, node2",
        ),
        (
            "warning firewall [node3]",
            "iptables -I INPUT -p udp --dport 7373 -j ACCEPT",
        ),
    ];
    let report = expect(&cluster, 3, &expected);
    apply_fix(&cluster, 3, &report, 3);
    expect(&cluster, 3, &[]);

    lab.set_path_mtu(2, 1_350).unwrap();
    expect(
        &cluster,
        1,
        &[("warning mtu [node2] the tunnel to node1, node3", "mtu 1500")],
    );

    cluster.peer(1, &["node", "demote", "node3"]);
    cluster.wait_until(1, "node3 checks only itself", || {
        let output = cluster.try_peer(3, &["doctor"]).stdout;
        output.starts_with(b"warning [single-voter]")
            && output.ends_with(b"Checked only this machine: 0 errors, 1 warning.\n")
    });
    assert_eq!(
        cluster.peer(1, &["doctor", "--format", "{{.CheckedNodes}}"]),
        "3\n"
    );
    cluster.tear_down();
}
