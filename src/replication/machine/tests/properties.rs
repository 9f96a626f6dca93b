//! Properties that hold for random replicas and backends.

use proptest::prelude::*;
use proptest::strategy::Strategy;

use super::*;

fn states() -> impl Strategy<Value = BackendState> {
    prop_oneof![
        4 => Just(BackendState::Up),
        1 => Just(BackendState::Degraded),
        1 => Just(BackendState::Down),
        1 => Just(BackendState::ReadOnly),
        1 => Just(BackendState::Full),
    ]
}

fn name_positions(names: &[String], choice: &[usize], locations: &Locations) -> Vec<usize> {
    choice
        .iter()
        .map(|n| names.iter().position(|name| *name == locations.all[*n].id.as_str()).unwrap())
        .collect()
}

proptest! {
    #[test]
    fn placement_reaches_target_in_distinct_domains(
        backends in prop::collection::vec((0usize..6, states(), 0u64..1000), 0..8),
        target in 1usize..6,
        size in 0u64..500,
        seed in any::<u64>(),
    ) {
        let mut candidates = vec![local()];
        candidates[0].domains[0] = "d0".into();
        candidates.extend(backends.iter().enumerate().map(|(n, (domain, state, free))| {
            candidate(&format!("b{n}"), &format!("d{domain}"), *state, *free)
        }));
        let names: Vec<String> =
            candidates.iter().map(|candidate| candidate.id.to_string()).collect();
        let locations = Locations::new(candidates.clone());

        let root = cid::of_raw(&seed.to_le_bytes());
        let policy = Policy::default();
        let mut covered = DomainSet::default();
        covered.insert(locations.domain(0, Domain::Device));
        let wanted = Wanted {
            root: &root,
            bytes: size,
            policy: &policy,
            copies: target,
            tier: None,
            successor: None,
            untimely: &[],
        };
        let choice = choose(&wanted, &covered, &[], &locations);

        let mut used_domains = BTreeSet::from(["d0".to_owned()]);
        let mut usable_domains = used_domains.clone();
        for number in &choice.selected {
            let chosen = &locations.all[*number];
            prop_assert!(chosen.available && chosen.takes(size));
            prop_assert!(used_domains.insert(chosen.domains[0].clone()), "two copies in one domain");
        }

        let usable = candidates.iter().skip(1).filter(|candidate| candidate.takes(size));
        usable_domains.extend(usable.map(|candidate| candidate.domains[0].clone()));
        prop_assert_eq!(used_domains.len(), target.min(usable_domains.len()).max(1));
        prop_assert_eq!(choice.selected.len() + choice.passed_over.len(), candidates.len() - 1);

        // The order of the backends does not affect the choice.
        let mut shuffled = candidates.clone();
        shuffled[1..].reverse();
        let shuffled = Locations::new(shuffled);
        let mut covered = DomainSet::default();
        covered.insert(shuffled.domain(0, Domain::Device));
        let shuffled_choice = choose(&wanted, &covered, &[], &shuffled);
        prop_assert_eq!(
            name_positions(&names, &choice.selected, &locations),
            name_positions(&names, &shuffled_choice.selected, &shuffled)
        );
    }

    /// For any replicas and backends, executing the plans converges and never passes through a
    /// state with too few replicas.
    #[test]
    fn plans_terminate_and_keep_verified_copies(
        copies in prop::collection::vec((0usize..8, 0u8..5, 0u64..100_000), 0..8),
        backends in prop::collection::vec((0usize..6, states(), any::<[bool; 3]>()), 8),
        limits in prop::array::uniform3(1u8..5),
        excluded in prop::collection::btree_set(0usize..8, 0..2),
        migration in prop::option::of((0usize..8, 0usize..8)),
    ) {
        let mut limits = limits;
        limits.sort_unstable();
        let mut policy = policy(limits[0], limits[1], limits[2]);
        policy.exclude = excluded.iter().map(|n| format!("b{n}").parse().unwrap()).collect();

        let mut candidates = vec![local()];
        candidates.extend(backends.iter().enumerate().map(|(n, (domain, state, flags))| {
            let mut remote = candidate(&format!("b{n}"), &format!("d{domain}"), *state, 900);
            remote.draining = flags[0] && flags[1];
            remote.given_up = *state == BackendState::Down && flags[2];
            remote.trusted_since = if flags[1] {
                Timestamp { seconds: NOW.seconds - 50_000, ..NOW }
            } else {
                Timestamp::default()
            };
            remote
        }));

        let mut locations = Locations::new(candidates);
        if let Some((from, to)) = migration {
            let id = |n: usize| format!("b{n}").parse().unwrap();
            let mut moves = Moves::default();
            moves.add(cid::of_raw(b"root"), &id(from), &id(to));
            locations.moves = moves.into();
        }

        let mut record = record(&[("local", Verified)]);
        for (n, state, age) in &copies {
            let id: BackendId = format!("b{n}").parse().unwrap();
            if record.copies.iter().any(|copy| copy.backend == id) {
                continue;
            }
            let state = [Claimed, Verified, Corrupt, Lost, Released][usize::from(*state)];
            let at = Timestamp { seconds: NOW.seconds - i64::try_from(*age).unwrap(), ..NOW };
            let method = VerifyMethod::ReadBack;
            record.copies.push(CopyRecord { backend: id, state, at, method });
        }

        let root = cid::of_raw(b"root");
        let moment = Moment { places: &locations, now: NOW, proof_age: DAY };
        for round in 0.. {
            prop_assert!(round < 40, "planning does not terminate: {record:?}");
            let content = Content { root: &root, record: &record, policy: &policy };
            let Plan::Act(jobs) = plan(&content, &moment).plan else { break };

            // Apply one result at a time, as the executor does.
            let (id, job) = jobs[0].clone();
            let outcome = match job {
                Job::Send | Job::Repair => Outcome::Stored(Claimed, VerifyMethod::Written),
                Job::Verify => Outcome::Verified(VerifyMethod::ReadBack),
                Job::Audit => Outcome::Audited,
                Job::Release => Outcome::Released(content.witnesses(&moment)),
            };
            let before = locations.copies(&record, &policy);
            let witnesses = content.witnesses(&moment).len();
            prop_assert!(apply(&root, &mut record, &policy, (&id, &outcome), &moment), "{id} {job:?}");

            if job == Job::Release {
                let after = locations.copies(&record, &policy);
                prop_assert!(witnesses >= usize::from(policy.target).min(before));
                prop_assert!(after >= usize::from(policy.target) || after >= before);
                prop_assert!(!id.is_local());
            }
        }
    }
}
