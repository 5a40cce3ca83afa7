//! Fake agent that applies each request immediately, in memory.

use super::views;
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use peer_api_types::{CanaryStatus, RunList};
use peer_core::io::{Fingerprint, Reply, Request, RequestError, ResourceKind, WriteReceipt};
use peer_core::view::{ObjectView, RevisionView, ServiceView};
use peer_model::audit::AuditEntry;
use peer_model::cluster_backup::Backup;
use peer_model::ids::{CommandId, NodeId, ObjectId, ServiceId};
use peer_model::networks::OverlayAttachment;
use peer_model::record::Hlc;
use peer_model::secrets::ObjectKind;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::Mode;
use peer_model::time::WallTime;
use peer_model::trust::access::{ApiClient, UnsealedApiCa};
use peer_model::trust::{JoinToken, Role, TokenState};
use peer_network::table::Address;
use peer_operations::backend::{Backend, HttpsSnapshot};
use peer_operations::{Selection, Snapshot, SnapshotScope};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub struct FakeAgent {
    pub state: Mutex<Snapshot>,
    pub objects: Mutex<Vec<ObjectView>>,
    pub clients: Mutex<Vec<ApiClient>>,
    /// The requests received, in order, except for barriers.
    pub requests: Mutex<Vec<Request>>,
    /// If set, the next request gets this reply and is not applied.
    pub next_reply: Mutex<Option<Reply>>,
}

impl FakeAgent {
    pub fn new(snapshot: Snapshot) -> Self {
        Self {
            state: Mutex::new(snapshot),
            objects: Mutex::default(),
            clients: Mutex::default(),
            requests: Mutex::default(),
            next_reply: Mutex::default(),
        }
    }

    pub fn last_request(&self) -> Request {
        self.requests
            .lock()
            .last()
            .cloned()
            .expect("the agent received a request")
    }

    fn apply(&self, request: Request) -> Reply {
        if let Request::Batch(batch) = request {
            let mut replies: Vec<_> = batch
                .parts()
                .map(|part| self.apply(part.unwrap()))
                .collect();
            return replies.pop().expect("a batch has parts");
        }

        let state = &mut *self.state.lock();
        let accept = |id: String, index: Hlc| {
            Ok(WriteReceipt {
                id,
                index,
                revision: None,
                warnings: Vec::new(),
            })
        };
        match request {
            Request::CreateService { spec_json, .. } => {
                let mut view = views::service(spec_name(&spec_json).as_str(), 1);
                if state
                    .services
                    .iter()
                    .any(|known| known.service.id == view.service.id)
                {
                    return Err(RequestError::already_exists(
                        ResourceKind::Service,
                        &view.service.name,
                    ));
                }
                set_spec(&mut view, spec_json);
                converge_tasks(state, &view);
                let id = view.service.public_id().to_string();
                state.services.push(view);
                accept(id, Hlc::new(views::NOW, 1))
            }
            Request::UpdateService {
                id,
                version,
                spec_json,
                ..
            } => update_service(state, id, version, |view| {
                view.previous = Some((view.effective, std::mem::take(&mut view.spec_json)));
                set_spec(view, spec_json);
            }),
            Request::RollbackService { id, version, .. } => {
                update_service(state, id, version, |view| {
                    let previous = view
                        .previous
                        .take()
                        .map_or_else(|| view.spec_json.clone(), |(_, spec)| spec);
                    view.previous = Some((view.effective, std::mem::take(&mut view.spec_json)));
                    view.service.rolled_back = true;
                    set_spec(view, previous);
                })
            }
            Request::RemoveService { id, .. } => {
                state.services.retain(|view| view.service.id != id);
                state.tasks.retain(|view| view.task.service != id);
                accept(id.to_string(), Hlc(0))
            }
            Request::CreateObject {
                kind,
                spec_json,
                data,
            } => {
                let view = views::object(kind, &spec_json, &data);
                let mut objects = self.objects.lock();
                if objects
                    .iter()
                    .any(|known| known.object.id == view.object.id)
                {
                    return Err(RequestError::already_exists(kind, &view.object.name));
                }
                objects.push(view.clone());
                accept(view.object.public_id().to_string(), view.index)
            }
            Request::UpdateObject {
                kind,
                id,
                version,
                spec_json,
            } => {
                let mut objects = self.objects.lock();
                let view = objects
                    .iter_mut()
                    .find(|view| view.object.id == id && view.object.kind == kind)
                    .unwrap();
                if version != Some(view.index) {
                    return Err(RequestError::OutOfSequence);
                }
                view.object = views::object(kind, &spec_json, &view.object.data).object;
                view.index.0 += 1;
                accept(id.to_string(), view.index)
            }
            Request::RemoveObject { kind, id, .. } => {
                let id_text = id.public(views::NOW).to_string();
                if let Some(user) = state
                    .services
                    .iter()
                    .find(|s| s.spec_json.contains(&id_text))
                {
                    return Err(RequestError::ObjectInUse {
                        kind,
                        name: id_text,
                        services: vec![user.service.name.clone()],
                    });
                }
                self.objects.lock().retain(|view| view.object.id != id);
                accept(id.to_string(), Hlc(0))
            }
            Request::UpdateNode {
                id,
                version,
                availability,
                labels,
                role,
                ..
            } => {
                let Some(node) = state.nodes.iter_mut().find(|node| node.id == id) else {
                    return Err(RequestError::not_found(ResourceKind::Node, id));
                };
                if version.is_some_and(|version| version != node.index) {
                    return Err(RequestError::OutOfSequence);
                }
                node.spec.availability = availability.unwrap_or(node.spec.availability);
                node.spec.labels = labels.unwrap_or_default();
                node.role = role.unwrap_or(node.role);
                node.index.0 += 1;
                accept(id.to_string(), node.index)
            }
            Request::RemoveNode { id, force: false } => Err(RequestError::NodeNotDown {
                hostname: id.to_string(),
            }),
            Request::RemoveNode { id, .. } => {
                state.nodes.retain(|node| node.id != id);
                accept(id.to_string(), Hlc(0))
            }
            Request::CreateToken { secret, .. } => {
                accept(secret.id(views::CLUSTER).to_string(), Hlc(0))
            }
            Request::RevokeToken { .. }
            | Request::RotateTokens
            | Request::RotateNodeKeys
            | Request::Admit(_) => accept(String::new(), Hlc(0)),
            Request::UpdateSwarm { settings, .. } => {
                state.cluster.swarm_settings = Some(settings);
                accept(String::new(), Hlc(0))
            }
            Request::AddClientCertificate { name, certificate } => {
                let created = views::NOW;
                let updated = views::NOW;
                self.clients.lock().push(ApiClient {
                    name,
                    certificates: vec![certificate],
                    created,
                    updated,
                });
                accept(String::new(), Hlc(0))
            }
            Request::RevokeClient { name } => {
                self.clients.lock().retain(|client| client.name != name);
                accept(name, Hlc(0))
            }
            Request::SetApiCa { ca, .. } => {
                state.cluster.trust_root = ca.cert_pem;
                accept(String::new(), Hlc(0))
            }
            Request::SetNetworkSettings(change) => {
                let old = state.network_status.settings.clone();
                state.network_status.settings = change.apply_to(old).unwrap();
                accept(String::new(), Hlc(0))
            }
            _ => accept(String::new(), Hlc(0)),
        }
    }
}

fn parse_json(spec_json: &str) -> serde_json::Value {
    serde_json::from_str(spec_json).unwrap()
}

fn spec_name(spec_json: &str) -> String {
    parse_json(spec_json)["Name"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Sets the service's spec, and marks all of its replicas as running.
fn set_spec(view: &mut ServiceView, spec_json: String) {
    let value = parse_json(&spec_json);
    let replicas = value["Mode"]["Replicated"]["Replicas"]
        .as_u64()
        .unwrap_or(1);
    let image = value["TaskTemplate"]["ContainerSpec"]["Image"]
        .as_str()
        .unwrap_or_default();
    let mut spec = views::spec(&view.service.name, u32::try_from(replicas).unwrap(), image);
    if value["Mode"].get("Global").is_some() {
        spec.mode = Mode::Global;
    }
    if let Some(labels) = value["Labels"].as_object() {
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        spec.labels = labels
            .iter()
            .map(|(key, value)| (key.clone(), text(value)))
            .collect();
    }
    (view.running, view.desired) = (
        u32::try_from(replicas).unwrap(),
        u32::try_from(replicas).unwrap(),
    );
    view.spec = Arc::new(spec);
    view.spec_json = spec_json;
}

fn update_service(
    state: &mut Snapshot,
    id: ServiceId,
    version: Option<Hlc>,
    edit: impl FnOnce(&mut ServiceView),
) -> Reply {
    let Some(position) = state.services.iter().position(|view| view.service.id == id) else {
        return Err(RequestError::not_found(ResourceKind::Service, id));
    };
    let mut view = state.services[position].clone();
    if version.is_some_and(|version| version != view.index) {
        return Err(RequestError::OutOfSequence);
    }
    view.service.rolled_back = false;
    edit(&mut view);
    view.index.0 += 1;
    view.service.current.hlc = view.index;
    view.rollout = Some(views::rollout(&view, RolloutState::Updating));
    converge_tasks(state, &view);
    let index = view.index;
    state.services[position] = view;
    Ok(WriteReceipt {
        id: id.to_string(),
        index,
        revision: None,
        warnings: Vec::new(),
    })
}

/// Replaces the service's tasks with running ones.
fn converge_tasks(state: &mut Snapshot, view: &ServiceView) {
    state
        .tasks
        .retain(|task| task.task.service != view.service.id);
    let seed = u8::try_from(state.tasks.len()).unwrap() * 7 + 1;
    for slot in 1..=view.desired {
        let node = state.nodes[slot as usize % state.nodes.len()].id;
        state.tasks.push(views::task(
            view,
            slot,
            seed.wrapping_add(u8::try_from(slot).unwrap() * 16),
            node,
        ));
    }
}

impl Backend for FakeAgent {
    fn audit_log(&self, _: WallTime) -> BoxFuture<'_, Result<Vec<AuditEntry>, RequestError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn backup(&self) -> BoxFuture<'_, Result<Backup, RequestError>> {
        Box::pin(async { Err(RequestError::SettingsMissing) })
    }

    fn select(
        &self,
        scope: SnapshotScope,
        _: Selection,
    ) -> BoxFuture<'_, Result<Snapshot, RequestError>> {
        let mut snapshot = self.state.lock().clone();
        // Clear the lists that were not requested, so that a handler cannot rely on them.
        if !scope.services {
            snapshot.services.clear();
        }
        if !scope.tasks {
            snapshot.tasks.clear();
        }
        if !scope.nodes {
            snapshot.nodes.clear();
        }
        let objects = self.objects.lock();
        let networks = objects
            .iter()
            .filter(|view| view.object.kind == ObjectKind::Network);
        snapshot.networks.extend(
            networks
                .zip(1..)
                .map(|(view, n)| views::network(&view.object.spec_json, n)),
        );
        if !scope.networks {
            snapshot.networks.clear();
        }
        Box::pin(ready(Ok(snapshot)))
    }

    fn revisions(
        &self,
        service: ServiceId,
    ) -> BoxFuture<'_, Result<Vec<RevisionView>, RequestError>> {
        let state = self.state.lock();
        let view = state
            .services
            .iter()
            .find(|view| view.service.id == service);
        Box::pin(ready(Ok(view.map(views::revisions).unwrap_or_default())))
    }

    fn canary(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<CanaryStatus>, RequestError>> {
        Box::pin(ready(Ok(None)))
    }

    fn runs(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<RunList>, RequestError>> {
        Box::pin(ready(Ok(Some(RunList::default()))))
    }

    fn https(&self) -> BoxFuture<'_, Result<HttpsSnapshot, RequestError>> {
        Box::pin(async { Err(RequestError::SettingsMissing) })
    }

    fn https_removal_warnings(
        &self,
        _: NodeId,
    ) -> BoxFuture<'_, Result<Vec<peer_api_types::Warning>, RequestError>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn metrics_token(&self) -> BoxFuture<'_, Result<String, RequestError>> {
        Box::pin(async { Ok("PEERMET-1-test".to_owned()) })
    }

    fn rebalance_plan(
        &self,
        _: Vec<ServiceId>,
    ) -> BoxFuture<'_, Result<peer_operations::backend::RebalancePlan, RequestError>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn standalone_attachment(
        &self,
        _: ObjectId,
    ) -> BoxFuture<'_, Result<Option<OverlayAttachment>, RequestError>> {
        Box::pin(ready(Ok(None)))
    }

    fn network_address(&self, _: Ipv4Addr) -> BoxFuture<'_, Result<Option<Address>, RequestError>> {
        Box::pin(ready(Ok(None)))
    }

    fn objects(&self, kind: ObjectKind) -> BoxFuture<'_, Result<Vec<ObjectView>, RequestError>> {
        let objects = self.objects.lock();
        let views = objects
            .iter()
            .filter(|view| view.object.kind == kind)
            .cloned()
            .collect();
        Box::pin(ready(Ok(views)))
    }

    fn api_clients(
        &self,
        name: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<ApiClient>, RequestError>> {
        let mut clients = self.clients.lock().clone();
        clients.retain(|client| name.as_ref().is_none_or(|name| client.name == *name));
        Box::pin(ready(Ok(clients)))
    }

    fn api_ca(&self) -> BoxFuture<'_, Result<Option<UnsealedApiCa>, RequestError>> {
        Box::pin(ready(Ok(
            peer_identity::certs::new_ca(None, views::NOW).ok()
        )))
    }

    fn repositories(&self) -> BoxFuture<'_, Result<Vec<peer_api_types::Repo>, RequestError>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn open_repository(
        &self,
        _: Option<String>,
        _: String,
    ) -> BoxFuture<'_, Result<peer_core::view::OpenRepository, RequestError>> {
        Box::pin(ready(Err(
            peer_core::io::RepositoryError::NoRepository.into()
        )))
    }

    fn dump_scope(
        &self,
        _: String,
    ) -> BoxFuture<'_, Result<Option<peer_core::view::DumpScope>, RequestError>> {
        Box::pin(ready(Ok(None)))
    }

    fn receivers(
        &self,
    ) -> BoxFuture<
        '_,
        Result<std::collections::BTreeMap<String, peer_core::view::ReceiverView>, RequestError>,
    > {
        Box::pin(ready(Ok(Default::default())))
    }

    fn is_worker(&self) -> bool {
        false
    }

    fn applied_index(&self) -> u64 {
        views::snapshot().log.applied_index
    }

    fn join_tokens(&self) -> BoxFuture<'_, Result<Vec<(JoinToken, TokenState)>, RequestError>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn standing_token(
        &self,
        role: Role,
    ) -> BoxFuture<'_, Result<Option<peer_crypto::TokenSecret>, RequestError>> {
        let is_rotation = |request: &&Request| matches!(request, Request::UpdateSwarm { rotate_tokens, .. } if rotate_tokens.contains(&role));
        let mut secret = [role as u8; 16];
        secret[15] = u8::try_from(self.requests.lock().iter().filter(is_rotation).count()).unwrap();
        Box::pin(ready(Ok(Some(peer_crypto::TokenSecret(secret)))))
    }

    fn command_reply(
        &self,
        _: CommandId,
        _: Option<Fingerprint>,
    ) -> BoxFuture<'_, Result<Option<Reply>, RequestError>> {
        Box::pin(ready(Ok(None)))
    }

    fn request(&self, request: Request) -> BoxFuture<'_, Reply> {
        if matches!(request, Request::Barrier(_)) {
            return Box::pin(ready(self.apply(request)));
        }

        self.requests.lock().push(request.clone());
        let scripted = self.next_reply.lock().take();
        Box::pin(ready(scripted.unwrap_or_else(|| self.apply(request))))
    }
}
