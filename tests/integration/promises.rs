//! The [generated tests](crate::generated), on agents in this process and the built-in engine.

use crate::generated::{self, Backend, Container, Contents, Image, MARKER_PREFIX};
use crate::support::cli::{CliCommand, peer};
use crate::support::cluster::{Cluster, start_cluster};
use crate::support::tls::Credentials;
use crate::support::{address, free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Runtime;

#[test]
fn generated_sequences_keep_the_promises() {
    generated::run::<Loopback>(0..12, 4);
}

struct Loopback {
    cluster: Cluster,
    api: SocketAddr,
    reader: Credentials,
    runtime: Runtime,
}

impl Backend for Loopback {
    const HAS_REAL_ENGINES: bool = false;
    const TIMEOUT: Duration = Duration::from_secs(20);

    fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(start_cluster(Self::NODES));
        let api = SocketAddr::new(address(1), free_port());
        let reader = runtime.block_on(open_ports(&cluster, api));

        Self {
            cluster,
            api,
            reader,
            runtime,
        }
    }

    fn stop(self) {
        self.runtime.block_on(self.cluster.shutdown());
    }

    fn image(image: Image) -> String {
        let name = match image {
            Image::First => "greeter:1",
            Image::Second => "greeter:2",
            Image::WithVolume => "greeter:volume",
            Image::Crashing => "greeter:bad",
            Image::Script => "job:1",
            Image::Built => unreachable!("the built-in engine has no builds"),
        };
        format!("demo/{name}")
    }

    fn peer(&self) -> Command {
        let mut command = peer(self.cluster.dir());
        command.socket(&self.socket());
        command.into_std()
    }

    fn socket(&self) -> PathBuf {
        self.cluster.socket(0)
    }

    fn data_dirs(&self) -> Vec<PathBuf> {
        let configs = self.cluster.configs.iter();
        configs.map(|config| config.data_dir.clone()).collect()
    }

    fn get_as_reader(&self, path: &str) -> String {
        let request = self.reader.send(self.api, http::get(path));
        self.runtime.block_on(request).unwrap().body
    }

    fn examine(&self, container: &Container) -> Option<Contents> {
        let files = self.cluster.engine.file_system(&container.id)?;
        let mut markers = files.list().unwrap();
        markers.retain(|path| path.contains(MARKER_PREFIX));

        let mut text = files.plan.spec.container.args.join(" ");
        for file in &files.plan.files {
            text += &String::from_utf8_lossy(file.bytes().unwrap());
        }

        Some(Contents {
            environment: files.plan.env.clone(),
            markers,
            text,
            image_text: String::new(),
        })
    }

    fn create_files(&self, container: &Container, paths: &[String]) -> Vec<String> {
        let Some(files) = self.cluster.engine.file_system(&container.id) else {
            return Vec::new();
        };

        let mut created = Vec::new();
        for path in paths {
            if files.create(path).is_ok() {
                created.push(path.clone());
            }
        }
        created
    }

    fn delete_files(&self, container: &Container, paths: &[String]) {
        if let Some(files) = self.cluster.engine.file_system(&container.id) {
            for path in paths {
                // A file below a read-only mount stays.
                let _ = files.delete(path);
            }
        }
    }
}

/// Opens the TCP API, moves the routes to free ports, and returns a client with the role `read`.
async fn open_ports(cluster: &Cluster, api: SocketAddr) -> Credentials {
    let socket = cluster.socket(0);
    let mut settings = peer(cluster.dir());
    settings.socket(&socket);
    settings.words(&format!("cluster settings --api {}", api.port()));
    settings.run().await.expect_success();

    let ports = json!({ "HttpPort": free_port(), "HttpsPort": free_port() });
    let request = http::post("/peer/tls/settings", &ports);
    request.send(&socket).await.expect_json(200);

    let reader = Credentials::issue(&socket, "reader", "read").await;
    wait_until("the API accepts the reader", async || {
        let response = reader.send(api, http::get("/services")).await;
        response.is_ok_and(|response| response.status == 200)
    })
    .await;
    reader
}
