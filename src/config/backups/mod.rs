//! `[restore_points]`, `[backup]` and `[[schedules]]`. Like `[commit]`, they are not fields of the
//! released [`super::Config`].

pub(super) mod schedules;
pub(super) mod sections;
