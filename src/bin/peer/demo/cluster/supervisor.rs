//! The demo's main loop, which restarts killed nodes and drives the tour or the fault injection.

use super::{LocalCluster, TourFuture};
use crate::demo::chaos::Chaos;
use crate::demo::node::{Node, NodeExit, signal};
use rustix::process::Signal;
use std::collections::VecDeque;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// A killed node that the demo will start again.
struct PendingRestart {
    index: usize,
    at: Instant,
}

impl LocalCluster {
    /// Restarts killed nodes and drives the tour or the fault injection. A node that exits normally
    /// (removed, left or stopped) is not restarted.
    pub(super) async fn supervise(
        &mut self,
        mut tour: TourFuture,
        mut kill_requests: mpsc::UnboundedReceiver<()>,
        mut chaos: Option<Chaos>,
    ) -> anyhow::Result<()> {
        let mut restarts: VecDeque<PendingRestart> = VecDeque::new();
        loop {
            let next_restart = restarts.front().map(|restart| restart.at);
            let next_fault = chaos.as_ref().map(Chaos::next_deadline);

            tokio::select! {
                Some(exit) = self.exit_receiver.recv() => self.handle_exit(&exit, &mut restarts)?,
                Some(()) = kill_requests.recv() => self.kill_victim()?,
                result = &mut tour => {
                    result?;
                    tour = Box::pin(std::future::pending());
                }
                () = wait_for(next_fault) => {
                    let killed: Vec<usize> = restarts.iter().map(|restart| restart.index).collect();
                    if let Some(chaos) = &mut chaos {
                        chaos.tick(&self.nodes, &killed)?;
                    }
                }
                () = wait_for(next_restart) => {
                    if let Some(restart) = restarts.pop_front() {
                        self.restart_node(restart.index).await?;
                    }
                }
            }
        }
    }

    /// Reports the exit of a node's process, and schedules a restart if the process was killed.
    fn handle_exit(
        &self,
        exit: &NodeExit,
        restarts: &mut VecDeque<PendingRestart>,
    ) -> anyhow::Result<()> {
        let name = &self.nodes[exit.index].name;
        if !exit.was_killed() {
            outln!("\n{name} has exited.")?;
            return Ok(());
        }

        outln!(
            "\n{name} was killed and will restart in {:?}.",
            self.restart_delay
        )?;
        restarts.push_back(PendingRestart {
            index: exit.index,
            at: Instant::now() + self.restart_delay,
        });
        Ok(())
    }

    fn kill_victim(&self) -> anyhow::Result<()> {
        if let Some(pid) = self.victim().and_then(Node::pid) {
            outln!("\n$ kill -9 {pid}")?;
            signal(pid, Signal::KILL)?;
        }
        Ok(())
    }

    async fn restart_node(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[index];
        match node.restart().await {
            Ok(()) => outln!(
                "{} is back, as process {}.",
                node.name,
                node.pid().unwrap_or_default()
            )?,
            // The node may have been removed from the cluster in the meantime. The demo continues
            // without it.
            Err(error) => outln!("{} failed to restart: {error:#}", node.name)?,
        }
        Ok(())
    }
}

/// Completes at `deadline`, or never if there is none.
async fn wait_for(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
