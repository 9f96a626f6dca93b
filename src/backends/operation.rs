//! [`Operation`], which identifies a backend call in wrappers and metrics.
//!
//! A call can also be allowed to use the backend's reserve. See `with_reserve`.

use cairnfs_base::types::macros::named_enum;

named_enum! {
    /// A method of [`super::Backend`] that performs I/O. Used as a metrics label and as the target
    /// of fault injection in tests.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Operation {
        /// `put`
        Put = "put",
        /// `put_many`
        PutMany = "put_many",
        /// `get`
        Get = "get",
        /// `presence`
        Presence = "presence",
        /// `delete`
        Delete = "delete",
        /// `delete_many`
        DeleteMany = "delete_many",
        /// `list`
        List = "list",
        /// `put_name`
        PutName = "put_name",
        /// `names`
        Names = "names",
        /// `delete_name`
        DeleteName = "delete_name",
        /// `usage`
        Usage = "usage",
        /// `probe`
        Probe = "probe",
        /// `compact`
        Compact = "compact",
    }
    pub const ALL: [Self; 13];
}

impl Operation {
    /// Returns whether the operation modifies the backend.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(
            self,
            Self::Put
                | Self::PutMany
                | Self::Delete
                | Self::DeleteMany
                | Self::PutName
                | Self::DeleteName
                | Self::Compact
        )
    }
}

tokio::task_local! {
    static RESERVE: ();
}

/// Lets the writes of `call` exceed `capacity=`, and use the disk space that a backend has
/// reserved.
pub(super) fn with_reserve<F: Future>(call: F) -> impl Future<Output = F::Output> {
    RESERVE.scope((), call)
}

/// Returns whether this call runs within [`with_reserve`].
pub(super) fn may_use_reserve() -> bool {
    RESERVE.try_with(|()| ()).is_ok()
}
