//! Helpers that run parts of a job concurrently on scoped threads.
//!
//! They join every thread. Dropping its handle would detach it, which can crash if the thread exits
//! at that moment (glibc bug 19951).

use std::sync::mpsc::sync_channel;
use std::thread::ScopedJoinHandle;

/// Waits for a thread, and passes its panic on to the caller.
fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Calls `produce` until it returns `None`, and passes each item in order to `consume` on another
/// thread. At most two items are in memory at a time.
///
/// # Errors
/// An error from either closure stops both and is returned. Also fails if the thread cannot be
/// spawned.
pub fn pipeline<T: Send, E: Send>(
    mut produce: impl FnMut() -> Result<Option<T>, E>,
    consume: impl FnMut(T) -> Result<(), E> + Send,
    spawn_error: impl FnOnce(std::io::Error) -> E,
) -> Result<(), E> {
    let (sender, items) = sync_channel(0);
    let produce_all = move || {
        while let Some(item) = produce()? {
            if sender.send(item).is_err() {
                // The consumer has stopped. Its error is returned below.
                break;
            }
        }
        Ok(())
    };
    let consume_all = || items.into_iter().try_for_each(consume);
    let (produced, consumed) = side_by_side(produce_all, consume_all).map_err(spawn_error)?;
    produced.and(consumed)
}

/// Runs `foreground` on the current thread and `background` on another, and waits for both.
///
/// # Errors
/// Fails, without running either, if the thread cannot be spawned.
pub fn side_by_side<A, B: Send>(
    foreground: impl FnOnce() -> A,
    background: impl FnOnce() -> B + Send,
) -> std::io::Result<(A, B)> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("cairn-beside".into());
        let thread = thread.spawn_scoped(scope, background)?;
        Ok((foreground(), join(thread)))
    })
}

/// Applies `work` to each item on its own thread and returns the results in order. Falls back to
/// the caller's thread if spawning fails. Intended for a few I/O-bound items.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |item| std::thread::Builder::new().spawn_scoped(scope, move || work(item));
        let threads: Vec<_> = items.iter().map(spawn).collect();
        let mut results = Vec::with_capacity(items.len());
        for (item, thread) in items.iter().zip(threads) {
            results.push(match thread {
                Ok(thread) => join(thread),
                Err(_) => work(item),
            });
        }
        results
    })
}

/// Runs `work` on `threads` threads at once, of which the caller's is one. Uses fewer if spawning
/// fails, so `work` must take its items from a shared queue.
pub fn on_threads(threads: usize, work: impl Fn() + Sync) {
    std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, &work).ok();
        let others: Vec<_> = (1..threads).filter_map(spawn).collect();
        work();
        for thread in others {
            join(thread);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_runs_on_all_threads_at_once() {
        let together = std::sync::Barrier::new(3);
        let threads = parking_lot::Mutex::new(Vec::new());
        on_threads(3, || {
            together.wait();
            threads.lock().push(std::thread::current().id());
        });
        let threads = threads.into_inner();
        assert!(threads.len() == 3 && threads.contains(&std::thread::current().id()));
    }

    #[test]
    fn items_stay_ordered_until_either_side_fails() {
        let run = |producer_fails_at: u8, consumer_fails_at: u8| {
            let mut items = 0..4;
            let mut consumed = Vec::new();
            let produce =
                || Some(items.next()).filter(|item| *item != Some(producer_fails_at)).ok_or("made");
            let consume =
                |item| (item != consumer_fails_at).then(|| consumed.push(item)).ok_or("taken");
            (pipeline(produce, consume, |_| "thread"), consumed)
        };
        assert_eq!(run(9, 9), (Ok(()), vec![0, 1, 2, 3]));
        assert_eq!(run(2, 9), (Err("made"), vec![0, 1]));
        assert_eq!(run(9, 1), (Err("taken"), vec![0]));
        assert_eq!(run(9, 3), (Err("taken"), vec![0, 1, 2]));
    }
}
