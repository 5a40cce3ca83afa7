//! Tests of the condition of a stack that runs a part of a release.

use super::*;

impl Fixture {
    /// Returns the text of the stack's condition, or an empty string.
    fn condition(&self) -> String {
        let conditions = self.query().conditions().into_iter();
        let own = conditions.filter(|it| it.kind == ConditionKind::ReleaseIncomplete);
        own.map(|condition| condition.to_string()).collect()
    }
}

fn versions(version: u32) -> Json {
    manifest(&["api", "web"].map(|key| service(key, &format!("{key}:{version}"))))
}

/// Returns a stack whose release 2 has updated both services, and was overridden.
fn overridden() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.deploy(&versions(1));

    let number = fixture.submit(&versions(2)).unwrap();
    fixture.run(1);
    fixture.update("web", |spec| spec.replace("web:2", "web:fix"));
    fixture.expect(number, ReleaseState::Overridden);
    fixture.run(10);
    fixture
}

#[test]
fn overridden_release_is_reported_until_a_later_one_succeeds() {
    let mut fixture = overridden();
    let expected = "stack shop: release 2 was overridden by another command, and its changes \
                    remain in shop_api and 1 more; see why with `peer stack history --no-trunc \
                    shop`, and then deploy again or run `peer stack rollback shop`";
    assert_eq!(fixture.condition(), expected);

    let stuck = manifest(&[unschedulable(service("web", "web:3"))]);
    let number = fixture.submit(&stuck).unwrap();
    fixture.expect(number, ReleaseState::RolledBack);
    assert!(fixture.condition().contains("release 2 was overridden"));

    fixture.deploy(&versions(2));
    assert_eq!(fixture.condition(), "");
}

#[test]
fn condition_ends_when_docker_deploys_the_stack_or_it_is_removed() {
    let mut fixture = overridden();
    for key in ["api", "web"] {
        let stamp = peer_model::stacks::DEPLOY_STAMP_LABEL;
        fixture.update(key, |spec| spec.replace(stamp, "other"));
    }
    assert_eq!(fixture.condition(), "");

    let mut fixture = overridden();
    let removal = StackAction::Remove { with_data: false };
    fixture.send(removal).unwrap();
    assert_eq!(fixture.condition(), "");
}

#[test]
fn failed_service_with_its_own_condition_is_repeated_only_if_another_update_remains() {
    let mut fixture = Fixture::new();
    fixture.options.rolls_back = false;
    fixture.deploy(&versions(1));

    for (image, is_reported) in [("api:1", false), ("api:2", true)] {
        let stack = manifest(&[
            service("api", image),
            unschedulable(service("web", "web:2")),
        ]);
        let number = fixture.submit(&stack).unwrap();
        fixture.expect(number, ReleaseState::Failed);
        fixture.run(40);

        let conditions = fixture.query().conditions();
        assert!(conditions.iter().any(|it| it.subject.name == "shop_web"));
        let text = fixture.condition();
        assert_eq!(text.contains("has failed"), is_reported, "{conditions:#?}");
    }
}
