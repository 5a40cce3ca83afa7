//! The page of events.

use super::page::{Page, code, code_spans};
use super::source;
use peer_api_types::{RunState, UpdateState};
use peer_model::canary::{CanaryOutcome, STEP_ACTION};
use std::collections::BTreeSet;

const FOLDER: &str = "src/cluster/core/src/machinery/cluster_events";
const SOURCE: &str = "src/cluster/core/src/machinery/cluster_events/mod.rs";

/// Returns every word that the code can put into an event as its type, its action, the name of an
/// attribute or a fixed value.
fn words_in_code() -> BTreeSet<String> {
    let mut words = source::literals_below(FOLDER);
    words.retain(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()) && !word.contains(' '));

    words.extend(RunState::ALL.iter().map(RunState::to_string));
    words.extend(UpdateState::ALL.iter().map(UpdateState::to_string));
    words.extend(CanaryOutcome::ALL.map(|outcome| outcome.action().to_owned()));
    words.push(STEP_ACTION.to_owned());
    BTreeSet::from_iter(words)
}

#[test]
fn page_is_current() {
    let mut page = Page::default();
    // The template describes this attribute, which nearly every event has.
    let mut documented = BTreeSet::from(["name".to_owned()]);

    for mut item in source::block(SOURCE, "pub enum ClusterEventKind") {
        let kind = item.code.trim_end_matches(',').to_lowercase();

        for word in code_spans(&item.comment) {
            match word.strip_suffix('*') {
                Some(prefix) => {
                    documented.extend(["old", "new"].map(|end| format!("{prefix}{end}")))
                }
                None => documented.extend([word.to_owned()]),
            }
        }

        let attributes = item.take_field("Attributes").unwrap_or_default();
        let actions = item.take_field("Actions");
        let actions = actions.unwrap_or_else(|| panic!("{kind} states no actions"));
        page.push_row(
            "events",
            &[&code(&kind), &item.comment, &actions, &attributes],
        );
        documented.insert(kind);
    }

    let in_code = words_in_code();
    let differing = Vec::from_iter(documented.symmetric_difference(&in_code));
    assert!(
        differing.is_empty(),
        "only in the code or only in the comments of ClusterEventKind: {differing:?}"
    );

    page.check("docs/reference/events.md", SOURCE);
}
