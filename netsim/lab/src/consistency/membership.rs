//! The membership changes of a round. They run one at a time, concurrently with the faults.
//!
//! Each change takes one full node away and restores it. A step is repeated until it has taken
//! effect, so the cluster has its original size at the end.

use super::Round;
use super::client::{Attempt, STALE_HEADER, WRITE_TIMEOUT, describe, is_unknown, json_body};
use super::cluster::{TIMEOUT, hostname};
use super::faults::{reserve_victim, sleep_between};
use crate::http;
use crate::wait::poll;
use crate::wait_until;
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use serde_json::{Value, json};
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Changes the membership until the round stops.
pub fn run(round: &Round) -> Result<()> {
    let cluster = &round.cluster;
    let mut rng = Rng::for_purpose(round.seed, "membership");
    let mut step = rng.below(3);

    loop {
        sleep_between(&mut rng, 1_000, 4_000);

        // A forced leave does not wait for a quorum. With fewer voters it could destroy the quorum.
        wait_until("there are three voters", TIMEOUT, || {
            round.is_stopping() || cluster.nodes().all(|node| cluster.voters(node) >= 3)
        })?;
        if round.is_stopping() {
            return Ok(());
        }

        let (node, _reservation) = reserve_victim(cluster, &mut rng);
        let mut change = Change {
            round,
            rng: &mut rng,
            node,
        };
        match step % 3 {
            0 => change.demote_and_promote()?,
            1 => change.leave_and_join()?,
            _ => change.remove_and_join()?,
        }
        step += 1;
    }
}

/// A change of one node's membership.
struct Change<'a> {
    round: &'a Round,
    rng: &'a mut Rng,
    node: usize,
}

impl Change<'_> {
    fn demote_and_promote(&mut self) -> Result<()> {
        self.set_role("worker")?;
        sleep_between(self.rng, 0, 1_000);
        self.set_role("manager")
    }

    fn leave_and_join(&mut self) -> Result<()> {
        self.send(self.node, "POST", "/swarm/leave?force=1", "")
            .ok();
        self.remove_and_join()
    }

    /// Removes the node unless it has left. A new node then joins under the same name.
    fn remove_and_join(&mut self) -> Result<()> {
        let cluster = &self.round.cluster;
        let role = ["manager", "worker"][self.rng.index(2)];

        // A failed join may also leave a member behind.
        self.repeat("joins again", |change, via| {
            if !change.remove(via) {
                return Ok(false);
            }
            let Ok(token) = cluster.issue_token(via, role) else {
                return Ok(false);
            };

            let node = change.node;
            cluster.kill(node)?;
            let joined = cluster.join(node, via, &token);

            let event = format!("join n{node} as {role} via n{via}: {joined:?}");
            change.round.history.log(event.lines().next().unwrap_or(""));
            match joined {
                Err(error) if cluster.is_running(node) => Err(error),
                joined => Ok(joined.is_ok()),
            }
        })?;

        self.set_role("manager")
    }

    /// Tries to remove the members with the node's name. Returns true if there was none.
    fn remove(&self, via: usize) -> bool {
        let Some(members) = self.members(via) else {
            return false;
        };

        for member in &members {
            let path = format!("{}?force=1", member_path(member));
            self.send(via, "DELETE", &path, "").ok();
        }
        members.is_empty()
    }

    /// Changes the node's role. Fails if a read contradicts the replies.
    fn set_role(&mut self, role: &str) -> Result<()> {
        let node = self.node;
        let mut was_acknowledged = false;
        let mut was_refused = false;
        let mut may_apply = false;

        self.repeat(&format!("is a {role}"), |change, via| {
            let members = change.members(via).unwrap_or_default();
            let [member] = members.as_slice() else {
                return Ok(false);
            };

            if member["Spec"]["Role"] == role {
                ensure!(
                    may_apply || !was_refused,
                    "n{node} is a {role} although every such request was refused"
                );
                return Ok(true);
            }
            ensure!(
                !was_acknowledged,
                "n{via} does not show the acknowledged change of n{node} to a {role}"
            );

            let mut spec = member["Spec"].clone();
            spec["Role"] = json!(role);
            let index = &member["Version"]["Index"];
            let path = format!("{}/update?version={index}", member_path(member));
            change.round.history.log(&format!("make n{node} a {role}"));
            let attempt = change.send(via, "POST", &path, &spec.to_string());

            was_acknowledged = attempt.as_ref().is_ok_and(|reply| reply.status == 200);
            was_refused = !was_acknowledged;
            may_apply |= was_acknowledged || is_unknown(&attempt);
            Ok(false)
        })
    }

    /// Calls `attempt` with a random other node until it returns true.
    fn repeat(
        &mut self,
        goal: &str,
        mut attempt: impl FnMut(&Self, usize) -> Result<bool>,
    ) -> Result<()> {
        let others = self.round.cluster.others(self.node);
        let waited = poll(
            TIMEOUT,
            |_| RETRY_INTERVAL,
            || {
                let via = others[self.rng.index(others.len())];
                attempt(self, via)
            },
        )?;

        waited
            .map(drop)
            .with_context(|| format!("timed out waiting until n{} {goal}", self.node))
    }

    /// Returns the members that have the node's name, or `None` if `via` has no current list.
    fn members(&self, via: usize) -> Option<Vec<Value>> {
        let nodes = self.read_current(via, "/nodes")?;
        let name = hostname(self.node);

        let members = nodes.as_array()?.iter();
        let members = members.filter(|member| member["Description"]["Hostname"] == name);
        Some(members.cloned().collect())
    }

    fn read_current(&self, via: usize, path: &str) -> Option<Value> {
        let socket = self.round.cluster.socket(via);
        let response = http::send(Duration::from_secs(1), &socket, "GET", path, "").ok()?;

        let is_current = response.status == 200 && response.header(STALE_HEADER).is_none();
        is_current.then(|| json_body(&response))
    }

    /// Sends a write, and logs its result.
    fn send(&self, via: usize, method: &str, path: &str, body: &str) -> Attempt {
        let socket = self.round.cluster.socket(via);
        let attempt = http::send_with_headers(WRITE_TIMEOUT, &socket, method, path, "", body);

        let result = describe(via, &attempt);
        let event = format!("n{}: {method} {path} via {result}", self.node);
        self.round.history.log(&event);
        attempt
    }
}

fn member_path(member: &Value) -> String {
    format!("/nodes/{}", member["ID"].as_str().unwrap_or_default())
}
