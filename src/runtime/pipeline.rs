//! Helpers that run parts of a job concurrently on scoped threads.

use std::sync::mpsc::sync_channel;

/// Calls `make` until it returns `None`, and passes each item in order to `take` on another thread.
/// At most two items are in memory at a time.
///
/// # Errors
/// An error from either closure stops both and is returned. Also fails if the thread cannot be
/// spawned.
pub fn pipeline<T: Send, E: Send>(
    mut make: impl FnMut() -> Result<Option<T>, E>,
    take: impl FnMut(T) -> Result<(), E> + Send,
    of_thread: impl FnOnce(std::io::Error) -> E,
) -> Result<(), E> {
    let (sender, items) = sync_channel(0);
    let make_all = move || {
        while let Some(item) = make()?
            && sender.send(item).is_ok()
        {}
        Ok(())
    };
    let take_all = || items.into_iter().try_for_each(take);
    let (made, taken) = side_by_side(make_all, take_all).map_err(of_thread)?;
    made.and(taken)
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
        Ok((foreground(), thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    })
}

/// Applies `work` to each item on its own thread and returns the results in order. Falls back to
/// the caller's thread if spawning fails. Intended for a few I/O-bound items.
pub(crate) fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |item| std::thread::Builder::new().spawn_scoped(scope, move || work(item));
        let threads: Vec<_> = items.iter().map(spawn).collect();
        let finish =
            |(item, thread): (_, std::io::Result<std::thread::ScopedJoinHandle<'_, R>>)| {
                match thread {
                    Ok(thread) => {
                        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                    }
                    Err(_) => work(item),
                }
            };
        items.iter().zip(threads).map(finish).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_stay_ordered_until_either_side_fails() {
        let run = |producer_fails_at: u8, consumer_fails_at: u8| {
            let (mut items, mut taken) = (0..4, Vec::new());
            let make =
                || Some(items.next()).filter(|item| *item != Some(producer_fails_at)).ok_or("made");
            let take = |item| (item != consumer_fails_at).then(|| taken.push(item)).ok_or("taken");
            (pipeline(make, take, |_| "thread"), taken)
        };
        assert_eq!(run(9, 9), (Ok(()), vec![0, 1, 2, 3]));
        assert_eq!(run(2, 9), (Err("made"), vec![0, 1]));
        assert_eq!(run(9, 1), (Err("taken"), vec![0]));
        assert_eq!(run(9, 3), (Err("taken"), vec![0, 1, 2]));
    }
}
