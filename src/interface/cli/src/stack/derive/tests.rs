//! Tests of the merge of other variables into a stored manifest.

use super::*;
use crate::stack::folder::mounts_of;
use peer_api_types::{MountType, Platform};
use peer_compose::{LoadOptions, Loader, Variables};

fn with_value(value: &str) -> Variables {
    Variables::from([("V".to_owned(), value.to_owned())])
}

/// Returns the manifest that the cluster stores after a deploy of `text` with `V=1`.
fn deploy(text: &str) -> Manifest {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("compose.yaml");
    std::fs::write(&file, text).unwrap();
    std::fs::write(dir.path().join("key1"), "hunter2").unwrap();

    let options = LoadOptions {
        files: &[file],
        stack: "st",
        profiles: &[],
        environment: Variables::new(),
        env_files: &[],
    };
    let loader = Loader::open(Dialect::Project, &options, None).unwrap();
    let mut stack = loader.load(&with_value("1")).unwrap();

    for service in &mut stack.services {
        let image = service.spec.image().to_owned();
        service.replace_image(&image, &format!("{image}@sha256:1"));
        let placement = service.spec.task_mut().placement.get_or_insert_default();
        placement.platforms = Some(vec![Platform::default()]);

        for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
            if mount.kind == Some(MountType::Bind) {
                mount.kind = Some(MountType::Volume);
                mount.source = Some("sent".to_owned());
            }
        }
    }

    let mut manifest = manifest_of(&stack);
    for object in &mut manifest.objects {
        object.spec.as_mut().unwrap().data = None;
        object.version = format!("{}.v2", object.name);
    }
    manifest
}

/// Derives from a deploy of `text`, with `V=2`.
fn derive(text: &str) -> Result<Merged, CliError> {
    let stored = deploy(text);
    let source = Source::parse(&stored.source).unwrap();

    let new = source.load_with(&with_value("2"), &BTreeSet::new());
    merge_stack(
        &stored,
        &source.load().unwrap(),
        new.unwrap(),
        &ReleaseCause::Variables,
    )
}

#[test]
fn changed_variable_keeps_what_the_deploy_has_provided() {
    let merged = derive(
        "{services: {web: {build: ., environment: [A=$V], volumes: ['./conf:/c:ro', 'data:/d'],
            pre_start: [{image: st_web, command: 'migrate $V'}],
            deploy: {placement: {constraints: [node.labels.a==$V]}}}},
          volumes: {data: {name: data$V}}}",
    )
    .unwrap();

    let service = &merged.manifest.services[0];
    let spec = &service.spec;
    let sources = mounts_of(spec).iter().flat_map(|it| it.source.as_deref());
    let placement = spec.placement().unwrap();
    assert_eq!(spec.container().unwrap().env, Some(vec!["A=2".to_owned()]));
    assert_eq!(spec.image(), "st_web:latest@sha256:1");
    assert_eq!(Vec::from_iter(sources), ["sent", "data2"]);
    assert!(placement.platforms.is_some() && placement.constraints.is_some());
    assert!(service.is_built && merged.unpinned.is_empty());

    let steps = spec.label(peer_model::spec::PRE_START_LABEL).unwrap();
    assert!(steps.contains("migrate 2") && steps.contains("@sha256:1"));
}

#[test]
fn changed_image_loses_its_pin() {
    let merged = derive("services: {a: {image: 'x:$V'}, b: {image: y}}").unwrap();

    let specs = Vec::from_iter(merged.manifest.services.iter().map(|it| &it.spec));
    assert_eq!(specs[0].image(), "x:2");
    assert_eq!(specs[0].placement().unwrap().platforms, None);
    assert_eq!(specs[1].image(), "y:latest@sha256:1");
    assert_eq!(Vec::from_iter(merged.unpinned), ["a"]);
}

#[test]
fn only_secret_from_changed_variable_gets_new_content() {
    let merged = derive(
        "{services: {a: {image: x, secrets: [file, variable]}},
          secrets: {file: {file: key1}, variable: {environment: V}}}",
    )
    .unwrap();

    let objects = &merged.manifest.objects;
    let data = |index: usize| objects[index].spec.as_ref().unwrap().data.as_deref();
    assert_eq!((objects[0].version.as_str(), data(0)), ("st_file.v2", None));
    assert_eq!((objects[1].version.as_str(), data(1)), ("", Some("Mg==")));
}

#[test]
fn service_of_newly_enabled_profile_is_added() {
    let text = "services: {a: {image: x}, b: {image: y, profiles: ['$V']}}";
    let stored = deploy(text);
    let source = Source::parse(&stored.source).unwrap();
    let mut variables = with_value("1");
    variables.insert("COMPOSE_PROFILES".to_owned(), "1".to_owned());

    let new = source.load_with(&variables, &BTreeSet::new()).unwrap();
    let merged = merge_stack(
        &stored,
        &source.load().unwrap(),
        new,
        &ReleaseCause::Variables,
    )
    .unwrap();

    assert_eq!(merged.manifest.services[1].name(), "st_b");
    assert_eq!(Vec::from_iter(merged.unpinned), ["b"]);
}

#[test]
fn change_that_needs_the_folder_is_refused() {
    for (text, cause) in [
        (
            "services: {web: {build: {context: ., args: [V]}}}",
            "image st_web:latest: the variables change the inputs of the build",
        ),
        (
            "services: {a: {image: x, volumes: ['./conf$V:/c']}}",
            "services.a: the variables change a mounted path",
        ),
        (
            "services: {a: {image: 'x:$V', build: .}}",
            "services.a: the variables change an image that is built",
        ),
        (
            "{services: {a: {image: x, secrets: [s]}}, secrets: {s: {file: key$V}}}",
            "secrets.s: the variables change a secret",
        ),
        (
            "{services: {a: {image: x, secrets: [s]}}, secrets: {s: {file: key1, name: s$V}}}",
            "secrets.s: the variables change a secret",
        ),
    ] {
        let error = derive(text).err().unwrap();

        assert!(error.message().starts_with(cause), "{error}");
    }
}
