//! `[restore_points]`, `[backup]`, `[[backup_targets]]` and `[[schedules]]`. They are not fields
//! of [`super::Config`], because a new field would break programs that construct one.

pub(super) mod schedules;
pub(super) mod sections;
pub(super) mod targets;
