//! What other nodes have sent through an open etcd, until the owner confirms or discards it.
//!
//! Anyone can join such a cluster, so its new hooks, tokens, schedules and sources of credentials
//! are held here. They are not passed on to other nodes, and securing etcd does not release them.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::protections::Protections;
use super::shared::{Register, Registers, SetValue, SharedSettings};
use crate::backends::BackendSpec;
use crate::protocol::operations::settings::BackendChange;
use crate::runtime::{if_exists, replace_file};
use crate::types::error::{Result, busy, failed};
use crate::types::{cid, counted, printable};

const FILE: &str = "cluster/unconfirmed.json";
/// The limits on each list and on each item. Further ones are ignored.
const MAX_ITEMS: usize = 256;
const MAX_ITEM_BYTES: usize = 16 << 10;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Unconfirmed {
    held: Registers,
    /// Their nodes keep offering them.
    discarded: Registers,
    pub backend_changes: Vec<BackendChange>,
    /// Backends that this node cannot open, with the sources of credentials of another node.
    pub credentials: Vec<BackendSpec>,
    /// This node may try them, also if they have not worked so far.
    pub confirmed_credentials: Vec<BackendSpec>,
    discarded_credentials: Vec<BackendSpec>,
}

/// Adds the hook, token or schedule of a register to `all`. Returns `None` if it has none.
fn add_to(all: &mut Protections, key: &str, value: &Value) -> Option<()> {
    match key.split_once('/')?.0 {
        "hook" => all.hooks.push(Deserialize::deserialize(value).ok()?),
        "token" => all.tokens.push(Deserialize::deserialize(value).ok()?),
        "schedule" => all.schedules.push(Deserialize::deserialize(value).ok()?),
        _ => return None,
    }
    Some(())
}

/// Deletions and plain settings grant nothing.
fn needs_confirmation(key: &str, register: &Register) -> bool {
    !register.value.is_null() && !key.starts_with("setting/")
}

fn is_small(item: &impl Serialize) -> bool {
    json!(item).to_string().len() <= MAX_ITEM_BYTES
}

impl Unconfirmed {
    /// The detail of the event for each item that is held.
    pub const EVENT: &str = "sent by another node through an open etcd; waits for confirmation";

    pub fn load(dir: &Path) -> Result<Self> {
        let stored = if_exists(std::fs::read(dir.join(FILE))).map_err(failed)?;
        let parsed =
            stored.map_or_else(|| Ok(Self::default()), |json| serde_json::from_slice(&json));
        parsed.map_err(|error| failed(format!("{FILE} is damaged ({error}); delete it")))
    }

    fn store(&self, dir: &Path) -> Result<()> {
        replace_file(&dir.join(FILE), json!(self).to_string().as_bytes(), 0o600).map_err(failed)
    }

    pub fn hold_change(dir: &Path, change: BackendChange) -> Result<()> {
        let _alone = SharedSettings::lock();
        let mut all = Self::load(dir)?;
        if all.backend_changes.iter().any(|known| json!(known) == json!(change)) {
            return Ok(());
        }
        if all.backend_changes.len() >= MAX_ITEMS || !is_small(&change) {
            return Err(busy("the leader holds no further changes for confirmation"));
        }
        all.backend_changes.push(change);
        all.store(dir)
    }

    /// Returns the backends whose sources of credentials this node may try: those that the owner has
    /// confirmed and, if the other nodes are trusted, those `offered`. Otherwise it holds these, and
    /// passes each that is new to `on_held`.
    pub fn admit_credentials(
        dir: &Path,
        offered: &[BackendSpec],
        is_trusted: bool,
        on_held: impl Fn(&BackendSpec),
    ) -> Result<Vec<BackendSpec>> {
        let _alone = SharedSettings::lock();
        let mut all = Self::load(dir)?;
        let mut allowed = all.confirmed_credentials.clone();
        for spec in offered {
            let known = [&allowed, &all.credentials, &all.discarded_credentials];
            if known.iter().any(|list| list.contains(spec)) {
                continue;
            }

            if is_trusted {
                allowed.push(spec.clone());
            } else if all.credentials.len() < MAX_ITEMS && is_small(spec) {
                all.credentials.push(spec.clone());
                all.store(dir)?;
                on_held(spec);
            }
        }

        Ok(allowed)
    }

    /// Merges the offers of other nodes into `shared`, except for what must be held. Returns what is
    /// held newly. The caller has the lock of [`SharedSettings::lock`].
    pub fn merge(
        dir: &Path,
        shared: &mut SharedSettings,
        offers: impl Iterator<Item = Registers>,
        is_trusted: bool,
    ) -> Result<Protections> {
        let before = Self::load(dir)?;
        let mut all = before.clone();
        let mut new = Protections::default();
        for mut offer in offers {
            offer.retain(|key, register| all.admits(shared, key, register, is_trusted, &mut new));
            shared.merge(offer);
        }

        all.held.retain(|key, register| shared.would_change(key, register));
        all.discarded.retain(|key, register| shared.would_change(key, register));
        if (&all.held, &all.discarded) != (&before.held, &before.discarded) {
            all.store(dir)?;
        }
        Ok(new)
    }

    /// Returns whether a register may be merged. One that is held newly is added to `new`.
    fn admits(
        &mut self,
        shared: &SharedSettings,
        key: &str,
        register: &Register,
        is_trusted: bool,
        new: &mut Protections,
    ) -> bool {
        if !needs_confirmation(key, register) || !shared.would_change(key, register) {
            return true;
        }
        let mut earlier = self.held.get(key).into_iter().chain(self.discarded.get(key));
        if earlier.any(|known| known.value == register.value || !register.supersedes(known)) {
            return false;
        }
        if is_trusted {
            return true;
        }

        let fits = self.held.len() < MAX_ITEMS && is_small(&(key, register));
        if fits && add_to(new, key, &register.value).is_some() {
            self.held.insert(key.to_owned(), register.clone());
        }
        false
    }

    pub fn protections(&self) -> Protections {
        let mut all = Protections::default();
        for (key, register) in &self.held {
            let added = add_to(&mut all, key, &register.value);
            debug_assert!(added.is_some(), "only readable registers are held");
        }
        all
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

    /// Identifies what a review shows.
    pub fn digest(&self) -> String {
        cid::of_raw(self.details().join("\n").as_bytes()).to_string()
    }

    /// Returns the status's warning, if anything is held.
    pub fn warning(dir: &Path) -> Option<String> {
        let all = match Self::load(dir) {
            Ok(all) => all,
            Err(failure) => return Some(failure.to_string()),
        };
        let changes = all.backend_changes.len() as u64;
        let mut counts = all.protections().counts();
        counts.extend((changes > 0).then(|| counted(changes, "backend change", "backend changes")));

        let sources = all.credentials.len() as u64;
        counts.extend(
            (sources > 0)
                .then(|| counted(sources, "source of credentials", "sources of credentials")),
        );

        (!counts.is_empty()).then(|| {
            format!(
                "sent by other nodes through an open etcd, and not enabled: {}; run `cairn config \
                 confirm`",
                counts.join(", ")
            )
        })
    }

    /// Enables everything that is held, or discards it. Returns what that was. The changes of
    /// backends and the use of credentials are left to the caller.
    pub fn settle(
        dir: &Path,
        discard: bool,
        reviewed: Option<&str>,
        set: SetValue<'_>,
    ) -> Result<Self> {
        let _alone = SharedSettings::lock();
        let all = Self::load(dir)?;
        if reviewed.is_some_and(|digest| digest != all.digest()) {
            return Err(busy("nothing was enabled, because more has arrived during the review")
                .with_hint("run `cairn config confirm` again"));
        }
        if all.held.is_empty() && all.backend_changes.is_empty() && all.credentials.is_empty() {
            return Ok(all);
        }

        let mut rest = Self {
            discarded: all.discarded.clone(),
            confirmed_credentials: all.confirmed_credentials.clone(),
            discarded_credentials: all.discarded_credentials.clone(),
            ..Self::default()
        };
        let settled =
            if discard { &mut rest.discarded_credentials } else { &mut rest.confirmed_credentials };
        settled.extend_from_slice(&all.credentials);
        settled.drain(..settled.len().saturating_sub(MAX_ITEMS));

        let mut applied = Ok(());
        if discard {
            if rest.discarded.len() >= MAX_ITEMS {
                rest.discarded.clear();
            }
            rest.discarded.extend(all.held.clone());
        } else {
            let mut shared = SharedSettings::load(dir)?;
            shared.merge(all.held.clone());
            applied = shared.apply(dir, set);
            shared.store(dir)?;
        }
        rest.store(dir)?;

        // The node keeps trying, and its status has the cause.
        if let Err(error) = applied {
            tracing::warn!(%error, "cannot apply a confirmed setting yet");
        }
        Ok(all)
    }
}
