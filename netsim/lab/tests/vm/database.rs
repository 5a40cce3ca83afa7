//! A client of `shop_db`, which is Redis. It writes by incrementing one counter.

use crate::load::{Load, REQUEST_TIMEOUT};
use crate::machines::address;
use anyhow::{Context, Result};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

const PORT: u16 = 6_379;
pub const PASSWORD: &str = include_str!("files/password");

pub fn read_counter(node: usize) -> Result<u64> {
    add_to_counter(node, 0)
}

/// Adds `amount` to the counter through the published port of `node`, and returns the new value.
fn add_to_counter(node: usize, amount: u64) -> Result<u64> {
    let target = SocketAddr::from((address(node), PORT));
    let mut stream = TcpStream::connect_timeout(&target, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;

    let commands = format!("AUTH {PASSWORD}\r\nINCRBY counter {amount}\r\n");
    stream.write_all(commands.as_bytes())?;

    let mut replies = BufReader::new(stream).lines();
    replies.next().context("no reply")??;
    let reply = replies.next().context("no reply")??;
    let value = reply.strip_prefix(':').with_context(|| reply.clone())?;
    Ok(value.parse()?)
}

/// A client that keeps writing.
pub struct Writer {
    node: usize,
    load: Load,
}

impl Writer {
    /// Starts to write through the published port of `node`. The first write has succeeded when
    /// this returns.
    pub fn start(node: usize) -> Self {
        add_to_counter(node, 1).unwrap();

        let write = move || Ok(add_to_counter(node, 1)?.to_string());
        let load = Load::start(format!("node{node}:{PORT}"), write);
        Self { node, load }
    }

    /// Stops, and checks that the database has every write that it has acknowledged.
    #[track_caller]
    pub fn assert_nothing_lost(self) {
        let responses = self.load.stop().responses;
        let mut values: Vec<u64> = responses.iter().map(|text| text.parse().unwrap()).collect();
        values.sort_unstable();

        // After a lost write, the counter would pass the same value again.
        assert!(values.is_sorted_by(|a, b| a < b), "{values:?}");
        assert!(values[0] > 1, "{values:?}");
        assert!(read_counter(self.node).unwrap() >= *values.last().unwrap());
    }
}
