//! Adds, reconfigures and removes backends, and adopts data that a backend already holds.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::archive::Shelf;
use crate::backends::{Backend, BackendSpec, InvalidBackendUrl, public_warning, wrap};
use crate::config::Config;
use crate::metadata::{BackendRecord, CopyRecord, EventKind};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::replication::loss::Harm;
use crate::replication::machine::Standing;
use crate::replication::{BlockSource, block_of_folder};
use crate::types::{BackendId, Cid};
use crate::volume::VolumeMode;
use crate::volume::backend::membership::{Membership, clear_backend_records};
use crate::volume::backend::{aliases, connect};
use crate::volume::lookup::known_backend;
use crate::volume::open::RECONCILE_DEADLINE;
use crate::volume::startup::StartOptions;
use crate::volume::{Volume, record_event};

/// Maximum number of pins reported as losing their last replica.
const MAX_LISTED_CONTENTS: usize = 4096;

/// The result of adding a backend URL.
enum Addition {
    /// The response to the user.
    Done(Value),
    /// The URL refers to this existing backend of the volume.
    Known(BackendId),
}

pub(crate) fn add(volume: &Volume, url: &str, mountpoint: Option<&Path>) -> Result<Value, Failure> {
    match try_add(volume, url, mountpoint)? {
        Addition::Done(answer) => Ok(answer),
        Addition::Known(id) => Err(Failure::new(
            ErrorCode::Usage,
            format!(
                "{url} is a backend of this volume already, as \"{id}\"; `cairn backend set {id}` \
                 changes its settings"
            ),
        )),
    }
}

/// Adds the backends of a mount command that the volume does not have yet.
pub(crate) fn add_to_unmounted(
    dir: &Path,
    urls: &[&String],
    start: &StartOptions,
) -> Result<(), Failure> {
    let volume = Volume::start(dir, &VolumeMode::default(), start)?;
    let added = urls.iter().try_for_each(|url| {
        if let Addition::Known(id) = try_add(&volume, url, None)? {
            (start.notify)(&format!("{url} is the volume's backend \"{id}\"; its settings stay"));
        }
        Ok(())
    });
    volume.close()?;
    added
}

fn try_add(volume: &Volume, url: &str, mountpoint: Option<&Path>) -> Result<Addition, Failure> {
    let known = volume.registry.specs();
    let usage = |error: InvalidBackendUrl| Failure::new(ErrorCode::Usage, error.to_string());
    let wanted = BackendSpec::parse(url, &[]).map_err(usage)?;
    if let Some(same) = known.iter().find(|spec| spec.is_same_backend(&wanted)) {
        return Ok(Addition::Known(same.id.clone()));
    }
    // The id may belong to the same backend that the URL refers to, so a clash is reported later.
    let taken: Vec<BackendId> = known.iter().map(|spec| spec.id.clone()).collect();
    let spec = BackendSpec::parse(url, &taken).map_err(usage);
    let as_opened = spec.clone().unwrap_or_else(|_| wanted.clone());
    let as_opened = match volume.registry.write_refusal() {
        Some(_) => as_opened.read_only(),
        None => as_opened,
    };
    let opened = match connect::open_backend(&as_opened, &volume.dir, mountpoint, spec.is_ok())? {
        Ok(opened) => opened,
        Err(error) => return Err(spec.err().unwrap_or_else(|| failed(error))),
    };
    let markers = volume.registry.markers();
    let twins =
        known.iter().filter(|one| markers.get(&one.id).is_some_and(|id| Some(*id) == opened.id()));
    let mut moved = None;
    for twin in twins {
        let Some(backend) = volume.registry.get(&twin.id) else {
            moved = moved.or(Some(twin));
            continue;
        };
        if aliases::is_alias((twin, &backend), (&wanted, &opened), &volume.bridge) != Some(false) {
            return Ok(Addition::Known(twin.id.clone()));
        }
    }
    if let Some(twin) = moved {
        drop(opened);
        return relocate(volume, &twin.moved_to(&wanted), mountpoint).map(Addition::Done);
    }
    let spec = spec?;
    {
        let _alone = volume.registry.arrange();
        let mut specs = volume.registry.specs();
        if specs.iter().any(|known| known.id == spec.id) {
            let text = format!("`{}` was added a moment ago: choose another id=", spec.id);
            return Err(Failure::new(ErrorCode::Busy, text));
        }
        specs.push(spec.clone());
        // An earlier backend with this id may have left rows, through an interrupted removal or a
        // job that finished late.
        clear_backend_records(&volume.namespace, &spec.id)?;
        Config::set_backends(&volume.dir, &specs).map_err(failed)?;
        let opened = wrap_backend(volume, opened, &spec);
        volume.registry.add(spec.clone(), BackendRecord::default(), Ok(opened));
    }
    volume.replicator.look_at_space();
    volume.checkpointer.serve_backends();
    volume.checkpointer.await_reconciled(RECONCILE_DEADLINE);
    record_event(volume, EventKind::BackendAdded, spec.id.as_str(), &spec.url);
    let contents = volume.replicator.replan().map_err(failed)?;
    let twin = shares_domain(volume, &spec.id);
    Ok(Addition::Done(json!({
        "id": spec.id, "url": spec.url, "contents_considered": contents, "same_place_as": twin,
        "warning": public_warning(&spec),
    })))
}

/// Moves an unreachable backend to the new address at which its marker was found.
fn relocate(
    volume: &Volume,
    spec: &BackendSpec,
    mountpoint: Option<&Path>,
) -> Result<Value, Failure> {
    let writes = volume.registry.write_refusal().is_none();
    let as_opened = if writes { spec.clone() } else { spec.read_only() };
    let opened =
        connect::open_backend(&as_opened, &volume.dir, mountpoint, false)?.map_err(failed)?;
    {
        let _alone = volume.registry.arrange();
        let mut specs = volume.registry.specs();
        specs.iter_mut().filter(|one| one.id == spec.id).for_each(|one| one.clone_from(spec));
        Config::set_backends(&volume.dir, &specs).map_err(failed)?;
        volume.registry.change(spec.clone(), Ok(wrap_backend(volume, opened, spec)));
    }
    volume.checkpointer.await_reconciled(RECONCILE_DEADLINE);
    record_event(
        volume,
        EventKind::BackendBack,
        spec.id.as_str(),
        &format!("moved to {}", spec.url),
    );
    let contents = volume.replicator.replan().map_err(failed)?;
    Ok(json!({
        "id": spec.id, "url": spec.url, "contents_considered": contents, "same_place_as": null,
        "moved": true, "warning": public_warning(spec),
    }))
}

fn wrap_backend(volume: &Volume, opened: Arc<dyn Backend>, spec: &BackendSpec) -> Arc<dyn Backend> {
    let deadline = Duration::from_secs(volume.config.replication.call_deadline_s);
    wrap::standard(opened, deadline, &spec.settings())
}

/// Changes the settings in a backend's URL, such as prices, limits, tier and connection options. An
/// empty value removes a setting.
///
/// If the backend cannot be opened with the new settings, nothing changes, unless it was already
/// unreachable.
pub(crate) fn set(
    volume: &Volume,
    id: &str,
    values: &BTreeMap<String, String>,
    mountpoint: Option<&Path>,
) -> Result<Value, Failure> {
    let id = known_backend(volume, id)?;
    let usage = |error: InvalidBackendUrl| Failure::new(ErrorCode::Usage, error.to_string());
    let _alone = volume.registry.arrange();
    let mut specs = volume.registry.specs();
    let Some(spec) = specs.iter_mut().find(|spec| spec.id == id) else {
        return Err(Failure::new(ErrorCode::NotFound, format!("`{id}` was removed meanwhile")));
    };
    let changed = spec.with(values).map_err(usage)?;
    if changed == *spec {
        return Ok(json!({ "id": id, "url": spec.url, "changed": [] }));
    }
    // Opening must not write to a backend that the user made read-only.
    let closed = volume.registry.statuses().iter().any(|one| one.id == id && one.read_only);
    let closed = closed || volume.registry.write_refusal().is_some();
    let wanted = if closed { changed.read_only() } else { changed.clone() };
    let opened = match connect::open_backend(&wanted, &volume.dir, mountpoint, false)? {
        Err(error) if volume.registry.get(&id).is_some() => {
            let text = format!("{error}\nNothing was changed: it answers as it is set now");
            return Err(Failure::new(ErrorCode::Failed, text));
        }
        opened => opened.map(|opened| wrap_backend(volume, opened, &changed)),
    };
    spec.clone_from(&changed);
    Config::set_backends(&volume.dir, &specs).map_err(failed)?;
    volume.registry.change(changed.clone(), opened);
    let keys: Vec<&String> = values.keys().collect();
    for key in &keys {
        // Record only the key: a value may reveal where a secret is stored, and events are kept for
        // a long time.
        record_event(volume, EventKind::SettingChanged, id.as_str(), key);
    }
    let contents = volume.replicator.replan().map_err(failed)?;
    Ok(json!({ "id": id, "url": changed.url, "changed": keys, "contents_considered": contents }))
}

/// Returns the id of the backend at `url`, adding it if necessary.
pub(crate) fn add_or_known(
    volume: &Volume,
    url: &str,
    mountpoint: Option<&Path>,
) -> Result<BackendId, Failure> {
    match try_add(volume, url, mountpoint)? {
        Addition::Done(added) => serde_json::from_value(added["id"].clone()).map_err(failed),
        Addition::Known(id) => Ok(id),
    }
}

/// Returns another location in the same failure domain, if any. Replicas on both count as one.
fn shares_domain(volume: &Volume, id: &BackendId) -> Option<BackendId> {
    let domain = volume.registry.domain_of(id)?;
    let mut others: Vec<BackendId> =
        volume.registry.specs().into_iter().map(|spec| spec.id).collect();
    if !volume.registry.is_local_cache() {
        others.push(BackendId::local());
    }
    others
        .into_iter()
        .find(|other| other != id && volume.registry.domain_of(other).as_ref() == Some(&domain))
}

pub(crate) fn remove(volume: &Volume, id: &str, force: bool) -> Result<Value, Failure> {
    let id = known_backend(volume, id)?;
    if volume.replicator.machine().is_moving(&id) {
        let text = format!(
            "copies are being moved from or to `{id}` (`cairn status`): wait for the end, or end it with --stop"
        );
        return Err(Failure::new(ErrorCode::Busy, text));
    }
    if volume.registry.is_local_cache() && volume.registry.specs().len() == 1 && !force {
        let text = format!(
            "the local store is a cache, and `{id}` is the only backend: nothing would keep what is written. Add another one first, or make the local store a replica (`cairn mount --local-role replica`)"
        );
        return Err(Failure::new(ErrorCode::Busy, text));
    }
    // Find the pins that have no verified, readable replica elsewhere.
    let places = volume.replicator.machine().places();
    let proven = |copy: &CopyRecord| match places.standing(copy) {
        Some((number, Standing::Good)) => copy.is_proven() && places.all[number].readable,
        _ => false,
    };
    let (mut after, mut last_copies, mut dying) = (None, 0u64, HashMap::new());
    loop {
        let page = volume.namespace.contents_page(after.as_ref(), 1024).map_err(failed)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            let holds = record.good_copies().any(|copy| copy.backend == id);
            if holds && !record.copies.iter().any(|copy| copy.backend != id && proven(copy)) {
                last_copies += 1;
                if dying.len() < MAX_LISTED_CONTENTS {
                    dying.insert(*root, Harm::Lost);
                }
            }
        }
    }
    let (paths, _) = super::loss::paths(volume, &dying)?;
    let paths: Vec<String> = paths.into_iter().map(|(_, path)| path).collect();
    if last_copies > 0 && !force {
        let more = if last_copies > paths.len() as u64 { ", ..." } else { "" };
        let named = match paths.as_slice() {
            [] => String::new(),
            paths => format!(" ({}{more})", paths.join(", ")),
        };
        let text = format!(
            "backend `{id}` holds the last verified copy of {last_copies} contents that can be read now{named}; wait until others have them (`cairn sync`, `cairn backend drain`), or use --force, which gives them up",
        );
        return Err(Failure::new(ErrorCode::Busy, text));
    }
    Membership::new(volume).forget(&id)?;
    volume.replicator.replan().map_err(failed)?;
    let cids: Vec<String> = dying.keys().map(ToString::to_string).collect();
    Ok(json!({
        "id": id, "last_copies_given_up": last_copies, "given_up_paths": paths,
        "given_up_cids": cids,
    }))
}

/// Adopts data that a backend already holds as replicas, uploading blocks from `folder` if given.
pub(crate) fn import(
    volume: &Volume,
    id: &str,
    folder: Option<&[u8]>,
    dry_run: bool,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Value, Failure> {
    let id = known_backend(volume, id)?;
    let folder = folder.map(|bytes| PathBuf::from(OsStr::from_bytes(bytes)));
    let shelf = folder.as_deref().map(|folder| {
        let mut read = |blocks| {
            let what = format!("blocks found in the archives of {}", folder.display());
            progress(ProgressReport { what, done: blocks, total: None });
        };
        Shelf::open(folder, &mut read).map_err(|error| {
            let text = format!("{}: {error}", folder.display());
            Failure::new(ErrorCode::NotFound, text)
        })
    });
    let shelf = shelf.transpose()?.unwrap_or_default();
    let source = folder.map(|folder| {
        let shelf = &shelf;
        move |cid: &Cid| match block_of_folder(&folder, cid)? {
            Some(data) => Ok(Some(data)),
            None => shelf.block(cid),
        }
    });
    let source = source.as_ref().map(|source| source as &BlockSource<'_>);
    let total = volume.namespace.stats().pins;
    let found = volume.replicator.adopt(&id, source, dry_run, &mut |so_far| {
        let what = format!("contents looked for at {id}");
        progress(ProgressReport { what, done: so_far.looked, total: Some(total) });
    });
    let found = found.map_err(|error| {
        Failure::new(
            ErrorCode::Failed,
            format!("{error}; what was adopted before that stays, run it again"),
        )
    })?;
    if found.adopted > 0 && !dry_run {
        let detail = format!("{} contents, {} bytes adopted", found.adopted, found.bytes);
        record_event(volume, EventKind::CopyPlaced, id.as_str(), &detail);
    }
    Ok(json!({
        "id": id, "dry_run": dry_run, "looked": found.looked, "known": found.known,
        "adopted": found.adopted, "adopted_bytes": found.bytes,
        "incomplete": found.incomplete, "archives": shelf.archives(),
        "archives_damaged": shelf.damaged(),
    }))
}
