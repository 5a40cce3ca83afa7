//! Test harness that runs a CLI against in-process agents with the built-in engine.

use peer_core::Core;
use peer_core::view::TaskView;
use peer_demo::DemoCluster;
use peer_model::task::TaskPhase;
use std::process::Output;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::Instant;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A demo cluster and the CLI program under test.
pub struct CliHarness {
    program: &'static str,
    pub demo: DemoCluster,
    /// The CLI's working directory, also used as `DOCKER_CONFIG`.
    pub dir: tempfile::TempDir,
}

impl CliHarness {
    pub async fn start(program: &'static str, nodes: usize) -> Self {
        let demo = DemoCluster::start(nodes).await.unwrap();
        demo.wait_formed(nodes).await.unwrap();
        Self { program, demo, dir: tempfile::tempdir().unwrap() }
    }

    pub fn write_file(&self, name: &str, content: &str) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// Builds a command that runs `program` against the given node. `args` is split at spaces.
    pub fn command(&self, program: &str, node: usize, args: &str) -> Command {
        let mut command = Command::new(program);
        command.env("DOCKER_CONFIG", self.dir.path()).env_remove("DOCKER_CONTEXT").env_remove("DOCKER_HOST");
        command.env_remove("PEER_HOST").current_dir(self.dir.path()).kill_on_drop(true);
        command.arg("--host").arg(format!("unix://{}", self.demo.socket(node).display())).args(args.split(' '));
        command
    }

    pub async fn output(&self, node: usize, args: &str) -> Output {
        let pending_output = self.command(self.program, node, args).output();
        tokio::time::timeout(WAIT_TIMEOUT, pending_output).await.unwrap_or_else(|_| panic!("{args} timed out")).unwrap()
    }

    /// Runs the CLI and returns whether it succeeded, its standard output and its standard error.
    pub async fn try_run(&self, node: usize, args: &str) -> (bool, String, String) {
        let output = self.output(node, args).await;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        println!("$ {args}\n{stdout}{stderr}");
        (output.status.success(), stdout, stderr)
    }

    /// Runs the CLI, asserts that it succeeds and returns its standard output.
    pub async fn run(&self, node: usize, args: &str) -> String {
        let (success, stdout, stderr) = self.try_run(node, args).await;
        assert!(success, "{args}: {stdout}{stderr}");
        stdout
    }

    /// Runs the CLI, asserts that it fails and returns its standard error.
    pub async fn run_failing(&self, node: usize, args: &str) -> String {
        let (success, stdout, stderr) = self.try_run(node, args).await;
        assert!(!success, "{args} should fail: {stdout}");
        stderr
    }

    pub async fn query<T: Send + 'static>(&self, node: usize, query_fn: impl FnOnce(&Core) -> T + Send + 'static) -> T {
        self.demo.agent(node).unwrap().handle.query(query_fn).await.unwrap()
    }

    /// Waits until the service has exactly `count` live tasks, all running, and returns them.
    pub async fn wait_for_running(&self, service: &'static str, count: usize) -> Vec<TaskView> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let tasks = self.query(0, move |core| {
                let live_tasks =
                    core.query().tasks().into_iter().filter(|t| t.service_name == service && t.task.desired.is_live());
                live_tasks.collect::<Vec<_>>()
            });
            let tasks = tasks.await;
            let is_running = |t: &&TaskView| t.status.as_ref().is_some_and(|s| s.phase == TaskPhase::Running);
            if tasks.len() == count && tasks.iter().filter(is_running).count() == count {
                return tasks;
            }
            assert!(Instant::now() < deadline, "{service}: {tasks:#?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
