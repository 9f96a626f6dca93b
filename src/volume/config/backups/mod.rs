//! `[restore_points]`, `[backup]` and `[[schedules]]`. They are not fields of [`super::Config`],
//! because a new field would break programs that construct one.

pub(super) mod schedules;
pub(super) mod sections;
