//! The instructions that the demo prints once its cluster is running.

use super::{LocalCluster, SERVICE};
use crate::demo::DemoArgs;
use anyhow::Context;
use peer_api_types::DashboardResponse;
use peer_cli::CliError;
use std::path::{Path, PathBuf};

impl LocalCluster {
    pub(super) async fn print_instructions(&self, args: &DemoArgs) -> anyhow::Result<()> {
        let client = self.first_node()?.client();
        let path_assignment = match dir_missing_from_path()? {
            Some(dir) => format!("PATH=\"{}:$PATH\" ", dir.display()),
            None => String::new(),
        };

        outln!(
            "\nA cluster of {} identical nodes is running. Any node accepts any command.",
            self.nodes.len()
        )?;

        if args.has_dashboard() {
            let dashboard: DashboardResponse = client
                .get("/peer/dashboard")
                .await
                .map_err(CliError::from)?;
            outln!(
                "Open the dashboard in a browser on this machine:\n\n  {}\n",
                dashboard.link
            )?;
            if args.tour {
                outln!("The dashboard shows each step of the tour as it happens.")?;
            }
        }

        if !args.tour {
            self.print_suggested_commands(&path_assignment)?;
        }
        Ok(())
    }

    /// Prints commands to try. `path_assignment` puts this program in `PATH`, if that is necessary.
    fn print_suggested_commands(&self, path_assignment: &str) -> anyhow::Result<()> {
        let host = self.host()?;
        let last = self.last_node()?;
        let first_url = format!("http://{}:{}/", self.first_node()?.ip, self.port);
        let last_url = format!("http://{}:{}/", last.ip, self.port);

        outln!("In another terminal:\n")?;
        outln!("  export {path_assignment}PEER_HOST={host}\n")?;
        outln!("  peer node ls")?;
        outln!("  peer service ps {SERVICE}")?;
        outln!("  curl {first_url}             # every node routes to all replicas")?;
        outln!("  curl {last_url}")?;
        outln!("  peer service scale {SERVICE}=5\n")?;

        outln!("Updates do not drop requests. To see this, run in a third terminal:\n")?;
        outln!("  while curl -sS {first_url}; do sleep 0.1; done\n")?;

        let update = "peer service update --no-resolve-image";
        let working = self.image("2");
        let bad = self.image("bad");
        let flaky = self.image("flaky");
        outln!("While that runs, try:\n")?;
        outln!("  {update} --image {working} {SERVICE}")?;
        outln!("  {update} --image {bad} {SERVICE}   # pauses")?;
        outln!("  peer service ps {SERVICE}              # shows the reason")?;
        outln!("  peer service rollback {SERVICE}")?;
        outln!("  {update} --canary 10,50 --image {flaky} {SERVICE}   # rolls back")?;
        outln!("  peer node update --availability drain {}", last.name)?;
        outln!("  peer node update --availability active {}\n", last.name)?;

        if let Some(victim) = self.victim() {
            let pid = victim.pid().context("the node has exited")?;
            outln!(
                "Kill {}. Its tasks move to other nodes within seconds, and it restarts after \
                 {:?}:\n",
                victim.name,
                self.restart_delay
            )?;
            outln!("  kill -9 {pid}\n")?;
        }

        outln!("Docker's own CLI works too:\n")?;
        outln!("  docker -H {host} service ls\n")?;
        outln!("Ctrl-C ends the demo and cleans up.")?;
        Ok(())
    }
}

/// Returns the directory of this executable if `peer` in `PATH` does not resolve to it.
fn dir_missing_from_path() -> anyhow::Result<Option<PathBuf>> {
    let current_exe = std::env::current_exe()?;
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&dirs)
        .map(|dir| dir.join("peer"))
        .find(|path| path.exists());
    let resolved = on_path.and_then(|path| path.canonicalize().ok());

    if resolved == current_exe.canonicalize().ok() {
        return Ok(None);
    }
    Ok(current_exe.parent().map(Path::to_owned))
}
