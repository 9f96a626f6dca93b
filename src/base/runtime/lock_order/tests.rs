//! Tests of the locks that assert their order.

use super::*;

static OUTER: Rank = Rank::first("the outer lock");
static INNER: Rank = OUTER.then("the inner lock");
static UNRELATED: Rank = Rank::first("an unrelated lock");

#[test]
fn locks_in_order_are_allowed() {
    let outer = OrderedRwLock::new(&OUTER, 1);
    let inner = OrderedMutex::new(&INNER, 2);
    let unrelated = OrderedMutex::new(&UNRELATED, 3);
    assert_eq!(*outer.read() + *inner.lock() + *unrelated.lock(), 6);

    let held = inner.lock();
    assert!(outer.try_write().is_some(), "an attempt cannot deadlock");
    drop(held);
    assert_eq!(*outer.write(), 1);
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "the outer lock is locked after the inner lock")]
fn lock_out_of_order_panics() {
    let outer = OrderedRwLock::new(&OUTER, ());
    let inner = OrderedMutex::new(&INNER, ());

    let _held = inner.lock();
    drop(outer.read());
}
