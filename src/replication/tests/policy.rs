//! Tests of policy parsing, formatting and validation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairnfs_base::types::BackendId;
use proptest::prelude::*;
use proptest::strategy::Strategy as Generator;

use crate::{Domain, Level, OnDegraded, Policy, Strategy, TierClock, TierRule, WaitOn};

fn ids() -> impl Generator<Value = BTreeSet<BackendId>> {
    let id = "[a-c][a-z0-9._-]{0,3}".prop_map(|id| id.parse().unwrap());
    prop::collection::btree_set(id, 0..4)
}

fn tier() -> impl Generator<Value = TierRule> {
    let until = prop::option::of(1u64..10_000_000);
    let by = prop_oneof![Just(TierClock::Age), Just(TierClock::Access)];
    ("[A-Za-z0-9._-]{1,8}", 1u8..4, 0u64..10_000_000, until, by).prop_map(
        |(tier, copies, after, until, by)| TierRule {
            tier,
            copies,
            after: Duration::from_secs(after),
            until: until.map(|length| Duration::from_secs(after + length)),
            by,
        },
    )
}

fn levels() -> impl Generator<Value = Level> {
    prop_oneof![
        Just(Level::LocalDurability),
        Just(Level::Single),
        Just(Level::Quorum),
        Just(Level::All),
        Just(Level::Tiered),
        Just(Level::Progressive),
    ]
}

fn domains() -> impl Generator<Value = Domain> {
    prop_oneof![
        Just(Domain::Device),
        Just(Domain::Host),
        Just(Domain::Site),
        Just(Domain::Provider)
    ]
}

fn strategies() -> impl Generator<Value = Strategy> {
    prop_oneof![
        Just(Strategy::Balanced),
        Just(Strategy::Performance),
        Just(Strategy::Cost),
        Just(Strategy::Priority),
        Just(Strategy::Size),
        Just(Strategy::Custom),
    ]
}

fn weights() -> impl Generator<Value = BTreeMap<BackendId, u32>> {
    let id = "[a-z]{1,3}".prop_map(|id| id.parse::<BackendId>().unwrap());
    prop::collection::btree_map(id, 0u32..1000, 0..4)
}

/// Generates `[min, target, max]`, in ascending order.
fn copy_counts() -> impl Generator<Value = [u8; 3]> {
    prop::array::uniform3(1u8..=100).prop_map(|mut counts| {
        counts.sort_unstable();
        counts
    })
}

prop_compose! {
    /// Generates policies whose fields are each valid, but may contradict one another.
    fn unchecked_policies()(
        counts in copy_counts(),
        level in levels(),
        wait_on in prop_oneof![Just(WaitOn::Close), Just(WaitOn::Fsync)],
        on_degraded in prop_oneof![Just(OnDegraded::Queue), Just(OnDegraded::Fail)],
        distinct in domains(),
        strategy in strategies(),
        weights in weights(),
        prefer in ids(),
        exclude in ids(),
        tiers in prop::collection::vec(tier(), 0..4),
    ) -> Policy {
        let [min, target, max] = counts;
        Policy {
            min,
            target,
            max,
            level,
            wait_on,
            on_degraded,
            distinct,
            strategy,
            weights,
            prefer,
            exclude,
            tiers,
        }
    }
}

/// Resolves the contradictions between the fields of a generated policy.
fn make_consistent(mut policy: Policy) -> Policy {
    /// Three generated tiers of three copies each, and the one that is added here.
    const MAX_TIER_COPIES: u8 = 10;

    if policy.strategy != Strategy::Custom {
        policy.weights.clear();
    }
    policy.exclude.retain(|id| !policy.prefer.contains(id));

    if policy.level == Level::Tiered || !policy.tiers.is_empty() {
        let at_every_age = TierRule {
            tier: "disk".into(),
            copies: 1,
            after: Duration::ZERO,
            until: None,
            by: TierClock::Age,
        };
        policy.tiers.insert(0, at_every_age);
        policy.min = 1;
        policy.max = policy.max.max(MAX_TIER_COPIES);
    }
    policy
}

/// Generates valid policies that exercise every field.
fn policies() -> impl Generator<Value = Policy> {
    unchecked_policies().prop_map(make_consistent)
}

/// Returns the value of `key` in the text form of a policy.
fn value_of(policy: &Policy, key: &str) -> String {
    let (_, value) = policy.parts().into_iter().find(|(name, _)| *name == key).unwrap();
    value
}

proptest! {
    #[test]
    fn policy_round_trips_through_text_and_json(policy in policies()) {
        prop_assert_eq!(policy.to_string().parse::<Policy>(), Ok(policy.clone()));
        let json = serde_json::to_string(&policy).unwrap();
        prop_assert_eq!(serde_json::from_str::<Policy>(&json).unwrap(), policy);
    }

    #[test]
    fn override_changes_only_named_keys(policy in policies(), other in policies()) {
        let distinct = value_of(&other, "distinct");
        let changed = policy.overridden_by(&format!("distinct={distinct},wait_on=fsync")).unwrap();
        let expected =
            Policy { distinct: other.distinct, wait_on: WaitOn::Fsync, ..policy.clone() };
        prop_assert_eq!(changed, expected);
        prop_assert_eq!(policy.overridden_by("").unwrap(), policy.clone());

        // Overriding every key replaces the whole policy.
        let every_key: Vec<String> = other.parts().map(|(key, value)| format!("{key}={value}")).into();
        prop_assert_eq!(policy.overridden_by(&every_key.join(",")).unwrap(), other);
    }

    #[test]
    fn level_is_capped_by_target_and_locations(policy in policies(), locations in 1usize..9) {
        let selected = locations.min(usize::from(policy.target));
        let wait = policy.copies_to_wait_for(selected, true);
        let tier = policy.tiers.first().map_or(1, |tier| usize::from(tier.copies));
        prop_assert!(wait >= 1 && wait <= usize::from(policy.target).max(2).max(tier));
        if policy.level == Level::All {
            prop_assert_eq!(wait, selected);
        }
    }

    #[test]
    fn any_text_parses_or_yields_an_error(text in "\\PC{0,40}") {
        if let Err(error) = text.parse::<Policy>() {
            prop_assert!(!error.reason.is_empty());
        }
    }
}

#[test]
fn policy_errors_suggest_a_fix() {
    for (text, hint) in [
        ("min", "key=value"),
        ("minimum=2", "use min, target, max, level, wait_on, on_degraded, distinct, strategy"),
        ("min=0", "from 1 to 100"),
        ("max=101", "from 1 to 100"),
        ("min=4", "min <= target <= max does not hold for min=4, target=3 (inherited), max=5"),
        ("target=9", "does not hold"),
        ("level=SOME", "LOCAL_DURABILITY, SINGLE, QUORUM, ALL, TIERED or PROGRESSIVE"),
        ("wait_on=open", "close or fsync"),
        ("on_degraded=panic", "queue or fail"),
        ("distinct=room", "device, host, site or provider"),
        ("strategy=best", "balanced, performance, cost, priority, size or custom"),
        ("weights=a:3", "strategy=custom"),
        ("strategy=custom,weights=a", "BACKEND:NUMBER"),
        ("strategy=custom,weights=a:1/a:2", "`a` is listed twice"),
        ("prefer=A", "not a backend id"),
        ("prefer=a/b,exclude=b", "`b` is both preferred and excluded"),
        ("exclude=local", "every write lands in the local store first"),
        ("level=TIERED", "name tiers="),
        ("level=TIERED,tiers=ssd:2:after=1d/disk:2", "does not apply to new files"),
        ("tiers=ssd", "from 1 to 100"),
        ("tiers=:2", "name of a tier"),
        ("tiers=ssd:2:until=soon", "is not a duration"),
        ("tiers=ssd:2:until=10ms", "whole seconds"),
        ("tiers=ssd:2:for=1d", "after=TIME, until=TIME or by=age|access"),
        ("tiers=ssd:2:after=1d:until=1d/disk:2", "until= must be later than after="),
        ("tiers=ssd:2:until=30d", "0 copies are required for a file that is 30d old"),
        ("tiers=ssd:1/disk:1:after=1h", "1 copies are required for a file that is 0s old"),
        (
            "tiers=a:3/b:3",
            "6 copies are required for a file that is 0s old and was read 0s ago, above max=5",
        ),
        ("max=3,tiers=disk:2/b:2:after=90d:by=access", "read 90d ago, above max=3"),
    ] {
        let error = text.parse::<Policy>().unwrap_err().to_string();
        assert!(error.contains(hint), "{text}: {error}");
    }

    let long = format!("prefer={}", "a/".repeat(2000));
    assert!(long.parse::<Policy>().unwrap_err().to_string().contains("at most 2048"));
}

#[test]
fn all_keys_parse_and_empty_lists_clear() {
    let text = "min=2,target=3,max=5,level=TIERED,wait_on=close,on_degraded=queue,distinct=site,\
        strategy=custom,weights=a:3/b:1,prefer=a/b,exclude=c,\
        tiers=ssd:1:until=30d/disk:2/archive:1:after=90d:by=access";
    let policy: Policy = text.parse().unwrap();
    assert_eq!(policy.to_string(), text);

    let ages: Vec<_> = policy.tiers.iter().map(|tier| (tier.after.as_secs(), tier.until)).collect();
    let days = |n: u64| Duration::from_secs(n * 86_400);
    assert_eq!(ages, [(0, Some(days(30))), (0, None), (90 * 86_400, None)]);

    let json = serde_json::to_value(&policy).unwrap();
    assert_eq!(json["tiers"][0]["until"], "30d");

    let clearing =
        "level=QUORUM,distinct=device,strategy=balanced,weights=,prefer=,exclude=,tiers=";
    assert_eq!(policy.overridden_by(clearing).unwrap(), Policy::default());
    let tiered: Policy = "tiers=a:2:after=0s:until=1d2h3m4s/b:2".parse().unwrap();
    assert_eq!(value_of(&tiered, "tiers"), "a:2:until=1d2h3m4s/b:2");
}

#[test]
fn errors_contain_no_control_characters() {
    for text in ["min=1\n2", "\x1b[2Jx", "level=a\x1bb"] {
        let error = text.parse::<Policy>().unwrap_err().to_string();
        assert!(!error.contains(char::is_control), "{error:?}");
    }
}
