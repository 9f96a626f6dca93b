//! Holds the settings that other nodes have sent through an open etcd, until the owner confirms or
//! discards them.
//!
//! Anyone can join a cluster whose etcd is open, so new hooks, tokens, schedules and sources of
//! credentials are *held*: they do not take effect, and are not passed on to other nodes. Securing
//! etcd does not release them.

use std::path::Path;

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Result, busy, failed};
use cairnfs_base::types::{cid, counted, printable};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::protections::Protections;
use super::shared::{Register, Registers, SetValue, SharedSettings};
use crate::protocol::operations::settings::BackendChange;

const FILE: &str = "cluster/unconfirmed.json";
const FILE_MODE: u32 = 0o600;
/// The limits on the length of each list and on the size of an item. Items beyond them are not
/// held.
const MAX_ITEMS: usize = 256;
const MAX_ITEM_BYTES: usize = 16 << 10;

/// The items that await the owner's review, and the earlier decisions. They are stored in
/// `cluster/unconfirmed.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Unconfirmed {
    /// The hooks, tokens and schedules that await review.
    held: Registers,
    /// The registers that the owner has discarded. They are remembered because their nodes keep
    /// offering them.
    discarded: Registers,
    pub backend_changes: Vec<BackendChange>,
    /// Backends that this node cannot open, with the sources of credentials of another node.
    pub credentials: Vec<BackendSpec>,
    /// The sources of credentials that the owner has confirmed. This node may try them, even if
    /// they have not worked so far.
    pub confirmed_credentials: Vec<BackendSpec>,
    discarded_credentials: Vec<BackendSpec>,
}

/// Adds the hook, token or schedule of a register to `protections`. Returns `false` if the register
/// holds none of them, or its value cannot be parsed.
fn add_protection(protections: &mut Protections, key: &str, value: &Value) -> bool {
    fn push_parsed<T: DeserializeOwned>(list: &mut Vec<T>, value: &Value) -> bool {
        let Ok(item) = T::deserialize(value) else { return false };
        list.push(item);
        true
    }

    match key.split_once('/') {
        Some(("hook", _)) => push_parsed(&mut protections.hooks, value),
        Some(("token", _)) => push_parsed(&mut protections.tokens, value),
        Some(("schedule", _)) => push_parsed(&mut protections.schedules, value),
        _ => false,
    }
}

/// Returns whether a register is a hook, a token or a schedule. Deletions and plain settings grant
/// nothing, so they need no confirmation.
fn needs_confirmation(key: &str, register: &Register) -> bool {
    !register.value.is_null() && !key.starts_with("setting/")
}

fn fits_size_limit(item: &impl Serialize) -> bool {
    json!(item).to_string().len() <= MAX_ITEM_BYTES
}

impl Unconfirmed {
    /// The detail of the event for each item that is held.
    pub const EVENT: &str = "sent by another node through an open etcd; waits for confirmation";

    pub fn load(dir: &Path) -> Result<Self> {
        let Some(json) = if_exists(std::fs::read(dir.join(FILE)))? else {
            return Ok(Self::default());
        };
        serde_json::from_slice(&json)
            .map_err(|error| failed(format!("{FILE} is damaged ({error}); delete it")))
    }

    fn store(&self, dir: &Path) -> Result<()> {
        replace_file(&dir.join(FILE), json!(self).to_string().as_bytes(), FILE_MODE).map_err(failed)
    }

    /// Holds a change of the backends for review, unless the same change is held already.
    pub fn hold_change(dir: &Path, change: BackendChange) -> Result<()> {
        let _settings_lock = SharedSettings::lock();
        let mut unconfirmed = Self::load(dir)?;
        if unconfirmed.backend_changes.iter().any(|held| json!(held) == json!(change)) {
            return Ok(());
        }
        if unconfirmed.backend_changes.len() >= MAX_ITEMS || !fits_size_limit(&change) {
            return Err(busy("the leader holds no further changes for confirmation"));
        }
        unconfirmed.backend_changes.push(change);
        unconfirmed.store(dir)
    }

    /// Returns the backends whose sources of credentials this node may try.
    ///
    /// Those that the owner has confirmed are always included. A backend in `offered` that was not
    /// seen before is included if the other nodes are trusted. Otherwise it is held for review, and
    /// passed to `on_held`.
    pub fn admit_credentials(
        dir: &Path,
        offered: &[BackendSpec],
        is_trusted: bool,
        on_held: impl Fn(&BackendSpec),
    ) -> Result<Vec<BackendSpec>> {
        let _settings_lock = SharedSettings::lock();
        let mut unconfirmed = Self::load(dir)?;
        let mut allowed = unconfirmed.confirmed_credentials.clone();
        for spec in offered {
            let already_seen =
                [&allowed, &unconfirmed.credentials, &unconfirmed.discarded_credentials];
            if already_seen.iter().any(|list| list.contains(spec)) {
                continue;
            }

            if is_trusted {
                allowed.push(spec.clone());
            } else if unconfirmed.credentials.len() < MAX_ITEMS && fits_size_limit(spec) {
                unconfirmed.credentials.push(spec.clone());
                unconfirmed.store(dir)?;
                on_held(spec);
            }
        }

        Ok(allowed)
    }

    /// Merges the offers of other nodes into `shared`, except for what must be held. Returns the
    /// items that this call has added to the held ones. The caller holds [`SharedSettings::lock`].
    pub fn merge(
        dir: &Path,
        shared: &mut SharedSettings,
        offers: impl Iterator<Item = Registers>,
        is_trusted: bool,
    ) -> Result<Protections> {
        let before = Self::load(dir)?;
        let mut unconfirmed = before.clone();
        let mut newly_held = Protections::default();
        for offer in offers {
            let mut admitted = Registers::new();
            for (key, register) in offer {
                if unconfirmed.admit_or_hold(shared, &key, &register, is_trusted, &mut newly_held) {
                    admitted.insert(key, register);
                }
            }
            shared.merge(admitted);
        }

        // Forget the registers that no longer matter, because merging them would change nothing.
        unconfirmed.held.retain(|key, register| shared.would_change(key, register));
        unconfirmed.discarded.retain(|key, register| shared.would_change(key, register));
        if unconfirmed.held != before.held || unconfirmed.discarded != before.discarded {
            unconfirmed.store(dir)?;
        }
        Ok(newly_held)
    }

    /// Returns whether a register may be merged now. If it needs a review instead, holds it and
    /// adds it to `newly_held`.
    fn admit_or_hold(
        &mut self,
        shared: &SharedSettings,
        key: &str,
        register: &Register,
        is_trusted: bool,
        newly_held: &mut Protections,
    ) -> bool {
        if !needs_confirmation(key, register) || !shared.would_change(key, register) {
            return true;
        }
        // A value that is already held or discarded stays so, even once the nodes are trusted.
        let mut earlier = self.held.get(key).into_iter().chain(self.discarded.get(key));
        if earlier
            .any(|previous| previous.value == register.value || !register.supersedes(previous))
        {
            return false;
        }
        if is_trusted {
            return true;
        }

        let fits = self.held.len() < MAX_ITEMS && fits_size_limit(&(key, register));
        if fits && add_protection(newly_held, key, &register.value) {
            self.held.insert(key.to_owned(), register.clone());
        }
        false
    }

    /// Returns the hooks, tokens and schedules that are held.
    pub fn protections(&self) -> Protections {
        let mut protections = Protections::default();
        for (key, register) in &self.held {
            let added = add_protection(&mut protections, key, &register.value);
            debug_assert!(added, "only readable registers are held");
        }
        protections
    }

    /// Returns every setting of each item, for the owner's review.
    pub fn details(&self) -> Vec<String> {
        let changes = self.backend_changes.iter().map(Self::describe);
        let details = self.protections().details().into_iter();
        details.chain(changes).chain(self.describe_credentials()).collect()
    }

    pub fn describe_credentials(&self) -> Vec<String> {
        let describe = |spec: &BackendSpec| {
            printable(&format!("credentials of backend {} ({})", spec.id, spec.url))
        };
        self.credentials.iter().map(describe).collect()
    }

    pub fn describe(change: &BackendChange) -> String {
        printable(&format!("backend {}", json!(change)))
    }

    /// Returns a digest of [`Self::details`], with which [`Self::settle`] notices items that
    /// arrived after the review.
    pub fn digest(&self) -> String {
        cid::of_raw(self.details().join("\n").as_bytes()).to_string()
    }

    /// Returns the warning that `cairn status` shows if anything is held.
    pub fn warning(dir: &Path) -> Option<String> {
        let unconfirmed = match Self::load(dir) {
            Ok(unconfirmed) => unconfirmed,
            Err(failure) => return Some(failure.to_string()),
        };

        let mut counts = unconfirmed.protections().counts();
        let changes = unconfirmed.backend_changes.len() as u64;
        if changes > 0 {
            counts.push(counted(changes, "backend change", "backend changes"));
        }
        let sources = unconfirmed.credentials.len() as u64;
        if sources > 0 {
            counts.push(counted(sources, "source of credentials", "sources of credentials"));
        }

        (!counts.is_empty()).then(|| {
            format!(
                "sent by other nodes through an open etcd, and not enabled: {}; run `cairn config \
                 confirm`",
                counts.join(", ")
            )
        })
    }

    /// Enables everything that is held, or with `discard` discards it, and returns those items.
    /// The caller applies the changes of backends and tries the credentials.
    ///
    /// `reviewed` is the [`Self::digest`] of the items that the owner has seen. If the held items
    /// differ from those, this fails and changes nothing.
    pub fn settle(
        dir: &Path,
        discard: bool,
        reviewed: Option<&str>,
        set: SetValue<'_>,
    ) -> Result<Self> {
        let _settings_lock = SharedSettings::lock();
        let unconfirmed = Self::load(dir)?;
        if reviewed.is_some_and(|digest| digest != unconfirmed.digest()) {
            return Err(busy("nothing was enabled, because more has arrived during the review")
                .with_hint("run `cairn config confirm` again"));
        }
        if unconfirmed.held.is_empty()
            && unconfirmed.backend_changes.is_empty()
            && unconfirmed.credentials.is_empty()
        {
            return Ok(unconfirmed);
        }

        let mut remaining = Self {
            discarded: unconfirmed.discarded.clone(),
            confirmed_credentials: unconfirmed.confirmed_credentials.clone(),
            discarded_credentials: unconfirmed.discarded_credentials.clone(),
            ..Self::default()
        };
        let decided = if discard {
            &mut remaining.discarded_credentials
        } else {
            &mut remaining.confirmed_credentials
        };
        decided.extend_from_slice(&unconfirmed.credentials);
        // Only the newest decisions are remembered.
        decided.drain(..decided.len().saturating_sub(MAX_ITEMS));

        let mut applied = Ok(());
        if discard {
            if remaining.discarded.len() >= MAX_ITEMS {
                remaining.discarded.clear();
            }
            remaining.discarded.extend(unconfirmed.held.clone());
        } else {
            let mut shared = SharedSettings::load(dir)?;
            shared.merge(unconfirmed.held.clone());
            applied = shared.apply(dir, set);
            shared.store(dir)?;
        }
        remaining.store(dir)?;

        // This is no failure of the confirmation: the node retries, and its status shows the cause.
        if let Err(error) = applied {
            tracing::warn!(%error, "cannot apply a confirmed setting yet");
        }
        Ok(unconfirmed)
    }
}
