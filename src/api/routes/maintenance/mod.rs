//! Routes for backups, schedules, snapshots, restore points, the trash, quotas, garbage collection,
//! fsck and tokens.
//!
//! They name or affect the files of every user, so none is open to a token that is bound to a
//! single user (see `auth::user_tokens`).

pub(super) mod backups;
pub(super) mod fsck;
pub(super) mod gc;
pub(super) mod ignore;
pub(super) mod quotas;
pub(super) mod restore_points;
pub(super) mod schedules;
pub(super) mod snapshots;
pub(super) mod tokens;
pub(super) mod trash;
