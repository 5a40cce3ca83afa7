//! Tests of the paths of a project, on real folders and with real Git.

use super::build_context::BuildContext;
use super::content::Version;
use super::files::MAX_CONTENT_BYTES;
use super::leaks::check_builds;
use super::paths::{DeployedMounts, Paths, mounts_of, replace_paths};
use super::project::{Project, stable_name};
use crate::error::CliError;
use peer_api_types::Mount;
use peer_compose::{LoadOptions, Stack, Variables};
use peer_engine::images::ContentFiles;
use serde_json::json;
use std::path::PathBuf;

const DOCKERFILE: (&str, &str) = ("Dockerfile", "FROM a\nWORKDIR /app\nCOPY . .");

/// A project, and the mounts of its last successful deploy.
struct Folder {
    dir: tempfile::TempDir,
    deployed: DeployedMounts,
    /// The number of deploys, which serves as the time.
    deploys: u64,
}

impl Folder {
    fn without_git(files: &[(&str, &str)]) -> Self {
        let folder = Self {
            dir: tempfile::tempdir().unwrap(),
            deployed: DeployedMounts::new(),
            deploys: 0,
        };
        folder.write(files);
        folder
    }

    /// Creates a repository that tracks all `files` that it does not ignore.
    fn new(files: &[(&str, &str)]) -> Self {
        let folder = Self::without_git(files);
        folder.git(&["init", "-q"]);
        folder.git(&["add", "."]);
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, files: &[(&str, &str)]) {
        for (name, text) in files {
            std::fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
            std::fs::write(self.path(name), text).unwrap();
        }
    }

    fn git(&self, args: &[&str]) {
        let mut git = std::process::Command::new("git");
        let status = git.args(args).current_dir(&self.dir).status();
        assert!(status.unwrap().success());
    }

    fn load(&self, text: &str) -> Stack {
        self.write(&[("compose.yaml", text)]);
        let pwd = self.dir.path().display().to_string();
        let home = std::env::home_dir().unwrap().display().to_string();

        let options = LoadOptions {
            files: &[self.path("compose.yaml")],
            stack: "shop",
            profiles: &[],
            environment: Variables::from([("PWD".to_owned(), pwd), ("HOME".to_owned(), home)]),
            env_files: &[],
        };
        peer_compose::load_project(&options).unwrap()
    }

    /// Does the local steps of a deploy of a Compose file.
    async fn deploy_file(&mut self, text: &str) -> Result<Paths, CliError> {
        let mut stack = self.load(text);
        let project = Project::open(&[self.path("compose.yaml")], &stack).await?;
        let paths = replace_paths(&mut stack, &project, &self.deployed)?;
        check_builds(&mut stack, &project, &paths.private)?;

        self.deploys += 1;
        for content in &paths.contents {
            let (version, _) = content.pack("amd64", self.deploys)?;
            content.pin(&version, &mut stack);
        }

        self.deployed.clear();
        for service in &stack.services {
            let mounts = mounts_of(&service.spec).to_vec();
            self.deployed.insert(service.name.clone(), mounts);
        }
        Ok(paths)
    }

    /// Deploys the service `web` with these keys and one mount. Returns what the mount has become, or
    /// the error with its hint.
    async fn deploy(&mut self, keys: &str, mount: &str) -> String {
        let text = format!("services: {{web: {{{keys}, volumes: ['{mount}']}}}}");
        if let Err(error) = self.deploy_file(&text).await {
            return describe(&error);
        }

        match self.deployed["shop_web"].first() {
            None => "left out".to_owned(),
            Some(mount) if Version::of(mount).is_some() => "content".to_owned(),
            Some(mount) => mount.source.clone().unwrap(),
        }
    }
}

fn describe(error: &CliError) -> String {
    format!("{}; {}", error.message(), error.hint_text().unwrap_or(""))
}

#[test]
fn name_of_a_path_is_stable_valid_and_distinct() {
    assert_eq!(stable_name("./uploads"), "uploads-1e7611c8");
    assert_ne!(stable_name("./a/b"), stable_name("./a-b"));
    assert!(stable_name("./données {{x}}").starts_with("donn-es-x-"));
    assert!(stable_name(".").starts_with("project-"));
}

#[tokio::test]
async fn path_is_classified_by_its_files_and_by_git() {
    let mut folder = Folder::new(&[
        (".gitignore", "/ignored\n/kept/*\n!.gitkeep\n*.sqlite"),
        ("nginx.conf", ""),
        ("site [1]/index.html", "a"),
        ("ignored/a", "a"),
        ("kept/.gitkeep", ""),
        ("kept/a", "a"),
        ("empty/sub/.keep", ""),
        ("mixed/seed.json", "a"),
        ("mixed/app.sqlite", "a"),
        ("data/README.md", "a"),
        ("acme.json", ""),
    ]);
    folder.write(&[("new/a", "a")]);

    for (mount, expected) in [
        ("./nginx.conf:/a", "content"),
        ("./site [1]:/a", "content"),
        ("${PWD}/site [1]:/a", "content"),
        ("./ignored:/a:ro", "content"),
        ("./new:/a:ro", "content"),
        ("./ignored:/a", "shop_ignored-"),
        ("./kept:/a", "shop_kept-"),
        ("./empty:/a", "shop_empty-"),
        ("./data:/a", "shop_data-"),
        ("./missing:/a", "shop_missing-"),
        ("./acme.json:/a", "a database cannot be one"),
        ("${PWD}/missing/:/a", "shop_missing-"),
        ("./new:/a", "./new: cannot tell"),
        ("./mixed:/a", "./mixed: it has both"),
        ("./mixed/app.sqlite:/a", "a database cannot be one"),
        ("./missing:/a:ro", "does not exist"),
        ("./missing.conf:/a", "does not exist"),
    ] {
        folder.deployed.clear();
        let actual = folder.deploy("image: a", mount).await;
        assert!(actual.contains(expected), "{mount}: {actual}");
    }
}

#[tokio::test]
async fn folder_without_git_is_refused_with_both_fixes() {
    let mut folder = Folder::without_git(&[("site/a", "a")]);

    let error = folder.deploy("image: a", "./site:/a").await;

    assert!(
        error.contains("add :ro") && error.contains("mount site-"),
        "{error}"
    );
}

#[tokio::test]
async fn only_what_the_image_has_at_the_target_is_left_out() {
    let mut folder = Folder::new(&[
        DOCKERFILE,
        (".dockerignore", "docs"),
        ("src/a.py", "a"),
        ("avatars/default.png", "a"),
        ("docs/a", "a"),
        ("uploads/sample", "a"),
    ]);

    let absolute = format!("{}:/code", folder.dir.path().display());

    for (mount, expected) in [
        (".:/code", "left out"),
        (&absolute, "left out"),
        ("./src:/app/src", "left out"),
        ("./src/a.py:/app/src/a.py:ro", "left out"),
        ("./avatars:/app/avatars:ro", "left out"),
        ("./avatars:/app/avatars", "content"),
        ("./src:/etc/src", "content"),
        ("./docs:/app/docs", "content"),
        ("./uploads:/app/uploads", "content"),
        ("./files:/app/files", "shop_files-"),
    ] {
        let actual = folder.deploy("build: .", mount).await;
        assert!(actual.starts_with(expected), "{mount}: {actual}");
    }
}

#[tokio::test]
async fn database_in_writable_sources_is_refused_unless_it_has_a_mount() {
    let mut folder = Folder::new(&[
        DOCKERFILE,
        (".gitignore", "*.sqlite3"),
        (".dockerignore", "var"),
        ("var/.gitkeep", ""),
        ("var/db.sqlite3", "a"),
    ]);

    let error = folder.deploy("build: .", ".:/app").await;
    assert!(error.contains("the database ./var/db.sqlite3"), "{error}");

    let mounted = folder.deploy("build: .", ".:/app', './var:/app/var").await;
    assert!(mounted.starts_with("shop_var-"), "{mounted}");
}

#[tokio::test]
async fn secrets_of_the_project_are_not_sent_with_its_folder() {
    let mut folder = Folder::new(&[(".gitignore", ".env*\ndist"), ("dist", "")]);
    folder.write(&[(".env", "A=1"), (".env.production", "A=2")]);

    let text = "services: {web: {image: a, volumes: ['.:/site:ro']}}";
    let paths = folder.deploy_file(text).await.unwrap();

    let ContentFiles::Folder { entries, .. } = &paths.contents[0].files else {
        panic!("the content is a file");
    };
    assert_eq!(
        *entries,
        [".gitignore", "compose.yaml", "dist"].map(PathBuf::from)
    );
}

#[tokio::test]
async fn path_in_a_home_stays_when_another_user_deploys() {
    let mut folder = Folder::new(&[]);
    let mount = json!({"Type": "bind", "Source": "/home/first/pg", "Target": "/a"});
    let mount: Mount = serde_json::from_value(mount).unwrap();
    folder.deployed = [("shop_web".to_owned(), vec![mount])].into();

    assert_eq!(folder.deploy("image: a", "~/pg:/a").await, "/home/first/pg");
}

#[tokio::test]
async fn reader_and_writer_of_a_folder_get_one_volume() {
    let mut folder = Folder::new(&[]);
    let services = |reader: &str| {
        format!(
            "services: {{a: {{image: a, volumes: ['./data/db:/db']}}, \
             b: {{image: b, volumes: ['{reader}']}}}}"
        )
    };

    folder
        .deploy_file(&services("./data/../data/db/:/b:ro"))
        .await
        .unwrap();
    let reader = &folder.deployed["shop_b"][0];
    assert_eq!(reader.source, folder.deployed["shop_a"][0].source);
    assert_eq!(reader.read_only, Some(true));

    folder.write(&[("data/db/.gitkeep", "")]);
    for outer in ["./data:/b:ro", "./data:/b"] {
        let error = folder.deploy_file(&services(outer)).await.err().unwrap();
        assert!(
            describe(&error).contains("add ./data/db:/b/db"),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn deployed_data_is_never_hidden_by_a_change_of_the_folder() {
    let mut folder = Folder::new(&[]);
    let volume = folder.deploy("image: a", "./up:/a").await;
    assert_eq!(folder.deploy("image: a", "./up:/a:ro").await, volume);

    folder.write(&[("up/a", "a")]);
    assert_eq!(folder.deploy("image: a", "./up:/a").await, volume);

    let renamed = folder.deploy("image: a", "./other:/a").await;
    assert!(renamed.contains("would hide the data of ./up"), "{renamed}");

    folder.git(&["add", "up"]);
    let tracked = folder.deploy("image: a", "./up:/a").await;
    let fix = format!("mount {}:/a", volume.trim_start_matches("shop_"));
    assert!(tracked.contains(&fix), "{tracked}");
    assert_eq!(folder.deploy("image: a", "./up:/a:ro").await, "content");
}

#[tokio::test]
async fn deployed_host_directory_keeps_its_mount_unchanged() {
    let mut folder = Folder::new(&[]);
    let mount = json!({"Type": "bind", "Source": "/srv/shop/pg", "Target": "/a"});
    let mount: Mount = serde_json::from_value(mount).unwrap();
    folder.deployed = [("shop_web".to_owned(), vec![mount.clone()])].into();

    for source in ["/srv/shop/pg", "${PWD}/pg", "./pg"] {
        folder.deploy("image: a", &format!("{source}:/a")).await;
        assert_eq!(folder.deployed["shop_web"][0], mount, "{source}");
    }
}

#[tokio::test]
async fn absolute_path_that_is_spelled_out_is_created_on_the_node() {
    let mut folder = Folder::new(&[]);
    let path = folder.path("pg").display().to_string();

    assert_eq!(folder.deploy("image: a", &format!("{path}:/a")).await, path);

    let mount = json!(folder.deployed["shop_web"][0]);
    assert_eq!(mount["BindOptions"]["CreateMountpoint"], true);
}

#[tokio::test]
async fn only_changed_content_changes_the_mount() {
    let mut folder = Folder::new(&[("site/a", "1")]);
    folder.deploy("image: a", "./site:/a").await;
    let first = folder.deployed.clone();

    folder.write(&[("site/a", "1")]);
    folder.deploy("image: a", "./site:/a").await;
    assert_eq!(folder.deployed, first);

    folder.write(&[("site/a", "2")]);
    folder.deploy("image: a", "./site:/a").await;
    assert_ne!(folder.deployed, first);
}

#[tokio::test]
async fn local_data_inside_content_is_not_sent() {
    let mut folder = Folder::new(&[
        (".gitignore", "up\n*.log"),
        ("site/a", ""),
        ("site/a.log", ""),
        ("site/up/photo", ""),
    ]);

    for (option, expected) in [("rw", &["a"][..]), ("ro", &["a", "a.log"])] {
        let mounts = format!("['./site:/s:{option}', './site/up:/s/up']");
        let text = format!("services: {{web: {{image: a, volumes: {mounts}}}}}");
        let paths = folder.deploy_file(&text).await.unwrap();

        let ContentFiles::Folder { entries, .. } = &paths.contents[0].files else {
            panic!("the content is a file");
        };
        assert_eq!(*entries, Vec::from_iter(expected.iter().map(PathBuf::from)));
    }
}

#[tokio::test]
async fn content_above_the_limit_is_refused() {
    let mut folder = Folder::new(&[]);
    let file = std::fs::File::create(folder.path("seed.sql")).unwrap();
    file.set_len(MAX_CONTENT_BYTES + 1).unwrap();

    let error = folder.deploy("image: a", "./seed.sql:/a").await;

    assert!(error.contains("larger than 512MiB"), "{error}");
}

#[tokio::test]
async fn build_that_would_get_private_files_is_refused_until_they_are_excluded() {
    for (file, line, rest) in [
        (".env", ".env", "}}"),
        (".env.production", ".env.production", "}}"),
        ("db.sqlite3", "db.sqlite3", "}}"),
        (
            "db.vars",
            "db.vars",
            "}, db: {image: a, env_file: db.vars}}",
        ),
        ("pw", "pw", "}}\nsecrets: {pw: {file: ./pw}}"),
        (
            "tls.key",
            "tls.key",
            ", volumes: ['./tls.key:/app/tls.key:ro']}}",
        ),
        (
            "tls/a.key",
            "tls/a.key",
            ", volumes: ['./tls:/app/tls:ro']}}",
        ),
        ("up/photo", "up", ", volumes: ['./up:/app/up']}}"),
    ] {
        let ignored = (".gitignore", "up\ntls\n.env.*\n*.sqlite3");
        let mut folder = Folder::new(&[DOCKERFILE, ignored, (file, "A=1")]);
        let text = format!("services: {{web: {{build: .{rest}");

        let error = describe(&folder.deploy_file(&text).await.err().unwrap());
        assert!(error.contains(&format!("add the line {line} ")), "{error}");

        folder.write(&[(".dockerignore", line)]);
        folder.deploy_file(&text).await.unwrap();
    }
}

#[tokio::test]
async fn private_file_is_refused_only_in_a_context_from_which_it_is_read() {
    for (instruction, is_refused) in [
        ("COPY . .", false),
        ("COPY --from=root lib /lib", false),
        ("RUN --mount=type=secret,id=root true", false),
        ("COPY --from=root . /all", true),
        ("COPY --from=root .e* /", true),
        ("RUN --mount=from=root,target=/all true", true),
        ("FROM root", true),
    ] {
        let mut folder = Folder::new(&[(".env", "A=1"), ("web/a", "")]);
        let text = format!(
            r#"services: {{web: {{build: {{context: web, additional_contexts: [root=.],
                dockerfile_inline: "FROM a\n{instruction}"}}}}}}"#
        );

        let result = folder.deploy_file(&text).await;
        assert_eq!(result.is_err(), is_refused, "{instruction}");

        folder.write(&[(".dockerignore", ".env")]);
        folder.deploy_file(&text).await.unwrap();
    }
}

#[test]
fn private_file_that_no_instruction_reads_is_withheld_if_the_builder_can() {
    let dockerfile = ("dockerfile", "FROM a\nCOPY src /src");
    let folder = Folder::new(&[dockerfile, (".dockerignore", "log"), ("id[1]", "")]);
    let stack = folder.load("services: {web: {build: {ssh: ['git=id[1]']}}}");
    let build = &stack.builds["shop_web:latest"];

    let buildkit = BuildContext::main(build, true).unwrap();
    let key = buildkit.dir.join("id[1]");
    assert!(!buildkit.exposes(&key));
    let rules = buildkit.rules_without(&build.private_files);
    assert_eq!(rules.unwrap(), "log\n/id\\[1\\]\n");

    assert!(BuildContext::main(build, false).unwrap().exposes(&key));
}
