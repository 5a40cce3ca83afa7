//! Converts the files of a simulated stack to a manifest, as the Compose loader does.

use crate::sim::plan::{StackFiles, StackService, StackServiceSpec};
use crate::sim::spec::{self, PLAINTEXT_MARKER};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    Dependency, FileKind, Manifest, ManifestNetwork, ManifestObject, ManifestService,
    NetworkCreateRequest, ObjectSpec, StringMap,
};
use peer_model::spec::STACK_LABEL;
use serde_json::{Value, json};

/// The name of a stack's only variable.
pub const VARIABLE: &str = "PASSWORD";
/// The name of a stack's only secret in its files.
const SECRET: &str = "key";
/// The name of a stack's only network in its files.
const NETWORK: &str = "default";

/// Returns the name in the cluster of what the files of `stack` call `key`.
pub fn scoped_name(stack: &str, key: &str) -> String {
    format!("{stack}_{key}")
}

/// Returns the content of a stack's secret in these files.
pub fn secret_content(stack: &str, files: &StackFiles) -> Vec<u8> {
    spec::secret_version_content(&scoped_name(stack, SECRET), files.secret)
}

/// Returns the manifest of `files`, interpolated with `variables`.
pub fn build(stack: &str, files: &StackFiles, variables: &StringMap) -> Manifest {
    let labels = StringMap::from([(STACK_LABEL.to_owned(), stack.to_owned())]);
    let secret = ManifestObject {
        kind: FileKind::Secret,
        key: SECRET.to_owned(),
        name: scoped_name(stack, SECRET),
        spec: Some(ObjectSpec {
            labels: Some(labels.clone()),
            data: Some(STANDARD.encode(secret_content(stack, files))),
            ..ObjectSpec::default()
        }),
        ..ManifestObject::default()
    };

    let mut manifest = Manifest {
        objects: vec![secret],
        source: source(files),
        ..Manifest::default()
    };
    if files.has_network {
        manifest.networks.push(ManifestNetwork {
            key: NETWORK.to_owned(),
            name: scoped_name(stack, NETWORK),
            spec: Some(NetworkCreateRequest {
                labels: Some(labels),
                ..NetworkCreateRequest::default()
            }),
            ..ManifestNetwork::default()
        });
    }

    for service in &files.services {
        let spec = service_json(stack, service, files, variables);
        let dependencies = service.depends_on.iter().map(|(key, &condition)| {
            let required = true;
            (
                key.clone(),
                Dependency {
                    condition,
                    required,
                },
            )
        });

        manifest.services.push(ManifestService {
            key: service.key.clone(),
            spec: serde_json::from_value(spec).expect("the simulator builds valid specs"),
            depends_on: dependencies.collect(),
            ..ManifestService::default()
        });
    }
    manifest
}

fn service_json(
    stack: &str,
    service: &StackService,
    files: &StackFiles,
    variables: &StringMap,
) -> Value {
    let name = scoped_name(stack, &service.key);
    let text = match &service.spec {
        StackServiceSpec::Service(params) => spec::spec_json(&name, params),
        StackServiceSpec::Job(params) => spec::job_json(&name, params),
    };

    let mut spec: Value = serde_json::from_str(&text).expect("a spec is JSON");
    spec["Labels"][STACK_LABEL] = json!(stack);

    if files.has_network && matches!(service.spec, StackServiceSpec::Service(_)) {
        spec["TaskTemplate"]["Networks"] = json!([{"Target": scoped_name(stack, NETWORK)}]);
    }

    if service.has_passwords {
        let value = variables.get(VARIABLE);
        let value = value.map_or(PLAINTEXT_MARKER, String::as_str);
        let file = json!({"Name": SECRET, "UID": "0", "GID": "0", "Mode": 0o444});

        let container = &mut spec["TaskTemplate"]["ContainerSpec"];
        container["Env"] = json!([format!("{VARIABLE}={value}")]);
        container["Secrets"] = json!([{"SecretName": scoped_name(stack, SECRET), "File": file}]);
    }
    spec
}

/// Returns the text of the files. It has the marker, because real files can contain passwords.
fn source(files: &StackFiles) -> String {
    let comment = " ".repeat(files.comment_kib.unwrap_or(0) * 1024);
    format!("{PLAINTEXT_MARKER}{}{comment}", json!(files))
}

/// Returns the files from which a manifest was built.
pub fn files_of(manifest: &Manifest) -> Option<StackFiles> {
    serde_json::from_str(manifest.source.strip_prefix(PLAINTEXT_MARKER)?).ok()
}
