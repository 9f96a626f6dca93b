//! Finds and runs the operation that a request names.
//!
//! Each module lists its operations in an `OPERATIONS` table, and `GROUPS` collects those tables.

use cairnfs_base::types::error::Result;
use cairnfs_vfs::ClosedFiles;
use cairnfs_volume::protocol::request::Message;
use serde_json::Value;

use super::operation::{Context, Registered};
use super::{
    backend, backup, cache, checkpoint, conflict, files, fsck, gc, inventory, pin, policy, quota,
    restore, schedule, settings, snapshot, sql, status, timeline, trash,
};

/// The table of each group of operations.
const GROUPS: &[&[Registered]] = &[
    backend::drain::OPERATIONS,
    backend::encryption::OPERATIONS,
    backend::heal::OPERATIONS,
    backend::loss::OPERATIONS,
    backend::membership::OPERATIONS,
    backend::migration::OPERATIONS,
    backend::self_test::OPERATIONS,
    backup::create::OPERATIONS,
    backup::folders::OPERATIONS,
    backup::graft::OPERATIONS,
    backup::import::OPERATIONS,
    backup::publication::OPERATIONS,
    backup::remote::OPERATIONS,
    backup::transfer::OPERATIONS,
    cache::OPERATIONS,
    checkpoint::OPERATIONS,
    conflict::OPERATIONS,
    files::destination::OPERATIONS,
    files::info::OPERATIONS,
    files::listing::OPERATIONS,
    files::removal_check::OPERATIONS,
    fsck::OPERATIONS,
    gc::OPERATIONS,
    inventory::OPERATIONS,
    pin::list::OPERATIONS,
    pin::map::OPERATIONS,
    pin::queue::OPERATIONS,
    pin::replicate::OPERATIONS,
    pin::replicate_many::OPERATIONS,
    pin::status::OPERATIONS,
    pin::unpin::OPERATIONS,
    pin::verify::OPERATIONS,
    policy::explain::OPERATIONS,
    policy::ignore::OPERATIONS,
    policy::rules::OPERATIONS,
    quota::OPERATIONS,
    restore::OPERATIONS,
    restore::export::OPERATIONS,
    restore::preview::OPERATIONS,
    schedule::manage::OPERATIONS,
    settings::OPERATIONS,
    snapshot::OPERATIONS,
    sql::OPERATIONS,
    status::events::OPERATIONS,
    status::history::OPERATIONS,
    status::hooks::OPERATIONS,
    status::report::OPERATIONS,
    status::stats::OPERATIONS,
    timeline::browse::OPERATIONS,
    timeline::deleted::OPERATIONS,
    timeline::diff::OPERATIONS,
    timeline::find::OPERATIONS,
    timeline::versions::OPERATIONS,
    trash::list::OPERATIONS,
    trash::restore::OPERATIONS,
];

/// The operations that monitors and the dashboard repeat all day. They must not cause uploads.
const POLLED: &[&[Registered]] = &[
    status::events::OPERATIONS,
    status::history::OPERATIONS,
    status::report::OPERATIONS,
    status::stats::OPERATIONS,
];

fn operations() -> impl Iterator<Item = &'static Registered> {
    GROUPS.iter().copied().flatten()
}

/// Returns whether a request is for one of these operations and may write to the backends.
pub fn writes(message: &Message) -> bool {
    operations()
        .any(|operation| operation.name == message.name() && !(operation.is_read_only)(message))
}

/// Runs a request with the permissions of the volume's owner.
pub fn dispatch(message: &Message, context: Context<'_>) -> Result<Value> {
    let operation = operations().find(|operation| operation.name == message.name());
    // Turn the journalled writes of closed files into blocks, so that the request sees the CIDs and
    // replicas of every file that was closed before it.
    let is_polled = POLLED.iter().copied().flatten().any(|polled| polled.name == message.name());
    let which = if is_polled { ClosedFiles::Cheap } else { ClosedFiles::All };
    context.volume.vfs.seal_closed_files(which);
    let operation = operation.ok_or_else(|| message.unknown())?;
    (operation.run)(message, context)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn operation_names_are_unique() {
        let mut names = BTreeSet::new();
        for operation in operations() {
            assert!(names.insert(operation.name), "{} is registered twice", operation.name);
        }
    }
}
