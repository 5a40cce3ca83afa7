//! The loopback addresses and the host-mode ports on which demo containers listen.

use super::ContainerStore;
use super::process::ProcessConfig;
use crate::refused;
use peer_model::engine::OpError;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use tokio::net::TcpListener;

/// How many addresses to try. Another demo on this machine may be using some.
const MAX_ADDRESS_ATTEMPTS: u16 = 1_000;
impl ContainerStore {
    /// Binds the container's own address, followed by its host-mode ports.
    pub(super) async fn bind_listeners(
        &self,
        process: &ProcessConfig,
    ) -> Result<Vec<TcpListener>, OpError> {
        let mut listeners = vec![self.bind_container_address(process.port).await?];
        for &addr in &process.host_ports {
            let listener = TcpListener::bind(addr)
                .await
                .map_err(|error| match error.kind() {
                    ErrorKind::AddrInUse => {
                        refused(format!("Bind for {addr} failed: port is already allocated"))
                    }
                    _ => refused(format!("Bind for {addr} failed: {error}")),
                })?;
            listeners.push(listener);
        }
        Ok(listeners)
    }

    /// Binds `port` on the next loopback address on which it is free.
    async fn bind_container_address(&self, port: u16) -> Result<TcpListener, OpError> {
        if cfg!(not(target_os = "linux")) {
            return TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .await
                .map_err(|error| {
                    refused(format!(
                        "cannot bind 127.0.0.1:{port}, and this system has no other loopback \
                         address: {error}"
                    ))
                });
        }

        for _ in 0..MAX_ADDRESS_ATTEMPTS {
            let ip = self.next_address();
            match TcpListener::bind((ip, port)).await {
                Ok(listener) => return Ok(listener),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => return Err(refused(format!("cannot bind {ip}:{port}: {error}"))),
            }
        }

        Err(refused(format!(
            "no free address in 127.77.0.0/16 for port {port}"
        )))
    }

    /// Returns the next address in 127.77.0.0/16 that does not end in 0 or 255.
    fn next_address(&self) -> IpAddr {
        let mut last = self.last_address.lock();
        loop {
            *last = last.wrapping_add(1);
            let [high, low] = last.to_be_bytes();
            if low != 0 && low != 255 {
                return IpAddr::from([127, 77, high, low]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_addresses_are_distinct_and_loopback() {
        let store = ContainerStore::new();
        let allocated: Vec<IpAddr> = (0..600).map(|_| store.next_address()).collect();
        let mut distinct = allocated.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!(distinct.len(), allocated.len());
        assert!(allocated.iter().all(|ip| ip.is_loopback()));
    }
}
