//! The changes that an HTTP client can request, through a route or a form.
//!
//! The table below states, for each request, the role that it needs, the words by which jobs refer
//! to it, and whether its response describes its own outcome. A route or a page only builds the
//! request.

use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::backend::heal::{Heal, SimulateLoss, Trim};
use cairnfs_volume::protocol::operations::backend::membership::{
    AddBackend, EjectBackend, ImportBackend, RecoverBackend, RemoveBackend, SetBackend,
    SetReadOnly, TestBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::{
    DrainBackend, Migrate, Rebalance, ReplaceBackend,
};
use cairnfs_volume::protocol::operations::backup::{
    ChangeBackup, DrillBackup, ExportBackup, ImportBackup, ListBackups, PruneBackups, VerifyBackups,
};
use cairnfs_volume::protocol::operations::files::{EditFiles, FileEdit};
use cairnfs_volume::protocol::operations::gc::{CollectGarbage, RestoreTrash};
use cairnfs_volume::protocol::operations::http::ReplicateToBackends;
use cairnfs_volume::protocol::operations::maintenance::{Fsck, WriteCheckpoint};
use cairnfs_volume::protocol::operations::pin_requests::AddPinRequests;
use cairnfs_volume::protocol::operations::pins::{MapPins, ReplicatePins, Unpin, VerifyPins};
use cairnfs_volume::protocol::operations::policy::ignore::ChangeIgnoreRules;
use cairnfs_volume::protocol::operations::policy::{DefinePolicy, RemovePolicy, SetPolicy};
use cairnfs_volume::protocol::operations::queue::{
    CancelQueued, PauseQueue, ResumeQueue, RetryQueued,
};
use cairnfs_volume::protocol::operations::quota::{RemoveQuota, SetQuota};
use cairnfs_volume::protocol::operations::restore_points::RestorePath;
use cairnfs_volume::protocol::operations::schedule::{RemoveSchedule, RunSchedule, SetSchedule};
use cairnfs_volume::protocol::operations::settings::SetSettings;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, HoldSnapshot, RemoveSnapshot, RestoreSnapshot,
};
use cairnfs_volume::protocol::operations::status::cluster::{LeaveCluster, PromoteNode};
use cairnfs_volume::protocol::outcome::{Outcome, Report};
use cairnfs_volume::protocol::request::{Message, Request};
use serde::Deserialize;
use serde_json::Value;

use super::auth::Role::{self, Admin, Operator};

/// Returns the outcome that an encoded response reports, if it reports one.
pub(crate) type Describe = fn(&Value) -> Option<Outcome>;

/// A valid request of any type, which is ready to run as a job.
pub(crate) struct Action {
    pub message: Message,
    /// The lowest role that may request it.
    pub role: Role,
    /// A verb phrase that completes "Could not ...".
    pub label: &'static str,
    pub describe: Describe,
}

impl Action {
    fn new(
        request: &impl Request,
        role: Role,
        label: &'static str,
        describe: Describe,
    ) -> Result<Self> {
        Ok(Self { message: Message::new(request)?, role, label, describe })
    }
}

/// A request that an HTTP client may send, or an [`Action`] where it is chosen at run time.
pub(crate) trait IntoAction: Send {
    fn into_action(self) -> Result<Action>;
}

impl IntoAction for Action {
    fn into_action(self) -> Result<Action> {
        Ok(self)
    }
}

fn reported<R: Request<Response: Report>>(response: &Value) -> Option<Outcome> {
    R::Response::deserialize(response).ok().map(|response| response.outcome())
}

/// For a response that is only data, and means success.
fn unreported(_: &Value) -> Option<Outcome> {
    None
}

macro_rules! actions {
    ($($request:ty, $role:ident, $label:literal $(, $describe:ident)?;)*) => {$(
        impl IntoAction for $request {
            fn into_action(self) -> Result<Action> {
                Action::new(&self, $role, $label, actions!(@describe $($describe)?))
            }
        }
    )*};
    (@describe) => { reported::<Self> };
    (@describe $describe:ident) => { $describe };
}

actions! {
    ReplicatePins, Operator, "create the copies";
    ReplicateToBackends, Operator, "create the copies", unreported;
    VerifyPins, Operator, "verify the copies";
    RetryQueued, Operator, "retry replication";
    CancelQueued, Operator, "postpone replication";
    Unpin, Admin, "unpin the files";
    AddPinRequests, Admin, "register the pins", unreported;
    MapPins, Operator, "count files by folder", unreported;
    PauseQueue, Operator, "pause replication";
    ResumeQueue, Operator, "resume replication";
    Heal, Operator, "repair missing copies";
    Trim, Operator, "release surplus copies";
    WriteCheckpoint, Operator, "write a checkpoint";
    Fsck, Operator, "check the volume", unreported;

    TestBackend, Operator, "complete the backend test";
    AddBackend, Admin, "add the backend";
    SetBackend, Admin, "configure the backend";
    RecoverBackend, Operator, "reconnect the backend";
    EjectBackend, Admin, "eject the disk or use it again";
    SetReadOnly, Admin, "change the read-only setting";
    ImportBackend, Admin, "import from the backend";
    DrainBackend, Admin, "start or stop the drain";
    RemoveBackend, Admin, "remove the backend";
    ReplaceBackend, Admin, "start or stop the replacement";
    Migrate, Admin, "start or stop the move";
    Rebalance, Admin, "rebalance the backends";
    SimulateLoss, Operator, "simulate the loss", unreported;
    PromoteNode, Admin, "change the leader";
    LeaveCluster, Admin, "remove the node";

    DefinePolicy, Admin, "define the policy";
    RemovePolicy, Admin, "remove the policy";
    ChangeIgnoreRules, Admin, "change the ignore rules";
    SetSettings, Admin, "save the settings";
    SetQuota, Admin, "set the quota", unreported;
    RemoveQuota, Admin, "remove the quota", unreported;

    CreateSnapshot, Admin, "create the snapshot";
    RestoreSnapshot, Admin, "restore the snapshot";
    RemoveSnapshot, Admin, "delete the snapshot";
    HoldSnapshot, Admin, "hold or release the snapshot";
    RestorePath, Admin, "restore the earlier version";
    RestoreTrash, Admin, "restore the content from the trash";

    SetSchedule, Admin, "save the schedule";
    RunSchedule, Operator, "run the schedule";
    RemoveSchedule, Admin, "delete the schedule";
    ExportBackup, Admin, "create the backup";
    ListBackups, Operator, "list the backups", unreported;
    VerifyBackups, Operator, "verify the backups";
    DrillBackup, Operator, "test the restore";
    PruneBackups, Admin, "prune the backups", unreported;
    ChangeBackup, Admin, "hold, release or remove the backup";
    ImportBackup, Admin, "restore from the backup";
}

impl IntoAction for EditFiles {
    fn into_action(self) -> Result<Action> {
        let label = match self.edit {
            FileEdit::CreateDirectory => "create the folder",
            FileEdit::Rename { .. } => "rename the entry",
            FileEdit::Delete { .. } => "delete the entry",
        };
        Action::new(&self, Admin, label, reported::<Self>)
    }
}

impl IntoAction for SetPolicy {
    fn into_action(self) -> Result<Action> {
        let label = if self.dry_run { "preview the policy" } else { "set the policy" };
        Action::new(&self, Admin, label, reported::<Self>)
    }
}

impl IntoAction for CollectGarbage {
    fn into_action(self) -> Result<Action> {
        let (role, label) =
            if self.run { (Admin, "collect garbage") } else { (Operator, "find garbage") };
        Action::new(&self, role, label, reported::<Self>)
    }
}
