//! Identifies a backup target in URLs and forms, and unlocks it if it is encrypted.
//!
//! A target is a location that stores backups. A page identifies it by a schedule or by a folder.
//! If no schedule has its key, the user is asked for one. That key is checked by listing the
//! backups with it, and is then kept in memory for that session only.

use std::time::Instant;

use cairnfs_archive::backup::repository::Encryption;
use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::backup::{
    DescribeTarget, ListBackups, TargetDescription, TargetName, TypedKey,
};
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::primary_button;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

const KEY_HELP: &str = "It is not saved. The backups stay unlocked for this session, until 15 minutes \
                    after their last use.";

/// Returns the name and the value of the form field that identifies a target.
fn identifying_field(target: &TargetName) -> (&'static str, &str) {
    match target {
        TargetName::Schedule(name) => ("schedule", name),
        TargetName::Path(path) => ("folder", path),
        TargetName::WithKey(target, _) => identifying_field(target),
    }
}

/// Returns the query parameter that names a target.
pub(super) fn target_query(target: &TargetName) -> String {
    let (key, value) = identifying_field(target);
    format!("{key}={}", path_in_url(value.as_bytes()))
}

/// Returns the URL of a target's page.
pub(super) fn target_url(target: &TargetName) -> String {
    format!("/backups/target?{}", target_query(target))
}

/// Renders the hidden form field that identifies a target.
pub(super) fn hidden_target_input(target: &TargetName) -> Markup {
    let (key, value) = identifying_field(target);
    html! { input type="hidden" name=(key) value=(value); }
}

/// Reads the target from a form or a query: a schedule's if one is named, and otherwise a folder.
pub(super) fn parse_target(fields: &Fields) -> TargetName {
    match fields.non_empty("schedule") {
        Some(name) => TargetName::Schedule(name),
        None => TargetName::Path(fields.value("folder").to_owned()),
    }
}

/// Renders a list of links to the pages of backup folders.
pub(super) fn folder_links(folders: &[String]) -> Markup {
    html! {
        ul.whole {
            @for folder in folders {
                li { a href=(target_url(&TargetName::Path(folder.clone()))) { (folder) } }
            }
        }
    }
}

/// The target that a request names.
pub(super) struct Target {
    /// The name to use in requests. It carries the caller's key once the target is unlocked.
    pub name: TargetName,
    pub description: TargetDescription,
}

impl Target {
    /// Looks up the target that `fields` name, and attaches its key if the caller has unlocked it.
    pub async fn resolve(view: &View, fields: &Fields) -> Result<Self, Problem> {
        let mut name = parse_target(fields);
        let description = view.call(DescribeTarget { target: name.clone() }).await?;
        let key = view.provider.backup_keys.get(view.holder, &description.location, Instant::now());
        if description.needs_key
            && let Some(key) = key
        {
            name = TargetName::WithKey(Box::new(name), key);
        }
        Ok(Self { name, description })
    }

    /// Returns whether the target needs a key that the caller has not supplied yet.
    pub fn is_locked(&self) -> bool {
        self.description.needs_key && !matches!(self.name, TargetName::WithKey(..))
    }

    fn has_passphrase(&self) -> bool {
        self.description.encryption == Some(Encryption::Passphrase)
    }

    /// Renders a warning if the target is on the same disk as the volume.
    pub fn disk_warning(&self) -> Markup {
        html! {
            @if self.description.is_on_volume_disk {
                p.notice.warn.whole {
                    (self.description.location)
                    " is on the same disk as the volume, and would be lost with it. "
                    "If it should be on another disk, check that this is mounted."
                }
            }
        }
    }

    /// Renders the page that asks for the target's key. Only an admin gets the form.
    pub fn unlock_page(&self, view: &View, fields: &Fields) -> Markup {
        let label =
            if self.has_passphrase() { "Passphrase" } else { "Private key (AGE-SECRET-KEY-…)" };
        let body = html! {
            h1 { "Backups in " (self.description.location) }
            p {
                "These backups are encrypted."
                @if !view.may(Role::Admin) { " An admin can unlock them." }
            }
            @if view.may(Role::Admin) {
                form.stack method="post" action="/backups/target" {
                    (hidden_target_input(&self.name))
                    (Input::new("key", label, KEY_HELP).required().secret(fields))
                    p.actions { (primary_button("unlock", "Unlock")) }
                }
            }
        };
        view.page("Backups", &body)
    }

    /// Tries the submitted key, and keeps it if it opens the target.
    pub async fn unlock(self, view: &View, mut fields: Fields) -> FormResult {
        view.caller.need(Role::Admin)?;
        let typed = fields.raw("key").unwrap_or_default();
        let key = if self.has_passphrase() {
            TypedKey::Passphrase(typed.to_owned())
        } else {
            // A pasted identity file starts with comments, and has lost its line breaks.
            let start = typed.find("AGE-SECRET-KEY-").unwrap_or(0);
            TypedKey::Identity(typed[start..].trim().to_owned())
        };

        let target = TargetName::WithKey(Box::new(parse_target(&fields)), key.clone());
        match view.call(ListBackups { target, backend: None }).await {
            Ok(_) => {
                view.provider.backup_keys.insert(
                    view.holder,
                    self.description.location,
                    key,
                    Instant::now(),
                );
                Ok(View::redirect(&target_url(&self.name), &[]))
            }
            Err(problem) if problem.code == ProblemCode::Usage => {
                let noun = if self.has_passphrase() { "passphrase" } else { "key" };
                fields.reject("key", format!("this {noun} does not open the backups"));
                Ok(rejected(self.unlock_page(view, &fields)))
            }
            Err(problem) => Err(problem.into()),
        }
    }
}
