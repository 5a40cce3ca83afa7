//! The least role of each command.

use peer_core::io::Request;
use peer_model::alerts::AlertRequest;
use peer_model::backups::RepositoryRequest;
use peer_model::deletion::DeletionRequest;
use peer_model::stacks::{StackAction, StackRequest};
use peer_model::trust::access::ClientRole;
use serde_reflection::{Tracer, TracerConfig};
use std::collections::BTreeMap;

/// A name with a parenthesis selects a variant of a nested request.
const RULES: [(ClientRole, &str); 4] = [
    (
        ClientRole::Read,
        "Barrier RecordSnapshotRead RecordContainerAccess",
    ),
    (ClientRole::Debug, "RunCommand SignalRun CancelRun Withdraw"),
    (
        ClientRole::Deploy,
        "CreateService UpdateService RollbackService RemoveService PromoteCanary AbortCanary \
         TriggerJob CreateObject UpdateObject RotateObject RemoveObject UpdateVolumes \
         UpdateStandby BeginMaintenance EndMaintenance UpdateServiceWithVolumes \
         PushImage RemoveImage Stack(Upload Stack(Submit Stack(Undo Stack(Cancel \
         Stack(SetVariables Stack(Remove Repository(BackUpVolume Repository(Cancel \
         Repository(StartLoad Deletion(DeleteVolume",
    ),
    (
        ClientRole::Admin,
        "CreateIngress RemoveIngress SetNetworkSettings UpdateNode RemoveNode Leave \
         RotateClusterKey RotateMetricsToken UpdateSwarm CreateToken RevokeToken RotateTokens \
         RotateNodeKeys Admit AddClientCertificate AddCredential SetApiPort RevokeClient SetApiCa \
         SetUnlockKey Rebalance SetRebalancePolicy UpdateEdgeSettings UpdateAcmeSettings \
         AddCertificate RemoveCertificate RenewCertificate ReportAcme WriteUnknown Stop Recover \
         Abandon RemoveQueued RecordBackup Repository(Add Repository(Remove Repository(Check \
         Repository(BackUpCluster Repository(ScheduleCluster Repository(Finish Deletion(Confirm \
         Batch Alert(Add Alert(Remove Alert(Record",
    ),
];

/// A tracer returns a value of each variant of the type that it traces.
fn tracer() -> Tracer {
    Tracer::new(TracerConfig::default().default_string_value("example.com".to_owned()))
}

fn variant_name(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

fn name_of(request: &Request) -> String {
    let nested = match request {
        Request::Stack(request) => variant_name(&request.action),
        Request::Repository(request) => variant_name(request),
        Request::Deletion(request) => variant_name(request),
        Request::Alert(request) => variant_name(request),
        _ => return variant_name(request),
    };
    format!("{}({nested}", variant_name(request))
}

#[test]
fn every_command_has_its_listed_role() {
    let mut requests = tracer().trace_simple_type::<Request>().unwrap().1;
    requests.extend(
        tracer()
            .trace_simple_type::<RepositoryRequest>()
            .unwrap()
            .1
            .into_iter()
            .map(Request::from),
    );
    requests.extend(
        tracer()
            .trace_simple_type::<DeletionRequest>()
            .unwrap()
            .1
            .into_iter()
            .map(Request::Deletion),
    );
    requests.extend(
        tracer()
            .trace_simple_type::<AlertRequest>()
            .unwrap()
            .1
            .into_iter()
            .map(Request::from),
    );
    for action in tracer().trace_simple_type::<StackAction>().unwrap().1 {
        let stack = "shop".to_owned();
        requests.push(StackRequest { stack, action }.into());
    }

    let mut listed = BTreeMap::new();
    for (role, names) in RULES {
        listed.extend(names.split_whitespace().map(|name| (name.to_owned(), role)));
    }

    let actual = BTreeMap::from_iter(requests.iter().map(|it| (name_of(it), it.least_role())));
    for (name, role) in &actual {
        assert_eq!(listed.get(name), Some(role), "decide who may send {name}");
    }
    assert_eq!(listed, actual);
}
