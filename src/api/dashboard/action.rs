//! The changes that the dashboard can request.
//!
//! A form names an action, and the action runs as a job. The table below gives each action the role
//! that it requires and the words by which pages and job lists refer to it.

use crate::api::auth::Role;

/// Declares each action once: variant, required role, description.
macro_rules! actions {
    ($($variant:ident, $role:ident, $label:literal;)*) => {
        /// A change that runs as a job. The job records its label, which later selects the type of
        /// the response.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Action {
            $($variant,)*
        }

        impl Action {
            /// Returns a verb phrase that completes "Could not ...".
            pub fn label(self) -> &'static str {
                match self { $(Self::$variant => $label,)* }
            }

            /// Returns the lowest role that may request the action.
            pub fn role(self) -> Role {
                match self { $(Self::$variant => Role::$role,)* }
            }

            pub fn from_label(label: &str) -> Option<Self> {
                match label { $($label => Some(Self::$variant),)* _ => None }
            }
        }
    };
}

actions! {
    CreateFolder, Admin, "create the folder";
    Rename, Admin, "rename the entry";
    Delete, Admin, "delete the entry";
    Replicate, Operator, "create the copies";
    Verify, Operator, "verify the copies";
    Retry, Operator, "retry replication";
    Postpone, Operator, "postpone replication";
    Unpin, Admin, "unpin the files";
    CountFiles, Operator, "count files by folder";
    Pause, Operator, "pause replication";
    Resume, Operator, "resume replication";
    Heal, Operator, "repair missing copies";
    Checkpoint, Operator, "write a checkpoint";
    TestBackend, Operator, "complete the backend test";
    AddBackend, Admin, "add the backend";
    SetBackend, Admin, "configure the backend";
    RecoverBackend, Operator, "reconnect the backend";
    EjectBackend, Admin, "eject the disk or use it again";
    SetReadOnly, Admin, "change the read-only setting";
    Drain, Admin, "start or stop the drain";
    RemoveBackend, Admin, "remove the backend";
    SimulateLoss, Operator, "simulate the loss";
    Rebalance, Admin, "rebalance the backends";
    PromoteNode, Admin, "change the leader";
    RemoveNode, Admin, "remove the node";
    SetPolicy, Admin, "set the policy";
    PreviewPolicy, Admin, "preview the policy";
    DefinePolicy, Admin, "define the policy";
    RemovePolicy, Admin, "remove the policy";
    ChangeIgnoreRules, Admin, "change the ignore rules";
    SetSettings, Admin, "save the settings";
    CreateSnapshot, Admin, "create the snapshot";
    RestoreSnapshot, Admin, "restore the snapshot";
    RemoveSnapshot, Admin, "delete the snapshot";
    HoldSnapshot, Admin, "hold or release the snapshot";
    RestoreVersion, Admin, "restore the earlier version";
    RestoreTrash, Admin, "restore the content from the trash";
    RestoreTrashPath, Admin, "restore the file from the trash";
    SetSchedule, Admin, "save the schedule";
    RunSchedule, Operator, "run the schedule";
    RemoveSchedule, Admin, "delete the schedule";
    CreateBackup, Admin, "create the backup";
    VerifyBackups, Operator, "verify the backups";
    DrillBackup, Operator, "test the restore";
    HoldBackup, Admin, "hold or release the backup";
    RestoreBackup, Admin, "restore from the backup";
}
