//! The [generated tests](crate::generated), on real engines.

use crate::generated::{self, Backend, Container, Contents, Image};
use crate::generated::{IMAGE_VOLUME, MARKER_PREFIX, SECRET_PREFIX};
use crate::support::Cluster;
use netsim_lab::{address, busybox_image};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The entry point of the servers. It ignores its arguments.
const SERVER: &str = r#"ENTRYPOINT ["sh", "-c", "trap 'exit 0' TERM; /greeter 1 & wait", "sh"]"#;

/// The directories in which a container or an image can have the project's files.
const PROJECT_DIRS: &str = "/app /data /files /uploads";

#[test]
fn generated_sequences_keep_the_promises() {
    generated::run::<Engines>(0..50, 2);
}

struct Engines {
    cluster: Cluster,
    /// The secret values in each image, by its ID.
    image_texts: RefCell<BTreeMap<String, String>>,
}

impl Engines {
    fn push_images(&self) {
        let volume = format!("{SERVER}\nVOLUME {IMAGE_VOLUME}");
        let second = format!("{SERVER}\nLABEL version=2");

        for (image, lines) in [
            (Image::First, SERVER),
            (Image::Second, &second),
            (Image::WithVolume, &volume),
            (Image::Crashing, r#"ENTRYPOINT ["false"]"#),
            (Image::Script, r#"ENTRYPOINT ["true"]"#),
        ] {
            let name = Self::image(image);
            let base = busybox_image();
            let script = format!(
                "set -e; docker build -q -t {name} - <<'END'\nFROM {base}\n{lines}\nEND\n\
                 docker push -q {name}"
            );
            self.cluster.run(1, &script);
        }
    }

    /// Returns the secret values in the files and the settings of a container's image.
    fn image_text(&self, container: &Container) -> Option<String> {
        let inspect = format!("docker inspect --format '{{{{.Image}}}}' {}", container.id);
        let output = self.cluster.try_run(container.node, &inspect);
        let image = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if !output.status.success() {
            return None;
        }

        let script = format!(
            "docker inspect {image} && docker run --rm --network none --entrypoint sh {image} -c \
             'grep -rhs {SECRET_PREFIX} {PROJECT_DIRS}; true'"
        );
        let mut texts = self.image_texts.borrow_mut();
        let text = texts
            .entry(image)
            .or_insert_with(|| self.cluster.run(container.node, &script));
        Some(text.clone())
    }

    /// Runs a script in a container. Returns its output, or `None` if it has failed.
    fn exec(&self, container: &Container, script: &str) -> Option<String> {
        let output = self.cluster.try_exec(container.node, &container.id, script);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success().then_some(text)
    }
}

impl Backend for Engines {
    const HAS_REAL_ENGINES: bool = true;
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn start() -> Self {
        let engines = Self {
            cluster: Cluster::own(Self::NODES),
            image_texts: RefCell::default(),
        };
        engines.push_images();

        // All nodes see the lab's directory, so it can hold the repository.
        let dir = engines.cluster.lab.config.dir.display();
        let script = format!(
            "set -e; cd {dir}; echo password > password
             peer volume repo add offsite --init --url {dir}/repository --password-file password
             peer cluster settings --api on
             peer cert issue --client reader --role read --out reader"
        );
        engines.cluster.run(1, &script);

        engines.cluster.wait_until(1, "the API listens", || {
            engines.get_as_reader("/services") == "[]"
        });
        engines
    }

    fn stop(self) {
        self.cluster.tear_down();
    }

    fn image(image: Image) -> String {
        let tag = format!("{image:?}").to_lowercase();
        busybox_image().replace("busybox:1", &format!("generated:{tag}"))
    }

    fn peer(&self) -> Command {
        self.cluster.lab.command(1, &["peer".to_owned()])
    }

    fn socket(&self) -> PathBuf {
        self.cluster.lab.socket(1)
    }

    fn data_dirs(&self) -> Vec<PathBuf> {
        let nodes = 1..=Self::NODES;
        nodes
            .map(|it| self.cluster.lab.agent_data_dir(it))
            .collect()
    }

    fn get_as_reader(&self, path: &str) -> String {
        let output = Command::new("curl")
            .args(["-s", "-m", "30", "--noproxy", "*", "--cacert", "ca.pem"])
            .args(["--cert", "cert.pem", "--key", "key.pem"])
            .arg(format!("https://{}:2376{path}", address(1)))
            .current_dir(self.cluster.lab.config.dir.join("reader"))
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn examine(&self, container: &Container) -> Option<Contents> {
        let script = format!(
            "env; echo ---; find {PROJECT_DIRS} -name '{MARKER_PREFIX}*'; echo ---
             grep -rhs {SECRET_PREFIX} {PROJECT_DIRS} /run/secrets; cat /proc/1/cmdline"
        );
        let output = self.exec(container, &script)?;
        let parts = Vec::from_iter(output.splitn(3, "---\n"));

        Some(Contents {
            environment: parts[0].lines().map(str::to_owned).collect(),
            markers: parts[1].lines().map(str::to_owned).collect(),
            text: parts[2].to_owned(),
            image_text: self.image_text(container)?,
        })
    }

    fn create_files(&self, container: &Container, paths: &[String]) -> Vec<String> {
        let script = format!(
            "for path in {}; do mkdir -p ${{path%/*}} && touch $path && echo $path; done; true",
            paths.join(" ")
        );
        let created = self.exec(container, &script).unwrap_or_default();
        created.lines().map(str::to_owned).collect()
    }

    fn delete_files(&self, container: &Container, paths: &[String]) {
        self.exec(container, &format!("rm -f {}", paths.join(" ")));
    }
}
