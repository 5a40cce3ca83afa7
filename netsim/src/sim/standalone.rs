//! Simulated standalone containers on attachable networks, as `docker run --network` creates them.
//!
//! A container waits until its node has a block on the network, and takes the first free address of
//! that block. If the node loses the block, the container's operator creates it again.

use super::context::Context;
use super::event::SimEvent;
use super::node::Node;
use peer_core::io::Event;
use peer_model::ids::ObjectId;
use peer_model::networks::{Attachments, StandaloneContainer};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// A standalone container.
#[derive(Debug)]
pub struct Container {
    /// The container's only network.
    pub network: ObjectId,
    /// Its address, or `None` while it waits for one.
    pub address: Option<Ipv4Addr>,
    /// Whether it may resolve outside names.
    pub forwards_dns: bool,
}

/// One node's standalone containers.
#[derive(Debug, Default)]
pub struct Standalone {
    /// The containers by name.
    pub containers: BTreeMap<String, Container>,
    /// The last report, and the generation of the agent that got it.
    reported: Option<(u32, Attachments)>,
}

impl Standalone {
    /// Adds a container that has no address yet.
    pub fn run(&mut self, name: &str, network: ObjectId) {
        self.containers.insert(
            name.to_owned(),
            Container {
                network,
                address: None,
                forwards_dns: false,
            },
        );
    }

    /// Returns the containers in the form in which the agent reports them.
    pub fn attachments(&self) -> Attachments {
        let running = self.containers.iter().filter_map(|(name, container)| {
            let address = container.address?;
            let networks = BTreeMap::from([(container.network, (address, Vec::new()))]);
            Some(StandaloneContainer {
                name: name.clone(),
                networks,
                forwards_dns: container.forwards_dns,
                has_own_dns: false,
            })
        });

        Attachments {
            networks: self.containers.values().map(|c| c.network).collect(),
            containers: running.collect(),
            ..Attachments::default()
        }
    }
}

/// Starts the waiting containers of a node, and reports any change to its agent.
pub fn synchronize(ctx: &mut Context, node: &mut Node) {
    if !node.router.is_present {
        return;
    }
    let Some(core) = &node.core else {
        return;
    };

    let standalone = &mut node.standalone;
    let mut used: Vec<Ipv4Addr> = standalone
        .containers
        .values()
        .filter_map(|c| c.address)
        .collect();
    for container in standalone.containers.values_mut() {
        let attachment = core.query().standalone_attachment(container.network);
        container.forwards_dns = attachment
            .as_ref()
            .is_some_and(|attachment| !attachment.subnet.internal);

        let block = attachment.and_then(|attachment| attachment.block);
        if let (Some(address), Some(block)) = (container.address, block)
            && block.contains(&address)
        {
            continue;
        }

        container.address =
            block.and_then(|block| block.hosts().find(|address| !used.contains(address)));
        if let Some(address) = container.address {
            ctx.coverage.hit("a standalone container got an address");
            used.push(address);
        }
    }

    let attachments = standalone.attachments();
    let is_known = standalone
        .reported
        .as_ref()
        .is_some_and(|(generation, reported)| {
            *generation == node.generation && *reported == attachments
        });
    if !is_known {
        let event = Box::new(Event::Attachments(attachments.clone()));
        ctx.schedule_in(
            0,
            SimEvent::Report {
                node: node.index,
                generation: node.generation,
                event,
            },
        );
        standalone.reported = Some((node.generation, attachments));
    }
}
