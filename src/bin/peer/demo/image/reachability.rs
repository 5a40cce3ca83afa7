//! The check that this process can reach a container on its own IP address, as the agents require.

use super::DemoDocker;
use crate::demo::greeter::PORT;
use anyhow::bail;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::{InspectContainerOptions, StartContainerOptions};
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How long to wait for the test container to respond. Connections to an unreachable container
/// hang.
const TEST_CONTAINER_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_GREETING_BYTES: u64 = 4_096;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl DemoDocker {
    /// Starts the container `id`, and waits until its greeter responds.
    pub(super) async fn check_container(&self, id: &str) -> anyhow::Result<()> {
        self.docker
            .start_container(id, None::<StartContainerOptions>)
            .await?;

        match timeout(TEST_CONTAINER_TIMEOUT, self.wait_for_greeter(id)).await {
            Ok(result) => result,
            Err(_) => bail!("its containers are not reachable from this process"),
        }
    }

    async fn wait_for_greeter(&self, id: &str) -> anyhow::Result<()> {
        loop {
            let container = self
                .docker
                .inspect_container(id, None::<InspectContainerOptions>)
                .await?;

            if let Some(state) = &container.state
                && state.running == Some(false)
            {
                let code = state.exit_code.unwrap_or(-1);
                bail!("the greeter exited immediately with code {code}");
            }

            if let Some(ip) = address(&container)
                && greeter_responds(ip).await.unwrap_or(false)
            {
                return Ok(());
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

fn address(container: &ContainerInspectResponse) -> Option<IpAddr> {
    let networks = container.network_settings.as_ref()?.networks.as_ref()?;
    networks
        .values()
        .find_map(|network| network.ip_address.as_ref()?.parse().ok())
}

/// Returns whether a greeter responds at `ip`. The body is checked because some networks have a
/// proxy that accepts every connection.
async fn greeter_responds(ip: IpAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect((ip, PORT)).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;

    let mut response = Vec::new();
    stream
        .take(MAX_GREETING_BYTES)
        .read_to_end(&mut response)
        .await?;
    Ok(String::from_utf8_lossy(&response).contains(" from greeter "))
}
