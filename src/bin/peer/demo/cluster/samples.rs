//! Deployment of the demo's sample service and sample stack.

use super::{LocalCluster, SERVICE};
use anyhow::ensure;
use tokio::process::Command;

const REPLICAS: &str = "3";
/// Name of the sample stack.
const STACK: &str = "shop";

impl LocalCluster {
    /// Deploys the sample service by printing and running a `peer service create` command.
    pub(super) async fn deploy_service(&self) -> anyhow::Result<()> {
        let ports = format!("published={},target=5000,protocol=http", self.port);
        let image = self.image("1");

        let mut args = vec!["service", "create", "--name", SERVICE];
        args.extend(["--replicas", REPLICAS, "--publish", &ports]);
        args.extend(["--update-order", "start-first", "--update-monitor", "1s"]);
        args.push("--no-resolve-image");
        if self.docker.is_some() {
            // A real container can only report its node through its hostname. Simulated greeters do
            // not need this.
            args.extend([
                "--hostname",
                "{{.Service.Name}}-{{.Task.Slot}}-{{.Node.Hostname}}",
            ]);
        }
        args.push(&image);

        let quoted_args: Vec<String> = args.iter().map(|arg| quoted(arg)).collect();
        outln!("\n$ peer {}", quoted_args.join(" "))?;

        let status = self.peer_command()?.args(&args).status().await?;
        ensure!(status.success(), "the greeters service failed to start");
        Ok(())
    }

    /// Deploys the sample stack, which gives the dashboard's view of stacks some content.
    pub(super) async fn deploy_stack(&self) -> anyhow::Result<()> {
        let file = self.dir.path().join("stack.yml");
        std::fs::write(&file, include_str!("../stack.yml"))?;

        let output = self
            .peer_command()?
            .args(["stack", "deploy", "--detach=true"])
            .args(["--resolve-image", "never"])
            .arg("-c")
            .arg(&file)
            .arg(STACK)
            .output()
            .await?;
        ensure!(
            output.status.success(),
            "cannot deploy the stack {STACK}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        outln!("Deployed the sample stack {STACK}.")?;
        Ok(())
    }

    /// Returns a command that runs this program as a client of the first node.
    fn peer_command(&self) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env("PEER_HOST", self.host()?).kill_on_drop(true);
        Ok(command)
    }
}

/// Quotes an argument of a printed command, so that the user can paste the command into a shell.
fn quoted(arg: &str) -> String {
    if arg.contains(['{', ' ']) {
        format!("'{arg}'")
    } else {
        arg.to_owned()
    }
}
