//! The proxies that the benchmark compares with peer. Each sets forwarding headers, keeps
//! its connections to the backend open, and writes no access log.

use super::{AUTH_HOST, HOST, NODE, Ports, RULES_HOST, USERS};
use anyhow::Result;
use netsim_lab::self_signed::SelfSigned;
use netsim_lab::{Lab, namespace};
use std::fs;

/// Another proxy.
pub struct Proxy {
    /// The name of its program.
    pub program: &'static str,
    /// Whether it is a baseline for the ratios. Caddy runs only if it is installed.
    pub is_baseline: bool,
    pub(super) ports: Ports,
    /// The arguments that precede the path of the configuration file.
    args: &'static str,
    file_name: &'static str,
    /// The configuration, with placeholders such as `@HOST@`.
    template: &'static str,
}

pub static PROXIES: [Proxy; 4] = [
    Proxy {
        program: "nginx",
        is_baseline: true,
        ports: Ports {
            http: 9_180,
            https: 9_143,
        },
        args: "-e stderr -c",
        file_name: "nginx.conf",
        template: include_str!("nginx.conf"),
    },
    Proxy {
        program: "haproxy",
        is_baseline: true,
        ports: Ports {
            http: 9_280,
            https: 9_243,
        },
        args: "-f",
        file_name: "haproxy.cfg",
        template: include_str!("haproxy.cfg"),
    },
    Proxy {
        program: "traefik",
        is_baseline: false,
        ports: Ports {
            http: 9_380,
            https: 9_343,
        },
        args: "--configFile",
        file_name: "traefik.yml",
        template: include_str!("traefik.yml"),
    },
    Proxy {
        program: "caddy",
        is_baseline: false,
        ports: Ports {
            http: 9_480,
            https: 9_443,
        },
        args: "run --config",
        file_name: "Caddyfile",
        template: include_str!("Caddyfile"),
    },
];

impl Proxy {
    /// Starts the proxy in the node's network namespace, without waiting for it. The lab's teardown
    /// ends it. Its errors go to this process's stderr.
    pub fn start(&self, lab: &Lab, backend: &str, identity: &SelfSigned) -> Result<()> {
        let dir = lab.config.dir.join(self.program);
        fs::create_dir(&dir)?;

        let combined = dir.join("combined.pem");
        let pem = fs::read_to_string(&identity.certificate)? + &fs::read_to_string(&identity.key)?;
        fs::write(&combined, pem)?;

        let config = self
            .template
            .replace("@DIR@", &dir.to_string_lossy())
            .replace("@HOST@", HOST)
            .replace("@RULES_HOST@", RULES_HOST)
            .replace("@AUTH_HOST@", AUTH_HOST)
            .replace("@USERS@", USERS)
            .replace("@BACKEND@", backend)
            .replace("@HTTP_PORT@", &self.ports.http.to_string())
            .replace("@HTTPS_PORT@", &self.ports.https.to_string())
            .replace("@CERTIFICATE@", &identity.certificate.to_string_lossy())
            .replace("@KEY@", &identity.key.to_string_lossy())
            .replace("@CERTIFICATE_AND_KEY@", &combined.to_string_lossy());
        let file = dir.join(self.file_name);
        fs::write(&file, config)?;

        // nginx overwrites its environment, and with it the marker by which the teardown finds a
        // process. The marked `unshare` stays, and all processes of its pid namespace end with it.
        // Caddy saves files under `HOME`.
        lab.marked_command("ip")
            .args(["netns", "exec", &namespace(NODE)])
            .args(["unshare", "--pid", "--fork", "--kill-child", self.program])
            .args(self.args.split(' '))
            .arg(file)
            .env("HOME", &dir)
            .spawn()?;
        Ok(())
    }
}
