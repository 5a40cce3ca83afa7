//! Tests on a newer Docker Engine than the host's, whose directory is `PEER_TEST_NEWER_ENGINE`.
//!
//! Each repeats a test of another module that depends on the engine's version or image store.

use crate::support::{Cluster, path_from_env};
use crate::{deploy, exec, images, lifecycle, networks, promotion, volumes};
use netsim_lab::{AgentOptions, EngineChoice, ImageStore, Lab};

/// Starts a cluster whose nodes all run the newer engine with this image store.
pub fn cluster(nodes: usize, store: ImageStore) -> Cluster {
    let engines = EngineChoice {
        programs: Some(path_from_env("PEER_TEST_NEWER_ENGINE")),
        store: Some(store),
        ..EngineChoice::default()
    };
    cluster_on(nodes, &engines)
}

fn cluster_on(nodes: usize, engines: &EngineChoice) -> Cluster {
    Cluster::bring_up(nodes, |config| {
        Lab::up_on(config, AgentOptions::default(), engines)
    })
}

#[test]
fn service_lifecycle_works_with_classic_store() {
    lifecycle::check_lifecycle(cluster(4, ImageStore::Classic));
}

#[test]
fn task_containers_are_reachable_with_classic_store() {
    exec::check_access(cluster(3, ImageStore::Classic));
}

#[test]
fn small_change_sends_only_missing_layers_with_classic_store() {
    images::check_small_change(cluster(3, ImageStore::Classic));
}

#[test]
fn small_change_sends_only_missing_layers_with_containerd_store() {
    images::check_small_change(cluster(3, ImageStore::Containerd));
}

#[test]
fn default_update_fails_no_request_with_containerd_store() {
    deploy::check_default_update(cluster(2, ImageStore::Containerd));
}

#[test]
fn build_is_promoted_with_containerd_store() {
    promotion::check_promotion(cluster(3, ImageStore::Containerd));
}

#[test]
fn folder_is_deployed_with_containerd_store() {
    deploy::check_folder_deploy(cluster(2, ImageStore::Containerd));
}

#[test]
fn images_reach_all_nodes_with_containerd_store() {
    images::check_distribution(cluster(4, ImageStore::Containerd));
}

#[test]
fn volume_has_one_writer_with_containerd_store() {
    volumes::check_one_writer(cluster(2, ImageStore::Containerd));
}

#[test]
fn networks_span_old_and_new_engines() {
    let engines = EngineChoice {
        programs_of_even_nodes: Some(path_from_env("PEER_TEST_NEWER_ENGINE")),
        ..EngineChoice::default()
    };
    networks::check_traffic_and_names(cluster_on(3, &engines));
}
