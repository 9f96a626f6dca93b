//! Collection on backends: what nothing needs any more goes, and nothing else.
//!
//! One pass over one backend:
//!
//! 1. From now on it is remembered what is put there or asked for ([`Tracker`]);
//!    files of the metadata that are on their way are waited for.
//! 2. A mark of everything that lives: contents with references (but for copies
//!    there that were given up and can go), all that is in hand, and what the names
//!    of this volume there lead to. A node that cannot be read ends it.
//! 3. A checkpoint without what is dead becomes whole there.
//! 4. Copies that were given up go, each after its own proof, asked just before
//!    each batch; but no block that a content has which nobody has any more, and whose
//!    row still names a copy there.
//! 5. All blocks are listed; an error ends it. What is not marked is condemned, or,
//!    where an earlier mark at least the grace period ago condemned it, deleted:
//!    nodes before what they link to, in batches, each only while this life of the
//!    volume holds its claim and no other volume lies there.
//!
//! A content that is wanted again meanwhile is seen: its row is looked at in the
//! transaction that takes the copy out of it, before its root goes.

mod collector;
mod condemned;
mod mark;
mod sweep;
pub(super) mod tracker;

pub use self::mark::Mark;

pub use self::collector::{BackendCollector, CollectMode, Collected};
