//! Replicas that move from one backend to another.

use super::*;

/// Returns the stage and verdict of a content that is being migrated.
fn plan_migration(
    record: &ContentRecord,
    policy: &Policy,
    candidates: Vec<Candidate>,
    from: &str,
    to: &str,
) -> (Stage, Verdict) {
    let mut locations = Locations::new(candidates);
    let root = cid::of_raw(b"root");
    let from = from.parse().unwrap();
    let to = to.parse().unwrap();
    let mut moves = Moves::default();
    moves.add(root, &from, &to);
    locations.moves = moves.into();
    let content = Content { root: &root, record, policy };
    let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
    (content.stage(&from, &to, &moment), plan(&content, &moment))
}

#[test]
fn migration_copies_verifies_then_releases() {
    let candidates = || local_and(&["a", "b", "c"]);
    let rules = policy(2, 3, 5);

    let mut stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let (stage, verdict) = plan_migration(&stored, &rules, candidates(), "a", "c");
    assert_eq!((stage, jobs(&verdict)), (Stage::Send, vec!["Send c".to_owned()]));

    stored.copies.push(copy("c", Claimed));
    let (stage, verdict) = plan_migration(&stored, &rules, candidates(), "a", "c");
    assert_eq!((stage, jobs(&verdict)), (Stage::Leave, vec!["Verify c".to_owned()]));

    stored.copies[3].state = Verified;
    assert_eq!(jobs(&plan_migration(&stored, &rules, candidates(), "a", "c").1), ["Release a"]);

    stored.copies[1].state = Released;
    let (stage, verdict) = plan_migration(&stored, &rules, candidates(), "a", "c");
    assert_eq!((stage, verdict.plan), (Stage::Done, Plan::Satisfied));
    assert_eq!(planned(&stored, &rules, candidates()).plan, Plan::Satisfied);
}

#[test]
fn migration_ends_when_max_blocks_a_tier() {
    let mut candidates = local_and(&["s", "t", "d"]);
    for (n, tier) in ["ssd", "ssd", "disk"].into_iter().enumerate() {
        candidates[n + 1].settings.tier = Some(tier.into());
    }

    let rules: Policy = "min=1,target=2,max=2,tiers=ssd:1/disk:1".parse().unwrap();
    let stored = record(&[("local", Verified), ("s", Verified), ("t", Verified)]);
    let (stage, verdict) = plan_migration(&stored, &rules, candidates.clone(), "s", "t");
    assert_eq!((stage, jobs(&verdict)), (Stage::Leave, vec!["Release s".to_owned()]));

    // If the tier's backend is merely unreachable, releases wait for its replica.
    let rules: Policy = "min=1,target=2,max=3,tiers=ssd:1/disk:1".parse().unwrap();
    take_offline(&mut candidates[3]);
    let Plan::Stuck(reason) = plan_migration(&stored, &rules, candidates, "s", "t").1.plan else {
        panic!()
    };
    assert!(reason.contains("tier disk has 0 of 1 copies"), "{reason}");
}

#[test]
fn migration_obeys_policy_and_waits_for_backend() {
    let stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let stage = |rules: &Policy, change: &dyn Fn(&mut [Candidate])| {
        let mut candidates = local_and(&["a", "b", "c"]);
        change(&mut candidates);
        let (stage, verdict) = plan_migration(&stored, rules, candidates, "a", "c");
        if stage != Stage::Send && rules.target == 3 {
            assert_eq!(verdict.plan, Plan::Satisfied, "{stage:?}");
        }
        stage
    };

    let default_rules = policy(2, 3, 5);
    assert_eq!(stage(&default_rules, &|_| {}), Stage::Send);

    let excluding = Policy { exclude: ["c".parse().unwrap()].into(), ..default_rules.clone() };
    assert_eq!(stage(&excluding, &|_| {}), Stage::Stays("its policy wants no copy there"));

    let below_target = Stage::Stays("without both it would have fewer copies than its target");
    assert_eq!(
        stage(&default_rules, &|candidates| candidates[3].domains[0] = "b".into()),
        below_target
    );
    assert_eq!(stage(&policy(2, 4, 5), &|_| {}), below_target);

    let target_down = stage(&default_rules, &|candidates| {
        take_offline(&mut candidates[3]);
    });
    assert_eq!(target_down, Stage::Waits("the place it goes to is down"));

    let target_full = stage(&default_rules, &|candidates| candidates[3].space = Some((1000, 5)));
    assert_eq!(target_full, Stage::Waits("the place it goes to has too little space"));
}

#[test]
fn missing_copy_goes_to_replacement_backend() {
    let mut candidates = local_and(&["a", "b", "c", "d"]);
    candidates[1].draining = true;
    for policy in
        [policy(2, 3, 5), Policy { prefer: ["b".parse().unwrap()].into(), ..policy(2, 3, 5) }]
    {
        for n in 0..20u8 {
            let mut locations = Locations::new(candidates.clone());
            let pair = ("a".parse().unwrap(), "d".parse().unwrap());
            locations.moves = Moves::of_pairs(vec![pair]).into();
            let root = cid::of_raw(&[n]);
            let stored = record(&[("local", Verified), ("a", Verified), ("c", Verified)]);
            let content = Content { root: &root, record: &stored, policy: &policy };
            let verdict = plan(&content, &Moment { places: &locations, now: NOW, proof_age: DAY });
            assert_eq!(jobs(&verdict), ["Send d"]);
        }
    }
}
