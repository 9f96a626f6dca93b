//! Replicas that move from one backend to another.

use super::*;

/// Returns the stage and verdict of a content that is being migrated.
fn moving(
    record: &ContentRecord,
    policy: &Policy,
    all: Vec<Candidate>,
    (from, to): (&str, &str),
) -> (Stage, Verdict) {
    let mut places = Locations::new(all);
    let root = cid::of_raw(b"root");
    let from = from.parse().unwrap();
    let to = to.parse().unwrap();
    let mut moves = Moves::default();
    moves.add(root, &from, &to);
    places.moves = moves.into();
    let content = Content { root: &root, record, policy };
    let moment = Moment { places: &places, now: NOW, proof_age: DAY };
    (content.stage(&from, &to, &moment), plan(&content, &moment))
}

#[test]
fn migration_copies_verifies_then_releases() {
    let all = || places(&["a", "b", "c"]);
    let rules = policy(2, 3, 5);
    let route = ("a", "c");
    let mut held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let (stage, verdict) = moving(&held, &rules, all(), route);
    assert_eq!((stage, jobs(&verdict)), (Stage::Send, vec!["Send c".to_owned()]));

    held.copies.push(copy("c", Claimed));
    let (stage, verdict) = moving(&held, &rules, all(), route);
    assert_eq!((stage, jobs(&verdict)), (Stage::Leave, vec!["Verify c".to_owned()]));
    held.copies[3].state = Verified;
    assert_eq!(jobs(&moving(&held, &rules, all(), route).1), ["Release a"]);
    held.copies[1].state = Released;
    let (stage, verdict) = moving(&held, &rules, all(), route);
    assert_eq!((stage, verdict.plan), (Stage::Done, Plan::Satisfied));
    assert_eq!(planned(&held, &rules, all()).plan, Plan::Satisfied);
}

#[test]
fn migration_ends_when_max_blocks_a_tier() {
    let mut all = places(&["s", "t", "d"]);
    for (n, tier) in ["ssd", "ssd", "disk"].into_iter().enumerate() {
        all[n + 1].settings.tier = Some(tier.into());
    }

    let rules: Policy = "min=1,target=2,max=2,tiers=ssd:1/disk:1".parse().unwrap();
    let held = record(&[("local", Verified), ("s", Verified), ("t", Verified)]);
    let (stage, verdict) = moving(&held, &rules, all.clone(), ("s", "t"));
    assert_eq!((stage, jobs(&verdict)), (Stage::Leave, vec!["Release s".to_owned()]));

    // If the tier's backend is merely unreachable, releases wait for its replica.
    let rules: Policy = "min=1,target=2,max=3,tiers=ssd:1/disk:1".parse().unwrap();
    all[3].state = BackendState::Down;
    (all[3].readable, all[3].available) = (false, false);
    let Plan::Stuck(reason) = moving(&held, &rules, all, ("s", "t")).1.plan else { panic!() };
    assert!(reason.contains("tier disk has 0 of 1 copies"), "{reason}");
}

#[test]
fn migration_obeys_policy_and_waits_for_backend() {
    let held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let stage = |rules: &Policy, change: &dyn Fn(&mut [Candidate])| {
        let mut all = places(&["a", "b", "c"]);
        change(&mut all);
        let (stage, verdict) = moving(&held, rules, all, ("a", "c"));
        if stage != Stage::Send && rules.target == 3 {
            assert_eq!(verdict.plan, Plan::Satisfied, "{stage:?}");
        }
        stage
    };

    let plain = policy(2, 3, 5);
    assert_eq!(stage(&plain, &|_| {}), Stage::Send);
    let excluding = Policy { exclude: ["c".parse().unwrap()].into(), ..plain.clone() };
    assert_eq!(stage(&excluding, &|_| {}), Stage::Stays("its policy wants no copy there"));

    let both = Stage::Stays("without both it would have fewer copies than its target");
    assert_eq!(stage(&plain, &|all| all[3].domains[0] = "b".into()), both);
    assert_eq!(stage(&policy(2, 4, 5), &|_| {}), both);

    let waits = stage(&plain, &|all| {
        all[3].state = BackendState::Down;
        (all[3].readable, all[3].available) = (false, false);
    });
    assert_eq!(waits, Stage::Waits("the place it goes to is down"));

    let small = stage(&plain, &|all| all[3].space = Some((1000, 5)));
    assert_eq!(small, Stage::Waits("the place it goes to has too little space"));
}

#[test]
fn missing_copy_goes_to_replacement_backend() {
    let mut all = places(&["a", "b", "c", "d"]);
    all[1].draining = true;
    for policy in
        [policy(2, 3, 5), Policy { prefer: ["b".parse().unwrap()].into(), ..policy(2, 3, 5) }]
    {
        for n in 0..20u8 {
            let mut places = Locations::new(all.clone());
            let pair = ("a".parse().unwrap(), "d".parse().unwrap());
            places.moves = Moves::of_pairs(vec![pair]).into();
            let root = cid::of_raw(&[n]);
            let held = record(&[("local", Verified), ("a", Verified), ("c", Verified)]);
            let content = Content { root: &root, record: &held, policy: &policy };
            let verdict = plan(&content, &Moment { places: &places, now: NOW, proof_age: DAY });
            assert_eq!(jobs(&verdict), ["Send d"]);
        }
    }
}
