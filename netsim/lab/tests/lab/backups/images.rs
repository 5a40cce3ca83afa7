//! The pushed images and the settings in the cluster's backup.

use super::{Site, url};
use netsim_lab::{address, busybox_image};

#[test]
fn restored_cluster_has_its_images_and_its_settings() {
    let site = Site::up(2);
    let lab = &site.cluster.lab;

    site.run(&format!(
        "mkdir {dir}/shop; cd {dir}/shop; echo built >note
         printf 'FROM {}\\nCOPY note /\\n' >Dockerfile
         echo 'services: {{web: {{build: ., entrypoint: [httpd, -f], healthcheck: {{disable: true}},
           deploy: {{placement: {{constraints: [node.role==worker]}},
             labels: {{peer.route.web: \"host=shop.test,target=80,tls=off\"}}}}}}}}' >compose.yaml
         peer node demote node2
         peer deploy
         peer image push {0}
         peer route maintenance on shop.test --message Later
         peer cluster settings --api on",
        busybox_image(),
        dir = lab.config.dir.display()
    ));

    // Both backups share the one image that is in use.
    site.run("peer cluster backup --repo offsite; peer cluster backup --repo offsite");
    assert_eq!(site.run("restic snapshots | grep -c /image-"), "1");

    site.run("peer stack rm --detach=false shop");
    for node in [1, 2] {
        lab.wipe(node).unwrap();
        let built = "docker images -q --filter reference='*/shop_web' --filter reference=shop_web";
        site.cluster
            .run(node, &format!("{built} | sort -u | xargs -r docker rmi -f"));
    }

    lab.start_agent_from_repository(1, &url(), &site.password_file())
        .unwrap();
    let token = site.run("peer token -q --role worker");
    lab.start_agent(2, Some(&token)).unwrap();

    let container = site.cluster.wait_container(2, "shop_web");
    assert_eq!(
        site.cluster.exec(2, &container, "cat /note").trim(),
        "built"
    );

    let host = address(1);
    let page = site.run(&format!("curl -s -H 'Host: shop.test' {host}"));
    assert!(page.contains("Later"), "{page}");

    let credential = "$(peer cert issue --client ci --role read --out -)";
    site.run(&format!(
        "PEER_CREDENTIAL={credential} peer -H tcp://{host}:2376 node ls"
    ));
}
