//! The pages of conditions and of alerts.

use super::page::{Page, code};
use super::source;
use peer_api_types::{Condition, ConditionKind, Severity, Subject};
use peer_model::alerts::Alert;
use std::collections::BTreeMap;

const SOURCE: &str = "src/types/api-types/src/condition.rs";

/// A variant of [`ConditionKind`], with what its comment states.
struct Kind {
    kind: ConditionKind,
    section: String,
    meaning: String,
    /// `error`, `warning`, or `error or warning`.
    severity: String,
}

impl Kind {
    fn severities(&self) -> impl Iterator<Item = &str> {
        self.severity.split(" or ")
    }

    /// Returns the name of the alert for this kind with `severity`, if there is one.
    fn alert(&self, severity: &str) -> Option<String> {
        let condition = Condition {
            severity: Severity::from(severity),
            ..Condition::error(self.kind.clone(), Subject::cluster(), "", "")
        };
        Some(Alert::among(&[condition]).pop()?.key.name)
    }
}

fn kinds() -> Vec<Kind> {
    let mut kinds = Vec::new();
    for mut item in source::block(SOURCE, "pub enum ConditionKind") {
        let severity = item.take_field("Severity");
        kinds.push(Kind {
            kind: ConditionKind::from(item.literal().unwrap()),
            severity: severity.unwrap_or_else(|| panic!("{} states no severity", item.code)),
            section: item.section,
            meaning: item.comment,
        });
    }

    assert!(kinds.iter().map(|kind| &kind.kind).eq(ConditionKind::ALL));
    kinds
}

#[test]
fn page_of_conditions_is_current() {
    let mut page = Page::default();
    for kind in kinds() {
        let name = code(kind.kind.as_str());
        page.push_row(&kind.section, &[&name, &kind.severity, &kind.meaning]);
    }

    page.check("docs/reference/conditions.md", SOURCE);
}

/// Finds the calls such as `Condition::warning(ConditionKind::NoLeader, ...)`.
#[test]
fn comment_of_each_kind_has_the_severities_in_the_code() {
    let mut product = String::new();
    for file in source::rust_files("src") {
        product.extend(source::read_rust(&file).split_whitespace());
    }
    let calls = Vec::from_iter(product.split("(ConditionKind::"));

    let mut undocumented = Vec::new();
    for kind in kinds() {
        let argument = format!("{:?},", kind.kind);

        for severity in ["error", "warning"] {
            let is_used = calls
                .windows(2)
                .any(|call| call[0].ends_with(severity) && call[1].starts_with(&argument));
            if is_used && !kind.severities().any(|stated| stated == severity) {
                undocumented.push(format!("{} as {severity}", kind.kind));
            }
        }
    }
    assert!(undocumented.is_empty(), "{SOURCE} omits {undocumented:?}");
}

#[test]
fn page_of_alerts_is_current() {
    let mut causes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for kind in kinds() {
        let Some(alert) = kind.severities().find_map(|severity| kind.alert(severity)) else {
            continue;
        };

        let mut cause = code(kind.kind.as_str());
        if kind
            .severities()
            .any(|severity| kind.alert(severity).is_none())
        {
            cause += " as an error";
        }
        causes.entry(alert).or_default().push(cause);
    }

    let mut page = Page::default();
    for (alert, causes) in causes {
        page.push_row("alerts", &[&code(&alert), &causes.join(", ")]);
    }

    page.check("docs/reference/alerts.md", "src/types/model/src/alerts.rs");
}
