//! Tests of the order and the bounds of the backend queues.

use cairnfs_base::types::cid;

use super::*;
use crate::machine::time::{plus, since};

const NOW: Timestamp = Timestamp { seconds: 1_000_000, nanoseconds: 0 };

/// Returns the risk of a content with `verified` verified replicas that needs more.
fn risk(verified: u8) -> Risk {
    Risk::new(verified, false, 0)
}

fn task(n: usize, bytes: u64) -> Task {
    Task { root: cid::of_raw(&n.to_le_bytes()), bytes, job: Job::Send }
}

fn take(queues: &mut BackendQueues, id: &BackendId, worker: usize) -> Vec<Task> {
    match queues.take(id, worker, NOW) {
        Taken::Tasks(tasks) => tasks,
        Taken::Later(_) | Taken::Empty => Vec::new(),
    }
}

#[test]
fn queue_orders_by_verified_copies_then_age() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();

    // A complete content is last. An older one is first, even if it was enqueued later.
    let risks = [(1, 2, false, 5), (2, 1, true, 1), (3, 1, false, 7), (4, 1, false, 6)];
    for (n, verified, complete, since) in risks {
        queues.assign(Risk::new(verified, complete, since), &[(id.clone(), task(n, 10))]);
    }
    queues.assign(Risk::new(3, false, 0), &[(id.clone(), task(5, 10))]);

    // One content has lost replicas since it was enqueued.
    queues.reorder(&task(5, 0).root, Risk::new(0, false, 9));
    queues.reorder(&task(6, 0).root, Risk::new(0, false, 9));

    let order: Vec<Cid> = take(&mut queues, &id, 0).iter().map(|task| task.root).collect();
    assert_eq!(order, [5, 4, 3, 1, 2].map(|n| task(n, 0).root));
    assert!(!queues.done(&id, &order) && queues.busy.is_empty());
}

#[test]
fn full_queue_defers_least_urgent_to_scan() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    for n in 0..MAX_QUEUE_LEN {
        let since = i64::try_from(n).unwrap();
        queues.assign(Risk::new(2, false, since), &[(id.clone(), task(n, 3))]);
    }

    queues.assign(Risk::new(3, false, 0), &[(id.clone(), task(MAX_QUEUE_LEN, 3))]);
    assert!(!queues.is_busy(&task(MAX_QUEUE_LEN, 0).root), "more urgent work fills the queue");

    queues.assign(Risk::new(1, false, 0), &[(id.clone(), task(MAX_QUEUE_LEN + 1, 3))]);
    assert!(!queues.is_busy(&task(MAX_QUEUE_LEN - 1, 0).root), "the least urgent task is dropped");
    assert_eq!(queues.backlog_of(&id).0, MAX_QUEUE_LEN);
    assert_eq!(queues.backlog_of(&id).1, 3 * MAX_QUEUE_LEN as u64);
    assert_eq!(take(&mut queues, &id, 0)[0].root, task(MAX_QUEUE_LEN + 1, 0).root);
    assert!(queues.scan_limit() > 0, "a scan can still add more urgent tasks");
}

#[test]
fn full_queue_blocks_no_other_and_requests_scan() {
    let mut queues = BackendQueues::default();
    let slow: BackendId = "slow".parse().unwrap();
    let fast: BackendId = "fast".parse().unwrap();

    for n in 0..MAX_QUEUE_LEN + 10 {
        queues.assign(risk(1), &[(slow.clone(), task(n, 1)), (fast.clone(), task(n, 1))]);
        let done: Vec<Cid> = take(&mut queues, &fast, 0).iter().map(|task| task.root).collect();
        assert_eq!(done.len(), 1);
        queues.end_tasks(&done);
    }
    assert_eq!(queues.scans().begin(NOW), None);

    let mut taken = 0;
    loop {
        let done: Vec<Cid> = take(&mut queues, &slow, 1).iter().map(|task| task.root).collect();
        if done.is_empty() {
            break;
        }
        taken += done.len();
        queues.end_tasks(&done);
    }
    assert_eq!(taken, MAX_QUEUE_LEN);
    assert_eq!(queues.scans().begin(NOW).map(|scan| scan.hurry), Some(false));
}

#[test]
fn submitted_roots_overflow_to_a_scan() {
    let mut queues = BackendQueues::default();
    let roots: Vec<Cid> = (0..=MAX_INCOMING).map(|n| task(n, 0).root).collect();

    queues.submit(&roots);
    queues.submit(&roots[..5]);

    assert_eq!(queues.take_incoming(usize::MAX).len(), MAX_INCOMING);
    assert_eq!(queues.scans().begin(NOW).map(|scan| scan.hurry), Some(false));
}

#[test]
fn content_submitted_while_busy_is_replanned() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    queues.assign(risk(1), &[(id.clone(), task(1, 1))]);
    let root = take(&mut queues, &id, 0)[0].root;

    queues.submit(&[root]);
    assert!(queues.take_incoming(9).is_empty());

    assert!(queues.end_tasks(&[root]));
    assert_eq!(queues.take_incoming(9), [root]);

    queues.planned();
    assert!(queues.is_idle());
}

#[test]
fn held_queue_accepts_no_tasks() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    queues.assign(risk(1), &[(id.clone(), task(1, 1))]);
    queues.pause(&id, true);
    queues.empty(&id);

    // A task planned before the pause arrives late.
    queues.assign(risk(1), &[(id.clone(), task(2, 1))]);
    assert!(queues.is_empty() && queues.busy.is_empty());

    queues.pause(&id, false);
    queues.assign(risk(1), &[(id.clone(), task(2, 1))]);
    assert_eq!(take(&mut queues, &id, 0).len(), 1);
}

#[test]
fn tasks_of_removed_backend_are_replanned() {
    let mut queues = BackendQueues::default();
    let local = BackendId::local();
    let removed = "gone".parse::<BackendId>().unwrap();
    let settings = PlaceSettings { bandwidth: Some(1), ..PlaceSettings::default() };
    queues.limit(&removed, &settings, NOW);
    queues.assign(risk(1), &[(removed.clone(), task(1, 1)), (local.clone(), task(1, 1))]);
    queues.assign(risk(1), &[(removed.clone(), task(2, 1))]);

    let running = take(&mut queues, &removed, 0);
    queues.assign(risk(1), &[(removed.clone(), task(3, 1))]);
    queues.forget_all_but(|id| *id == local);
    // Contents that are running or in another queue are left to that worker or queue.
    assert_eq!(queues.take_incoming(9), [task(3, 1).root]);

    let roots: Vec<Cid> = running.iter().map(|task| task.root).collect();
    queues.done(&removed, &roots);
    let local_tasks = take(&mut queues, &local, 0);
    assert_eq!(local_tasks, [task(1, 1)]);
    queues.done(&local, &[local_tasks[0].root]);
    queues.planned();
    assert!(queues.busy.is_empty());

    // A backend added again under the same name gets its limits again.
    queues.limit(&removed, &settings, NOW);
    queues.assign(risk(1), &[(removed.clone(), task(4, 5))]);
    assert_eq!(take(&mut queues, &removed, 0).len(), 1);

    queues.assign(risk(1), &[(removed.clone(), task(5, 1))]);
    assert!(matches!(queues.take(&removed, 0, NOW), Taken::Later(_)));
    queues.limit(&removed, &settings, NOW);
    assert!(
        matches!(queues.take(&removed, 0, NOW), Taken::Later(_)),
        "the spent rate budget is retained"
    );
}

#[test]
fn eta_is_backlog_over_throughput() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    let large = |n: i64| task(usize::try_from(n).unwrap(), BATCH_BYTES + 1);
    let roots: Vec<Cid> = (1..=3).map(|n| large(n).root).collect();
    for n in 1..=3 {
        queues.assign(Risk::new(2, false, n), &[(id.clone(), large(n))]);
    }

    let etas = |queues: &BackendQueues| {
        let work = queues.work(&roots);
        let work_for = |root: &Cid| work.get(root).and_then(|work| work.first()).cloned();
        roots.iter().map(work_for).collect::<Vec<Option<Work>>>()
    };
    assert!(
        etas(&queues).iter().flatten().all(|work| work.eta.is_none()),
        "no ETA without a measurement"
    );

    queues.moved(&id, BATCH_BYTES + 1, Duration::from_secs(2));
    assert_eq!(take(&mut queues, &id, 1)[0].root, roots[0]);

    let seconds = |work: &Option<Work>| work.as_ref()?.eta.map(|eta| eta.as_secs());
    let found = etas(&queues);
    assert_eq!(found.iter().map(seconds).collect::<Vec<_>>(), [2, 4, 6].map(Some));

    let is_running = |work: &Option<Work>| work.as_ref().is_some_and(|work| work.in_hand);
    assert_eq!(found.iter().map(is_running).collect::<Vec<_>>(), [true, false, false]);

    // Two workers double the throughput.
    take(&mut queues, &id, 2);
    assert_eq!(seconds(&etas(&queues)[2]), Some(3));

    queues.done(&id, &roots[..1]);
    assert_eq!(etas(&queues)[0], None);

    queues.withdraw(&roots[2]);
    assert_eq!(etas(&queues)[2], None);
    assert_eq!(queues.backlog_of(&id).1, 0, "no bytes are queued");

    queues.done(&id, &roots[1..2]);
    assert!(queues.busy.is_empty());
}

#[test]
fn large_contents_leave_a_worker_to_small_ones() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    queues.assign(risk(1), &[(id.clone(), task(1, BATCH_BYTES + 1))]);
    queues.assign(risk(1), &[(id.clone(), task(2, 1))]);

    assert_eq!(take(&mut queues, &id, 0), [task(2, 1)]);
    assert_eq!(take(&mut queues, &id, 0), []);
    assert_eq!(take(&mut queues, &id, 1), [task(1, BATCH_BYTES + 1)]);
}

#[test]
fn queue_honors_rate_limit_and_pause() {
    let mut queues = BackendQueues::default();
    let id = BackendId::local();
    let settings = PlaceSettings { bandwidth: Some(1000), ..PlaceSettings::default() };
    queues.limit(&id, &settings, NOW);
    queues.assign(risk(1), &[(id.clone(), task(1, 3000))]);
    queues.assign(risk(1), &[(id.clone(), task(2, 3 << 20))]);

    queues.pause(&id, true);
    assert_eq!(queues.take(&id, 0, NOW), Taken::Empty);

    queues.pause(&id, false);
    assert_eq!(take(&mut queues, &id, 0).len(), 2, "one batch may overdraw");

    queues.assign(risk(1), &[(id.clone(), task(3, 1))]);
    let Taken::Later(until) = queues.take(&id, 0, NOW) else {
        panic!("the rate limit should apply")
    };
    let expected = plus(NOW, Duration::from_secs(3000 / 1000 + (3 << 20) / 1000));
    assert!(since(expected, until) < Duration::from_secs(2), "{until:?}");
    assert_eq!(queues.take(&id, 0, until), Taken::Tasks(vec![task(3, 1)]));
}
