//! Replicas that follow the tier rules of a policy.

use super::*;

fn tiers() -> Policy {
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

fn tiered() -> Vec<Candidate> {
    let mut all = places(&["s", "d", "r"]);
    for (n, tier) in ["ssd", "disk", "archive"].into_iter().enumerate() {
        all[n + 1].settings.tier = Some(tier.into());
    }
    all
}

#[test]
fn tiers_follow_one_another_in_order_and_by_age() {
    let aged = |days: i64, copies: &[(&str, CopyState)]| ContentRecord {
        created_s: NOW.seconds - days * 86_400,
        ..record(copies)
    };
    let policy = tiers();
    let new = aged(0, &[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &policy, tiered())), ["Send s"], "tier order applies");

    let then = aged(0, &[("local", Verified), ("s", Verified)]);
    assert_eq!(jobs(&planned(&then, &policy, tiered())), ["Send d"]);

    let both = &[("local", Verified), ("s", Verified), ("d", Verified)];
    assert_eq!(planned(&aged(29, both), &policy, tiered()).plan, Plan::Satisfied);
    assert_eq!(jobs(&planned(&aged(30, both), &policy, tiered())), ["Release s"]);
    assert_eq!(jobs(&planned(&aged(90, both), &policy, tiered())), ["Send r"]);

    let old = aged(90, &[("local", Verified), ("s", Verified), ("d", Verified), ("r", Verified)]);
    assert_eq!(jobs(&planned(&old, &policy, tiered())), ["Release s"]);
}

#[test]
fn target_skips_tiers_outside_their_age_range() {
    for (days, wanted) in [(0, ["Send s", "Send d"]), (40, ["Send d", ""])] {
        let new = ContentRecord {
            created_s: NOW.seconds - days * 86_400,
            ..record(&[("local", Verified)])
        };

        let policy = Policy { target: 4, ..tiers() };
        let places = Locations::new(tiered());
        let moment = Moment { places: &places, now: NOW, proof_age: DAY };
        let root = cid::of_raw(b"root");
        let coming = forecast(&Content { root: &root, record: &new, policy: &policy }, &moment);
        let steps: Vec<String> =
            coming.steps.iter().map(|step| format!("{:?} {}", step.job, step.place)).collect();
        let wanted: Vec<&str> = wanted.into_iter().filter(|step| !step.is_empty()).collect();
        assert_eq!(steps, wanted, "{days} days old");

        let Plan::Stuck(reason) = coming.end.plan else { panic!("{:?}", coming.end) };
        assert!(reason.contains("r: its tier does not hold files of this age"), "{reason}");
    }
}

#[test]
fn offline_tier_is_reported_and_skipped() {
    let mut all = tiered();
    all[1].state = BackendState::Down;
    (all[1].readable, all[1].available) = (false, false);
    let new = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &tiers(), all.clone())), ["Send d"]);
    let waits = record(&[("local", Verified), ("d", Verified)]);
    let Plan::Stuck(reason) = planned(&waits, &tiers(), all).plan else { panic!() };
    assert!(reason.contains("tier ssd has 0 of 1 copies"), "{reason}");
}

#[test]
fn tier_copies_beyond_max_are_not_created() {
    let rules: Policy = "min=2,target=2,max=2,tiers=ssd:1/disk:1".parse().unwrap();
    let new = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &rules, tiered())), ["Send s"]);

    let full = record(&[("local", Verified), ("s", Verified)]);
    let Plan::Stuck(reason) = planned(&full, &rules, tiered()).plan else { panic!() };
    assert!(reason.contains("tier disk has 0 of 1 copies: max=2 allows no more"), "{reason}");

    // A replica that no tier needs does not block a tier's replica.
    let other = record(&[("local", Verified), ("r", Verified)]);
    assert_eq!(jobs(&planned(&other, &rules, tiered())), ["Send s"]);

    // That replica is then released, whatever its rank.
    let three = record(&[("local", Verified), ("r", Verified), ("s", Verified)]);
    for prefer in ["r", "s"] {
        let rules = Policy { prefer: [prefer.parse().unwrap()].into(), ..rules.clone() };
        assert_eq!(jobs(&planned(&three, &rules, tiered())), ["Release r"]);
    }
}

#[test]
fn recently_read_content_stays_in_access_tier() {
    let rules: Policy =
        "min=1,target=1,max=2,tiers=near:1:until=30d:by=access/far:1:after=30d:by=access"
            .parse()
            .unwrap();
    let tiered = || {
        let mut all = places(&["a", "b"]);
        all[1].settings.tier = Some("near".into());
        all[2].settings.tier = Some("far".into());
        all
    };

    let mut content = record(&[("local", Verified), ("a", Verified)]);
    let days = |days: u64| i64::try_from(DAY.as_secs() * days).unwrap();
    (content.created_s, content.accessed_s) = (NOW.seconds - days(90), NOW.seconds - days(90));
    assert_eq!(jobs(&planned(&content, &rules, tiered())), ["Send b"], "never read");
    content.accessed_s = NOW.seconds - days(2);
    let verdict = planned(&content, &rules, tiered());
    assert!(!matches!(&verdict.plan, Plan::Act(jobs) if !jobs.is_empty()), "{verdict:?}");
}
