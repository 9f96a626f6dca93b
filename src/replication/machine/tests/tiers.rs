//! Replicas that follow the tier rules of a policy.

use super::*;

fn tiered_policy() -> Policy {
    let rule = |tier: &str, copies, after: u64, until: Option<u64>| TierRule {
        tier: tier.into(),
        copies,
        after: Duration::from_hours(24 * after),
        until: until.map(|days| Duration::from_hours(24 * days)),
        by: TierClock::Age,
    };

    Policy {
        level: Level::Tiered,
        tiers: vec![
            rule("ssd", 1, 0, Some(30)),
            rule("disk", 1, 0, None),
            rule("archive", 1, 90, None),
        ],
        ..policy(1, 2, 5)
    }
}

fn tiered_candidates() -> Vec<Candidate> {
    let mut candidates = local_and(&["s", "d", "r"]);
    for (n, tier) in ["ssd", "disk", "archive"].into_iter().enumerate() {
        candidates[n + 1].settings.tier = Some(tier.into());
    }
    candidates
}

#[test]
fn tiers_follow_one_another_in_order_and_by_age() {
    let aged = |days: i64, copies: &[(&str, CopyState)]| ContentRecord {
        created_s: NOW.seconds - days * 86_400,
        ..record(copies)
    };
    let policy = tiered_policy();

    let new = aged(0, &[("local", Verified)]);
    assert_eq!(
        jobs(&planned(&new, &policy, tiered_candidates())),
        ["Send s"],
        "tier order applies"
    );

    let on_ssd = aged(0, &[("local", Verified), ("s", Verified)]);
    assert_eq!(jobs(&planned(&on_ssd, &policy, tiered_candidates())), ["Send d"]);

    let on_ssd_and_disk = &[("local", Verified), ("s", Verified), ("d", Verified)];
    assert_eq!(
        planned(&aged(29, on_ssd_and_disk), &policy, tiered_candidates()).plan,
        Plan::Satisfied
    );
    assert_eq!(
        jobs(&planned(&aged(30, on_ssd_and_disk), &policy, tiered_candidates())),
        ["Release s"]
    );
    assert_eq!(
        jobs(&planned(&aged(90, on_ssd_and_disk), &policy, tiered_candidates())),
        ["Send r"]
    );

    let old = aged(90, &[("local", Verified), ("s", Verified), ("d", Verified), ("r", Verified)]);
    assert_eq!(jobs(&planned(&old, &policy, tiered_candidates())), ["Release s"]);
}

#[test]
fn target_skips_tiers_outside_their_age_range() {
    for (days, expected) in [(0, ["Send s", "Send d"]), (40, ["Send d", ""])] {
        let new = ContentRecord {
            created_s: NOW.seconds - days * 86_400,
            ..record(&[("local", Verified)])
        };

        let policy = Policy { target: 4, ..tiered_policy() };
        let locations = Locations::new(tiered_candidates());
        let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
        let root = cid::of_raw(b"root");
        let prediction = forecast(&Content { root: &root, record: &new, policy: &policy }, &moment);
        let steps: Vec<String> =
            prediction.steps.iter().map(|step| format!("{:?} {}", step.job, step.place)).collect();
        let expected: Vec<&str> = expected.into_iter().filter(|step| !step.is_empty()).collect();
        assert_eq!(steps, expected, "{days} days old");

        let Plan::Stuck(reason) = prediction.end.plan else { panic!("{:?}", prediction.end) };
        assert!(reason.contains("r: its tier does not hold files of this age"), "{reason}");
    }
}

#[test]
fn offline_tier_is_reported_and_skipped() {
    let mut candidates = tiered_candidates();
    take_offline(&mut candidates[1]);

    let new = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &tiered_policy(), candidates.clone())), ["Send d"]);

    let on_disk = record(&[("local", Verified), ("d", Verified)]);
    let Plan::Stuck(reason) = planned(&on_disk, &tiered_policy(), candidates).plan else {
        panic!()
    };
    assert!(reason.contains("tier ssd has 0 of 1 copies"), "{reason}");
}

#[test]
fn tier_copies_beyond_max_are_not_created() {
    let rules: Policy = "min=2,target=2,max=2,tiers=ssd:1/disk:1".parse().unwrap();
    let new = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &rules, tiered_candidates())), ["Send s"]);

    let at_max = record(&[("local", Verified), ("s", Verified)]);
    let Plan::Stuck(reason) = planned(&at_max, &rules, tiered_candidates()).plan else { panic!() };
    assert!(reason.contains("tier disk has 0 of 1 copies: max=2 allows no more"), "{reason}");

    // A replica that no tier needs does not block a tier's replica.
    let on_archive = record(&[("local", Verified), ("r", Verified)]);
    assert_eq!(jobs(&planned(&on_archive, &rules, tiered_candidates())), ["Send s"]);

    // That replica is then released, whatever its rank.
    let over_max = record(&[("local", Verified), ("r", Verified), ("s", Verified)]);
    for prefer in ["r", "s"] {
        let rules = Policy { prefer: [prefer.parse().unwrap()].into(), ..rules.clone() };
        assert_eq!(jobs(&planned(&over_max, &rules, tiered_candidates())), ["Release r"]);
    }
}

#[test]
fn recently_read_content_stays_in_access_tier() {
    let rules: Policy =
        "min=1,target=1,max=2,tiers=near:1:until=30d:by=access/far:1:after=30d:by=access"
            .parse()
            .unwrap();
    let tiered_candidates = || {
        let mut candidates = local_and(&["a", "b"]);
        candidates[1].settings.tier = Some("near".into());
        candidates[2].settings.tier = Some("far".into());
        candidates
    };

    let mut content = record(&[("local", Verified), ("a", Verified)]);
    let days = |days: u64| i64::try_from(DAY.as_secs() * days).unwrap();
    content.created_s = NOW.seconds - days(90);
    content.accessed_s = content.created_s;
    assert_eq!(jobs(&planned(&content, &rules, tiered_candidates())), ["Send b"], "never read");

    content.accessed_s = NOW.seconds - days(2);
    let verdict = planned(&content, &rules, tiered_candidates());
    assert!(!matches!(&verdict.plan, Plan::Act(jobs) if !jobs.is_empty()), "{verdict:?}");
}
