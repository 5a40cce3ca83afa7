//! Standby volumes: which volumes need a standby, where it is, and when it is promoted.
//!
//! [`peer_model::volumes::standby`] defines the terms. The agents copy the data, and the core only
//! decides.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`groups`] | Derives from the specs which volumes must share a set |
//! | [`sets`] | Derives the sets from the bindings, and the state of their standbys |
//! | [`reports`] | Keeps the latest report of each standby |
//! | [`nodes`] | Decides which nodes can have a copy, and checks a new label against them |
//! | [`commands`] | Validates conversions, handovers and forced failovers |
//! | [`planner`] | Assigns standbys and fails over, on the leader |
//! | [`conversion`] | Delays a new task until its volumes are converted |

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod conversion;
pub(crate) mod groups;
pub(crate) mod nodes;
pub(crate) mod planner;
pub(crate) mod queries;
pub(crate) mod sets;
