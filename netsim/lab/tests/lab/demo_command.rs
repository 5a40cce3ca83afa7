//! End-to-end tests of `peer demo`.
//!
//! The tests run the commands that the demo prints, exactly as printed, including the one that
//! kills a node. After Ctrl-C, nothing may remain.

use crate::support::{TIMEOUT, engine_without_agent, require_peer};
use netsim_lab::wait_until;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

/// A running `peer demo` and its output so far.
struct Demo {
    process: Child,
    /// Command prefix that enters the demo's network namespace and environment.
    command_prefix: Vec<String>,
    log: PathBuf,
    exited: bool,
}

impl Demo {
    fn start(engine: &str, command_prefix: &[&str]) -> Self {
        let port = std::net::TcpListener::bind("0.0.0.0:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port()
            .to_string();
        let log =
            std::env::temp_dir().join(format!("peer-demo-test-{}-{port}.log", std::process::id()));

        let peer = require_peer().display().to_string();
        let argv = [
            command_prefix,
            &[&peer, "demo", "--engine", engine, "--port", &port],
        ]
        .concat();
        let process = Command::new(argv[0])
            .args(&argv[1..])
            .stdin(Stdio::null())
            .stdout(fs::File::create(&log).unwrap())
            .stderr(fs::File::options().append(true).open(&log).unwrap())
            .spawn()
            .unwrap();

        let command_prefix = command_prefix.iter().map(|arg| (*arg).to_owned()).collect();
        let mut demo = Self {
            process,
            command_prefix,
            log,
            exited: false,
        };

        wait_until("the demo is up", TIMEOUT, || {
            demo.printed("Ctrl-C ends the demo") || demo.has_exited()
        })
        .unwrap();
        assert!(demo.printed("Ctrl-C ends the demo"), "{}", demo.output());
        demo
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn printed(&self, fragment: &str) -> bool {
        self.output().contains(fragment)
    }

    fn has_exited(&mut self) -> bool {
        self.exited = self.exited || self.process.try_wait().unwrap().is_some();
        self.exited
    }

    /// Returns the first suggested command that starts with `prefix`, without its trailing comment.
    fn suggested_command(&self, prefix: &str) -> String {
        let text = self.output();
        let line = text
            .lines()
            .filter_map(|line| line.strip_prefix("  "))
            .find(|line| line.starts_with(prefix));
        let line = line.unwrap_or_else(|| panic!("no line {prefix:?} in\n{text}"));
        line.split("   #").next().unwrap().trim().to_owned()
    }

    /// Runs a suggested command in a shell, after the suggested `export`.
    fn run(&self, prefix: &str) -> Output {
        let script = format!(
            "{}; {}",
            self.suggested_command("export "),
            self.suggested_command(prefix)
        );
        let argv = [
            &self.command_prefix[..],
            &["bash".to_owned(), "-c".to_owned(), script],
        ]
        .concat();
        Command::new(&argv[0])
            .args(&argv[1..])
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    fn run_ok(&self, prefix: &str) -> String {
        let output = self.run(prefix);
        assert!(output.status.success(), "{prefix}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn dir(&self) -> PathBuf {
        let line = self.suggested_command("export ");
        let socket = line.split("unix://").nth(1).unwrap();
        Path::new(socket).ancestors().nth(2).unwrap().to_owned()
    }

    fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        wait_until(description, TIMEOUT, condition)
            .unwrap_or_else(|error| panic!("{error}\n{}", self.output()));
    }

    /// Sends SIGINT and checks that the demo cleans up.
    fn stop(mut self) {
        let dir = self.dir();
        signal("INT", self.process.id());
        wait_until("the demo ends", TIMEOUT, || self.has_exited()).unwrap();

        assert!(self.process.wait().unwrap().success(), "{}", self.output());
        assert!(!dir.exists(), "{} was not removed", dir.display());
        assert_eq!(agents_in(&dir), Vec::<String>::new());
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if !self.has_exited() {
            // The test failed. Let the demo clean up anyway.
            signal("INT", self.process.id());
            let _ = self.process.wait();
        }
        let _ = fs::remove_file(&self.log);
    }
}

fn signal(name: &str, pid: u32) {
    assert!(
        Command::new("kill")
            .args(["-s", name, &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

/// Returns the command lines of the agents whose data directories are in `dir`.
fn agents_in(dir: &Path) -> Vec<String> {
    let lines = fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let line = fs::read(entry.ok()?.path().join("cmdline")).ok()?;
        Some(String::from_utf8_lossy(&line).replace('\0', " "))
    });
    lines
        .filter(|line| line.contains(&format!("--data-dir {}", dir.display())))
        .collect()
}

/// Runs every suggested command in order, including the kill.
fn run_suggested_commands(demo: &Demo) {
    assert_eq!(demo.run_ok("peer node ls").matches(" Ready ").count(), 4);
    assert!(
        demo.run_ok("curl http://127.0.0.1:")
            .starts_with("Hello from greeter 1 ")
    );
    assert!(
        demo.run_ok("curl http://127.0.0.4:")
            .starts_with("Hello from greeter 1 ")
    );

    demo.run_ok("peer service scale");
    // The demo prints two update commands. The first one uses a working image.
    assert!(
        demo.suggested_command("peer service update")
            .contains("greeter:2 ")
    );
    demo.run_ok("peer service update");
    assert!(
        demo.run_ok("curl http://127.0.0.4:")
            .starts_with("Hello from greeter 2 ")
    );

    let update = demo
        .output()
        .lines()
        .find(|line| line.contains("greeter:bad"))
        .unwrap()
        .trim_start()
        .to_owned();
    let paused = demo.run(&update);
    assert_eq!(paused.status.code(), Some(1), "{paused:?}");
    assert!(demo.run_ok("peer service ps").contains("non-zero exit (1)"));

    demo.run_ok("peer service rollback");
    demo.run_ok("peer node update --availability drain");
    demo.run_ok("peer node update --availability active");

    demo.run_ok("kill -9");
    demo.wait_until("the killed node is down", || {
        demo.run_ok("peer node ls").contains(" Down ")
    });
    demo.wait_until("node2 has restarted", || demo.printed("node2 is back"));
    demo.wait_until("all are ready", || {
        demo.run_ok("peer node ls").matches(" Ready ").count() == 4
    });
    assert!(
        demo.run_ok("curl http://127.0.0.1:")
            .starts_with("Hello from greeter 2 ")
    );
}

#[test]
#[cfg(target_os = "linux")]
fn agents_exit_when_demo_is_killed() {
    let mut demo = Demo::start("demo", &["env"]);
    let dir = demo.dir();
    assert_eq!(agents_in(&dir).len(), 4);

    signal("KILL", demo.process.id());
    demo.process.wait().unwrap();
    demo.exited = true;
    demo.wait_until("the agents have exited", || agents_in(&dir).is_empty());
    fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn demo_commands_work_on_docker_engine() {
    let mut lab = engine_without_agent();

    let socket = lab.engine_socket(1).display().to_string();
    let docker = |args: &[&str]| {
        let output = Command::new("docker")
            .arg("-H")
            .arg(format!("unix://{socket}"))
            .args(args)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };

    // The demo must run in the engine's network namespace to reach the containers. `auto` finds the
    // engine through DOCKER_HOST.
    let command_prefix = [
        "ip",
        "netns",
        "exec",
        "peerlab1",
        "env",
        &format!("DOCKER_HOST=unix://{socket}"),
    ];

    // Outside that namespace the containers are unreachable. The demo reports this and falls back
    // to the built-in engine.
    let outside = Demo::start("auto", &["env", &format!("DOCKER_HOST=unix://{socket}")]);
    assert!(
        outside.printed("its containers are not reachable from this process"),
        "{}",
        outside.output()
    );
    assert!(
        outside
            .run_ok("curl http://127.0.0.1:")
            .starts_with("Hello from greeter 1 ")
    );
    assert!(!docker(&["images"]).contains("demo/greeter"));
    outside.stop();

    let unrelated_container = docker(&["create", &netsim_lab::image("1")]);
    let demo = Demo::start("auto", &command_prefix);
    assert!(
        demo.printed(&format!("Using the Docker Engine at {socket}")),
        "{}",
        demo.output()
    );

    run_suggested_commands(&demo);
    assert!(docker(&["ps", "--filter", "label=peer.demo"]).contains("greeters.1."));

    demo.stop();
    assert_eq!(
        docker(&["ps", "-aq", "--no-trunc"]).trim(),
        unrelated_container.trim(),
        "only the unrelated container should remain"
    );
    assert!(!docker(&["images"]).contains("demo/greeter"));
    lab.down().unwrap();
}
