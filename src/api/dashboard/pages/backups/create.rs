//! The form that makes one backup, without a schedule.
//!
//! The user chooses a folder and how the backup is encrypted. The first backup in a folder fixes
//! its encryption, so the form is checked against the folder before the job starts.
//!
//! Requests may use only the configured backup folders. The volume's owner (see [`is_owner`]) may
//! also enter another path, which [`admit_folder`] then adds to the configuration.

use cairnfs_archive::backup::create::Options;
use cairnfs_archive::backup::repository::Encryption;
use cairnfs_base::types::input::path::parse_path;
use cairnfs_volume::protocol::operations::backup::{
    AddBackupFolder, AddedFolder, DescribeTarget, ExportBackup, TargetDescription, TargetName,
    TypedKey,
};
use cairnfs_volume::protocol::operations::files::ListFiles;
use cairnfs_volume::protocol::operations::schedule::ListSchedules;
use maud::html;

use super::unlock::target_query;
use crate::api::auth::Role;
use crate::api::dashboard::components::primary_button;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode, usage};

const FOLDER: Input = Input::new("folder", "Save to", "").example("/mnt/usb/backups").required();
const PATH: Input = Input::new("path", "Folder to back up", "Leave empty for all files.");
const ENCRYPTION: Input = Input::new(
    "encryption",
    "Encryption",
    "The first backup in a folder decides this for all later ones.",
);
const PASSPHRASE: Input = Input::new(
    "passphrase",
    "Passphrase",
    "Use several words, and write them down. Cairn does not save them, and nothing else opens the backup.",
);
const REPEATED_PASSPHRASE: Input =
    Input::new("repeated", "Passphrase again", "Only for the first backup in a folder.");
const RECIPIENT: Input = Input::new(
    "recipient",
    "Public key",
    "From `age-keygen`; only for the first backup to a folder. A restore needs its private key.",
)
.example("age1…");
const ENCRYPTION_CHOICES: [(&str, &str); 3] = [
    ("passphrase", "With a passphrase"),
    ("recipient", "With an age public key"),
    ("none", "None: anyone with the disk can read it"),
];

/// Returns whether the caller signed in with `cairn open`, and so could also edit `cairn.toml`.
pub(super) fn is_owner(view: &View) -> bool {
    view.caller.token_name().is_none()
}

/// A kind of encryption as the form presents it.
struct EncryptionChoice {
    /// Its value in the drop-down list.
    value: &'static str,
    /// The phrase that describes such backups in a message.
    description: &'static str,
}

impl From<&Encryption> for EncryptionChoice {
    fn from(encryption: &Encryption) -> Self {
        match encryption {
            Encryption::Passphrase => {
                Self { value: "passphrase", description: "encrypted with a passphrase" }
            }
            Encryption::Recipients { .. } => {
                Self { value: "recipient", description: "encrypted with a public key" }
            }
            Encryption::None => Self { value: "none", description: "not encrypted" },
        }
    }
}

/// A folder that requests may use as a backup target.
pub(super) struct AdmittedFolder {
    /// The parsed form of the path that the user typed.
    pub path: String,
    description: TargetDescription,
    /// Set if it has just become a backup folder.
    added: Option<AddedFolder>,
}

impl AdmittedFolder {
    /// Undoes the admission, for a form that is rejected after all.
    pub async fn withdraw(self, view: &View) {
        if let Some(added) = self.added
            && let Err(problem) = view.call(added).await
        {
            tracing::warn!(error = problem.detail, "cannot withdraw a backup folder");
        }
    }
}

/// The paths that [`admit_folder`] accepts as a new backup folder.
#[derive(Clone, Copy)]
pub(super) enum Admit {
    /// The folder must hold a backup target already.
    ExistingTarget,
    /// The folder may become a target later.
    AnyFolder,
}

/// Parses the path that the user typed, and describes the backup target there.
///
/// A path outside the configured backup folders is forbidden. If the caller is the volume's owner,
/// it is added to those folders and the request is repeated.
pub(super) async fn admit_folder(
    view: &View,
    typed: &str,
    admit: Admit,
) -> Result<AdmittedFolder, Problem> {
    let path = parse_path(typed).map_err(usage)?.to_string_lossy().into_owned();
    let request = DescribeTarget { target: TargetName::Path(path.clone()) };
    match view.call(request.clone()).await {
        Err(problem) if problem.code == ProblemCode::Forbidden && is_owner(view) => {
            let must_exist = matches!(admit, Admit::ExistingTarget);
            let added = Some(view.call(AddBackupFolder { path: path.clone(), must_exist }).await?);
            Ok(AdmittedFolder { path, description: view.call(request).await?, added })
        }
        description => Ok(AdmittedFolder { path, description: description?, added: None }),
    }
}

/// Serves `GET /backups/new?folder=`. It proposes the newest backup folder.
pub(crate) async fn form_page(view: View, query: Fields) -> Page {
    view.caller.need(Role::Admin)?;
    let newest_folder = view.call(ListSchedules {}).await?.folders.pop();
    let Some(folder) = query.non_empty("folder").or(newest_folder) else {
        return page(&view, &Fields::default()).await;
    };

    // The folder's disk may be unplugged. Submitting the form reports that.
    let description =
        view.call(DescribeTarget { target: TargetName::Path(folder.clone()) }).await.ok();
    let encryption = description
        .and_then(|description| description.encryption)
        .unwrap_or(Encryption::Passphrase);
    let choice = EncryptionChoice::from(&encryption);
    let fields = Fields::of([("folder", folder), ("encryption", choice.value.to_owned())]);
    page(&view, &fields).await
}

async fn page(view: &View, fields: &Fields) -> Page {
    let folders = view.call(ListSchedules {}).await?.folders;
    let help = if is_owner(view) {
        "A new folder on another disk of the volume's machine, or one with earlier backups."
            .to_owned()
    } else if folders.is_empty() {
        "There is no backup folder yet. The volume's owner can add one here after `cairn open`."
            .to_owned()
    } else {
        format!("A path in {}.", folders.join(" or "))
    };

    let body = html! {
        h1 { "Back up now" }
        p.quiet {
            "A backup can be restored without this volume. "
            "Later ones in the same folder store only what has changed."
        }
        form.stack #backup method="post" action="/backups/new" {
            (FOLDER.help(&help).text(fields))
            (PATH.text(fields))
            (ENCRYPTION.select(fields, &ENCRYPTION_CHOICES))
            div.passphrase { (PASSPHRASE.secret(fields)) (REPEATED_PASSPHRASE.secret(fields)) }
            div.recipient { (RECIPIENT.text(fields)) }
            p.actions { (primary_button("create", "Back up")) a.button href="/backups" { "Cancel" } }
        }
    };
    Ok(view.page("Backups", &body))
}

/// Returns the text of the field `name`, which should be an age public key. Any other text is
/// marked as invalid and cleared from the form, because it may be a private key.
pub(super) fn parse_recipient(fields: &mut Fields, name: &str) -> String {
    let text = fields.value(name).to_owned();
    if TypedKey::Recipient(text.clone()).credentials().check().is_err() {
        fields.remove(name);
        fields.reject(name, "enter an age public key, which starts with `age1`");
    }
    text
}

/// Returns the key that the form gives, or `None` if it gives none.
fn parse_key(fields: &mut Fields) -> Option<TypedKey> {
    match fields.value("encryption") {
        "none" => None,
        // The volume may remember the key.
        "recipient" if fields.non_empty("recipient").is_none() => None,
        "recipient" => Some(TypedKey::Recipient(parse_recipient(fields, "recipient"))),
        _ => {
            if fields.non_empty("passphrase").is_none() {
                fields.reject("passphrase", "enter a passphrase, or choose no encryption");
            }
            fields.raw("passphrase").map(|text| TypedKey::Passphrase(text.to_owned()))
        }
    }
}

/// Marks the form as invalid if its choice differs from the `existing` encryption of the folder. A
/// folder without backups has none yet, so a passphrase for it must be typed twice.
fn check_encryption(fields: &mut Fields, existing: Option<&Encryption>, key: Option<&TypedKey>) {
    if let Some(existing) = existing {
        let EncryptionChoice { value, description } = EncryptionChoice::from(existing);
        if value != fields.value("encryption") {
            let message =
                format!("the backups there are {description}; choose that, or a new folder");
            fields.reject("encryption", message);
        }
    } else if matches!(key, Some(TypedKey::Passphrase(_)))
        && fields.raw("passphrase") != fields.raw("repeated")
    {
        fields.reject("repeated", "the two passphrases differ");
    }
}

/// Returns the request, or marks the invalid fields.
async fn parse_form(view: &View, fields: &mut Fields) -> Option<ExportBackup> {
    let key = parse_key(fields);
    let path: Vec<u8> = fields.value("path").into();
    // Listing one entry checks that the folder to back up exists.
    let listing = ListFiles { path: path.clone(), name: None, limit: 1, after: None, order: None };
    if let Err(problem) = view.call(listing).await {
        fields.reject("path", problem.detail);
    }

    if !fields.is_valid() {
        return None;
    }

    let folder = match admit_folder(view, fields.value("folder"), Admit::AnyFolder).await {
        Ok(admitted) => admitted,
        Err(problem) => {
            fields.reject("folder", problem.detail);
            return None;
        }
    };
    check_encryption(fields, folder.description.encryption.as_ref(), key.as_ref());

    if fields.value("encryption") == "recipient"
        && key.is_none()
        && !folder.description.has_recipients
    {
        fields.reject("recipient", "enter an age public key, which starts with `age1`");
    }
    if !fields.is_valid() {
        folder.withdraw(view).await;
        return None;
    }

    let mut target = TargetName::Path(folder.path);
    if let Some(key) = key {
        target = TargetName::WithKey(Box::new(target), key);
    }
    Some(ExportBackup { target, path, backend: None, options: Options::default() })
}

/// Handles `POST /backups/new`.
pub(crate) async fn create(view: View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let Some(mut request) = parse_form(&view, &mut fields).await else {
        return Ok(rejected(page(&view, &fields).await?));
    };
    let back = format!("/backups?{}", target_query(&request.target));

    if let TargetName::Path(path) = &mut request.target
        && fields.value("encryption") == "none"
    {
        path.push_str("?encrypt=0");
    }
    view.change(request, &back).await
}
