//! The rules of routes, with oauth2-proxy, Chromium, and the clients of WebSocket and gRPC.

use super::backend::{PYTHON, SCRIPTS, create_backend};
use super::programs::{Background, run, try_run};
use super::site::{HOST, NODES, Setup, Site, repeat_during, with_site};
use crate::support::{TIMEOUT, output_text, path_from_env};
use netsim_lab::{address, busybox_image};

/// The user `ann` with the password `secret`. oauth2-proxy does not read MD5.
const USERS: &str = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";

fn create_files(site: &Site) {
    site.cluster
        .run(1, &format!("echo '{USERS}' | peer secret create users -"));
    site.cluster
        .run(1, "echo Sorry | peer config create sorry -");
}

fn status_of(site: &Site, node: usize, args: &str) -> String {
    let args = format!("-o /dev/null -w '%{{http_code}}' {args} https://{HOST}/");
    String::from_utf8_lossy(&site.curl(node, HOST, &args).stdout).into_owned()
}

#[test]
fn browser_logs_in_through_oauth2_proxy() {
    with_site(Setup::default(), |site| {
        create_backend(site);
        create_files(site);

        let program = path_from_env("PEER_TEST_OAUTH2_PROXY");
        let mut mounts = format!(
            "--mount type=bind,src={},dst=/sso,readonly",
            program.display()
        );
        for dir in ["/lib", "/lib64"]
            .into_iter()
            .filter(|it| std::path::Path::new(it).exists())
        {
            mounts += &format!(" --mount type=bind,src={dir},dst={dir},readonly");
        }
        site.peer(&format!(
            "service create -q --name sso --secret users {mounts} --update-monitor 500ms \
             --route host={HOST},path=/oauth2,target=4180 {} /sso --http-address=0.0.0.0:4180 \
             --htpasswd-file=/run/secrets/users --upstream=static://202 --reverse-proxy \
             --set-xauthrequest --email-domain=* --client-id=unused --client-secret=unused \
             --cookie-secret=0123456789abcdef0123456789abcdef",
            busybox_image()
        ));
        site.peer(&format!(
            "service update -q --route-add host={HOST},target=8001,forward-auth=sso:4180/ backend"
        ));

        for node in NODES {
            assert_eq!(
                status_of(site, node, "-H 'X-Auth-Request-User: ann'"),
                "403"
            );
        }

        // The worker relays the connection to a full node.
        let login = format!(
            "{PYTHON} {SCRIPTS}/browser_login.py {} {HOST} /orders?page=2 ann secret",
            address(3)
        );
        let page = run(site.lab, &login);
        assert!(page.contains(r#""path": "/orders?page=2""#), "{page}");
        assert!(page.contains(r#""x-auth-request-user": "ann""#), "{page}");
    });
}

#[test]
fn streams_pass_every_rule_and_restarts_open_nothing() {
    with_site(Setup::default(), |site| {
        create_backend(site);
        create_files(site);
        site.create_greeters();

        let rules = "allow=10.77.0.0/24,rate-limit=1000/s,basic-auth=users,forward-auth=web:5000/,\
                     compress=true,header=X-Site:shop,error-page=sorry";
        let routes = [
            "target=8001",
            "path=/ws,target=8002",
            "path=/test.Echo,target=8003,protocol=h2c",
        ];
        let flags = routes.map(|route| format!("--route-add host={HOST},{route},{rules}"));
        site.peer(&format!("service update -q {} backend", flags.join(" ")));

        let mut streams = Vec::new();
        for node in NODES {
            for kind in ["websocket", "grpc"] {
                let root = site.pebble.root.display();
                let line = format!(
                    "{PYTHON} {SCRIPTS}/stream_client.py {kind} {} {HOST} {root} 3",
                    address(node)
                );

                let anonymous = output_text(&try_run(site.lab, &line));
                assert!(anonymous.contains("401"), "{kind}: {anonymous}");
                let name = format!("{kind}{node}");
                streams.push(Background::start(
                    site.lab,
                    &name,
                    &format!("{line} ann:secret"),
                ));
            }
        }
        for stream in streams {
            stream.finish(TIMEOUT);
        }

        let restart_all = || {
            for node in NODES {
                site.lab.stop_agent(node).unwrap();
                site.lab.start_agent(node, None).unwrap();
                site.cluster.wait_ready(1, NODES.len());
                site.cluster.wait_until(1, "the login works", || {
                    status_of(site, node, "-u ann:secret") == "200"
                });
            }
            site.peer("service update -q --force backend");
        };
        let statuses = repeat_during(|node| status_of(site, node, "-u ann:wrong"), restart_all);
        assert!(statuses.iter().all(|it| it != "200") && statuses.contains(&"401".to_owned()));
    });
}
