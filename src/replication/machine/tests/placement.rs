//! Which backends get a new replica.

use super::*;

fn one_copy<'a>(root: &'a Cid, policy: &'a Policy) -> Wanted<'a> {
    Wanted { root, bytes: 1, policy, copies: 1, tier: None, successor: None, untimely: &[] }
}

#[test]
fn contents_spread_in_proportion_to_free_space() {
    let candidates = vec![
        local(),
        candidate("b1", "d1", BackendState::Up, 900),
        candidate("b2", "d2", BackendState::Up, 300),
    ];

    let locations = Locations::new(candidates);
    let mut on_emptier = 0;
    for n in 0..4000u32 {
        let root = cid::of_raw(&n.to_le_bytes());
        let policy = Policy::default();
        let wanted = one_copy(&root, &policy);
        let choice = choose(&wanted, &DomainSet::default(), &[], &locations);
        on_emptier += u32::from(choice.selected == [1]);
    }
    assert!((2800..3200).contains(&on_emptier), "{on_emptier} of 4000 went to the emptier backend");
}

#[test]
fn placement_prefers_damaged_copy_and_gives_reasons() {
    let locations = Locations::new(vec![
        local(),
        candidate("b1", "d1", BackendState::Up, 900),
        candidate("b2", "d2", BackendState::Degraded, 900),
        candidate("b3", "d3", BackendState::Down, 900),
    ]);

    let root = cid::of_raw(b"root");
    let policy = Policy::default();
    let wanted = one_copy(&root, &policy);
    let choice = choose(&wanted, &DomainSet::default(), &[2], &locations);
    assert_eq!(choice.selected, [2]);

    let reasons: Vec<&str> = choice.passed_over.iter().map(|(_, reason)| *reason).collect();
    assert_eq!(reasons, ["not needed", "down"]);
}

#[test]
fn domains_can_be_hosts_sites_or_providers() {
    let mut candidates = local_and(&["a", "b", "c"]);
    for (n, host) in ["h1", "h1", "h2"].into_iter().enumerate() {
        candidates[n + 1].domains[1] = host.into();
    }

    let rules = Policy { distinct: Domain::Host, ..policy(2, 3, 5) };
    let verdict = planned(&record(&[("local", Verified)]), &rules, candidates.clone());
    let sent = jobs(&verdict);
    assert!(sent.len() == 2 && sent.contains(&"Send c".to_owned()), "{sent:?}");

    let on_one_host = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(planned(&on_one_host, &rules, candidates).copies, 2);
}

/// Returns the job that `strategy` plans for a content of `bytes`, after `change` has adjusted the
/// local store and three backends.
fn chosen_job(strategy: Strategy, bytes: u64, change: impl Fn(&mut [Candidate])) -> String {
    let mut candidates = local_and(&["a", "b", "c"]);
    for candidate in &mut candidates {
        candidate.space = None;
    }
    change(&mut candidates);

    let mut rules = Policy { strategy, ..policy(1, 2, 3) };
    rules.weights = [("c".parse().unwrap(), 1000), ("a".parse().unwrap(), 0)].into();
    let record = ContentRecord { size: bytes, tsize: bytes, ..record(&[("local", Verified)]) };
    jobs(&planned(&record, &rules, candidates)).concat()
}

#[test]
fn each_strategy_chooses_by_its_own_measure() {
    let by_latency = chosen_job(Strategy::Performance, 1, |candidates| {
        candidates[1].latency = Duration::from_millis(90);
        candidates[2].latency = Duration::from_millis(2);
        candidates[3].latency = Duration::from_millis(40);
    });
    assert_eq!(by_latency, "Send b");

    // Throughput dominates for a large content.
    let by_throughput = |bytes| {
        chosen_job(Strategy::Performance, bytes, |candidates| {
            for (n, latency, mebibyte) in [(1, 9, 90), (2, 2, 40), (3, 9, 4)] {
                candidates[n].latency = Duration::from_millis(latency);
                candidates[n].mebibyte = Duration::from_millis(mebibyte);
            }
        })
    };
    assert_eq!((by_throughput(1).as_str(), by_throughput(64 << 20).as_str()), ("Send b", "Send c"));

    let by_cost = chosen_job(Strategy::Cost, 1 << 20, |candidates| {
        let price = |month, request| Price {
            gb_month: Micros(month),
            gb_out: Micros(0),
            request: Micros(request),
        };
        candidates[1].settings.price = price(23_000, 0);
        candidates[2].settings.price = price(4_000, 500);
        candidates[3].settings.price = price(9_000, 0);
    });
    assert_eq!(by_cost, "Send c", "cost includes request fees");

    let by_priority =
        chosen_job(Strategy::Priority, 1, |candidates| candidates[3].settings.priority = 1);
    assert_eq!(by_priority, "Send c");

    let large_but_slow_a = |candidates: &mut [Candidate]| {
        candidates[1].space = Some((1 << 40, 1 << 39));
        candidates[1].latency = Duration::from_millis(90);
        candidates[2].space = Some((1 << 40, 1 << 30));
        candidates[3].space = Some((1 << 40, 1 << 30));
        candidates[3].latency = Duration::from_millis(20);
    };
    assert_eq!(chosen_job(Strategy::Size, 64 << 20, large_but_slow_a), "Send a");
    assert_eq!(chosen_job(Strategy::Size, 4096, large_but_slow_a), "Send b");
    assert_eq!(chosen_job(Strategy::Custom, 1, |_| {}), "Send c");
}

#[test]
fn placement_honors_stop_threshold_and_cost_ceiling() {
    let mut candidates = local_and(&["a", "b", "c"]);
    candidates[1].stopped = true;
    let rules =
        Policy { prefer: ["a", "b"].map(|id| id.parse().unwrap()).into(), ..policy(1, 2, 3) };
    let local_only = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&local_only, &rules, candidates.clone())), ["Send b"]);

    let stored = record(&[("local", Verified), ("a", Verified)]);
    assert_eq!(
        planned(&stored, &rules, candidates.clone()).plan,
        Plan::Satisfied,
        "replicas are kept"
    );

    let needs_all = policy(2, 4, 4);
    let without_a = record(&[("local", Verified), ("b", Verified), ("c", Verified)]);
    let Plan::Stuck(reason) = planned(&without_a, &needs_all, candidates.clone()).plan else {
        panic!()
    };
    assert!(reason.contains("a: above its stop threshold"), "{reason}");

    candidates[1].stopped = false;
    for (n, price) in [(1, 9), (2, 5), (3, 1)] {
        candidates[n].settings.price.gb_month = Micros(price);
    }

    let root = cid::of_raw(b"root");
    for (thrifty, target, expected) in [
        (false, 2, vec!["Send a"]),
        (true, 2, vec!["Send c"]),
        (true, 4, vec!["Send a", "Send b", "Send c"]),
    ] {
        let mut locations = Locations::new(candidates.clone());
        locations.thrifty = thrifty;
        let rules = Policy { prefer: ["a".parse().unwrap()].into(), ..policy(1, target, 5) };
        let content = Content { root: &root, record: &local_only, policy: &rules };
        let verdict = plan(&content, &Moment { places: &locations, now: NOW, proof_age: DAY });
        assert_eq!(jobs(&verdict), expected, "required replicas are still placed");
    }
}
