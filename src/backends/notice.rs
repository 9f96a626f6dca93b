//! Conditions of a working backend that its operator should know about.
//!
//! A backend records them as it observes them. `cairn status` shows them, and the urgent ones raise
//! an alarm.

use std::collections::BTreeMap;
use std::fmt;

use cairnfs_base::types::macros::named_enum;
use parking_lot::Mutex;

named_enum! {
    /// The subject of a [`Notice`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Topic {
        /// The bucket keeps earlier versions of its objects.
        Versioned = "versioned",
        /// The backend does not support conditional writes.
        Unconditional = "unconditional",
        /// A Filecoin backend signs with the wallet's own key, and not with a session key.
        WalletKey = "wallet_key",
        /// Some objects are in an archive tier, and cannot be read.
        Archived = "archived",
        /// The retention of locked objects cannot be extended.
        LockRenewal = "lock_renewal",
        /// The backend is read from earlier versions of its objects, for example because the
        /// current ones were deleted.
        PastVersions = "past_versions",
        /// A Filecoin wallet needs a deposit.
        Funds = "funds",
        /// A Filecoin provider has stopped proving the data or serving it intact, or the service
        /// was terminated.
        Proofs = "proofs",
        /// A Filecoin session key needs to be authorized again.
        SigningKey = "signing_key",
        /// The server may acknowledge writes that are not on its disk yet.
        Unflushed = "unflushed",
        /// The store accepts an upload that does not match its checksum.
        UncheckedUploads = "unchecked_uploads",
        /// Some objects that may hold names cannot be read, so the newest name may be missed.
        UnreadableNames = "unreadable_names",
        /// Garbage collection keeps failing.
        Collection = "gc",
        /// The deletion of old checkpoint names or journal records keeps failing.
        Trimming = "trim",
    }
}

impl Topic {
    /// The topics that raise an alarm.
    pub const URGENT: [Self; 8] = [
        Self::Archived,
        Self::LockRenewal,
        Self::PastVersions,
        Self::Funds,
        Self::Proofs,
        Self::SigningKey,
        Self::Collection,
        Self::Trimming,
    ];

    /// Returns what the operator should do about a notice with this topic.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Versioned => {
                "add a lifecycle rule that expires noncurrent versions, then set versioned=1"
            }
            Self::Unconditional => {
                "unmount the old machine before you use --take-over; set conditional=0 to accept this"
            }
            Self::WalletKey => "authorize a session key for the wallet, and put that key in auth=",
            Self::Archived => {
                "remove the lifecycle rule that archives them, then run `cairn backend recover ID`"
            }
            Self::LockRenewal => {
                "check that the bucket has Object Lock, and that the keys allow s3:PutObjectRetention \
                 and s3:GetObjectRetention"
            }
            Self::PastVersions => {
                "change the keys, and copy the data to a new prefix with `cairn backend replace ID URL`"
            }
            Self::Funds => "deposit USDFC for the wallet in Filecoin Pay",
            Self::Proofs => {
                "contact the provider, or move the data with `cairn backend replace ID URL`"
            }
            Self::SigningKey => "authorize the session key for the wallet again",
            Self::Unflushed => "make the server flush or keep another copy, then set durable=1",
            Self::UncheckedUploads => "use https, or keep another backend",
            Self::UnreadableNames => "a recovery from this backend may return an older tree",
            Self::Collection | Self::Trimming => {
                "check that the backend allows deletions; if its keys are meant not to, free the \
                 space with `cairn gc --run --backend ID --auth SOURCE`"
            }
        }
    }
}

/// One condition of a backend, with its description for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub topic: Topic,
    /// The message, in lower case and without a final period.
    pub text: String,
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.text, self.topic.advice())
    }
}

/// The current notices of one backend, at most one per topic.
#[derive(Debug, Default)]
pub(crate) struct Notices(Mutex<BTreeMap<Topic, String>>);

impl Notices {
    pub fn raise(&self, topic: Topic, text: impl Into<String>) {
        self.0.lock().insert(topic, text.into());
    }

    /// Raises the notice, or withdraws it if there is no `text`.
    pub fn set(&self, topic: Topic, text: Option<String>) {
        match text {
            Some(text) => self.raise(topic, text),
            None => {
                self.0.lock().remove(&topic);
            }
        }
    }

    pub fn has(&self, topic: Topic) -> bool {
        self.0.lock().contains_key(&topic)
    }

    pub fn all(&self) -> Vec<Notice> {
        let notices = self.0.lock();
        notices.iter().map(|(topic, text)| Notice { topic: *topic, text: text.clone() }).collect()
    }
}
