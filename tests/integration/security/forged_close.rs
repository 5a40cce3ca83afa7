//! An attacker on the path forges a QUIC close that claims that a node was removed.

use crate::support::TIMEOUT;
use crate::support::agent::{config, start, start_with_config};
use crate::support::net::loopback;
use peer_agent::{AgentConfig, JoinTarget};
use peer_core::io::Request;
use rustls::Side;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::Version;
use std::net::SocketAddr;
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A CONNECTION_CLOSE frame with the code 0x12c, the TLS alert "certificate revoked".
const CLOSE_AS_REVOKED: [u8; 5] = [0x1c, 0x41, 0x2c, 0, 0];

/// The unprotected fields of an Initial or Handshake packet (RFC 9000, section 17.2).
struct LongHeader<'a> {
    is_initial: bool,
    destination: &'a [u8],
    source: &'a [u8],
    /// The size of the whole packet.
    size: usize,
}

fn long_header(packet: &[u8]) -> Option<LongHeader<'_>> {
    let is_initial = packet.first().filter(|first| *first & 0xc0 == 0xc0)? & 0x30 == 0;
    let mut rest = packet.get(5..)?;

    let mut length_prefixed = || {
        let length = usize::from(*rest.split_off_first()?);
        rest.split_off(..length)
    };
    let destination = length_prefixed()?;
    let source = length_prefixed()?;
    if is_initial {
        // The token, which is empty.
        length_prefixed()?;
    }

    // quinn always encodes the length in two bytes.
    let length = usize::from(u16::from_be_bytes(rest.split_off(..2)?.try_into().ok()?) & 0x3fff);
    Some(LongHeader {
        is_initial,
        destination,
        source,
        size: packet.len() - rest.len() + length,
    })
}

/// Builds a server's Initial packet that closes the connection. Its keys depend only on the
/// connection id in the client's first packet.
fn forged_close(first_destination: &[u8], server_header: &LongHeader<'_>) -> Vec<u8> {
    const PACKET_NUMBER: u8 = 9;
    let suite = TLS13_AES_128_GCM_SHA256
        .tls13()
        .unwrap()
        .quic_suite()
        .unwrap();
    let keys = suite
        .keys(first_destination, Side::Server, Version::V1)
        .local;

    let mut payload = CLOSE_AS_REVOKED.to_vec();
    let mut header = vec![0xc0, 0, 0, 0, 1];
    for id in [server_header.destination, server_header.source, &[]] {
        header.push(u8::try_from(id.len()).unwrap());
        header.extend(id);
    }
    header.extend([
        u8::try_from(1 + payload.len() + keys.packet.tag_len()).unwrap(),
        PACKET_NUMBER,
    ]);

    let tag = keys
        .packet
        .encrypt_in_place(PACKET_NUMBER.into(), &header, &mut payload)
        .unwrap();
    payload.extend(tag.as_ref());

    let [first, .., number] = &mut header[..] else {
        unreachable!()
    };
    keys.header
        .encrypt_in_place(&payload[3..19], first, std::slice::from_mut(number))
        .unwrap();
    [header, payload].concat()
}

/// Relays one client's datagrams. In the first handshake, it merges the server's packets into one
/// datagram and appends a forged close. The client thus reads the close after it has authenticated
/// the server, but before it has discarded its Initial keys.
async fn relay(downstream: UdpSocket, server: SocketAddr, attacked: oneshot::Sender<()>) {
    let upstream = UdpSocket::bind(loopback()).await.unwrap();
    let mut request = vec![0; 65_536];
    let mut response = vec![0; 65_536];
    let mut client = None;
    let mut attacked = Some(attacked);
    let mut held = Vec::new();
    loop {
        tokio::select! {
            Ok((len, from)) = downstream.recv_from(&mut request) => {
                if let Some(header) = long_header(&request[..len]) {
                    client.get_or_insert((from, header.destination.to_vec()));
                }
                upstream.send_to(&request[..len], server).await.unwrap();
            }
            Ok((len, _)) = upstream.recv_from(&mut response) => {
                let Some((client, first_destination)) = &client else { continue };
                let mut rest = &response[..len];
                let Some(first) = long_header(rest).filter(|_| attacked.is_some()) else {
                    downstream.send_to(rest, client).await.unwrap();
                    continue;
                };
                while let Some(header) = long_header(rest) {
                    held.extend(rest.split_off(..header.size).unwrap());
                }
                // The server's handshake takes two datagrams, and only the first has an Initial.
                if !first.is_initial {
                    held.extend(forged_close(first_destination, &first));
                    downstream.send_to(&held, client).await.unwrap();
                    attacked.take().unwrap().send(()).unwrap();
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_initial_close_does_not_remove_node() {
    let dir = tempfile::tempdir().unwrap();
    let downstream = UdpSocket::bind(loopback()).await.unwrap();
    let advertise = Some(downstream.local_addr().unwrap());
    let node1 = start_with_config(AgentConfig {
        advertise,
        ..config(dir.path(), 1)
    })
    .await;

    let (attacked, attack) = oneshot::channel();
    tokio::spawn(relay(downstream, node1.config.listen, attacked));
    let join = JoinTarget {
        host: node1.config.listen.to_string(),
        ..node1.join_target().await
    };
    let victim = start(dir.path(), 2, Some(join)).await;
    timeout(TIMEOUT, attack)
        .await
        .expect("the victim must dial through the relay")
        .unwrap();

    victim
        .wait_until("the victim has connected again", |core| {
            core.query().has_settings()
        })
        .await;
    victim
        .request(Request::RotateMetricsToken)
        .await
        .expect("the victim must still be a member");
}
