//! The steps of a connection to the edge before its first request.
//!
//! 1. Read the PROXY header of a [trusted proxy](super). This comes first, because the next step
//!    needs the client's address.
//! 2. Apply the limit on the connections of one address.
//! 3. On HTTPS, perform the TLS handshake. A worker without the host's key instead relays the
//!    connection to a full node, which has all keys.

use super::admission::Admission;
use super::proxy_header::{self, ClientAddresses};
use super::relay::{self, RelayHandle};
use super::request::EdgeClient;
use super::tls::{self, Alert, Hello};
use super::{Edge, Entrance, set_addresses};
use crate::http::{ClientInfo, ClientStream, RawStream};
use peer_model::https::edge::EdgeSettings;
use std::io;

/// The result of a connection's handshake.
pub(super) enum Opened {
    /// This node serves the requests.
    Local(ClientStream, EdgeClient),
    /// A full node has accepted the connection.
    Relayed {
        client: Box<RawStream>,
        server: Box<RawStream>,
        handle: Box<RelayHandle>,
    },
}

impl Edge {
    /// Performs everything that precedes the first request, and completes `info`.
    ///
    /// `entrance` is how the connection has arrived: on this node's HTTP or HTTPS port, or relayed
    /// by a worker. `admission` is its entry in the edge's list of connections.
    pub(super) async fn open(
        &self,
        entrance: Entrance,
        mut stream: RawStream,
        info: &mut ClientInfo,
        admission: &mut Admission,
    ) -> io::Result<Opened> {
        let settings = self.context.routing.table().edge.clone();
        let is_trusted_proxy = identify_client(entrance, &mut stream, info, &settings).await?;

        // A trusted proxy has the connections of many clients, so it has no limit per address. This
        // tests the address again, because `is_trusted_proxy` only means that the HTTP forwarding
        // headers count. After a PROXY header, `remote_addr` is the client's own address.
        let client_ip = info.remote_addr.ip();
        if !settings.is_trusted_proxy(client_ip) {
            let is_within_limit = admission.count_source(client_ip);
            if !is_within_limit {
                self.context.routing.record_client_failure(info.port);
                return Err(io::Error::other("the address has too many connections"));
            }
        }

        if entrance == Entrance::Http {
            let client = EdgeClient {
                certificate_hosts: None,
                is_trusted_proxy,
            };
            return Ok(Opened::Local(ClientStream::Plain(Box::new(stream)), client));
        }

        info.usage.set_buffers(tls::buffers(entrance));
        stream.start_tls(info.usage.clone());

        let hello = Hello::read(stream).await?;
        let Some(host) = hello.server_name() else {
            return refuse(hello, Alert::UnrecognizedName).await;
        };

        // A *site* is the certificate for the host, with its key.
        let site = match self.tls.site(&host) {
            Ok(site) => site,
            // A connection is relayed only once, so that it cannot loop.
            Err(_) if entrance == Entrance::Https && self.may_relay(&host) => {
                return self.open_relay(hello, addresses_of(info)).await;
            }
            Err(alert) => return refuse(hello, alert).await,
        };

        let stream = self.tls.accept(hello, &site).await?;
        let client = EdgeClient {
            certificate_hosts: Some(site.hosts),
            is_trusted_proxy,
        };
        Ok(Opened::Local(stream, client))
    }

    /// Returns true if a full node may have a certificate for `host` that this node lacks.
    fn may_relay(&self, host: &str) -> bool {
        let routing = &self.context.routing;
        // `relays` lists the full nodes to which this node can pass a connection.
        if routing.certificates().relays.is_empty() {
            return false;
        }

        let table = routing.table();
        table.hosts.routes_of(host).next().is_some()
    }

    async fn open_relay(&self, hello: Hello, client: ClientAddresses) -> io::Result<Opened> {
        let table = self.context.routing.certificates();
        let accepted = relay::connect(&*self.tunnels, &table.relays, client).await;
        let Some((server, handle)) = accepted else {
            return refuse(hello, Alert::InternalError).await;
        };

        Ok(Opened::Relayed {
            client: Box::new(hello.into_raw()),
            server: Box::new(server),
            handle: Box::new(handle),
        })
    }
}

/// Reads a trusted proxy's header, and puts its addresses into `info`. Returns true if the
/// forwarding headers of the connection's requests count.
async fn identify_client(
    entrance: Entrance,
    stream: &mut RawStream,
    info: &mut ClientInfo,
    settings: &EdgeSettings,
) -> io::Result<bool> {
    // A worker has relayed this connection, and the client's address is only its claim.
    if entrance == Entrance::Relay {
        return Ok(false);
    }

    if !settings.is_trusted_proxy(info.remote_addr.ip()) {
        return Ok(false);
    }
    if !settings.accept_proxy_protocol {
        return Ok(true);
    }

    let header = proxy_header::read(stream).await?;
    if let Some(client) = header.client {
        set_addresses(info, client);
    }

    // A proxy that sends this header passes on the client's own HTTP headers, so they do not count.
    Ok(false)
}

fn addresses_of(info: &ClientInfo) -> ClientAddresses {
    ClientAddresses {
        from: info.remote_addr,
        to: info.local_addr,
    }
}

/// Sends `alert`, and returns the error for the log.
async fn refuse(hello: Hello, alert: Alert) -> io::Result<Opened> {
    tls::refuse(hello.into_raw(), alert).await?;
    Err(io::Error::other(format!("sent the TLS alert {alert:?}")))
}
