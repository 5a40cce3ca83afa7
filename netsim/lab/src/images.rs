//! The lab's image registry and test images. The registry listens on the bridge, so nodes perform
//! real pulls.

use super::process::{sh, sh_ok, shell, write_pid_file};
use super::watchdog::lab_program;
use super::{EngineChoice, Lab, SUBNET, wait_until};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The registry's port.
pub const PORT: u16 = 5555;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

const GREETER_SOURCE: &str = include_str!("../images/greeter.rs");

/// An image that contains only the greeter.
struct GreeterImage {
    tag: &'static str,
    /// The greeter's arguments: its version, and optionally its mode.
    args: &'static [&'static str],
    /// Further lines of the Dockerfile.
    extra_lines: &'static str,
}

impl GreeterImage {
    const fn new(tag: &'static str, args: &'static [&'static str]) -> Self {
        Self {
            tag,
            args,
            extra_lines: "",
        }
    }

    fn dockerfile(&self) -> String {
        let quoted: Vec<String> = self.args.iter().map(|arg| format!("\"{arg}\"")).collect();
        let args = quoted.join(",");
        let extra_lines = self.extra_lines;

        format!(
            "FROM scratch\n\
             COPY greeter /greeter\n\
             {extra_lines}\
             ENTRYPOINT [\"/greeter\",{args}]\n"
        )
    }
}

const IMAGES: [GreeterImage; 6] = [
    GreeterImage::new("1", &["1"]),
    GreeterImage::new("2", &["2"]),
    GreeterImage::new("crash", &["crash", "crash"]),
    GreeterImage::new("exit", &["1", "exit"]),
    GreeterImage::new("slow-stop", &["1", "slow"]),
    GreeterImage {
        tag: "sick",
        args: &["sick"],
        extra_lines: "HEALTHCHECK --interval=500ms --timeout=2s --retries=2 \
                      CMD [\"/greeter\", \"--sick\"]\n",
    },
];

/// Returns the full name of the greeter image with this tag.
pub fn image(tag: &str) -> String {
    format!("{SUBNET}.254:{PORT}/greeter:{tag}")
}

/// Returns the full name of an image with busybox's commands. Its default command is the greeter.
pub fn busybox_image() -> String {
    format!("{SUBNET}.254:{PORT}/busybox:1")
}

/// Starts the registry and waits until it responds. Its pid is saved in the lab's directory,
/// because the registry may outlive this process.
pub fn start_registry(lab: &Lab) -> Result<()> {
    let addr = format!("{SUBNET}.254:{PORT}");
    let dir = lab.config.dir.join("registry");
    fs::create_dir_all(&dir)?;

    let config = format!(
        "version: 0.1\n\
         log:\n  level: error\n\
         storage:\n  filesystem:\n    rootdirectory: {}\n\
         http:\n  addr: {addr}\n",
        dir.display()
    );
    let file = dir.join("config.yml");
    fs::write(&file, config)?;

    let log = fs::File::create(dir.join("log"))?;
    let process = lab
        .marked_command("setsid")
        .args(["docker-registry", "serve"])
        .arg(&file)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("starting docker-registry")?;
    write_pid_file(&pid_file(lab), process.id())?;

    let ping = format!("curl -sf -m 2 http://{addr}/v2/");
    wait_until("the registry responds", STARTUP_TIMEOUT, || sh_ok(&ping))
}

impl Lab {
    /// Stops the registry. Pulls then fail with a refused connection.
    pub fn stop_registry(&self) -> Result<()> {
        super::process::kill(&pid_file(self), "KILL")
    }
}

fn pid_file(lab: &Lab) -> PathBuf {
    lab.config.dir.join("registry.pid")
}

/// Puts the test images into the registry, and the greeter into the lab's directory `image`.
///
/// A build takes longer than the rest of a lab's start, so later labs copy its result.
pub fn fill_registry(lab: &Lab, engines: &EngineChoice) -> Result<()> {
    let cache = cache_dir(engines)?;
    let dir = lab.config.dir.display();
    if cache.exists() {
        return sh(&format!("cp -a '{}/.' {dir}", cache.display()));
    }

    compile_greeter_in(&lab.config.dir.join("image"))?;
    build_and_push(lab)?;

    // Several labs may get here. The first rename wins, and the others fail.
    let cache = cache.display();
    sh(&format!(
        "set -e; mkdir -p \"$(dirname '{cache}')\"; new=$(mktemp -d '{cache}.XXXXXX'); \
         chmod 755 \"$new\"; cd {dir}; cp -a --parents image/greeter registry/docker \"$new\"; \
         mv -T \"$new\" '{cache}' || rm -r \"$new\""
    ))
}

/// Returns the cache's directory, beside the `lab` program. Its name depends on all inputs of the
/// build. The engine is one of them, because it determines the format of the manifests.
fn cache_dir(engines: &EngineChoice) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    GREETER_SOURCE.hash(&mut hasher);
    include_str!("images.rs").hash(&mut hasher);
    shell("cksum < $(command -v busybox)")?
        .stdout
        .hash(&mut hasher);
    format!("{engines:?}").hash(&mut hasher);

    let caches = lab_program()?.with_file_name("lab-images");
    Ok(caches.join(format!("{:016x}", hasher.finish())))
}

/// Creates the file `greeter` in the directory `build`. It is a static binary, because the lab
/// cannot download a base image.
pub fn compile_greeter_in(build: &Path) -> Result<()> {
    fs::create_dir_all(build)?;
    fs::write(build.join("greeter.rs"), GREETER_SOURCE)?;

    let rustc = "rustc --edition 2021 -O -C target-feature=+crt-static -C strip=symbols \
                 -o greeter greeter.rs";
    sh(&format!("cd {} && {rustc}", build.display()))
}

/// Builds the test images on node 1, pushes them to the registry, and removes the local copies.
fn build_and_push(lab: &Lab) -> Result<()> {
    let build = lab.config.dir.join("image");
    let context_dir = build.display();
    let docker = format!("docker -H unix://{}", lab.engine_socket(1).display());

    for greeter in IMAGES {
        fs::write(build.join("Dockerfile"), greeter.dockerfile())?;
        let image = image(greeter.tag);
        lab.sh(&format!(
            "DOCKER_BUILDKIT=0 {docker} build -q -t {image} {context_dir} \
             && {docker} push -q {image}"
        ))?;
    }

    let busybox = busybox_image();
    lab.sh(&format!(
        "set -e -o pipefail; cd {context_dir}; \
         mkdir -p root/bin; mkdir -m 1777 root/tmp; \
         cp greeter root; cp $(command -v busybox) root/bin; \
         busybox --list | grep -vx busybox | xargs -I NAME busybox ln -s busybox root/bin/NAME; \
         tar -C root -c . | {docker} import -c 'CMD [\"/greeter\", \"1\"]' - {busybox}; \
         {docker} push -q {busybox}"
    ))?;

    remove_from_engines(lab)
}

/// Removes all images from all engines, so that the next pull downloads every layer.
pub fn remove_from_engines(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let docker = format!("docker -H unix://{}", lab.engine_socket(node).display());
        lab.sh(&format!("{docker} image prune -af"))?;

        let has_images = sh_ok(&format!("test -n \"$({docker} image ls -q)\""));
        ensure!(!has_images, "node {node} still has images that are in use");
    }
    Ok(())
}
