//! Tests of event sealing, retention, queries and the file format.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::{EventRecord, MemoryEngine, Namespace};

const DAY_S: i64 = 86_400;
/// The number of unsealed events at which sealing is due.
const SEAL_ROWS: u64 = 8192;

fn at(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanoseconds: 5000 }
}

fn tree(engine: &Arc<MemoryEngine>) -> Arc<Namespace> {
    Arc::new(Namespace::open(Arc::clone(engine) as _, at(0)).unwrap())
}

fn open_log(dir: &Path) -> (Arc<Namespace>, EventLog) {
    let namespace = tree(&Arc::default());
    let log = EventLog::open(dir, Arc::clone(&namespace)).unwrap();
    (namespace, log)
}

/// Returns an event whose kind, backend and subject are derived from `n`.
fn event(n: u64) -> EventRecord {
    let kind = EventKind::ALL[n as usize % EventKind::ALL.len()];
    let event = EventRecord::new(at(n.cast_signed()), kind, format!("bafy{:03}", n % 7));
    event.detail(format!("no. {n}")).backend(["", "b", "c"][n as usize % 3])
}

fn append(namespace: &Namespace, numbers: std::ops::Range<u64>) {
    let events: Vec<EventRecord> = numbers.map(event).collect();
    namespace.append_events(&events).unwrap();
}

fn numbers(page: &EventPage) -> Vec<u64> {
    page.events.iter().map(|numbered| numbered.number).collect()
}

#[test]
fn kind_and_severity_names_are_stable_and_unique() {
    let names: std::collections::BTreeSet<&str> =
        EventKind::ALL.iter().map(|kind| kind.as_str()).collect();
    assert_eq!(names.len(), EventKind::ALL.len());

    for kind in EventKind::ALL {
        assert_eq!(EventKind::from_name(kind.as_str()), Some(*kind));
        assert!(kind.as_str().bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{kind:?}");
    }

    for severity in Severity::ALL {
        assert_eq!(Severity::from_name(severity.as_str()), Some(severity));
        assert_eq!(serde_json::to_value(severity).unwrap(), severity.as_str());
    }
}

#[test]
fn sealing_moves_events_from_rows_to_file() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    append(&namespace, 0..100);

    let query = EventQuery { limit: 1000, ..EventQuery::default() };
    let before = log.query(&query).unwrap();
    assert_eq!((before.events.len(), before.more, before.next), (100, false, 100));

    assert!(log.seal().unwrap());
    assert!(namespace.event_numbers().is_empty());
    assert_eq!(log.query(&query).unwrap(), before);
    assert!(!log.seal().unwrap(), "nothing remains to seal");

    append(&namespace, 100..103);
    assert_eq!(numbers(&log.query(&query).unwrap()), (1..=103).collect::<Vec<u64>>());
}

#[test]
fn crash_while_sealing_duplicates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::default();
    append(&tree(&engine), 0..50);
    {
        // Seal the file from a second tree with the same rows, so that the first tree keeps its
        // rows.
        let other = tree(&Arc::default());
        append(&other, 0..50);
        let log = EventLog::open(dir.path(), other).unwrap();
        log.seal().unwrap();
    }

    fs::write(dir.path().join("events-x.parquet.tmp"), b"half").unwrap();
    let namespace = tree(&engine);
    let log = EventLog::open(dir.path(), Arc::clone(&namespace)).unwrap();

    assert!(namespace.event_numbers().is_empty());

    append(&namespace, 50..51);
    let page = log.query(&EventQuery { limit: 99, ..EventQuery::default() }).unwrap();
    assert_eq!(numbers(&page), (1..=51).collect::<Vec<u64>>());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the unfinished file is gone");

    // A tree that lost all its rows continues numbering after the sealed files.
    let namespace = tree(&Arc::default());
    EventLog::open(dir.path(), Arc::clone(&namespace)).unwrap();
    assert_eq!(namespace.event_numbers(), 51..51);
}

#[test]
fn events_are_sealed_by_count_or_age() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    assert!(!log.seal_if_due(at(0)).unwrap());

    append(&namespace, 0..10);
    assert!(!log.seal_if_due(at(DAY_S)).unwrap());
    assert!(log.seal_if_due(at(DAY_S + 1)).unwrap());

    append(&namespace, 0..SEAL_ROWS - 1);
    assert!(!log.seal_if_due(at(0)).unwrap());
    append(&namespace, 0..1);
    assert!(log.seal_if_due(at(0)).unwrap());
    assert_eq!(
        log.files().iter().map(|f| (f.first, f.last)).collect::<Vec<_>>(),
        [(1, 10), (11, 8202)]
    );
}

#[test]
fn retention_by_age_and_size_keeps_newest_file() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    for file in 0..10 {
        append(&namespace, file * 100..file * 100 + 100);
        log.seal().unwrap();
    }

    let keep = |days, bytes| Retention { days, bytes };
    let first_number = |log: &EventLog| log.files()[0].first;

    assert_eq!(log.retain(keep(1, u64::MAX), at(DAY_S)).unwrap(), 0);
    assert_eq!(log.retain(keep(1, u64::MAX), at(DAY_S + 300)).unwrap(), 3);
    assert_eq!(first_number(&log), 301);

    let total_bytes: u64 = log.files().iter().map(|file| file.bytes).sum();
    assert_eq!(log.retain(keep(1, total_bytes - 1), at(0)).unwrap(), 1);
    assert_eq!(log.retain(keep(0, 0), at(i64::MAX / 2_000_000_000)).unwrap(), 5);
    assert_eq!(first_number(&log), 901);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

    let page = log.query(&EventQuery { limit: 5, after: Some(0), ..EventQuery::default() });
    assert_eq!(numbers(&page.unwrap()), [901, 902, 903, 904, 905]);
}

#[test]
fn corrupt_event_file_is_skipped_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    for file in 0..3 {
        append(&namespace, file * 10..file * 10 + 10);
        log.seal().unwrap();
    }

    let path = dir.path().join(log.files()[1].name());
    check_event_file(&path).unwrap();

    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() / 2]).unwrap();
    assert!(check_event_file(&path).unwrap_err().to_string().contains("is damaged"));

    let page = log.query(&EventQuery { limit: 99, ..EventQuery::default() }).unwrap();
    assert_eq!(numbers(&page), (1..=10).chain(21..=30).collect::<Vec<u64>>());

    let misnamed = dir.path().join(format!("events-{:020}-{:020}.parquet", 7, 9));
    fs::write(&misnamed, &bytes).unwrap();
    assert!(
        check_event_file(&misnamed).unwrap_err().to_string().contains("do not match its file name")
    );
}

#[test]
fn unknown_kind_and_severity_are_shown() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    let unknown_kind = EventRecord { kind: "copy_teleported".into(), ..event(1) };
    namespace.append_event(&unknown_kind).unwrap();

    let query =
        EventQuery { kinds: vec!["copy_teleported".into()], limit: 9, ..Default::default() };
    let before = log.query(&query).unwrap();
    log.seal().unwrap();
    assert_eq!((log.query(&query).unwrap(), before.events.len()), (before, 1));
}

/// Reference implementation of a query: filters all events, then applies the limit.
fn naive_query(events: &[NumberedEvent], query: &EventQuery) -> Vec<u64> {
    let matching: Vec<u64> = events
        .iter()
        .filter(|numbered| {
            query.after.is_none_or(|after| numbered.number > after) && query.wants(&numbered.event)
        })
        .map(|numbered| numbered.number)
        .collect();

    let count = query.limit.min(matching.len());
    match query.after {
        Some(_) => matching[..count].to_vec(),
        None => matching[matching.len() - count..].to_vec(),
    }
}

fn any_query() -> impl Strategy<Value = EventQuery> {
    let kind = prop::sample::select(EventKind::ALL).prop_map(|kind| kind.as_str().to_owned());
    let severity = prop::sample::select(Severity::ALL.to_vec());
    let parts = (
        prop::option::of(0..320u64),
        prop::option::of(0..320i64),
        prop::option::of(0..320i64),
        prop::collection::vec(kind, 0..3),
        prop::option::of(severity),
        prop::option::of(prop::sample::select(vec!["b", "c", "none"])),
        prop::option::of(prop::sample::select(vec!["bafy", "bafy003", "x"])),
        1..40usize,
    );

    parts.prop_map(|(after, since, until, kinds, severity, backend, subject, limit)| EventQuery {
        after,
        since: since.map(at),
        until: until.map(at),
        kinds,
        severity,
        backend: backend.map(str::to_owned),
        subject: subject.map(str::to_owned),
        limit,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn paging_matches_full_scan(
        seals in prop::collection::vec(1..60u64, 1..6),
        queries in prop::collection::vec(any_query(), 8),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (namespace, log) = open_log(dir.path());
        let mut appended = 0;
        for (index, count) in seals.iter().enumerate() {
            append(&namespace, appended..appended + count);
            appended += count;
            if index + 1 < seals.len() {
                log.seal().unwrap();
            }
        }

        let events: Vec<NumberedEvent> =
            (0..appended).map(|n| NumberedEvent { number: n + 1, event: event(n) }).collect();
        for query in &queries {
            let page = log.query(query).unwrap();
            prop_assert_eq!(numbers(&page), naive_query(&events, query), "{:?}", query);

            // Following the cursor from page to page skips no event.
            let mut query = EventQuery { after: Some(query.after.unwrap_or(0)), ..query.clone() };
            let expected = naive_query(&events, &EventQuery { limit: usize::MAX, ..query.clone() });
            let mut paged = Vec::new();
            loop {
                let page = log.query(&query).unwrap();
                paged.extend(numbers(&page));
                query.after = Some(page.next);
                if !page.more {
                    break;
                }
            }

            prop_assert_eq!(paged, expected);
            prop_assert!(query.after >= Some(appended), "the cursor is at the end");
        }
    }
}

#[test]
fn first_page_reads_one_file() {
    let dir = tempfile::tempdir().unwrap();
    let (namespace, log) = open_log(dir.path());
    let count: u64 = cairnfs_base::runtime::test_size(16, 128);
    let newest = count * SEAL_ROWS;
    for file in 0..count {
        append(&namespace, file * SEAL_ROWS..(file + 1) * SEAL_ROWS);
        log.seal().unwrap();
    }

    let files = log.files();
    let (last, older) = files.split_last().unwrap();
    assert_eq!((files.len() as u64, last.last), (count, newest));

    // Corrupt all files but the last, so that a page that needed them would be short.
    for file in older {
        fs::write(dir.path().join(file.name()), b"").unwrap();
    }

    let page = log.query(&EventQuery { limit: 100, ..EventQuery::default() }).unwrap();
    assert_eq!((page.events.len(), page.events[99].number, page.more), (100, newest, true));

    let after = Some(newest - 50);
    let page = log.query(&EventQuery { limit: 100, after, ..EventQuery::default() }).unwrap();
    assert_eq!((page.events.len(), page.next), (50, newest));
}

#[test]
fn reads_golden_event_file() {
    let name = "events-00000000000000000001-00000000000000000003.parquet";
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/golden/events-1");
    let record = |number: u64, kind: &str, severity, backend: &str| NumberedEvent {
        number,
        event: EventRecord {
            at: Timestamp { seconds: 1_700_000_000, nanoseconds: 7_000 },
            kind: kind.into(),
            subject: "bafy".into(),
            detail: "leaf 3".into(),
            severity,
            backend: backend.into(),
            count: number * 100,
        },
    };

    let events = [
        record(1, "copy_placed", Severity::Info, "b-2.eu"),
        record(2, "policy_set", Severity::Notice, ""),
        record(3, "of_a_newer_version", Severity::Alarm, "b-2.eu"),
    ];

    // Golden files are generated once for a new format and never overwritten.
    if std::env::var_os("CAIRN_WRITE_GOLDEN").is_some() && !dir.exists() {
        fs::create_dir_all(&dir).unwrap();
        file::write(&dir, &events).unwrap();
    }
    assert_eq!(file::read(&dir.join(name), &EventQuery::default()).unwrap(), events);

    check_event_file(&dir.join(name)).unwrap();
    let written = tempfile::tempdir().unwrap();
    file::write(written.path(), &events).unwrap();
    assert_eq!(
        fs::read(written.path().join(name)).unwrap(),
        fs::read(dir.join(name)).unwrap(),
        "the encoding changed"
    );
}
