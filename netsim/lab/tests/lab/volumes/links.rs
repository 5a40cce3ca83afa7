//! Volumes with links that leave them, and archives that try to write through such links.

use super::{assert_refused, volume_dir};
use crate::support::Cluster;
use netsim_lab::busybox_image;

/// Creates each kind of link, with names that need extension headers.
const FILL: &str = r#"long=$(printf 'é\n%0200d' 0); mkdir "$long"; echo text >"$long/file"
    ln -s ../packages/pkg pkg; ln -s /etc/hostname absolute; ln -s "../../../$long" "$long/up"
    ln "$long/file" hard; ln -P pkg pkg2; truncate -s 1M sparse
    chown -hR 3000000:71 .; chmod 2750 .; chmod 4755 hard"#;

/// Describes the content and the attributes of the files in `dir`.
fn describe(cluster: &Cluster, node: usize, dir: &str) -> String {
    let list = "find . -exec stat -c '%N %F %u %g %a %h %Y' {} + -type f -exec cksum {} +";
    cluster.run(node, &format!("cd {dir} && {list} | sort"))
}

#[test]
fn links_survive_import_and_move_and_let_no_entry_out() {
    let cluster = Cluster::own(2);
    let dir = cluster.lab.config.dir.display();
    let original = format!("{dir}/original");
    cluster.run(
        1,
        &format!("set -e; mkdir {original}; cd {original}; {FILL}"),
    );
    let expected = describe(&cluster, 1, &original);

    let host_dir = |node| format!("{}/files", cluster.lab.host_directory(node).display());
    cluster.run(
        1,
        &format!(
            "set -e; tar -C {original} --format gnu -c . | peer volume import --node node1 data -
             mkdir {}
             peer service create -d --name db --stop-signal KILL --mount src=data,dst=/a \
               --mount type=bind,src=/srv/files,dst=/b {} sleep 999",
            host_dir(1),
            busybox_image()
        ),
    );
    cluster.wait_container(1, "db");
    let data_on = |node| describe(&cluster, node, &volume_dir(&cluster, node, "data"));
    assert_eq!(data_on(1), expected);

    let import = "peer volume import --replace host-directory.srv.files -";
    cluster.run(
        1,
        &format!("tar -C {original} --format pax --sparse -c . | {import}"),
    );
    assert_eq!(describe(&cluster, 1, &host_dir(1)), expected);

    cluster.run(1, "peer volume move data node2");
    assert_eq!(data_on(2), expected);
    assert_eq!(describe(&cluster, 2, &host_dir(2)), expected);

    // A refused archive changes nothing.
    for (name, reason) in [("pkg/x", "through a symbolic link"), ("../x", "not inside")] {
        let pack = format!("tar -C {original} -P --transform s,^hard,{name}, -c pkg hard");
        assert_refused(&cluster, &format!("{pack} | {import}"), reason);
    }
    assert_eq!(describe(&cluster, 2, &host_dir(2)), expected);

    // A link with the name of a mounted file must not fetch a file of the host.
    let pack = format!("tar -C {original} --transform s,^absolute,peer-mounted-file, -c absolute");
    cluster.run(1, &format!("{pack} | {import}"));
    cluster.run(2, &format!("test -L {}/peer-mounted-file", host_dir(2)));

    // The folder of a project arrives as an image.
    let project = format!(
        "set -e; mkdir -p {dir}/shop/site; cd {dir}/shop; git init -q
         echo page >site/index.html; ln -s ../../outside site/up
         echo 'services: {{web: {{image: \"{}\", command: sleep 999, volumes: [./site:/site:ro],
           deploy: {{placement: {{constraints: [node.hostname==node2]}}}}}}}}' >compose.yaml
         timeout 60 peer deploy",
        busybox_image()
    );
    cluster.run(1, &project);
    let container = cluster.wait_container(2, "shop_web");
    let target = cluster.exec(2, &container, "readlink /site/up");
    assert_eq!(target.trim(), "../../outside");
    cluster.tear_down();
}
