//! Releases changes of `examples/django` under load, with a migration and with a broken one.

use crate::examples::{EXAMPLES, build_images, image_variables};
use crate::https::{HOST, MockDns, NODES, Setup, Site, repeat_during, with_site};
use crate::support::output_text;
use netsim_lab::example_images;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Output;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The pause of a client between two requests, so that the clients do not use all of the CPU.
const THINK_TIME: Duration = Duration::from_millis(50);

const FIRST_GREETING: &str = "Hello, visitor ";
const SECOND_GREETING: &str = "Welcome, visitor ";

const ADD_COLUMN: &str = r#"migrations.AddField("visit", "language", models.TextField(null=True))"#;
const BROKEN_SQL: &str = r#"migrations.RunSQL("UPDATE no_such_table SET language = 'en'")"#;

/// A copy of the example's folder, and the cluster to which it is deployed.
struct Project<'a> {
    site: &'a Site<'a>,
    dir: PathBuf,
}

/// The body of a response, or the error of a request.
struct Response {
    text: String,
    received_at: SystemTime,
}

impl<'a> Project<'a> {
    /// Copies the folder, and creates the secrets. Only node 1, which builds, gets the base image.
    fn prepare(site: &'a Site<'a>) -> Self {
        example_images::import(site.lab, &[1], &["django"]).unwrap();
        example_images::import(site.lab, &NODES, &["postgres"]).unwrap();

        let dir = site.lab.config.dir.join("django");
        let copy = format!("cp -R {EXAMPLES}/django {}", dir.display());
        site.cluster.run(1, &copy);

        for name in ["visits_db_password", "visits_secret_key"] {
            let create = format!("openssl rand -hex 32 | peer secret create {name} -");
            site.cluster.run(1, &create);
        }

        Self { site, dir }
    }

    fn deploy(&self) -> Output {
        let script = format!(
            "SITE_HOST={HOST} {} peer deploy --timeout 4m --resolve-image never \
             --build-arg PYTHON_IMAGE={}",
            image_variables(&["postgres"]),
            example_images::name("django")
        );

        let words = ["bash", "-c", &script].map(str::to_owned);
        let mut command = self.site.lab.command(1, &words);
        let output = command.current_dir(&self.dir).output().unwrap();

        eprintln!("{}", output_text(&output));
        output
    }

    /// Replaces text in a file of the Django app.
    fn edit(&self, file: &str, old: &str, new: &str) {
        let path = self.dir.join("visits").join(file);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "{file} lacks {old:?}");

        std::fs::write(path, text.replace(old, new)).unwrap();
    }

    fn add_migration(&self, name: &str, previous: &str, operation: &str) {
        let lines = [
            "from django.db import migrations, models",
            "class Migration(migrations.Migration):",
            &format!("    dependencies = [('visits', '{previous}')]"),
            &format!("    operations = [{operation}]"),
        ];

        let path = self.dir.join(format!("visits/migrations/{name}.py"));
        std::fs::write(path, lines.join("\n")).unwrap();
    }

    /// Runs `work` while a client sends requests to each node. Panics if a request fails.
    fn under_load(&self, work: impl FnOnce()) -> Vec<Response> {
        let request = |node: usize| {
            std::thread::sleep(THINK_TIME);
            Response {
                text: output_text(&self.site.get(node, HOST)),
                received_at: SystemTime::now(),
            }
        };
        let responses = repeat_during(request, work);

        for Response { text, .. } in &responses {
            let is_greeting = text.starts_with(FIRST_GREETING) || text.starts_with(SECOND_GREETING);
            assert!(is_greeting, "a request has failed: {text}");
        }

        eprintln!("{} requests, and none has failed", responses.len());
        responses
    }

    /// Returns the time at which the last layer of the latest build was created.
    fn built_at(&self) -> SystemTime {
        let script = "date +%s%N -d $(docker image inspect -f '{{.Created}}' visits_web:latest)";
        let nanos = self.site.cluster.run(1, script).trim().parse().unwrap();

        UNIX_EPOCH + Duration::from_nanos(nanos)
    }

    /// Returns the running containers of the stack's long-running services.
    fn containers(&self) -> BTreeSet<String> {
        let mut containers = BTreeSet::new();
        for node in NODES {
            for service in ["visits_web", "visits_worker", "visits_db"] {
                containers.extend(self.site.cluster.containers(node, service));
            }
        }

        containers
    }

    /// Returns whether a visit matches the arguments of a Django filter.
    fn has_visit(&self, filter: &str) -> bool {
        let code = format!(
            "from visits.models import Visit; print(Visit.objects.filter({filter}).exists())"
        );
        let command =
            format!("timeout 60 peer run visits_web python manage.py shell -c \"{code}\"");

        self.site.cluster.run(2, &command).trim().ends_with("True")
    }
}

fn with_project(test: impl FnOnce(&Project)) {
    build_images(&["django", "postgres"]);
    let setup = Setup {
        has_worker: false,
        ..Setup::default()
    };

    with_site(setup, |site| {
        let dns = MockDns::start(site.lab);
        dns.point_at(2);
        test(&Project::prepare(site));
    });
}

#[test]
fn schema_change_fails_no_request_and_broken_migration_changes_no_task() {
    with_project(|project| {
        let site = project.site;

        deploy_first_release(project);
        deploy_schema_change(project);
        deploy_broken_migration(project);
        serve_without_database(site);
    });
}

#[test]
fn one_replica_is_deployed_ten_times_without_a_failed_request() {
    with_project(|project| {
        let site = project.site;
        project.edit("../compose.yaml", "replicas: 3", "replicas: 1");
        assert!(project.deploy().status.success());
        site.wait_served(HOST);

        let greetings = [FIRST_GREETING, SECOND_GREETING];
        project.under_load(|| {
            for round in 0..10 {
                let new = greetings[(round + 1) % 2];
                project.edit("views.py", greetings[round % 2], new);
                assert!(project.deploy().status.success());
                assert!(output_text(&site.get(1, HOST)).starts_with(new));
            }
        });
    });
}

fn deploy_first_release(project: &Project) {
    let site = project.site;
    assert!(project.deploy().status.success());
    site.wait_served(HOST);

    site.cluster
        .wait_until(1, "the worker has classified a visit", || {
            project.has_visit("browser='curl'")
        });

    let cleanup = site.peer("service trigger --timeout 1m visits_cleanup");
    assert!(cleanup.contains("Deleted 0 visits"), "{cleanup}");
}

/// The new release writes a new column, so it fails every request before its migration.
fn deploy_schema_change(project: &Project) {
    let header = "class Visit(models.Model):\n";
    let with_field = format!("{header}    language = models.TextField(null=True)\n");
    project.edit("models.py", header, &with_field);
    project.edit("views.py", "Visit(", "Visit(language='en', ");
    project.edit("views.py", FIRST_GREETING, SECOND_GREETING);
    project.add_migration("0002_language", "0001_initial", ADD_COLUMN);

    let responses = project.under_load(|| assert!(project.deploy().status.success()));
    assert!(project.has_visit("language='en'"));

    let first_new = responses
        .iter()
        .filter(|response| response.text.starts_with(SECOND_GREETING))
        .map(|response| response.received_at)
        .min()
        .expect("the new release should have responded");
    let delay = first_new.duration_since(project.built_at()).unwrap();
    eprintln!("from the end of the build to the first response of the new release: {delay:.1?}");
}

fn deploy_broken_migration(project: &Project) {
    let before = project.containers();
    assert_eq!(before.len(), 5, "{before:?}");
    project.add_migration("0003_broken", "0002_language", BROKEN_SQL);

    project.under_load(|| {
        let output = project.deploy();
        assert_eq!(output.status.code(), Some(1));

        // Only the end of the traceback is printed.
        let text = output_text(&output);
        assert!(text.contains("File \""), "{text}");
        assert!(text.contains("\"no_such_table\" does not exist"), "{text}");
    });

    assert_eq!(project.containers(), before);
}

/// Connections to a service without a ready task wait. They must not keep the workers from
/// serving a page that needs no database.
fn serve_without_database(site: &Site) {
    // Three for each worker, because the first one can fail at once on an old connection.
    const ABANDONED_REQUESTS: usize = 18;

    site.peer("service update --detach --no-resolve-image --health-cmd false visits_db");
    site.cluster
        .wait_until(1, "the database's new task is starting", || {
            site.peer("service ps visits_db").contains("Starting")
        });

    for _ in 0..ABANDONED_REQUESTS {
        let output = site.curl(1, HOST, &format!("--fail --max-time 0.5 https://{HOST}/"));
        assert!(!output.status.success(), "the database should be down");
    }

    let page = output_text(&site.curl(1, HOST, &format!("https://{HOST}/none")));
    assert!(page.contains("<h1>Not Found</h1>"), "{page}");
}
