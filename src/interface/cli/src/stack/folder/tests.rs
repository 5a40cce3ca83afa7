//! Tests of the paths of a project, on real folders and with real Git.

use super::build_context::BuildContext;
use super::content::Version;
use super::files::MAX_CONTENT_BYTES;
use super::leaks::check_builds;
use super::paths::{DeployedMounts, Paths, mounts_of, replace_paths};
use super::project::{Project, stable_name};
use crate::error::CliError;
use peer_api_types::Mount;
use peer_compose::{Dialect, LoadOptions, Loader, Stack, Variables};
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
    /// The value of `--environment`.
    environment: Option<&'static str>,
}

impl Folder {
    fn without_git(files: &[(&str, &str)]) -> Self {
        let folder = Self {
            dir: tempfile::tempdir().unwrap(),
            deployed: DeployedMounts::new(),
            deploys: 0,
            environment: None,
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
        let loader = Loader::open(Dialect::Project, &options, self.environment).unwrap();
        loader.load(&Variables::new()).unwrap()
    }

    /// Does the local steps of a deploy of a Compose file.
    async fn deploy_file(&mut self, text: &str) -> Result<Paths, CliError> {
        let mut stack = self.load(text);
        let project = Project::open(&[self.path("compose.yaml")], &stack).await?;
        let paths = replace_paths(&mut stack, &project, &self.deployed)?;
        check_builds(&mut stack, &project, &paths.data)?;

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
            Some(mount) if mount.source.is_none() => {
                assert_eq!(mount.read_only, Some(true));
                "read-only image".to_owned()
            }
            Some(mount) => mount.source.clone().unwrap(),
        }
    }

    /// Returns the paths that a deploy sends for the first content among `mounts`.
    async fn sent(&mut self, mounts: &str) -> Vec<String> {
        let text = format!("services: {{web: {{image: a, volumes: [{mounts}]}}}}");
        let paths = self.deploy_file(&text).await.unwrap();

        match &paths.contents[0].files {
            ContentFiles::Folder { entries, .. } => {
                entries.iter().map(|it| it.display().to_string()).collect()
            }
            ContentFiles::File(file) => vec![file.file_name().unwrap().display().to_string()],
        }
    }

    /// Returns the refusal of a build of the folder, or an empty text.
    async fn build(&mut self) -> String {
        let result = self.deploy_file("services: {web: {build: .}}").await;
        result.err().as_ref().map(describe).unwrap_or_default()
    }

    /// Appends the lines that `refusal` prints to the `.dockerignore`.
    fn follow(&self, refusal: &str) {
        let lines = refusal.lines().filter_map(|line| line.strip_prefix("    "));
        let old = std::fs::read_to_string(self.path(".dockerignore")).unwrap_or_default();

        let text = format!("{old}\n{}", Vec::from_iter(lines).join("\n"));
        self.write(&[(".dockerignore", &text)]);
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
        (
            ".gitignore",
            "/ignored\n/kept/*\n/seeded/*\n!.gitkeep\n!seed\n*.sqlite",
        ),
        ("nginx.conf", ""),
        ("site [1]/index.html", "a"),
        ("ignored/a", "a"),
        ("kept/.gitkeep", ""),
        ("seeded/seed", "a"),
        ("empty/sub/any-name", "\n"),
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
        ("./ignored:/a", "./ignored: Git ignores it"),
        ("./kept:/a", "shop_kept-"),
        ("./empty:/a", "shop_empty-"),
        ("./data:/a", "content"),
        ("./seeded:/a", "./seeded: Git ignores a part"),
        ("./missing:/a", "shop_missing-"),
        ("./acme.json:/a", "content"),
        ("${PWD}/missing/:/a", "shop_missing-"),
        ("./new:/a", "./new: Git does not track"),
        ("./mixed:/a", "./mixed: Git ignores a part"),
        ("./mixed:/a:ro", "content"),
        ("./missing:/a:ro", "it is missing"),
        ("./.env:/a", "it is missing"),
    ] {
        folder.deployed.clear();
        let actual = folder.deploy("image: a", mount).await;
        assert!(actual.contains(expected), "{mount}: {actual}");
    }
}

#[tokio::test]
async fn undeclared_folders_are_refused_at_once_with_lines_that_settle_them() {
    let mut folder = Folder::new(&[
        (".gitignore", "dist\nbuild"),
        ("dist/index.html", "a"),
        ("public/index.html", "a"),
        ("public/build/app.js", "a"),
    ]);
    let build = format!("{}:/html/build", stable_name("./public/build"));

    let error = folder
        .deploy("image: a", "./dist:/d', './public:/html")
        .await;

    for line in ["- ./dist:/d:ro", "- ./public:/html:ro", &build] {
        assert!(error.contains(line), "{error}");
    }
    assert!(error.contains("peer volume import shop_dist-"), "{error}");

    let text = format!(
        "{{services: {{web: {{image: a, volumes: ['./dist:/d:ro', './public:/html', '{build}']}}}}, \
         volumes: {{{}: {{}}}}}}",
        stable_name("./public/build")
    );
    folder.deploy_file(&text).await.unwrap();
}

#[tokio::test]
async fn folder_without_git_is_refused() {
    let mut folder = Folder::without_git(&[("site/a", "a")]);

    let error = folder.deploy("image: a", "./site:/a").await;

    assert!(error.contains("- ./site:/a:ro"), "{error}");
}

#[tokio::test]
async fn folder_that_the_image_has_at_the_target_is_read_only() {
    let mut folder = Folder::new(&[
        DOCKERFILE,
        (".dockerignore", "docs"),
        ("src/a.py", "a"),
        ("avatars/default.png", "a"),
        ("docs/a", "a"),
    ]);

    let absolute = format!("{}:/code", folder.dir.path().display());

    for (mount, expected) in [
        (".:/code", "read-only image"),
        (&absolute, "read-only image"),
        ("./src:/app/src", "read-only image"),
        ("./src/a.py:/app/src/a.py:ro", "content"),
        ("./avatars:/app/avatars:ro", "read-only image"),
        ("./avatars:/app/avatars", "read-only image"),
        ("./src:/etc/src", "content"),
        ("./docs:/app/docs", "content"),
        ("./files:/app/files", "shop_files-"),
    ] {
        let actual = folder.deploy("build: .", mount).await;
        assert!(actual.starts_with(expected), "{mount}: {actual}");
    }
}

#[tokio::test]
async fn sources_accept_writes_only_in_a_stateless_service() {
    let mut folder = Folder::new(&[
        DOCKERFILE,
        (".gitignore", "uploads"),
        (".dockerignore", "wp/uploads"),
        ("wp/index.php", "a"),
        ("wp/uploads/photo", "a"),
    ]);
    let stateless = "build: ., deploy: {labels: {peer.stateless: 'true'}}";

    for (keys, mount, expected) in [
        ("build: .", ".:/app", "read-only image"),
        ("build: .", "./wp:/app/wp", "read-only image"),
        (stateless, ".:/app", "left out"),
        (stateless, ".:/app:ro", "read-only image"),
    ] {
        assert_eq!(folder.deploy(keys, mount).await, expected, "{keys} {mount}");
    }
}

#[tokio::test]
async fn context_that_the_dockerfile_does_not_read_is_sent() {
    let mut folder = Folder::new(&[("Dockerfile", "FROM php"), ("index.php", "a")]);

    assert_eq!(folder.deploy("build: .", ".:/www").await, "content");
}

#[tokio::test]
async fn checkout_without_the_files_never_replaces_content_with_nothing() {
    let mut folder = Folder::new(&[
        (".gitignore", "dist/*\n!.gitkeep"),
        ("dist/.gitkeep", ""),
        ("dist/a", "a"),
    ]);
    assert_eq!(folder.deploy("image: a", "./dist:/a:ro").await, "content");

    std::fs::remove_file(folder.path("dist/a")).unwrap();

    for mount in ["./dist:/a:ro", "./dist:/a"] {
        let error = folder.deploy("image: a", mount).await;
        assert!(error.contains("empty, so the service would"), "{error}");
    }
}

#[tokio::test]
async fn ignored_files_of_the_project_are_sent_only_if_declared() {
    let mut folder = Folder::new(&[(".gitignore", ".env*\ndist\nid_rsa")]);
    folder.write(&[(".env", "A=1"), (".env.production", "A=2")]);
    folder.write(&[("dist", "a"), ("id_rsa", "a")]);

    let error = folder.deploy("image: a", ".:/site:ro").await;
    assert!(error.contains("local data in dist, id_rsa;"), "{error}");

    folder.write(&[(".dockerignore", "id_rsa\n!dist")]);
    assert_eq!(
        folder.sent("'.:/site:ro'").await,
        [".dockerignore", ".gitignore", "compose.yaml", "dist"]
    );
}

/// A project whose environment `production` has each kind of file. Git tracks all of them.
const ENVIRONMENTS: [(&str, &str); 9] = [
    DOCKERFILE,
    (".env", "A=default"),
    (".env.staging", "A=staging"),
    (".env.qa", "A=qa"),
    ("conf/.env", "A=default"),
    ("conf/a", "a"),
    ("conf/live", "A=production"),
    (
        "compose.production.yaml",
        "services: {web: {env_file: conf/live}}",
    ),
    (".dockerignore", ".env\n.env.staging"),
];

#[tokio::test]
async fn mounts_of_an_environment_have_only_its_own_files() {
    let mut folder = Folder::new(&ENVIRONMENTS);
    folder.environment = Some("staging");

    assert_eq!(folder.sent("'./.env:/app/.env'").await, [".env.staging"]);
    assert_eq!(folder.sent("'./conf:/conf:ro'").await, ["a"]);

    let error = folder.deploy("image: a", "./.env.qa:/a").await;
    assert!(
        error.contains("another environment than staging"),
        "{error}"
    );
}

#[tokio::test]
async fn image_of_an_environment_gets_no_file_of_another() {
    let mut folder = Folder::new(&ENVIRONMENTS);
    let error = folder.build().await;
    assert!(error.contains("in .env.qa, conf/live;"), "{error}");

    folder.environment = Some("staging");
    let error = folder.build().await;
    let files = ".env.qa, compose.production.yaml, conf/.env, conf/live;";
    assert!(error.contains(files), "{error}");

    folder.follow(&error);
    assert_eq!(folder.build().await, "");

    folder.environment = None;
    folder.write(&[(".env.untracked", "A=1")]);
    assert!(folder.build().await.contains("in .env.untracked;"));
}

#[tokio::test]
async fn image_gets_an_ignored_path_only_if_a_file_names_it() {
    for (copy, ignore, is_refused) in [
        (". .", "", true),
        ("* .", "", true),
        (". .", "*\n!o*", true),
        (". .", "!out", false),
        (". .", "out", false),
        (". .", "out\n!out/*.jar", false),
        (". .", "out\n!**/*.jar", true),
        ("out /out", "", false),
        ("out/*.jar /", "", false),
        ("Dockerfile /", "", false),
    ] {
        let mut folder = Folder::new(&[
            ("Dockerfile", &format!("FROM a\nCOPY {copy}")),
            (".dockerignore", ignore),
            (".gitignore", "out"),
            ("out/a.jar", "a"),
        ]);

        let error = folder.build().await;
        assert_eq!(!error.is_empty(), is_refused, "{copy} {ignore}: {error}");
    }
}

#[tokio::test]
async fn printed_lines_exclude_ignored_paths_of_any_name() {
    let mut folder = Folder::new(&[
        DOCKERFILE,
        (".gitignore", "cache\n*.key"),
        ("a/cache/x", "a"),
        ("a/x", "a"),
        ("b/cache/x", "a"),
        ("b/x", "a"),
        ("#[1] é.key", "a"),
        ("!.key", "a"),
    ]);

    let error = folder.build().await;
    assert!(error.contains("\n    **/cache"), "{error}");

    folder.follow(&error);
    assert_eq!(folder.build().await, "");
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
    let fix = format!("- {}:/a", volume.trim_start_matches("shop_"));
    for mount in ["./up:/a", "./up:/a:ro"] {
        let error = folder.deploy("image: a", mount).await;
        assert!(error.contains(&fix), "{error}");
    }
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
    let mut folder = Folder::new(&[(".gitignore", "up"), ("site/a", "a")]);
    folder.sent("'./site:/s', './site/up:/s/up'").await;
    folder.write(&[("site/up/photo", "a")]);

    for inner in ["./site/up:/s/up", "/s/up"] {
        for option in ["rw", "ro"] {
            let mounts = format!("'./site:/s:{option}', '{inner}'");
            assert_eq!(folder.sent(&mounts).await, ["a"], "{mounts}");
        }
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
        ("tls/a", "tls", ", volumes: ['./tls:/app/tls:ro']}}"),
        ("id_rsa", "id_rsa", "}}"),
        (".npmrc", ".npmrc", "}}"),
    ] {
        let ignored = (".gitignore", "tls\n.env.*\n*.sqlite3\nid_rsa\n.npmrc");
        let mut folder = Folder::new(&[DOCKERFILE, ignored, (file, "A=1")]);
        let text = format!("services: {{web: {{build: .{rest}");

        let error = describe(&folder.deploy_file(&text).await.err().unwrap());
        assert!(error.contains(&format!("\n    {line}")), "{error}");

        folder.write(&[(".dockerignore", line)]);
        folder.deploy_file(&text).await.unwrap();
    }
}

#[tokio::test]
async fn tracked_dotenv_file_of_another_environment_reaches_no_image() {
    for (file, is_refused) in [(".env.staging", true), (".env.example", false)] {
        let files = [DOCKERFILE, (".dockerignore", ".env"), (file, "A=1")];
        let mut folder = Folder::new(&files);
        folder.write(&[(".env", "A=2")]);

        let result = folder.deploy_file("services: {web: {build: .}}").await;

        assert_eq!(result.is_err(), is_refused, "{file}");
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
