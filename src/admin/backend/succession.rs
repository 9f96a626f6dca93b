//! Decides what the successor of a replaced backend takes over from it.
//!
//! It takes its place in every rule, and the settings that describe its role. It takes no consent
//! to plaintext (`public=1`, `encrypt=0`), which the owner gave for another place. Nor does it take
//! the labels that say where the old backend is: placement relies on them, so the owner must state
//! them again or drop them.

use std::collections::BTreeMap;

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_metadata::Succession;
use cairnfs_replication::Policy;
use cairnfs_volume::Volume;
use url::Url;

use crate::policy::rules::set_volume;

/// The settings that a successor inherits, unless its URL has them.
const ROLE_KEYS: [&str; 3] = ["tier", "priority", "bandwidth"];
/// The labels that say where a backend is.
const LOCATION_KEYS: [&str; 3] = ["host", "site", "provider"];
/// Names a failure domain. It is a label of location only if it groups the backend with another.
const DOMAIN_KEY: &str = "domain";

fn setting(spec: &BackendSpec, key: &str) -> Option<String> {
    let url = Url::parse(&spec.url).ok()?;
    url.query_pairs().find(|(given, _)| given == key).map(|(_, value)| value.into_owned())
}

/// The request to replace one backend.
pub(super) struct Handover<'h> {
    pub old: BackendSpec,
    /// The keys of the settings that the successor is not to have.
    pub dropped: &'h [String],
}

impl Handover<'_> {
    /// Returns the settings among `keys` that the old backend has, and that `new` neither has nor
    /// drops.
    fn unmentioned(&self, keys: &[&str], new: &BackendSpec) -> BTreeMap<String, String> {
        let is_mentioned =
            |key: &str| setting(new, key).is_some() || self.dropped.iter().any(|one| one == key);
        let keys = keys.iter().filter(|key| !is_mentioned(key));
        keys.filter_map(|key| Some(((*key).to_owned(), setting(&self.old, key)?))).collect()
    }

    /// Returns the settings that `new` has yet to inherit.
    pub fn inheritance(&self, new: &BackendSpec) -> BTreeMap<String, String> {
        self.unmentioned(&ROLE_KEYS, new)
    }

    /// Fails if the backend at `url` would lose a label of location by accident. A location that
    /// the volume already uses has its labels.
    pub fn check_labels(&self, volume: &Volume, url: &str) -> Result<()> {
        let specs = volume.registry.specs();
        let new = BackendSpec::parse(url, &[]).map_err(usage)?;
        if specs.iter().any(|spec| spec.is_same_backend(&new)) {
            return Ok(());
        }

        let old = &self.old;
        let shares_domain = specs
            .iter()
            .any(|spec| spec.id != old.id && setting(spec, DOMAIN_KEY) == setting(old, DOMAIN_KEY));
        let mut keys = LOCATION_KEYS.to_vec();
        keys.extend(shares_domain.then_some(DOMAIN_KEY));
        let missing = self.unmentioned(&keys, &new);
        if missing.is_empty() {
            return Ok(());
        }

        let stated: Vec<_> = missing.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let stated = stated.join("&");
        let dropped: Vec<_> = missing.keys().map(|key| format!("{key}=")).collect();
        let problem =
            format!("backend \"{}\" has {stated}, which may not be true of its successor", old.id);
        Err(usage(problem).with_hint(format!(
            "add `{stated}` to the new URL, corrected if need be, or `{}` to go without",
            dropped.join("&")
        )))
    }

    /// Returns `url` with the settings that it inherits, and without the dropped ones.
    pub fn successor_url(&self, url: &str) -> Result<String> {
        let inherited = self.inheritance(&BackendSpec::parse(url, &[]).map_err(usage)?);
        if inherited.is_empty() && self.dropped.is_empty() {
            return Ok(url.to_owned());
        }

        let mut url = Url::parse(&BackendSpec::absolute_url(url).map_err(usage)?).map_err(usage)?;
        let given = url.query_pairs().into_owned().filter(|(key, _)| !self.dropped.contains(key));
        let settings: Vec<_> = given.chain(inherited).collect();
        url.set_query(None);
        if !settings.is_empty() {
            url.query_pairs_mut().extend_pairs(settings);
        }
        Ok(url.into())
    }
}

/// Makes every rule that names `old` apply to `new` too. This must precede the first upload to
/// `new`, and may be repeated.
pub(super) fn take_place_in_rules(volume: &Volume, old: &BackendId, new: &BackendId) -> Result<()> {
    let succession = Succession { old: old.clone(), new: new.clone() };
    extend_volume_policy(volume, &succession)?;

    volume.namespace.facts.note_succession(&succession)?;
    volume.namespace.engine().persist()?;
    volume.replicator.load_successions()?;

    let mount_policy = volume.policy.read().overridden_by(&volume.policy_override);
    volume.vfs.set_policy(mount_policy.map_err(usage)?);
    Ok(())
}

/// Writes the successor into the volume's own policy, which is also used apart from any rule. The
/// backends that earlier replacements have removed leave it, so that it does not grow.
fn extend_volume_policy(volume: &Volume, succession: &Succession) -> Result<()> {
    let current = volume.policy.read().clone();
    let mut policy = current.clone().with_successors(std::slice::from_ref(succession));
    if policy == current {
        return Ok(());
    }

    let is_current = |id: &BackendId| *id == succession.new || !is_retired(volume, id);
    policy.exclude.retain(is_current);
    policy.prefer.retain(is_current);
    policy.weights.retain(|id, _| is_current(id));
    set_volume(volume, &changed_parts(&current, &policy), &mut |_| {}).map(drop)
}

fn changed_parts(current: &Policy, changed: &Policy) -> String {
    let current = current.parts();
    let parts = changed.parts().into_iter().filter(|part| !current.contains(part));
    parts.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

fn is_retired(volume: &Volume, id: &BackendId) -> bool {
    volume.registry.spec_of(id).is_none() && volume.replicator.policies().has_successor(id)
}
