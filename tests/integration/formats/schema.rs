//! Golden schema of every type that a message or a record contains.
//!
//! A sample covers only one variant of each nested enum. The schema has a line with the tag of
//! every variant, and it also shows changes that keep a sample's bytes, such as `u32` to `u64`.
//! Renaming a type or a field does not change the format, so its line may be edited. The same
//! applies to `Seq<U8>` and `Bytes`, which have one encoding.
//!
//! An id appears as `[F64; 2]`, because it passes its 16 bytes to serde as two floats.

use peer_model::backups::{Job, Target};
use peer_model::canary::{CanaryOutcome, CanaryPhase, Verdict};
use peer_model::command_log::LogMessage;
use peer_model::https::edge::IpNet;
use peer_model::https::{CertificateId, LimitScope};
use peer_model::jobs::{RunCause, RunOutcome};
use peer_model::networks::NetworkSupport;
use peer_model::nodes::{Availability, EngineState};
use peer_model::record::Value;
use peer_model::secrets::ObjectKind;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rebalance::RebalancePolicy;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::{Consistency, Protocol, PublishMode};
use peer_model::stacks;
use peer_model::tasks::{DesiredState, Slot, TaskPhase};
use peer_model::trust::Role;
use peer_model::trust::access::ClientRole;
use peer_model::volumes::{HoldPurpose, standby};
use peer_model::wire::message::{LeaseMessage, MemberState, Message, RecoveryState, Scope};
use serde_reflection::{
    ContainerFormat, Format, Named, Registry, Tracer, TracerConfig, VariantFormat,
};
use std::net::{IpAddr, SocketAddr};

/// The tracer finds structs by itself, but it visits all variants only of the listed enums.
macro_rules! trace_enums {
    ($tracer:ident, $($name:ty),+) => {
        $($tracer.trace_simple_type::<$name>().expect(stringify!($name));)+
    };
}

fn new_tracer() -> Tracer {
    // The tracer decodes this text for every string, and a host name must not be empty.
    Tracer::new(TracerConfig::default().default_string_value("example.com".to_owned()))
}

fn trace() -> Registry {
    let mut tracer = new_tracer();
    trace_enums!(
        tracer,
        SocketAddr,
        MemberState,
        RecoveryState,
        Scope,
        CertificateId,
        LimitScope,
        LeaseMessage,
        LogMessage,
        standby::StandbyFault,
        Message
    );
    // The envelope appends these fields, so the tracer does not find them in their records.
    trace_enums!(
        tracer,
        standby::EpochOrigin,
        standby::Replication,
        standby::StandbySupport
    );
    trace_enums!(
        tracer,
        Availability,
        EngineState,
        NetworkSupport,
        ObjectKind,
        RebalancePolicy,
        HoldPurpose
    );
    trace_enums!(
        tracer,
        IpAddr,
        IpNet,
        Role,
        ClientRole,
        CanaryPhase,
        CanaryOutcome,
        Verdict
    );
    trace_enums!(
        tracer,
        Protocol,
        PublishMode,
        RolloutState,
        DesiredState,
        Slot,
        peer_model::services::JobSlot,
        RolloutVerdict,
        peer_model::deletion::Data,
        RunCause,
        RunOutcome,
        Target,
        Consistency,
        Job,
        TaskPhase,
        stacks::Section,
        stacks::Cause,
        stacks::Outcome,
        stacks::Phase,
        stacks::SpecSource,
        stacks::StepState,
        stacks::Verb,
        Value
    );

    let mut registry = tracer
        .registry()
        .expect("every enum must be listed in this function");
    // The envelope encodes a kind instead of the tag of `Value`.
    registry.remove("Value");
    registry
}

/// Traces the requests and replies, which messages and entries carry as opaque bytes.
fn trace_commands() -> Registry {
    use peer_core::io;
    use peer_model::{alerts, backups, https};

    let mut tracer = new_tracer();
    trace_enums!(
        tracer,
        SocketAddr,
        IpAddr,
        IpNet,
        Availability,
        Role,
        ObjectKind,
        HoldPurpose,
        RebalancePolicy,
        ClientRole,
        LimitScope,
        CertificateId,
        Consistency,
        Target,
        Job,
        https::FailureKind,
        https::AcmeReport,
        backups::RepositoryRequest,
        alerts::AlertRequest,
        peer_model::deletion::DeletionRequest,
        stacks::Section,
        stacks::Basis,
        stacks::StackAction,
        standby::StandbyChange,
        io::VolumeChange,
        io::ContainerAccess,
        io::BarrierKind,
        io::RunSignal,
        io::Request
    );
    trace_enums!(
        tracer,
        PublishMode,
        Protocol,
        peer_model::spec::SwarmError,
        peer_model::trust::TokenState,
        peer_model::secrets::ObjectMetaError,
        peer_model::https::edge::EdgeSettingsError,
        peer_network::allocator::SubnetError,
        peer_crypto::SealError,
        https::TlsError,
        io::AdmissionError,
        io::CanaryError,
        io::DeletionError,
        io::EdgeError,
        io::QueueError,
        io::RepositoryError,
        io::RunError,
        io::StackError,
        io::StandbyError,
        io::RequestError,
        io::WriteReceipt
    );

    tracer
        .registry()
        .expect("every enum must be listed in this function")
}

fn describe(format: &Format) -> String {
    match format {
        Format::TypeName(name) => name.clone(),
        Format::Option(inner) => format!("Option<{}>", describe(inner)),
        Format::Seq(item) => format!("Seq<{}>", describe(item)),
        Format::Map { key, value } => format!("Map<{}, {}>", describe(key), describe(value)),
        Format::Tuple(items) => describe_tuple(items),
        Format::TupleArray { content, size } => format!("[{}; {size}]", describe(content)),
        primitive => format!("{primitive:?}"),
    }
}

fn describe_tuple(items: &[Format]) -> String {
    format!(
        "({})",
        items.iter().map(describe).collect::<Vec<_>>().join(", ")
    )
}

fn describe_fields(fields: &[Named<Format>]) -> String {
    let fields: Vec<_> = fields
        .iter()
        .map(|field| format!("{}: {}", field.name, describe(&field.value)))
        .collect();
    format!("{{ {} }}", fields.join(", "))
}

fn describe_variant(tag: u32, variant: &VariantFormat) -> String {
    match variant {
        VariantFormat::Unit | VariantFormat::Variable(_) => tag.to_string(),
        VariantFormat::NewType(inner) => format!("{tag} ({})", describe(inner)),
        VariantFormat::Tuple(items) => format!("{tag} {}", describe_tuple(items)),
        VariantFormat::Struct(fields) => format!("{tag} {}", describe_fields(fields)),
    }
}

#[test]
fn every_nested_type_matches_golden_schema() {
    check_schema("schema.txt", trace());
}

#[test]
fn requests_and_replies_match_golden_schema() {
    let known = trace();
    let mut registry = trace_commands();
    registry.retain(|name, format| known.get(name) != Some(format));

    check_schema("command-schema.txt", registry);
}

fn check_schema(file_name: &str, registry: Registry) {
    peer_golden::check(file_name, |golden| {
        for (name, container) in registry {
            match container {
                ContainerFormat::UnitStruct => golden.text(&name, "()"),
                ContainerFormat::NewTypeStruct(inner) => {
                    golden.text(&name, &describe_tuple(&[*inner]))
                }
                ContainerFormat::TupleStruct(items) => golden.text(&name, &describe_tuple(&items)),
                ContainerFormat::Struct(fields) => golden.text(&name, &describe_fields(&fields)),
                ContainerFormat::Enum(variants) => {
                    for (tag, variant) in variants {
                        golden.text(
                            &format!("{name}::{}", variant.name),
                            &describe_variant(tag, &variant.value),
                        );
                    }
                }
            }
        }
    });
}
