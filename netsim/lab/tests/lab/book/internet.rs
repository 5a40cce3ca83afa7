//! Stand-ins for the public services in the manual: the CA, DNS, S3 and ntfy. All run on the host.

use super::Terminals;
use crate::https::{Background, HOST, MockDns, Pebble};
use crate::machines::Fixture;
use netsim_lab::{address, host_address};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// The node to which the site's name resolves.
pub const SITE_NODE: usize = 2;

const REPOSITORY_PORT: u16 = 18_321;
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The running stand-ins.
pub struct Internet<'a> {
    /// The bodies of the messages that the receiver of alerts has accepted.
    pub alerts: Receiver<String>,
    _ca: Pebble,
    _dns: MockDns<'a>,
    _repository: Background,
}

impl<'a> Internet<'a> {
    /// Starts the stand-ins, and points the manual's commands on `workstation` at them.
    pub fn start(machines: &'a Fixture, terminals: &mut Terminals, workstation: usize) -> Self {
        let lab = machines.lab();

        let dns = MockDns::start(lab);
        dns.point_at(SITE_NODE);
        for node in 1..=lab.config.nodes {
            let record = format!("{} {HOST}", address(SITE_NODE));
            machines.run(node, &format!("echo {record} >> /etc/hosts"));
        }

        let ca = Pebble::start(lab, CERTIFICATE_LIFETIME, None);
        machines.copy_to(workstation, &ca.server_certificate, "/root/acme.pem");
        machines.copy_to(workstation, &ca.root, "/root/root.pem");
        terminals.run(workstation, "export CURL_CA_BUNDLE=/root/root.pem");
        terminals.replace(
            "--acme-email",
            format!(
                "--acme-directory {} --acme-ca-file /root/acme.pem --acme-email",
                ca.directory
            ),
        );

        let server = format!("{}:{REPOSITORY_PORT}", host_address());
        let dir = lab.config.dir.join("repository");
        let line = format!("rclone serve restic --addr {server} {}", dir.display());
        let repository = Background::start(lab, "rclone", &line);
        repository.wait_until("rclone listens", || TcpStream::connect(&server).is_ok());
        terminals.replace("s3:s3.example.com/peer", format!("rest:http://{server}/"));

        let listener = TcpListener::bind((host_address(), 0)).unwrap();
        let receiver = listener.local_addr().unwrap();
        terminals.replace(
            "--url https://ntfy.sh",
            format!("--type ntfy --url http://{receiver}"),
        );

        Self {
            alerts: receive_alerts(listener),
            _ca: ca,
            _dns: dns,
            _repository: repository,
        }
    }
}

/// Accepts messages on a thread that ends with the test's process.
fn receive_alerts(listener: TcpListener) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A sender can lose its power during a request, and the test may have ended.
            if let Ok(body) = accept_request(&stream) {
                let _ = sender.send(body);
            }
        }
    });
    receiver
}

/// Reads an HTTP request, responds with 200, and returns the request's body.
fn accept_request(mut stream: &TcpStream) -> io::Result<String> {
    let mut reader = BufReader::new(stream);

    let mut length = 0;
    for line in reader.by_ref().lines() {
        let line = line?.to_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
    }

    let body = io::read_to_string(reader.take(length))?;
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")?;
    Ok(body)
}
