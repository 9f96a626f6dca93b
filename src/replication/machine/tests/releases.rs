//! When a surplus replica may be released.

use super::*;

#[test]
fn trim_to_max_releases_worst_placed_first() {
    let mut all = places(&["a", "b", "c", "d"]);
    let full = record(&[
        ("local", Verified),
        ("a", Verified),
        ("b", Verified),
        ("c", Verified),
        ("d", Verified),
    ]);

    let mut rules = policy(1, 2, 3);
    rules.prefer = BTreeSet::from(["b".parse().unwrap()]);
    all[4].state = BackendState::Degraded;
    let verdict = planned(&full, &rules, all);
    assert_eq!(verdict.pin, PinState::OverMax);

    let jobs = jobs(&verdict);
    assert_eq!(jobs.len(), 2, "{jobs:?}");
    assert!(jobs.contains(&"Release d".to_owned()), "d has errors: {jobs:?}");
    assert!(!jobs.iter().any(|job| job.ends_with(" b") || job.ends_with(" local")), "{jobs:?}");
}

#[test]
fn release_needs_enough_fresh_verifications() {
    let all = || places(&["a", "b", "c"]);
    let claimed = record(&[("local", Verified), ("a", Claimed), ("b", Verified), ("c", Verified)]);
    let mut rules = policy(2, 2, 2);
    rules.prefer = ["a", "b"].map(|id| id.parse().unwrap()).into();

    let mut trimmed = claimed.clone();
    trimmed.copies.retain(|copy| copy.backend.as_str() != "b");
    // `c` is surplus. `local` and `a` remain, but `a` is unverified.
    assert_eq!(jobs(&planned(&trimmed, &rules, all())), ["Verify a"]);

    let mut old = trimmed.clone();
    old.copies[1].state = Verified;
    assert_eq!(jobs(&planned(&old, &rules, all())), ["Release c"]);
    old.copies[1].at = Timestamp { seconds: NOW.seconds - 90_000, nanoseconds: 0 };
    assert_eq!(jobs(&planned(&old, &rules, all())), ["Verify a"], "stale verification");
}

#[test]
fn release_needs_enough_confirmations() {
    let all = places(&["a", "b", "c"]);
    let full = record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Verified)]);
    let root = cid::of_raw(b"root");
    let places = Locations::new(all);
    let policy = policy(2, 3, 3);
    let moment = Moment { places: &places, now: NOW, proof_age: DAY };
    let content = Content { root: &root, record: &full, policy: &policy };

    let Plan::Act(jobs) = plan(&content, &moment).plan else { panic!() };
    let [(gone, Job::Release)] = jobs.as_slice() else { panic!("{jobs:?}") };
    let witnesses = content.witnesses(&moment);
    assert_eq!(witnesses.len(), 3);
    assert!(content.may_release(gone, &witnesses, &moment));
    assert!(!content.may_release(gone, &witnesses[1..], &moment));

    let mut record = full.clone();
    let refused = Outcome::Released(witnesses[1..].to_vec());
    assert!(!apply(&root, &mut record, &policy, (gone, &refused), &moment));
    assert_eq!(record, full);
}

#[test]
fn drain_releases_copies_after_replacement() {
    let mut all = places(&["a", "b", "c"]);
    all[1].draining = true;
    let held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(jobs(&planned(&held, &policy(2, 3, 5), all.clone())), ["Send c"]);

    let mut moved = held.clone();
    moved.copies.push(copy("c", Claimed));
    assert_eq!(jobs(&planned(&moved, &policy(2, 3, 5), all.clone())), ["Verify c"]);
    moved.copies[3].state = Verified;
    assert_eq!(jobs(&planned(&moved, &policy(2, 3, 5), all.clone())), ["Release a"]);

    // With no other backend the replica stays, and the plan gives the reason.
    all.truncate(2);
    let last = record(&[("local", Verified), ("a", Verified)]);
    let Plan::Stuck(reason) = planned(&last, &policy(2, 3, 5), all).plan else { panic!() };
    assert!(reason.contains("cannot release the surplus copy at a: 1 of 2"), "{reason}");
}
