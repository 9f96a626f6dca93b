//! Copies the writer's policies and backends from a manifest into a follower's `cairn.toml`.
//!
//! The manifest of each of the writer's checkpoints records its settings.

use std::collections::BTreeMap;
use std::path::Path;

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_replication::Policy;

use crate::config::{Config, Settings};

/// Updates `cairn.toml` in `dir` from `manifest`, and returns the new configuration. A backend that
/// this machine already knows keeps its URL.
///
/// A backend that the manifest lacks is kept while none of the manifest's is `reachable`, because
/// it may be the mirror that this machine follows.
pub(crate) fn adopt_settings(
    dir: &Path,
    manifest: &Manifest,
    reachable: &[BackendId],
) -> Result<Config> {
    let settings = Settings::load(dir).map_err(failed)?;
    adopt_policies(dir, &settings, manifest)?;

    let specs = merge_backends(&settings.backends, manifest, reachable);
    if specs != settings.backends {
        Config::set_backends(dir, &specs).map_err(failed)?;
    }
    Ok(Settings::load(dir).map_err(failed)?.config)
}

/// Writes the default policy and the named policies of `manifest`, where they differ from `own`.
fn adopt_policies(dir: &Path, own: &Settings, manifest: &Manifest) -> Result<()> {
    let policy: Policy = manifest.policy.parse().map_err(failed)?;
    if own.policy() != policy {
        Config::set_policy(dir, &policy).map_err(failed)?;
    }

    for name in own.policies.keys().chain(manifest.policies.keys()) {
        let definition = manifest.policies.get(name);
        if own.policies.get(name) != definition {
            Config::set_definition(dir, name, definition.map(String::as_str)).map_err(failed)?;
        }
    }

    Ok(())
}

/// Returns this machine's backends, updated from the list in `manifest`. Of a backend that both
/// have, only the switch to encryption and the choice of `public=` are adopted.
fn merge_backends(
    own: &[BackendSpec],
    manifest: &Manifest,
    reachable: &[BackendId],
) -> Vec<BackendSpec> {
    let is_listed = |id: &BackendId| manifest.backends.contains_key(id.as_str());
    let mut specs = own.to_vec();
    if reachable.iter().any(is_listed) {
        specs.retain(|spec| is_listed(&spec.id));
    }

    for listed in listed_backends(&manifest.backends) {
        match specs.iter_mut().find(|known| known.id == listed.id || known.is_same_backend(&listed))
        {
            Some(known) if listed.is_encrypted() => *known = known.encrypted(),
            // A checkpoint from before this machine withdrew the permission must not restore it.
            Some(known) if known.refuses_publishing() => {}
            Some(known) => *known = known.with_publishing_choice_of(&listed),
            None => specs.push(listed),
        }
    }

    specs
}

/// Parses the writer's list of backends, skipping invalid IDs. The sources of credentials are
/// removed, because another machine must not choose which secrets this one sends.
pub fn listed_backends(urls: &BTreeMap<String, String>) -> impl Iterator<Item = BackendSpec> {
    urls.iter().filter_map(|(id, url)| {
        Some(BackendSpec { id: id.parse().ok()?, url: url.clone() }.without_auth())
    })
}
