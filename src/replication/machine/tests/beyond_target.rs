//! The copies beyond a policy's target: mirroring, and the copy off this machine.

use super::*;

/// Returns two disks of this machine, `a` and `b`, and the server `far`.
fn two_disks_and_a_server(change: impl FnOnce(&mut Candidate)) -> Locations {
    let mut candidates = local_and(&["a", "b", "far"]);
    candidates[3].domains[1] = "elsewhere".into();
    change(&mut candidates[3]);

    let mut locations = Locations::new(candidates);
    locations.off_machine = vec![3];
    locations
}

/// Runs the planner to its end, and returns the backends with a copy, and the last plan.
fn settled(
    seed: u32,
    record: &ContentRecord,
    policy: &str,
    locations: &Locations,
) -> (Vec<String>, Plan) {
    let root = cid::of_raw(&seed.to_le_bytes());
    let policy: Policy = policy.parse().unwrap();
    let content = Content { root: &root, record, policy: &policy };
    let outcome = forecast(&content, &Moment { places: locations, now: NOW, proof_age: DAY });

    let copies = outcome.record.good_copies().filter(|copy| !copy.backend.is_local());
    let mut holders: Vec<String> = copies.map(|copy| copy.backend.to_string()).collect();
    holders.sort();
    (holders, outcome.end.plan)
}

fn new_file() -> ContentRecord {
    record(&[("local", Verified)])
}

fn on_both_disks() -> ContentRecord {
    record(&[("local", Verified), ("a", Verified), ("b", Verified)])
}

#[test]
fn every_file_gets_a_copy_off_the_machine_within_max() {
    let locations = two_disks_and_a_server(|_| {});
    for (policy, max) in [("", 5), ("prefer=a/b", 5), ("max=3", 3), ("target=2,max=2,prefer=a", 2)]
    {
        for seed in 0..50 {
            for start in [new_file(), on_both_disks()] {
                let (holders, plan) = settled(seed, &start, policy, &locations);
                assert!(holders.contains(&"far".to_owned()), "{policy}: {holders:?}");
                assert!(holders.len() < max, "{policy}: {holders:?}");
                assert_eq!(plan, Plan::Satisfied, "{policy}");
            }
        }
    }
}

#[test]
fn copy_off_the_machine_takes_no_place_from_a_preferred_disk() {
    let locations = two_disks_and_a_server(|_| {});
    assert_eq!(settled(0, &new_file(), "target=2,prefer=a", &locations).0, ["a", "far"]);
}

#[test]
fn copy_off_the_machine_and_a_tier_do_not_displace_each_other_for_ever() {
    let mut locations = two_disks_and_a_server(|_| {});
    for disk in &mut locations.all[1..3] {
        disk.settings.tier = Some("ssd".into());
    }
    let (holders, plan) = settled(0, &new_file(), "max=3,tiers=ssd:2", &locations);
    assert_eq!(holders, ["a", "b", "far"]);
    assert_eq!(plan, Plan::Satisfied);
}

#[test]
fn unpinned_and_excluded_files_stay_on_the_machine() {
    let locations = two_disks_and_a_server(|_| {});
    for policy in
        ["min=1,target=1,max=1", "min=1,target=1", "exclude=far", "strategy=custom,weights=far:0"]
    {
        let (holders, plan) = settled(0, &new_file(), policy, &locations);
        assert!(!holders.contains(&"far".to_owned()), "{policy}");
        assert_eq!(plan, Plan::Satisfied, "{policy}");
    }
}

#[test]
fn file_stays_queued_while_the_server_is_down() {
    let (holders, plan) = settled(0, &new_file(), "", &two_disks_and_a_server(take_offline));
    assert_eq!(holders, ["a", "b"]);
    assert!(matches!(plan, Plan::Stuck(reason) if reason.contains("off this machine")));
}

#[test]
fn older_file_is_not_uploaded_unasked() {
    let mut locations = two_disks_and_a_server(|_| {});
    locations.placement.off_machine_since_s = Some(NOW.seconds.unsigned_abs());
    let older = ContentRecord { created_s: NOW.seconds - 1, ..on_both_disks() };
    assert_eq!(settled(0, &older, "", &locations).0, ["a", "b"]);
    assert_eq!(settled(0, &on_both_disks(), "", &locations).0, ["a", "b", "far"]);
}

#[test]
fn mirroring_yields_to_the_owners_choices() {
    let mut locations = Locations::new(local_and(&["a", "b", "c"]));
    locations.placement.mirrored_target = Some(3);
    for (policy, copies) in [
        ("", 3),
        ("max=3", 2),
        ("target=2", 1),
        ("min=1,target=1,max=1", 0),
        ("strategy=cost", 2),
        ("prefer=a", 2),
    ] {
        assert_eq!(settled(0, &new_file(), policy, &locations).0.len(), copies, "{policy}");
    }

    locations.has_pooled_backend = true;
    assert_eq!(settled(0, &new_file(), "", &locations).0.len(), 2);
}
