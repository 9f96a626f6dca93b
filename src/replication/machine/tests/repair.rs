//! Missing, damaged and unverified replicas.

use super::*;

#[test]
fn missing_copy_is_sent_and_bad_copy_repaired() {
    let candidates = || local_and(&["a", "b", "c"]);
    let verdict = planned(&record(&[("local", Verified)]), &policy(2, 3, 5), candidates());
    assert_eq!((verdict.pin, verdict.copies, jobs(&verdict).len()), (PinState::BelowMin, 1, 2));

    let corrupt = record(&[("local", Verified), ("a", Verified), ("b", Corrupt)]);
    assert_eq!(jobs(&planned(&corrupt, &policy(2, 3, 5), candidates())), ["Repair b"]);

    let remote_only = record(&[("a", Verified), ("b", Claimed)]);
    assert_eq!(jobs(&planned(&remote_only, &policy(2, 3, 5), candidates())), ["Send local"]);
}

#[test]
fn no_good_copy_triggers_search_and_recheck() {
    let candidates = || local_and(&["a", "b"]);
    // After a recovery, the records are older than the data on the backends.
    let unknown = planned(&record(&[]), &policy(2, 3, 5), candidates());
    assert_eq!(jobs(&unknown), ["Send a", "Send b"]);

    let damaged = record(&[("local", Corrupt), ("a", Lost)]);
    let verdict = planned(&damaged, &policy(2, 3, 5), candidates());
    assert_eq!(jobs(&verdict), ["Send b", "Verify a", "Verify local"]);
}

#[test]
fn offline_copies_count_during_grace_period() {
    let mut candidates = local_and(&["a", "b", "c"]);
    take_offline(&mut candidates[1]);
    let stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(planned(&stored, &policy(2, 3, 5), candidates.clone()).plan, Plan::Satisfied);

    candidates[1].given_up = true;
    let verdict = planned(&stored, &policy(2, 3, 5), candidates);
    assert_eq!((jobs(&verdict), verdict.copies), (vec!["Send c".to_owned()], 2));
}

#[test]
fn returned_copy_counts_after_verification() {
    let mut candidates = local_and(&["a", "b"]);
    candidates[1].trusted_since = Timestamp { seconds: NOW.seconds + 1, nanoseconds: 0 };
    let stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let verdict = planned(&stored, &policy(2, 3, 5), candidates.clone());
    assert_eq!((jobs(&verdict), verdict.copies), (vec!["Verify a".to_owned()], 2));

    let root = cid::of_raw(b"root");
    let locations = Locations::new(candidates);
    let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
    let mut record = stored;
    let verified = Outcome::Verified(VerifyMethod::ReadBack);
    let policy = policy(2, 3, 5);
    assert!(apply(&root, &mut record, &policy, (&"a".parse().unwrap(), &verified), &moment));
    assert_eq!(locations.copies(&record, &policy), 3, "the replica counts despite clock skew");
}

#[test]
fn surplus_bad_copy_is_repaired_or_released() {
    let candidates = local_and(&["a", "b", "c", "d"]);
    let plan_with_max = |max| {
        let stored =
            record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Corrupt)]);
        planned(&stored, &policy(2, 3, max), candidates.clone())
    };
    assert_eq!(jobs(&plan_with_max(4)), ["Repair c"]);
    assert_eq!(jobs(&plan_with_max(3)), ["Release c"]);

    let mut shared_domain = candidates.clone();
    shared_domain[3].domains = shared_domain[2].domains.clone();
    let stored = record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Lost)]);
    assert_eq!(jobs(&planned(&stored, &policy(2, 3, 5), shared_domain.clone())), ["Release c"]);

    shared_domain[3].readable = false;
    shared_domain[3].available = false;
    assert_eq!(
        planned(&stored, &policy(2, 3, 5), shared_domain).plan,
        Plan::Satisfied,
        "it is offline"
    );

    let single_good_copy = record(&[("local", Verified), ("c", Corrupt)]);
    assert_eq!(
        jobs(&planned(&single_good_copy, &policy(1, 1, 1), candidates.clone())),
        ["Release c"]
    );
    assert_eq!(jobs(&planned(&single_good_copy, &policy(1, 1, 2), candidates)), ["Repair c"]);
}

#[test]
fn audit_renews_no_verification_and_permits_no_release() {
    let mut candidates = local_and(&["a", "b", "c"]);
    candidates[1].trusted_since = Timestamp { seconds: NOW.seconds + 1, nanoseconds: 0 };
    let root = cid::of_raw(b"root");
    let policy = policy(1, 2, 2);
    let apply_audit = |candidates: &[Candidate], record: &mut ContentRecord, id: &str| {
        let locations = Locations::new(candidates.to_vec());
        let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
        apply(&root, record, &policy, (&id.parse().unwrap(), &Outcome::Audited), &moment)
    };
    let state_and_method =
        |record: &ContentRecord, n: usize| (record.copies[n].state, record.copies[n].method);

    let mut stored = record(&[("a", Verified), ("b", Corrupt), ("c", Released)]);
    for id in ["a", "b", "c"] {
        assert!(!apply_audit(&candidates, &mut stored, id), "{id} does not count");
    }

    candidates[1].settings.scrub = Scrub::Audit;
    assert!(
        apply_audit(&candidates, &mut stored, "a"),
        "an audit suffices under an audit-only policy"
    );
    assert_eq!(state_and_method(&stored, 0), (Claimed, VerifyMethod::Audit));

    let stale = record(&[("local", Verified), ("a", Verified)]);
    assert_eq!(jobs(&planned(&stale, &policy, candidates.clone())), ["Audit a"]);

    candidates[1].trusted_since = Timestamp::default();
    let mut stored = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(jobs(&planned(&stored, &policy, candidates.clone())), ["Release b"]);
    stored.copies[1].at.seconds -= 2 * 24 * 3600;
    let before = stored.clone();
    assert!(!apply_audit(&candidates, &mut stored, "a"));
    assert_eq!(stored, before);

    let mut draining = candidates.clone();
    draining[2].draining = true;
    assert_eq!(
        jobs(&planned(&stored, &policy, draining)),
        ["Verify a"],
        "full verification comes first"
    );
}

#[test]
fn only_long_unchecked_copies_are_aged() {
    let mut stored = record(&[("local", Verified), ("a", Verified), ("b", Claimed), ("c", Lost)]);
    for copy in &mut stored.copies {
        copy.at.seconds -= 8 * 24 * 3600;
    }
    stored.copies[2].at = NOW;

    let mut candidates = local_and(&["a", "b", "c", "d"]);
    let aged = |stored: &ContentRecord, candidates: &[Candidate]| {
        let locations = Locations::new(candidates.to_vec());
        let root = cid::of_raw(b"root");
        let policy = Policy::default();
        let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
        Content { root: &root, record: stored, policy: &policy }.aged(DAY * 7, &moment)
    };

    assert_eq!(aged(&stored, &candidates), ["a".parse().unwrap()]);
    assert!(aged(&record(&[("a", Verified)]), &candidates).is_empty());

    candidates[1].readable = false;
    assert!(aged(&stored, &candidates).is_empty());
}
