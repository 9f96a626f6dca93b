//! Missing, damaged and unverified replicas.

use super::*;

#[test]
fn missing_copy_is_sent_and_bad_copy_repaired() {
    let all = || places(&["a", "b", "c"]);
    let verdict = planned(&record(&[("local", Verified)]), &policy(2, 3, 5), all());
    assert_eq!((verdict.pin, verdict.copies, jobs(&verdict).len()), (PinState::BelowMin, 1, 2));
    let bad = record(&[("local", Verified), ("a", Verified), ("b", Corrupt)]);
    assert_eq!(jobs(&planned(&bad, &policy(2, 3, 5), all())), ["Repair b"]);
    let elsewhere = record(&[("a", Verified), ("b", Claimed)]);
    assert_eq!(jobs(&planned(&elsewhere, &policy(2, 3, 5), all())), ["Send local"]);
}

#[test]
fn no_good_copy_triggers_search_and_recheck() {
    let all = || places(&["a", "b"]);
    // After a recovery, the records are older than the data on the backends.
    let unknown = planned(&record(&[]), &policy(2, 3, 5), all());
    assert_eq!(jobs(&unknown), ["Send a", "Send b"]);
    let bad = record(&[("local", Corrupt), ("a", Lost)]);
    let verdict = planned(&bad, &policy(2, 3, 5), all());
    assert_eq!(jobs(&verdict), ["Send b", "Verify a", "Verify local"]);
}

#[test]
fn offline_copies_count_during_grace_period() {
    let mut all = places(&["a", "b", "c"]);
    all[1].state = BackendState::Down;
    (all[1].readable, all[1].available) = (false, false);
    let held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(planned(&held, &policy(2, 3, 5), all.clone()).plan, Plan::Satisfied);
    all[1].given_up = true;
    let verdict = planned(&held, &policy(2, 3, 5), all);
    assert_eq!((jobs(&verdict), verdict.copies), (vec!["Send c".to_owned()], 2));
}

#[test]
fn returned_copy_counts_after_verification() {
    let mut all = places(&["a", "b"]);
    all[1].trusted_since = Timestamp { seconds: NOW.seconds + 1, nanoseconds: 0 };
    let held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    let verdict = planned(&held, &policy(2, 3, 5), all.clone());
    assert_eq!((jobs(&verdict), verdict.copies), (vec!["Verify a".to_owned()], 2));

    let root = cid::of_raw(b"root");
    let places = Locations::new(all);
    let moment = Moment { places: &places, now: NOW, proof_age: DAY };
    let mut record = held;
    let proven = Outcome::Verified(VerifyMethod::ReadBack);
    let policy = policy(2, 3, 5);
    assert!(apply(&root, &mut record, &policy, (&"a".parse().unwrap(), &proven), &moment));
    assert_eq!(places.copies(&record, &policy), 3, "the replica counts despite clock skew");
}

#[test]
fn surplus_bad_copy_is_repaired_or_released() {
    let all = places(&["a", "b", "c", "d"]);
    let bad = |max| {
        let held = record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Corrupt)]);
        planned(&held, &policy(2, 3, max), all.clone())
    };
    assert_eq!(jobs(&bad(4)), ["Repair c"]);
    assert_eq!(jobs(&bad(3)), ["Release c"]);

    let mut shared_domain = all.clone();
    shared_domain[3].domains = shared_domain[2].domains.clone();
    let held = record(&[("local", Verified), ("a", Verified), ("b", Verified), ("c", Lost)]);
    assert_eq!(jobs(&planned(&held, &policy(2, 3, 5), shared_domain.clone())), ["Release c"]);
    (shared_domain[3].readable, shared_domain[3].available) = (false, false);
    assert_eq!(
        planned(&held, &policy(2, 3, 5), shared_domain).plan,
        Plan::Satisfied,
        "it is offline"
    );

    let only = record(&[("local", Verified), ("c", Corrupt)]);
    assert_eq!(jobs(&planned(&only, &policy(1, 1, 1), all.clone())), ["Release c"]);
    assert_eq!(jobs(&planned(&only, &policy(1, 1, 2), all)), ["Repair c"]);
}

#[test]
fn audit_keeps_state_and_permits_no_release() {
    let mut all = places(&["a", "b", "c"]);
    all[1].trusted_since = Timestamp { seconds: NOW.seconds + 1, nanoseconds: 0 };
    let root = cid::of_raw(b"root");
    let policy = policy(1, 2, 2);
    let apply_at = |all: &[Candidate], record: &mut ContentRecord, id: &str| {
        let places = Locations::new(all.to_vec());
        let moment = Moment { places: &places, now: NOW, proof_age: DAY };
        apply(&root, record, &policy, (&id.parse().unwrap(), &Outcome::Audited), &moment)
    };

    let state =
        |record: &ContentRecord, n: usize| (record.copies[n].state, record.copies[n].method);
    let mut held = record(&[("a", Verified), ("b", Corrupt), ("c", Released)]);
    for id in ["a", "b", "c"] {
        assert!(!apply_at(&all, &mut held, id), "{id} does not count");
    }

    all[1].settings.scrub = Scrub::Audit;
    assert!(apply_at(&all, &mut held, "a"), "an audit suffices under an audit-only policy");
    assert_eq!(state(&held, 2), (Claimed, VerifyMethod::Audit));

    let stale = record(&[("local", Verified), ("a", Verified)]);
    assert_eq!(jobs(&planned(&stale, &policy, all.clone())), ["Audit a"]);
    all[1].trusted_since = Timestamp::default();

    let mut held = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(jobs(&planned(&held, &policy, all.clone())), ["Release b"]);
    assert!(apply_at(&all, &mut held, "a"));
    assert_eq!(state(&held, 2), (Verified, VerifyMethod::Audit));

    let mut draining = all.clone();
    draining[2].draining = true;
    assert_eq!(
        jobs(&planned(&held, &policy, draining)),
        ["Verify a"],
        "full verification comes first"
    );
}

#[test]
fn only_long_unchecked_copies_are_aged() {
    let mut held = record(&[("local", Verified), ("a", Verified), ("b", Claimed), ("c", Lost)]);
    for copy in &mut held.copies {
        copy.at.seconds -= 8 * 24 * 3600;
    }

    held.copies[2].at = NOW;
    let mut all = places(&["a", "b", "c", "d"]);
    let aged = |held: &ContentRecord, all: &[Candidate]| {
        let places = Locations::new(all.to_vec());
        let root = cid::of_raw(b"root");
        let policy = Policy::default();
        let moment = Moment { places: &places, now: NOW, proof_age: DAY };
        Content { root: &root, record: held, policy: &policy }.aged(DAY * 7, &moment)
    };
    assert_eq!(aged(&held, &all), ["a".parse().unwrap()]);
    assert!(aged(&record(&[("a", Verified)]), &all).is_empty());
    all[1].readable = false;
    assert!(aged(&held, &all).is_empty());
}
