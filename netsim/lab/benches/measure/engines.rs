//! Requests that go directly to the nodes' engines, without an orchestrator.

use anyhow::{Context, Result, bail};
use netsim_lab::Lab;
use netsim_lab::http::{request, request_json};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

/// Starts `replicas` more containers, spread evenly over the engines. Returns the elapsed seconds.
pub fn start_on_engines(lab: &Lab, image: &str, replicas: usize) -> Result<f64> {
    let started_at = Instant::now();
    let mut threads = Vec::new();
    for node in 1..=lab.config.nodes {
        let socket = lab.engine_socket(node);
        let image = image.to_owned();
        // The first nodes get one more if the replicas cannot be divided evenly.
        let share = (replicas + lab.config.nodes - node) / lab.config.nodes;
        threads.push(thread::spawn(move || {
            start_on_engine(&socket, &image, share)
        }));
    }

    let results: Vec<Result<()>> = threads.into_iter().map(join_thread).collect();
    let elapsed = started_at.elapsed().as_secs_f64();

    for result in results {
        result?;
    }
    Ok(elapsed)
}

pub fn remove_containers(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let socket = lab.engine_socket(node);
        for container in containers(lab, node)? {
            request(
                &socket,
                "DELETE",
                &format!("/containers/{container}?force=1"),
                None,
            )?;
        }
    }
    Ok(())
}

/// Pulls the image if it is missing, then creates and starts `share` containers in parallel.
fn start_on_engine(socket: &Path, image: &str, share: usize) -> Result<()> {
    if share == 0 {
        return Ok(());
    }

    if request(socket, "GET", &format!("/images/{image}/json"), None).is_err() {
        request(
            socket,
            "POST",
            &format!("/images/create?fromImage={image}"),
            None,
        )?;
    }

    let mut threads = Vec::new();
    for _ in 0..share {
        let socket = socket.to_owned();
        let image = image.to_owned();
        threads.push(thread::spawn(move || {
            let container = create_container(&socket, &image)?;
            start_container(&socket, &container)
        }));
    }

    for thread in threads {
        join_thread(thread)?;
    }
    Ok(())
}

fn create_container(socket: &Path, image: &str) -> Result<String> {
    let body = json!({"Image": image, "HostConfig": {"RestartPolicy": {"Name": "no"}}});
    let created = request_json(socket, "POST", "/containers/create", Some(&body))?;
    created["Id"].as_str().map(str::to_owned).context("no id")
}

fn start_container(socket: &Path, container: &str) -> Result<()> {
    request(
        socket,
        "POST",
        &format!("/containers/{container}/start"),
        None,
    )
    .map(drop)
}

/// A container of a drained node, and its replacement on another node.
struct ContainerMove {
    old: String,
    new: String,
    /// The socket of the engine that has the replacement.
    new_engine: PathBuf,
}

/// Imitates a drain of the last node and returns the elapsed seconds. Stops its containers one at a
/// time, and after each starts a replacement that was already created on another node.
pub fn move_on_engines(lab: &Lab, image: &str) -> Result<f64> {
    let last = lab.config.nodes;
    let mut moves = Vec::new();
    for (index, old) in containers(lab, last)?.into_iter().enumerate() {
        let new_engine = lab.engine_socket(1 + index % (last - 1));
        let new = create_container(&new_engine, image)?;
        moves.push(ContainerMove {
            old,
            new,
            new_engine,
        });
    }

    let started_at = Instant::now();
    for ContainerMove {
        old,
        new,
        new_engine,
    } in moves
    {
        request(
            &lab.engine_socket(last),
            "POST",
            &format!("/containers/{old}/stop"),
            None,
        )?;
        start_container(&new_engine, &new)?;
    }
    Ok(started_at.elapsed().as_secs_f64())
}

fn join_thread(thread: thread::JoinHandle<Result<()>>) -> Result<()> {
    thread.join().unwrap_or_else(|_| bail!("a thread panicked"))
}

/// Returns the ids of all containers on a node, including stopped ones.
pub fn containers(lab: &Lab, node: usize) -> Result<Vec<String>> {
    list_containers(lab, node, "/containers/json?all=1")
}

/// Returns the ids of the running containers on a node.
pub fn running_containers(lab: &Lab, node: usize) -> Result<Vec<String>> {
    list_containers(lab, node, "/containers/json")
}

fn list_containers(lab: &Lab, node: usize, path: &str) -> Result<Vec<String>> {
    let response = request_json(&lab.engine_socket(node), "GET", path, None)?;
    let ids = response.as_array().context("no list")?.iter();
    ids.map(|container| container["Id"].as_str().map(str::to_owned).context("no id"))
        .collect()
}

/// Returns the pid of dockerd, which is the child of the engine's init process.
pub fn dockerd_pid(lab: &Lab, node: usize) -> Result<u32> {
    let init = lab.engine_pid(node)?;
    let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children"))?;
    children
        .split_whitespace()
        .next()
        .and_then(|field| field.parse().ok())
        .context("the engine has no process")
}
