//! The planned changes and the faults of a soak run.

use super::clients::Target;
use super::retry;
use super::site::{NODES, Site};
use anyhow::{Result, ensure};
use netsim::rng::Rng;
use std::fmt;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

/// The nodes whose agents may restart. That of node 1 never does, because a restart hides a leak.
const RESTARTABLE_NODES: [usize; 2] = [2, 3];

/// A bound volume of the stack.
#[derive(Debug, Clone, Copy)]
pub struct Volume {
    name: &'static str,
    /// The node that has it while the agents are measured.
    home: usize,
    /// The store that is unavailable while its task is stopped. etcd survives that.
    only_copy_of: Option<Target>,
}

const VOLUMES: [Volume; 5] = [
    Volume {
        name: "visits_db",
        home: 2,
        only_copy_of: Some(Target::Postgres),
    },
    Volume {
        name: "visits_redis",
        home: 3,
        only_copy_of: Some(Target::Redis),
    },
    Volume {
        name: "visits_etcd1",
        home: 1,
        only_copy_of: None,
    },
    Volume {
        name: "visits_etcd2",
        home: 2,
        only_copy_of: None,
    },
    Volume {
        name: "visits_etcd3",
        home: 3,
        only_copy_of: None,
    },
];

/// The kind of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Deploy,
    Drain,
    VolumeMove,
    Backup,
    KeyRotation,
    AgentUpgrade,
    EngineRestart,
    PowerCut,
    Partition,
}

impl Kind {
    pub const ALL: [Self; 9] = [
        Self::Deploy,
        Self::Drain,
        Self::VolumeMove,
        Self::Backup,
        Self::KeyRotation,
        Self::AgentUpgrade,
        Self::EngineRestart,
        Self::PowerCut,
        Self::Partition,
    ];

    pub fn is_fault(self) -> bool {
        matches!(self, Self::EngineRestart | Self::PowerCut | Self::Partition)
    }
}

/// A planned change, or a fault with its repair.
pub struct Event {
    pub kind: Kind,
    /// The node that is affected, or else the node that runs the command.
    node: usize,
    /// The volume of a move or a backup.
    volume: Volume,
    /// The time until a fault is repaired.
    outage: Duration,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, node{}", self.kind, self.node)?;

        match self.kind {
            Kind::VolumeMove | Kind::Backup => write!(f, ", {}", self.volume.name),
            kind if kind.is_fault() => write!(f, ", {:?}", self.outage),
            _ => Ok(()),
        }
    }
}

impl Event {
    /// Returns a random event of this kind.
    pub fn random(kind: Kind, site: &Site<'_>, rng: &mut Rng) -> Result<Self> {
        let volume = VOLUMES[rng.index(VOLUMES.len())];
        let nodes = match kind {
            Kind::AgentUpgrade | Kind::PowerCut => RESTARTABLE_NODES.to_vec(),
            Kind::VolumeMove => other_nodes(site.node_of(volume.name)?),
            _ => NODES.to_vec(),
        };

        Ok(Self {
            kind,
            node: nodes[rng.index(nodes.len())],
            volume,
            outage: Duration::from_secs(rng.between(1, 30)),
        })
    }

    /// Returns the targets whose requests may fail: all during a fault, and otherwise only a store
    /// whose single task the operator has asked to stop.
    pub fn interrupted_targets(&self, site: &Site<'_>) -> Result<Vec<Target>> {
        if self.kind.is_fault() {
            return Ok(Target::ALL.to_vec());
        }

        let mut targets = Vec::new();
        match self.kind {
            // PostgreSQL has a dump command.
            Kind::Backup if self.volume.only_copy_of == Some(Target::Postgres) => {}
            Kind::Backup | Kind::VolumeMove => targets.extend(self.volume.only_copy_of),
            Kind::Drain => {
                for volume in VOLUMES {
                    if site.node_of(volume.name)? == self.node {
                        targets.extend(volume.only_copy_of);
                    }
                }
            }
            _ => {}
        }
        Ok(targets)
    }

    /// Carries the event out. An upgrade switches the node to the other one of `releases`.
    pub fn apply(&self, site: &Site<'_>, releases: &[PathBuf; 2]) -> Result<()> {
        let lab = site.lab;
        let node = self.node;

        match self.kind {
            Kind::Deploy => site.deploy(node),
            Kind::Drain => drain(site, node),
            Kind::VolumeMove => move_volume(site, self.volume, node),
            Kind::Backup => back_up(site, self.volume, node),
            Kind::KeyRotation => site.run(node, "peer cluster rotate-keys").map(drop),
            Kind::AgentUpgrade => {
                let [first, second] = releases;
                let runs_first = lab.agent_binary(node)? == *first;

                lab.stop_agent(node)?;
                lab.install(node, if runs_first { second } else { first });
                lab.start_agent(node, None)
            }
            Kind::EngineRestart => {
                lab.stop_engine(node)?;
                sleep(self.outage);
                lab.start_engine(node)
            }
            Kind::PowerCut => {
                lab.power_off(node)?;
                sleep(self.outage);
                lab.power_on(node)
            }
            Kind::Partition => {
                for other in other_nodes(node) {
                    lab.cut(node, other)?;
                }
                sleep(self.outage);
                lab.heal()
            }
        }
    }
}

fn other_nodes(node: usize) -> Vec<usize> {
    NODES.into_iter().filter(|other| *other != node).collect()
}

fn move_volume(site: &Site<'_>, volume: Volume, node: usize) -> Result<()> {
    let name = volume.name;
    site.run(
        node,
        &format!("peer volume move --replace {name} node{node}"),
    )?;

    ensure!(site.node_of(name)? == node, "{name} has not moved");
    Ok(())
}

fn back_up(site: &Site<'_>, volume: Volume, node: usize) -> Result<()> {
    let name = volume.name;
    let script = format!(
        "snapshot=$(peer volume backup {name})
         bytes=$(peer volume restore --snapshot $snapshot --output - {name} | wc -c)
         test $bytes -gt 0
         peer cluster backup --repo offsite"
    );
    site.run(node, &script).map(drop)
}

/// Empties a node, and then makes it active again.
fn drain(site: &Site<'_>, node: usize) -> Result<()> {
    // A drain does not overwrite the copies that earlier moves have left.
    for Volume { name, .. } in VOLUMES {
        let remove = format!(
            "docker ps -aq -f volume={name} | xargs -r docker rm
             docker volume rm -f {name}"
        );
        for other in other_nodes(site.node_of(name)?) {
            site.run(other, &remove)?;
        }
    }

    let update = format!("peer node update node{node} --availability");
    site.run(node, &format!("{update} drain --move-volumes"))?;
    retry(|| site.run(node, "! docker ps | grep visits_").map(drop))?;

    site.run(node, &format!("{update} active")).map(drop)
}

/// Returns the tasks to a fixed placement, so that two measurements of an agent are comparable.
pub fn reset_placement(site: &Site<'_>) -> Result<()> {
    for volume in VOLUMES {
        if site.node_of(volume.name)? != volume.home {
            move_volume(site, volume, volume.home)?;
        }
    }

    let script = "peer service rebalance visits_web
        peer service update --constraint-add node.hostname==node1 visits_worker
        peer service update --constraint-rm node.hostname==node1 visits_worker";
    site.run(1, script)?;
    retry(|| site.check_converged())
}
