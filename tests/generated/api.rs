//! Queries of the cluster's state, through the API of an administrator.

use super::Container;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The strings, numbers and booleans of a JSON value, by their paths, such as `/Labels/key`.
pub type Fields = BTreeMap<String, String>;

/// What the commands have made of one stack. It does not change by itself.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StackState {
    /// The spec of each service, by its full name.
    pub services: BTreeMap<String, Fields>,
    pub variables: BTreeMap<String, String>,
    /// The version of each secret and network, by its name.
    pub objects: BTreeMap<String, u64>,
    pub last_release: Option<u64>,
}

/// The tasks of a service that is not a job.
#[derive(Debug, Clone)]
pub struct ServiceTasks {
    pub stack: String,
    /// The containers of the tasks that run, and are meant to.
    pub containers: Vec<Container>,
    /// Whether all replicas run.
    pub is_up: bool,
}

pub struct Api {
    pub socket: PathBuf,
}

impl Api {
    /// Returns the body of the response, or `null` if the object does not exist.
    pub fn get(&self, path: &str) -> Value {
        // With HTTP/1.0, the body is not chunked, and ends with the connection.
        let mut stream = UnixStream::connect(&self.socket).unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nHost: peer\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();

        match head.split(' ').nth(1) {
            Some("200") => serde_json::from_str(body).unwrap(),
            Some("404") => Value::Null,
            _ => panic!("GET {path}: {response}"),
        }
    }

    /// Returns the state of each of `stacks`, by its name.
    pub fn states(&self, stacks: &[String]) -> BTreeMap<String, StackState> {
        let services = self.get("/services");
        let secrets = self.get("/secrets");
        let networks = self.get("/networks");

        let mut states = BTreeMap::new();
        for stack in stacks {
            let mut state = StackState::default();

            for service in items(&services) {
                let spec = &service["Spec"];
                if spec["Labels"][STACK_LABEL] == **stack {
                    state.services.insert(text(&spec["Name"]), fields(spec));
                }
            }

            for object in items(&secrets).iter().chain(items(&networks)) {
                let spec = object.get("Spec").unwrap_or(object);
                if spec["Labels"][STACK_LABEL] == **stack {
                    let version = object["Version"]["Index"].as_u64().unwrap_or_default();
                    state.objects.insert(text(&spec["Name"]), version);
                }
            }

            let variables = self.get(&format!("/peer/stacks/{stack}/variables"));
            state.variables =
                serde_json::from_value(variables["Values"].clone()).unwrap_or_default();
            let status = self.get(&format!("/peer/stacks/{stack}"));
            state.last_release = status["LastRelease"]["Number"].as_u64();

            states.insert(stack.clone(), state);
        }
        states
    }

    /// Returns the tasks of each service of `stacks`, by its full name.
    pub fn tasks(&self, stacks: &[String]) -> BTreeMap<String, ServiceTasks> {
        let services = self.get("/services");
        let tasks = self.get("/tasks");
        let nodes = self.get("/nodes");

        let mut found = BTreeMap::new();
        for service in items(&services) {
            let spec = &service["Spec"];
            let stack = text(&spec["Labels"][STACK_LABEL]);
            let Some(replicas) = spec["Mode"]["Replicated"]["Replicas"].as_u64() else {
                continue;
            };
            if !stacks.contains(&stack) {
                continue;
            }

            let containers: Vec<Container> = items(&tasks)
                .iter()
                .filter(|task| task["ServiceID"] == service["ID"])
                .filter_map(|task| running_container(task, &nodes))
                .collect();
            let tasks = ServiceTasks {
                stack,
                is_up: containers.len() as u64 == replicas,
                containers,
            };
            found.insert(text(&spec["Name"]), tasks);
        }
        found
    }

    /// Returns the names of the bound volumes that a service uses.
    pub fn bound_volumes(&self, service: &str) -> Vec<String> {
        self.find_bound_volumes(|volume| items(&volume["Services"]).iter().any(|it| it == service))
    }

    pub fn all_bound_volumes(&self) -> Vec<String> {
        self.find_bound_volumes(|_| true)
    }

    fn find_bound_volumes(&self, is_selected: impl Fn(&Value) -> bool) -> Vec<String> {
        items(&self.get("/peer/volumes")["Volumes"])
            .iter()
            .filter(|volume| volume["State"] == "bound" && is_selected(volume))
            .map(|volume| text(&volume["Name"]))
            .collect()
    }

    /// Returns true if a pre-start hook of the service has succeeded.
    pub fn has_run_hook(&self, service: &str) -> bool {
        let list = self.get(&format!("/peer/services/{service}/runs"));
        let mut runs = items(&list["Runs"]).iter();
        runs.any(|run| run["Cause"] == "pre_start" && run["State"] == "succeeded")
    }

    pub fn is_drained(&self, node: &str) -> bool {
        self.get(&format!("/nodes/{node}"))["Spec"]["Availability"] == "drain"
    }
}

fn running_container(task: &Value, nodes: &Value) -> Option<Container> {
    if task["DesiredState"] != "running" || task["Status"]["State"] != "running" {
        return None;
    }

    let node = items(nodes).iter().find(|it| it["ID"] == task["NodeID"])?;
    let hostname = node["Description"]["Hostname"].as_str()?;
    Some(Container {
        node: hostname.strip_prefix("node")?.parse().ok()?,
        id: text(&task["Status"]["ContainerStatus"]["ContainerID"]),
    })
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn fields(value: &Value) -> Fields {
    let mut fields = Fields::new();
    add_fields(value, String::new(), &mut fields);
    fields
}

fn add_fields(value: &Value, path: String, fields: &mut Fields) {
    match value {
        Value::Null => {}
        Value::Object(members) => {
            for (key, member) in members {
                add_fields(member, format!("{path}/{key}"), fields);
            }
        }
        Value::Array(list) => {
            for (index, item) in list.iter().enumerate() {
                add_fields(item, format!("{path}/{index}"), fields);
            }
        }
        Value::String(text) => {
            fields.insert(path, text.clone());
        }
        Value::Bool(_) | Value::Number(_) => {
            fields.insert(path, value.to_string());
        }
    }
}
