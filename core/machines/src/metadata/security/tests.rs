//! Tests the ACL index against a plain list, the precedence of quotas, and the limits.

use kauri_protocol::{
    acl::{Operation, Pattern, Permission, Resource, SUPER_USERS_NAME},
    messages::import_security::{REFUSED, REMOVED, REMOVED_HERE},
};
use proptest::{prelude::*, sample::select};

use super::*;

const HOSTS: [&str; 4] = ["*", "10.0.0.1", "10.0.0.0/24", "::1"];

fn any_acl() -> impl Strategy<Value = Acl> {
    let named = (select(Pattern::ALL), "[aéè*]{1,3}", select(&["bob", "eve", "*"][..]), select(&HOSTS[..]));
    (named, select(&Operation::ALL[..10]), select(Permission::ALL)).prop_map(
        |((pattern, name, user, host), operation, permission)| {
            let host = Host::parse(host).unwrap();
            Acl {
                resource: Resource::Topic,
                pattern,
                name: name.into(),
                user: user.into(),
                host,
                operation,
                permission,
            }
        },
    )
}

fn after(state: &SecurityState, changes: impl IntoIterator<Item = Change>, version: u64) -> SecurityState {
    let state = state.after(changes.into_iter().collect(), ImageVersion(version)).unwrap();
    let mut image = Vec::new();
    state.encode(&mut image);
    assert_eq!(
        (SecurityState::decode(&mut Decoder::new(&image)).unwrap(), image.len()),
        (state.clone(), 5 + state.bytes)
    );
    state
}

proptest! {
    #[test]
    fn decisions_match_a_linear_scan(all in prop::collection::vec(any_acl(), 0..60), removed in 0..20usize, name in "[aéè*]{0,4}") {
        let removed = &all[..removed.min(all.len())];
        let changes = all.iter().cloned().map(Change::AddAcl).chain(removed.iter().cloned().map(Change::RemoveAcl));
        let state = after(&SecurityState::default(), changes, 1);
        let kept: Vec<&Acl> = all.iter().filter(|acl| !removed.contains(acl) && acl.applies_to(&name)).collect();
        for (address, hosts) in [("::ffff:10.0.0.1", &HOSTS[..3]), ("10.0.1.1", &HOSTS[..1])] {
            for &operation in Resource::Topic.operations() {
                let implying: &[Operation] = match operation {
                    Operation::Describe => &[Operation::Read, Operation::Write, Operation::Delete, Operation::Alter],
                    Operation::DescribeConfigs => &[Operation::AlterConfigs],
                    _ => &[],
                };
                let has = |permission, more: &[Operation]| kept.iter().any(|acl| {
                    acl.permission == permission && &*acl.user != "eve" && hosts.contains(&acl.host.as_str())
                        && ([operation, Operation::All].contains(&acl.operation) || more.contains(&acl.operation))
                });
                let subject = Subject { user: "bob", address: address.parse().unwrap() };
                let decision = state.acls().decide(subject, operation, Resource::Topic, &name);
                let is_allowed = matches!(decision, Decision::Rule(Permission::Allow, ..));
                prop_assert_eq!(is_allowed, has(Permission::Allow, implying) && !has(Permission::Deny, &[]));
                prop_assert_eq!(decision == Decision::NoRules, kept.is_empty());
            }
        }
    }
}

fn everything(resource: Resource, name: &str, user: &str) -> Change {
    let (host, operation, permission) = (Host::parse("*").unwrap(), Operation::All, Permission::Allow);
    Change::AddAcl(Acl {
        resource,
        pattern: Pattern::Literal,
        name: name.into(),
        user: user.into(),
        host,
        operation,
        permission,
    })
}

#[test]
fn only_an_exact_rule_makes_a_super_user() {
    let rules = [("*", "eve"), (SUPER_USERS_NAME, "*"), (SUPER_USERS_NAME, "bob")];
    let state =
        after(&SecurityState::default(), rules.map(|(name, user)| everything(Resource::Cluster, name, user)), 1);
    let is_super = |user| state.acls().is_super(Subject { user, address: [10, 0, 0, 1].into() });
    assert_eq!(["bob", "eve", "*"].map(is_super), [true, false, false]);
}

#[test]
fn hosts_that_would_never_match_are_refused() {
    for host in ["localhost", "10.0.0.0/33", "", "::ffff:10.0.0.0/120"] {
        assert_eq!(Host::parse(host), None, "{host}");
    }
}

#[test]
fn a_new_password_keeps_the_user_and_a_removal_does_not() {
    let set = |password: Option<&str>| {
        let keys = password.map(|password| Keys::new(Hash::Sha512, &Secret::new(password)));
        let credential = keys.map(|keys| Credential { salt: vec![1], iterations: 4096, keys, since: ImageVersion(0) });
        [Change::Credential { user: "bob".into(), hash: Hash::Sha512, credential }]
    };
    let mut state = SecurityState::default();
    let since = [(Some("a"), 1), (Some("b"), 2), (None, 3), (Some("b"), 4)].map(|(password, version)| {
        state = after(&state, set(password), version);
        state.credential("bob", Hash::Sha512).map(|credential| credential.since.0)
    });
    assert_eq!(since, [Some(1), Some(1), None, Some(4)]);
}

#[test]
fn quotas_apply_in_the_order_of_kafka() {
    use Name::{Any, Default};
    let (bob, app) = (Name::Exact("bob".into()), Name::Exact("app".into()));
    let order = [
        (&bob, &app),
        (&bob, &Default),
        (&bob, &Any),
        (&Default, &app),
        (&Default, &Default),
        (&Default, &Any),
        (&Any, &app),
        (&Any, &Default),
    ];
    let order = order.map(|(user, client)| Entity { user: user.clone(), client: client.clone(), address: Any });
    let set = |entity: &Entity, quota| Change::Quota { entity: entity.clone(), key: QuotaKey::ProducerBytes, quota };
    let mut state = after(&SecurityState::default(), order.iter().map(|entity| set(entity, Quota::new(1.0))), 1);
    for entity in &order {
        assert_eq!(state.quotas().find(QuotaKey::ProducerBytes, "bob", "app").unwrap().0, entity);
        assert_eq!(state.quotas().find(QuotaKey::ConsumerBytes, "bob", "app"), None);
        state = after(&state, [set(entity, None)], 2);
    }
    assert_eq!(state, SecurityState::default());
}

#[test]
fn rules_are_bounded_in_number_and_size() {
    for (count, width) in [(SECURITY_ENTRIES_MAX + 1, 1), (SECURITY_BYTES_MAX / 1000, 1000)] {
        let changes = (0..count).map(|number| everything(Resource::Topic, &format!("{number:width$}"), "bob"));
        assert_eq!(SecurityState::default().after(changes.collect(), ImageVersion(1)), Err(Refusal::SecurityFull));
    }
}

/// Imports an ACL for each topic. Returns the number of ACLs afterwards, and the kinds of the notes.
fn import(state: &mut SecurityState, source: &str, topics: &[String]) -> (usize, Vec<i8>) {
    let acls = topics.iter().map(|topic| everything(Resource::Topic, topic, "bob"));
    let plan = state.plan_import(source, &acls.map(|it| (it.key(), vec![it])).collect(), |_| true);
    *state = state.after_import(plan.changes, ImageVersion(1)).unwrap();
    (state.acls.len(), plan.notes.iter().map(|note| note.0).collect())
}

#[test]
fn only_its_source_brings_back_what_it_removed() {
    let (state, topics) = (&mut SecurityState::default(), ["a".to_owned()]);
    import(state, "old", &topics);
    assert_eq!(import(state, "old", &[]), (0, vec![REMOVED]));
    assert!(state.plan_import("old", &SourceEntries::new(), |_| true).changes.is_empty());
    assert_eq!(import(state, "", &topics), (0, vec![REMOVED_HERE]));
    assert_eq!(import(state, "other", &topics), (0, vec![REFUSED]));
    assert_eq!(import(state, "old", &topics), (1, vec![]));
}

#[test]
fn removals_apply_when_additions_do_not_fit() {
    // An ACL and its origin take over 2,000 bytes.
    let topics: Vec<_> = (0..SECURITY_BYTES_MAX / 1000).map(|number| format!("{number:1000}")).collect();
    let (state, count) = (&mut SecurityState::default(), SECURITY_BYTES_MAX / 2500);
    assert_eq!(import(state, "old", &topics[..count]), (count, vec![]));
    assert_eq!(import(state, "old", &topics[1..]), (count - 1, vec![REFUSED, REMOVED]));
    assert_eq!(import(state, "old", &topics[count..2 * count]).0, 0, "an import displaces no tombstone");
}

#[test]
fn no_import_brings_back_an_entry_whose_tombstone_gave_way() {
    let topics: Vec<_> = (0..SECURITY_BYTES_MAX / 1000).map(|number| format!("{number:1000}")).collect();
    let (mut state, count) = (SecurityState::default(), SECURITY_BYTES_MAX / 2500);
    let acls = |topics: &[String]| Vec::from_iter(topics.iter().map(|it| everything(Resource::Topic, it, "bob")));
    let late =
        state.plan_import("old", &acls(&topics[..1]).into_iter().map(|it| (it.key(), vec![it])).collect(), |_| true);
    import(&mut state, "old", &topics[..count]);
    import(&mut state, "old", &topics[count - 1..count]);
    let local = acls(&topics[count..count * 5 / 2]);
    state = after(&state, local.clone(), 2);
    assert!(!state.origins.contains_key(&acls(&topics[..1])[0].key()), "the first tombstone is dropped");
    state = after(&state, local.iter().map(Change::removal), 3);

    for source in ["", "other"] {
        assert_eq!(import(&mut state, source, &topics[..1]), (1, vec![REFUSED]));
    }
    assert_eq!(state.after_import(late.changes, ImageVersion(4)).as_ref(), Ok(&state));
    assert_eq!(import(&mut state, "old", &topics[..1]), (0, vec![REFUSED, REMOVED]), "removals still apply");
    state = after(&state, acls(&topics[..1]), 5);
    assert_eq!(import(&mut state, "old", &topics[..1]), (1, vec![]), "it was added by hand");
}
