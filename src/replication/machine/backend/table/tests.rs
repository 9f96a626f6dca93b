//! Tests of the backend table: snapshots, usage and cost accounting.

use cairnfs_backends::ErrorKind;

use super::*;

#[test]
fn monthly_usage_survives_restart_until_month_end() {
    let timestamp = |seconds| Timestamp { seconds, nanoseconds: 0 };
    // 2026-11-16 and 2026-12-01.
    let mid_month = timestamp(1_794_787_200);
    let next_month = timestamp(1_796_083_200);
    let a: BackendId = "a".parse().unwrap();
    let backend_table = || {
        let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
        let mut settings = PlaceSettings::default();
        settings.price.gb_out = Micros(90_000);
        settings.price.request = Micros(5);
        backend_table.add(a.clone(), String::new(), settings, BackendRecord::default(), mid_month);
        backend_table.set_ceiling(Some(Micros(200_000)));
        backend_table
    };

    let mut first = backend_table();
    first.spend(&[(a.clone(), (1000, 2_000_000_000))], mid_month);
    assert_eq!((first.costs().0, first.used_up()), (Micros(185_000), Micros(185_000)));
    assert_eq!(first.forecast(mid_month), Micros(370_000));
    assert!(!first.locations().thrifty);

    // A later session resumes the count and exceeds the ceiling.
    let mut second = backend_table();
    second.resume_spent(&first.spent(), mid_month);
    assert!(!second.locations().thrifty);
    second.spend(&[(a.clone(), (3001, 0))], mid_month);
    assert_eq!(second.costs().0, Micros(200_005));
    assert!(second.locations().thrifty);

    // A new month starts at zero, both within a session and after a restart.
    let mut third = backend_table();
    third.resume_spent(&second.spent(), next_month);
    second.spend(&[], next_month);
    for backend_table in [&second, &third] {
        assert_eq!(
            (backend_table.costs().0, backend_table.forecast(next_month)),
            (Micros(0), Micros(0))
        );
        assert!(!backend_table.locations().thrifty);
    }
}

#[test]
fn backend_offline_at_start_keeps_its_domain() {
    let facts = |domain: &str| Facts {
        kind: "dir".into(),
        domain: domain.into(),
        durable: true,
        read_only: false,
    };

    let now = Timestamp::default();
    let a: BackendId = "a".parse().unwrap();
    let b: BackendId = "b".parse().unwrap();
    let backend_table = |records: BTreeMap<BackendId, BackendRecord>| {
        let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
        for id in [&a, &b] {
            let record = records.get(id).cloned().unwrap_or_default();
            backend_table.add(id.clone(), String::new(), PlaceSettings::default(), record, now);
        }
        backend_table
    };

    let mut first = backend_table(BTreeMap::new());
    assert_ne!(first.domain_of(&a), first.domain_of(&b), "unknown domains are distinct");
    first.opened(&a, facts("disk"), now);
    first.opened(&b, facts("disk"), now);

    let saved: BTreeMap<BackendId, BackendRecord> = first.take_unsaved().into_iter().collect();
    let mut second = backend_table(saved);
    second.opened(&b, facts("disk"), now);
    assert_eq!(second.domain_of(&a), Some("disk"));
    assert!(
        second.take_unsaved().iter().all(|(id, _)| *id != b),
        "an unchanged backend is not saved"
    );

    // The backend returns on a different disk.
    second.opened(&a, facts("other"), now);
    assert_eq!(second.take_unsaved()[0].1.domain, "other");
}

#[test]
fn locations_track_the_backend_table() {
    let mut random = fastrand::Rng::with_seed(7);
    let ids: Vec<BackendId> = (0..4).map(|n| format!("b{n}").parse().unwrap()).collect();
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
    let mut seconds = 1000;

    for step in 0..4000 {
        let id = &ids[random.usize(..ids.len())];
        seconds += random.i64(0..600);
        let now = Timestamp { seconds, nanoseconds: 0 };
        let facts = || Facts {
            kind: "sim".into(),
            domain: format!("d{}", seconds % 3),
            durable: seconds % 5 > 0,
            read_only: seconds % 7 == 0,
        };

        match random.u8(0..15) {
            0 => {
                let settings = PlaceSettings::default();
                backend_table.add(
                    id.clone(),
                    String::new(),
                    settings,
                    BackendRecord::default(),
                    now,
                );
            }
            1 => drop(backend_table.remove(id)),
            2 => drop(backend_table.opened(id, facts(), now)),
            3 => backend_table.set_facts(id, facts()),
            4 => drop(backend_table.reached(id, now)),
            5 => {
                let latency = Duration::from_millis(random.u64(..100));
                if let Some(health) = backend_table.health_mut(id) {
                    health.record_read(1 << 20, latency, now);
                }
            }
            6 | 7 => {
                let kinds = [ErrorKind::Unavailable, ErrorKind::Full, ErrorKind::ReadOnly];
                let kind = kinds[random.usize(..kinds.len())];
                backend_table.failed(id, &BackendError::new(kind, "a fault"), now);
            }
            8 => drop(backend_table.tick(now)),
            9 => drop(backend_table.set_draining(id, random.bool())),
            10 => drop(backend_table.set_paused(random.bool().then_some(id), random.bool())),
            11 => drop(backend_table.set_read_only(id, random.bool(), now)),
            12 => drop(backend_table.recovered(id, facts(), now)),
            13 => {
                let free = random.u64(..1 << 30);
                backend_table
                    .set_usage(id, Usage { available_bytes: Some(free), ..Usage::default() });
                backend_table.set_ceiling(random.bool().then_some(Micros(random.u64(..100))));
            }
            _ => {
                let held = (random.u64(..9), random.u64(..1 << 30));
                backend_table.set_held(&BTreeMap::from([(id.clone(), held)]));
            }
        }

        let locations = backend_table.locations();
        let rebuilt = backend_table.build_locations();
        assert_eq!(
            (&locations.all, locations.thrifty),
            (&rebuilt.all, rebuilt.thrifty),
            "step {step}"
        );
    }
}

#[test]
fn used_space_is_last_report_plus_uploads() {
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(1));
    let id: BackendId = "a".parse().unwrap();
    let mut settings = PlaceSettings { stop_bytes: Some(1000), ..PlaceSettings::default() };
    settings.price.gb_month = Micros(2_000_000_000);
    let record = BackendRecord::default();
    backend_table.add(id.clone(), String::new(), settings, record, Timestamp::default());
    let held = |bytes| BTreeMap::from([(id.clone(), (1, bytes))]);
    let used_and_stopped = |backend_table: &BackendTable| {
        let member = backend_table.get(&id).unwrap();
        (member.used(), member.stopped())
    };

    backend_table.set_held(&held(400));
    assert_eq!(used_and_stopped(&backend_table), (400, false), "uploads count as used space");

    let usage = |used| Usage { used_bytes: Some(used), ..Usage::default() };
    backend_table.set_usage(&id, usage(700));
    assert_eq!(used_and_stopped(&backend_table), (700, false));
    backend_table.set_held(&held(700));
    assert_eq!(
        used_and_stopped(&backend_table),
        (1000, true),
        "full before the backend reports it"
    );

    let epoch = backend_table.epoch();
    backend_table.set_usage(&id, usage(500));
    assert_eq!(used_and_stopped(&backend_table), (500, false));
    assert_eq!(backend_table.epoch(), epoch + 1, "freed space triggers replanning");

    backend_table.set_ceiling(Some(Micros(1399)));
    assert_eq!(backend_table.costs(), (Micros(1400), Some(Micros(1399))));
    assert!(backend_table.locations().thrifty);
}

#[test]
fn clock_rollback_invalidates_earlier_verifications() {
    let timestamp = |seconds| Timestamp { seconds, nanoseconds: 0 };
    let a: BackendId = "a".parse().unwrap();
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
    backend_table.set_latest_verifications([(a.clone(), timestamp(9000))].into());

    let record = BackendRecord {
        away_since: Some(timestamp(10)),
        given_up: true,
        ..BackendRecord::default()
    };
    backend_table.add(a.clone(), String::new(), PlaceSettings::default(), record, timestamp(5000));

    let facts =
        Facts { kind: "dir".into(), domain: "disk".into(), durable: true, read_only: false };
    backend_table.opened(&a, facts, timestamp(5000));
    let locations = backend_table.locations();
    assert!(
        locations
            .get(&a)
            .is_some_and(|location| !location.given_up && location.trusted_since > timestamp(9000))
    );
}
