//! When a surplus replica may be released.

use super::*;

#[test]
fn trim_to_max_releases_worst_placed_first() {
    let mut candidates = local_and(&["a", "b", "c", "d"]);
    let full = record(&[
        ("local", Verified),
        ("a", Verified),
        ("b", Verified),
        ("c", Verified),
        ("d", Verified),
    ]);

    let mut rules = policy(1, 2, 3);
    rules.prefer = BTreeSet::from(["b".parse().unwrap()]);
    candidates[4].state = BackendState::Degraded;
    let verdict = planned(&full, &rules, candidates);
    assert_eq!(verdict.pin, PinState::OverMax);

    let jobs = jobs(&verdict);
    assert_eq!(jobs.len(), 2, "{jobs:?}");
    assert!(jobs.contains(&"Release d".to_owned()), "d has errors: {jobs:?}");
    assert!(!jobs.iter().any(|job| job.ends_with(" b") || job.ends_with(" local")), "{jobs:?}");
}

#[test]
fn release_needs_enough_fresh_verifications() {
    let candidates = || local_and(&["a", "b", "c"]);
    let claimed = record(&[("local", Verified), ("a", Claimed), ("b", Verified), ("c", Verified)]);
    let mut rules = policy(2, 2, 2);
    rules.prefer = ["a", "b"].map(|id| id.parse().unwrap()).into();

    let mut trimmed = claimed.clone();
    trimmed.copies.retain(|copy| copy.backend.as_str() != "b");
    // `c` is surplus. `local` and `a` remain, but `a` is unverified.
    assert_eq!(jobs(&planned(&trimmed, &rules, candidates())), ["Verify a"]);

    let mut verified = trimmed.clone();
    verified.copies[1].state = Verified;
    assert_eq!(jobs(&planned(&verified, &rules, candidates())), ["Release c"]);

    verified.copies[1].at = Timestamp { seconds: NOW.seconds - 90_000, nanoseconds: 0 };
    assert_eq!(jobs(&planned(&verified, &rules, candidates())), ["Verify a"], "stale verification");
}

#[test]
fn release_needs_enough_confirmations() {
    let candidates = local_and(&["a", "b", "c"]);
    let full = record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Verified)]);
    let root = cid::of_raw(b"root");
    let locations = Locations::new(candidates);
    let policy = policy(2, 3, 3);
    let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
    let content = Content { root: &root, record: &full, policy: &policy };

    let Plan::Act(jobs) = plan(&content, &moment).plan else { panic!() };
    let [(surplus, Job::Release)] = jobs.as_slice() else { panic!("{jobs:?}") };
    let witnesses = content.witnesses(&moment);
    assert_eq!(witnesses.len(), 3);
    assert!(content.may_release(surplus, &witnesses, &moment));
    assert!(!content.may_release(surplus, &witnesses[1..], &moment));

    let mut record = full.clone();
    let refused = Outcome::Released(witnesses[1..].to_vec());
    assert!(!apply(&root, &mut record, &policy, (surplus, &refused), &moment));
    assert_eq!(record, full);
}

#[test]
fn drain_releases_copies_after_replacement() {
    let mut candidates = local_and(&["a", "b", "c"]);
    candidates[1].draining = true;
    let stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(jobs(&planned(&stored, &policy(2, 3, 5), candidates.clone())), ["Send c"]);

    let mut moved = stored.clone();
    moved.copies.push(copy("c", Claimed));
    assert_eq!(jobs(&planned(&moved, &policy(2, 3, 5), candidates.clone())), ["Verify c"]);

    moved.copies[3].state = Verified;
    assert_eq!(jobs(&planned(&moved, &policy(2, 3, 5), candidates.clone())), ["Release a"]);

    // With no other backend the replica stays, and the plan gives the reason.
    candidates.truncate(2);
    let last = record(&[("local", Verified), ("a", Verified)]);
    let Plan::Stuck(reason) = planned(&last, &policy(2, 3, 5), candidates).plan else { panic!() };
    assert!(reason.contains("cannot release the surplus copy at a: 1 of 2"), "{reason}");
}
