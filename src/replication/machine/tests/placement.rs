//! Which backends get a new replica.

use super::*;

fn one_copy<'a>(root: &'a Cid, policy: &'a Policy) -> Wanted<'a> {
    Wanted { root, bytes: 1, policy, copies: 1, tier: None, successor: None, untimely: &[] }
}

#[test]
fn contents_spread_in_proportion_to_free_space() {
    let all = vec![
        local(),
        place("b1", "d1", BackendState::Up, 900),
        place("b2", "d2", BackendState::Up, 300),
    ];

    let places = Locations::new(all);
    let mut first = 0;
    for n in 0..4000u32 {
        let root = cid::of_raw(&n.to_le_bytes());
        let policy = Policy::default();
        let wanted = one_copy(&root, &policy);
        let choice = choose(&wanted, &DomainSet::default(), &[], &places);
        first += u32::from(choice.selected == [1]);
    }
    assert!((2800..3200).contains(&first), "{first} of 4000 went to the emptier backend");
}

#[test]
fn placement_prefers_damaged_copy_and_gives_reasons() {
    let places = Locations::new(vec![
        local(),
        place("b1", "d1", BackendState::Up, 900),
        place("b2", "d2", BackendState::Degraded, 900),
        place("b3", "d3", BackendState::Down, 900),
    ]);

    let root = cid::of_raw(b"root");
    let policy = Policy::default();
    let wanted = one_copy(&root, &policy);
    let choice = choose(&wanted, &DomainSet::default(), &[2], &places);
    assert_eq!(choice.selected, [2]);

    let reasons: Vec<&str> = choice.passed_over.iter().map(|(_, why)| *why).collect();
    assert_eq!(reasons, ["not needed", "down"]);
}

#[test]
fn domains_can_be_hosts_sites_or_providers() {
    let mut all = places(&["a", "b", "c"]);
    for (n, host) in ["h1", "h1", "h2"].into_iter().enumerate() {
        all[n + 1].domains[1] = host.into();
    }

    let rules = Policy { distinct: Domain::Host, ..policy(2, 3, 5) };
    let verdict = planned(&record(&[("local", Verified)]), &rules, all.clone());
    let sent = jobs(&verdict);
    assert!(sent.len() == 2 && sent.contains(&"Send c".to_owned()), "{sent:?}");

    let two = record(&[("local", Verified), ("a", Verified), ("b", Verified)]);
    assert_eq!(planned(&two, &rules, all).copies, 2);
}

fn chosen(strategy: Strategy, bytes: u64, change: impl Fn(&mut [Candidate])) -> String {
    let mut all = places(&["a", "b", "c"]);
    all.iter_mut().for_each(|place| place.space = None);
    change(&mut all);
    let mut rules = Policy { strategy, ..policy(1, 2, 3) };
    rules.weights = [("c".parse().unwrap(), 1000), ("a".parse().unwrap(), 0)].into();
    let record = ContentRecord { size: bytes, tsize: bytes, ..record(&[("local", Verified)]) };
    jobs(&planned(&record, &rules, all)).concat()
}

#[test]
fn each_strategy_chooses_by_its_own_measure() {
    let quick = chosen(Strategy::Performance, 1, |all| {
        all[1].latency = Duration::from_millis(90);
        all[2].latency = Duration::from_millis(2);
        all[3].latency = Duration::from_millis(40);
    });
    assert_eq!(quick, "Send b");

    // Throughput dominates for a large content.
    let moving = |bytes| {
        chosen(Strategy::Performance, bytes, |all| {
            for (n, latency, mebibyte) in [(1, 9, 90), (2, 2, 40), (3, 9, 4)] {
                all[n].latency = Duration::from_millis(latency);
                all[n].mebibyte = Duration::from_millis(mebibyte);
            }
        })
    };
    assert_eq!((moving(1).as_str(), moving(64 << 20).as_str()), ("Send b", "Send c"));

    let cheap = chosen(Strategy::Cost, 1 << 20, |all| {
        let price = |month, request| Price {
            gb_month: Micros(month),
            gb_out: Micros(0),
            request: Micros(request),
        };
        all[1].settings.price = price(23_000, 0);
        all[2].settings.price = price(4_000, 500);
        all[3].settings.price = price(9_000, 0);
    });
    assert_eq!(cheap, "Send c", "cost includes request fees");

    let first = chosen(Strategy::Priority, 1, |all| all[3].settings.priority = 1);
    assert_eq!(first, "Send c");

    let roomy = |all: &mut [Candidate]| {
        all[1].space = Some((1 << 40, 1 << 39));
        all[1].latency = Duration::from_millis(90);
        all[2].space = Some((1 << 40, 1 << 30));
        all[3].space = Some((1 << 40, 1 << 30));
        all[3].latency = Duration::from_millis(20);
    };
    assert_eq!(chosen(Strategy::Size, 64 << 20, roomy), "Send a");
    assert_eq!(chosen(Strategy::Size, 4096, roomy), "Send b");
    assert_eq!(chosen(Strategy::Custom, 1, |_| {}), "Send c");
}

#[test]
fn placement_honors_stop_threshold_and_cost_ceiling() {
    let mut all = places(&["a", "b", "c"]);
    all[1].stopped = true;
    let rules =
        Policy { prefer: ["a", "b"].map(|id| id.parse().unwrap()).into(), ..policy(1, 2, 3) };
    let new = record(&[("local", Verified)]);
    assert_eq!(jobs(&planned(&new, &rules, all.clone())), ["Send b"]);

    let held = record(&[("local", Verified), ("a", Verified)]);
    assert_eq!(planned(&held, &rules, all.clone()).plan, Plan::Satisfied, "replicas are kept");

    let only = policy(2, 4, 4);
    let Plan::Stuck(reason) = planned(
        &record(&[("local", Verified), ("b", Verified), ("c", Verified)]),
        &only,
        all.clone(),
    )
    .plan
    else {
        panic!()
    };
    assert!(reason.contains("a: above its stop threshold"), "{reason}");

    all[1].stopped = false;
    for (n, price) in [(1, 9), (2, 5), (3, 1)] {
        all[n].settings.price.gb_month = Micros(price);
    }

    let root = cid::of_raw(b"root");
    for (thrifty, target, wanted) in [
        (false, 2, vec!["Send a"]),
        (true, 2, vec!["Send c"]),
        (true, 4, vec!["Send a", "Send b", "Send c"]),
    ] {
        let mut places = Locations::new(all.clone());
        places.thrifty = thrifty;
        let rules = Policy { prefer: ["a".parse().unwrap()].into(), ..policy(1, target, 5) };
        let content = Content { root: &root, record: &new, policy: &rules };
        let verdict = plan(&content, &Moment { places: &places, now: NOW, proof_age: DAY });
        assert_eq!(jobs(&verdict), wanted, "required replicas are still placed");
    }
}
