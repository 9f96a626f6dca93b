//! Scale tests of the planner. `scripts/soak planner` runs them with 10,000,000 pins.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::ManualClock;
use cairnfs_base::types::{BackendId, Timestamp, cid};
use cairnfs_metadata::{
    Change, ContentRecord, CopyRecord, CopyState, EmbeddedEngine, Namespace, PinState, VerifyMethod,
};

use crate::PolicyBook;
use crate::machine::{BackendTable, Facts, Machine, MachineOptions, Plan};

const BACKENDS: u64 = 20;
const NOW: Timestamp = Timestamp { seconds: 1_700_000_000, nanoseconds: 0 };

fn id(n: u64) -> BackendId {
    format!("backend-{:02}", n % BACKENDS).parse().unwrap()
}

/// Returns a content with a local replica and two remote ones. One in `one_in` lacks a remote
/// replica.
fn record(n: u64, one_in: u64) -> ContentRecord {
    let lacks_copy = n % one_in == 1;
    let copy = |backend: BackendId| CopyRecord {
        backend,
        state: CopyState::Verified,
        at: NOW,
        method: VerifyMethod::ReadBack,
    };

    let mut copies = vec![copy(BackendId::local()), copy(id(n))];
    if !lacks_copy {
        // The offset is never a multiple of `BACKENDS`, so the two backends differ.
        let offset = 1 + n / BACKENDS % (BACKENDS - 1);
        copies.push(copy(id(n + offset)));
    }

    ContentRecord {
        size: 4096 + n % 1000,
        tsize: 4096 + n % 1000,
        blocks: 1,
        refs: 1,
        profile: String::new(),
        min: 2,
        target: 3,
        max: 5,
        pin: if lacks_copy { PinState::BelowTarget } else { PinState::AtTarget },
        copies,
        holes: 0,
        policies: Vec::new(),
        created_s: NOW.seconds,
        accessed_s: 0,
        ignored_refs: 0,
    }
}

fn directory_bytes(dir: &std::path::Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| {
            let metadata = entry.metadata().unwrap();
            if metadata.is_dir() { directory_bytes(&entry.path()) } else { metadata.len() }
        })
        .sum()
}

fn machine_in(dir: &std::path::Path) -> (Arc<Namespace>, Machine) {
    let engine = Arc::new(EmbeddedEngine::open(dir, 64 << 20).unwrap());
    let namespace = Arc::new(Namespace::open(engine, NOW).unwrap());
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
    for n in 0..BACKENDS {
        let domain = format!("disk-{n}");
        let facts = Facts { kind: "sim".into(), domain, durable: true, read_only: false };
        let (settings, row) = Default::default();
        backend_table.add(id(n), String::new(), settings, row, NOW);
        backend_table.opened(&id(n), facts, NOW);
    }

    let backend_table = Arc::new(parking_lot::RwLock::new(backend_table));
    let policies = Arc::new(PolicyBook::new(Vec::new()));
    let machine = Machine::new(
        Arc::clone(&namespace),
        backend_table,
        Arc::new(ManualClock::at(NOW)),
        MachineOptions::default(),
        policies,
    );
    (namespace, machine)
}

#[test]
fn verification_overflow_is_covered_by_another_pass() {
    const COUNT: u64 = 40_000;

    let dir = tempfile::tempdir().unwrap();
    let (namespace, machine) = machine_in(dir.path());
    let mut claimed = record(0, 10);
    claimed.copies[1].state = CopyState::Claimed;
    let change = |n| Ok(Change::Content(cid::of_raw(&u64::to_le_bytes(n)), Some(claimed.clone())));
    namespace.load_rows(&mut (0..COUNT).map(change)).unwrap();

    // Nothing is verified here, so a search that restarted would keep finding the same replicas.
    let mut found = std::collections::HashSet::new();
    for _ in 0..2 * COUNT / 1000 {
        while machine.tick().unwrap().more {}
        found.extend(machine.take_verifications(1000));
    }
    assert_eq!((found.len() as u64, machine.queued_verifications()), (COUNT, 0));
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
#[test]
fn full_survey_queues_under_replicated_pins() {
    let count: u64 =
        std::env::var("CAIRN_PLANNED").ok().and_then(|n| n.parse().ok()).unwrap_or(20_000);
    let dir = tempfile::tempdir().unwrap();
    let (namespace, machine) = machine_in(dir.path());

    // Measure planning alone. One content in ten needs another replica.
    let mut elapsed = Duration::ZERO;
    let mut under_replicated = 0;
    let locations = machine.locations();
    let moment = machine.moment(&locations);
    for start in (0..count).step_by(4096) {
        let records: Vec<_> = (start..count.min(start + 4096))
            .map(|n| (cid::of_raw(&n.to_le_bytes()), record(n, 10)))
            .collect();
        let started = Instant::now();
        for (root, record) in &records {
            match machine.plan(root, record, &moment).plan {
                Plan::Act(jobs) => {
                    assert_eq!(jobs.len(), 1);
                    under_replicated += 1;
                }
                plan => assert_eq!(plan, Plan::Satisfied),
            }
        }
        elapsed += started.elapsed();
    }

    assert_eq!(under_replicated, count.div_ceil(10));
    let rate = |elapsed: Duration| count as f64 / elapsed.as_secs_f64();
    println!("{count} pins, {BACKENDS} backends, one in ten short: {:.0} plans/s", rate(elapsed));

    // Measure a full sweep, which queues every under-replicated content.
    let change =
        |n| Ok(Change::Content(cid::of_raw(&u64::to_le_bytes(n)), Some(record(n, 10_000))));
    namespace.load_rows(&mut (0..count).map(change)).unwrap();
    namespace.engine().persist().unwrap();

    let resident_before = cairnfs_base::telemetry::resident_bytes().0;
    machine.request_sweep();
    let started = Instant::now();
    while !machine.is_swept() {
        machine.tick().unwrap();
    }

    let elapsed = started.elapsed();
    let resident_growth =
        cairnfs_base::telemetry::resident_bytes().0.saturating_sub(resident_before);
    assert_eq!(namespace.stats().queued, (count + 9_998) / 10_000);
    println!(
        "a look at all rows, one in 10,000 short: {:.0} pins/s; {:.0} bytes a pin on the disk, \
         with its indexes; {:.1} bytes a pin more in memory ({:.0} MiB)",
        rate(elapsed),
        directory_bytes(dir.path()) as f64 / count as f64,
        resident_growth as f64 / count as f64,
        resident_growth as f64 / f64::from(1 << 20),
    );
}
