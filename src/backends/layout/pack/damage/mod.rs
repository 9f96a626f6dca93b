//! What keeps damage in a pack store local: reading around it, and second copies.

mod salvage;
mod second_copies;

pub(super) use self::salvage::rows_by_index;
