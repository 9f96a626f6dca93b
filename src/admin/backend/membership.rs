//! Adds, reconfigures and removes backends, and adopts data that a backend already holds.
//!
//! The list of backends exists twice, in `cairn.toml` and in the registry of the running volume. A
//! change takes the membership lock (`Registry::arrange`), writes the file first and then updates
//! the registry. The replicator then plans the replicas of every pin again.
//!
//! Different URLs can refer to the same storage, so a new backend is also compared with the
//! existing ones by its marker.
//!
//! A *complete* backend (`complete=1`) gets a copy of every file, and a *partial* one only of some.
//! An *adopted folder* is a volume that `cairn adopt` has made from an existing folder.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_archive::CarFolder;
use cairnfs_backends::peer::members::node_of;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, Withheld, check_changed_backend, check_new_backend,
    object_lock, wrap,
};
use cairnfs_base::types::error::{Error, Result, busy, damaged, failed, not_found, usage};
use cairnfs_base::types::{BackendId, ByteSize, Cid, Suggestion, counted, printable, readable_url};
use cairnfs_metadata::{BackendRecord, CopyRecord, EventKind, EventQuery};
use cairnfs_replication::loss::Harm;
use cairnfs_replication::machine::{Member, Standing};
use cairnfs_replication::{BackendNote, BlockSource, Evacuation, block_of_folder};
use cairnfs_volume::backend::membership::{Membership, clear_backend_records};
use cairnfs_volume::backend::{aliases, connect};
use cairnfs_volume::config::Config;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::open::RECONCILE_DEADLINE;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backend::membership::{
    AddBackend, AddedBackend, AdoptionReport, ChangedBackend, EjectBackend, ImportBackend,
    RemoveBackend, RemovedBackend, SetBackend,
};
use cairnfs_volume::startup::StartOptions;
use cairnfs_volume::workers::recovery::RecoveryWorker;
use cairnfs_volume::{Volume, VolumeMode, record_event};

use super::shares::{self, PartialBackends};
use super::succession;
use crate::files::names::NameEditor;
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::batch::abbreviated_list;

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<AddBackend>(),
    register::<SetBackend>(),
    register::<RemoveBackend>(),
    register::<ImportBackend>(),
    register::<EjectBackend>(),
];

/// Number of pins read per page.
const PINS_PER_PAGE: usize = 1024;
/// Maximum number of pins reported as losing their last replica.
const MAX_LISTED_CONTENTS: usize = 4096;

/// The result of adding a backend URL.
enum Addition {
    /// The backend was added, or moved to this URL.
    Added(AddedBackend),
    /// The URL refers to this existing backend of the volume.
    Existing(BackendId),
}

impl Operation for AddBackend {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<AddedBackend> {
        add(volume, &self.url, mountpoint)
    }
}

/// Adds the backend at `url`. Fails if the volume already has it.
pub fn add(volume: &Volume, url: &str, mountpoint: Option<&Path>) -> Result<AddedBackend> {
    let new_disk = super::rotation::prepare_new_disk(volume, url, None)?;
    let earlier = PartialBackends::current(volume);
    match try_add(volume, new_disk.as_ref().map_or(url, |disk| &disk.url), None, mountpoint)? {
        Addition::Added(mut added) => {
            let warning = shares::warning_since(volume, &earlier);
            added.notes.extend(warning.map(|warning| format!("warning: {warning}")));
            added.notes.extend(new_disk.map(|disk| shared_path_note(&disk.template)));
            Ok(added)
        }
        Addition::Existing(id) if volume.registry.get(&id).is_none() => Err(usage(format!(
            "{} is already a backend of this volume, as \"{id}\", and is unreachable; if its data \
             is there but its marker is lost, run `cairn backend remove {id}` and add it again",
            readable_url(url)
        ))),
        Addition::Existing(id) => Err(usage(format!(
            "{} is already a backend of this volume, as \"{id}\"; `cairn backend set {id}` \
                 changes its settings",
            readable_url(url)
        ))),
    }
}

/// Returns the note for a new disk that is mounted at the same path as the backend `earlier`.
fn shared_path_note(earlier: &BackendSpec) -> String {
    let id = &earlier.id;
    let remove = Suggestion::cairn("backend remove").arg(id);
    let note =
        format!("this disk takes turns with backend \"{id}\"; if that one is lost, run {remove}");
    if earlier.is_removable() { note } else { note + ", and otherwise set removable=1 on both" }
}

/// Adds the backends of a mount command that the volume does not have yet.
pub fn add_to_unmounted(dir: &Path, urls: &[&String], start: &StartOptions) -> Result<()> {
    let volume = Volume::start(dir, &VolumeMode::default(), start)?;
    let earlier = PartialBackends::current(&volume);
    let added = urls.iter().try_for_each(|url| {
        if let Addition::Existing(id) = try_add(&volume, url, None, None)? {
            (start.notify)(&format!(
                "{url} is already the volume's backend \"{id}\"; its settings are unchanged"
            ));
        }
        Ok(())
    });

    if let Some(warning) = shares::warning_since(&volume, &earlier) {
        (start.notify)(&format!("warning: {warning}"));
    }
    volume.close()?;
    added
}

fn complete_setting() -> BTreeMap<String, String> {
    [("complete".to_owned(), "1".to_owned())].into()
}

/// Adds `complete=1` to a new backend of an adopted folder, and to the successor of a complete one,
/// unless its URL says otherwise.
fn with_completeness(
    volume: &Volume,
    spec: BackendSpec,
    replaced: Option<&BackendId>,
) -> Result<BackendSpec> {
    let locations = volume.registry.locations();
    let is_complete = match replaced {
        Some(id) => locations.number(id).is_some_and(|number| locations.complete.contains(&number)),
        None => volume.namespace.facts.is_adopted()?,
    };
    let opts_out = spec.options().complete.is_some() || spec.is_read_only() || spec.is_removable();
    if !is_complete || opts_out {
        return Ok(spec);
    }
    spec.with(&complete_setting()).map_err(usage)
}

/// Sets `complete=1` on the backends that have become partial (see [`shares`]) through the addition
/// of `added`. This applies only if the volume is an adopted folder or is growing into a cluster.
fn keep_complete(
    volume: &Volume,
    added: &BackendSpec,
    earlier: &PartialBackends,
    mountpoint: Option<&Path>,
) -> Result<()> {
    if node_of(&added.url).is_none() && !volume.namespace.facts.is_adopted()? {
        return Ok(());
    }

    let partial = PartialBackends::current(volume);
    for spec in volume.registry.specs() {
        let is_newly_partial = partial.added_since(earlier).any(|id| *id == spec.id);
        if is_newly_partial && spec.id != added.id && spec.options().complete.is_none() {
            change_settings(volume, spec.id, complete_setting(), mountpoint)?;
        }
    }
    Ok(())
}

/// Opens the backend at `url` and adds it, unless it turns out to be one of the volume's backends.
/// An unreachable backend that is found at this URL is moved there. `replaced` is the backend whose
/// place the new one takes.
fn try_add(
    volume: &Volume,
    url: &str,
    replaced: Option<&BackendId>,
    mountpoint: Option<&Path>,
) -> Result<Addition> {
    cairnfs_backends::forget_rejected_passwords();
    let existing = volume.registry.specs();
    let requested = BackendSpec::parse(url, &[]).map_err(usage)?;
    // If several disks are used in rotation at this path, prefer the one that is plugged in.
    let same = existing.iter().filter(|spec| spec.is_same_backend(&requested));
    if let Some(same) = same.min_by_key(|spec| volume.registry.get(&spec.id).is_none()) {
        return Ok(Addition::Existing(same.id.clone()));
    }

    connect::refuse_nesting(&requested, &existing)?;

    // This parse fails if the requested id is taken. The URL may still turn out to lead to the
    // backend that has that id, so the error is kept in `spec`, and reported only later.
    let taken: Vec<BackendId> = existing.iter().map(|spec| spec.id.clone()).collect();
    let spec = BackendSpec::parse(url, &taken).map_err(usage);
    let spec_to_open = spec.as_ref().unwrap_or(&requested).clone();
    let spec_to_open = match volume.registry.write_refusal() {
        Some(_) => spec_to_open.read_only(),
        None => spec_to_open,
    };
    // A backend that would be refused is not created, but its URL may lead to a known one.
    let spec = spec.and_then(|spec| {
        check_new_backend(&spec, &existing)?;
        if replaced.is_none() {
            shares::check_room(volume, &spec)?;
        }
        Ok(spec)
    });
    let may_create = spec.is_ok();
    let opened = match connect::open_backend(&spec_to_open, &volume.dir, mountpoint, may_create)? {
        Ok(opened) => opened,
        Err(error) => return Err(spec.err().unwrap_or_else(|| failed(error))),
    };

    let markers = volume.registry.markers();
    let same_marker = existing
        .iter()
        .filter(|other| markers.get(&other.id).is_some_and(|id| Some(*id) == opened.id()));
    // A reachable backend with the same marker is the same storage, unless a test shows that one is
    // a copy of the other. An unreachable one has probably moved to this URL.
    let mut moved = None;
    for candidate in same_marker {
        let Some(backend) = volume.registry.get(&candidate.id) else {
            moved = moved.or(Some(candidate));
            continue;
        };
        let is_alias =
            aliases::is_alias((candidate, &backend), (&requested, &opened), &volume.bridge);
        if is_alias != Some(false) {
            return Ok(Addition::Existing(candidate.id.clone()));
        }
    }

    if let Some(old_spec) = moved {
        drop(opened);
        record_address(volume, old_spec)?;
        return relocate(volume, &old_spec.moved_to(&requested), mountpoint).map(Addition::Added);
    }

    let spec = with_completeness(volume, spec?.pinned_if_removable(opened.id()), replaced)?;
    let earlier = PartialBackends::current(volume);
    if let Some(old) = replaced {
        succession::take_place_in_rules(volume, old, &spec.id)?;
    }
    register_backend(volume, &spec, opened)?;
    if replaced.is_none() {
        keep_complete(volume, &spec, &earlier, mountpoint)?;
        shares::extend_placement(volume, &spec.id, &earlier)?;
    }
    start_using(volume, spec).map(Addition::Added)
}

/// Records a backend's present address in the metadata, unless one is recorded. When the volume
/// next compares its state with the backend's, it detects a move by comparing addresses. Earlier
/// releases did not record any.
fn record_address(volume: &Volume, spec: &BackendSpec) -> Result<()> {
    let mut note = BackendNote::load(&volume.namespace, &spec.id)?;
    note.url.get_or_insert_with(|| spec.without_auth().url);
    note.store(&volume.namespace, &spec.id).map_err(failed)
}

/// Gives a newly registered backend its first checkpoint (a copy of the metadata), and plans the
/// replicas that it will get.
fn start_using(volume: &Volume, spec: BackendSpec) -> Result<AddedBackend> {
    volume.replicator.refresh_space_usage();

    // The last checkpoint may depend on writes that exist only in the journals of the other
    // backends. So the new backend needs those writes turned into blocks, and a fresh checkpoint.
    if volume.namespace.stats().files > 0 && volume.registry.write_refusal().is_none() {
        volume.vfs.journal().request_sealing();
        volume.checkpointer.write_local()?;
    }

    volume.checkpointer.start_publishers();
    volume.checkpointer.await_reconciled(RECONCILE_DEADLINE);
    volume.checkpointer.await_first_checkpoint(&spec.id, RECONCILE_DEADLINE);
    record_event(volume, EventKind::BackendAdded, spec.id.as_str(), &spec.url);

    let contents_considered = volume.replicator.replan()?;
    let same_domain = location_in_same_domain(volume, &spec.id);
    Ok(AddedBackend {
        notes: super::forecast::notes_for_new_backend(volume, &spec),
        warning: None,
        id: spec.id,
        url: spec.url,
        contents_considered,
        same_place_as: same_domain,
        moved: false,
    })
}

/// Enters an opened backend in `cairn.toml` and in the registry, under the membership lock.
fn register_backend(volume: &Volume, spec: &BackendSpec, opened: Arc<dyn Backend>) -> Result<()> {
    let _membership_lock = volume.registry.arrange();
    let mut specs = volume.registry.specs();
    if specs.iter().any(|existing| existing.id == spec.id) {
        return Err(busy(format!(
            "backend `{}` was just added by another request; choose another id=",
            spec.id
        )));
    }
    specs.push(spec.clone());

    // An earlier backend with this id may have left rows, through an interrupted removal or a job
    // that finished late.
    clear_backend_records(&volume.namespace, &spec.id)?;
    Config::set_backends(&volume.dir, &specs).map_err(failed)?;
    let opened = wrap_backend(volume, opened, spec);
    volume.registry.add(spec.clone(), BackendRecord::default(), Ok(opened));
    Ok(())
}

/// Moves an unreachable backend to the new address at which its marker was found.
fn relocate(
    volume: &Volume,
    spec: &BackendSpec,
    mountpoint: Option<&Path>,
) -> Result<AddedBackend> {
    let may_write = volume.registry.write_refusal().is_none();
    let spec_to_open = if may_write { spec.clone() } else { spec.read_only() };
    let may_create = false;
    let opened = connect::open_backend(&spec_to_open, &volume.dir, mountpoint, may_create)?
        .map_err(failed)?;
    {
        let _membership_lock = volume.registry.arrange();
        let mut specs = volume.registry.specs();
        for other in specs.iter_mut().filter(|other| other.id == spec.id) {
            other.clone_from(spec);
        }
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

    let contents_considered = volume.replicator.replan()?;
    Ok(AddedBackend {
        id: spec.id.clone(),
        url: spec.url.clone(),
        contents_considered,
        same_place_as: None,
        notes: Vec::new(),
        moved: true,
        warning: Withheld::of(spec).map(|backend| backend.describe(&volume.dir)),
    })
}

/// Wraps a newly opened backend in the layers that its URL and the volume's call deadline require.
pub(super) fn wrap_backend(
    volume: &Volume,
    opened: Arc<dyn Backend>,
    spec: &BackendSpec,
) -> Arc<dyn Backend> {
    let deadline = Duration::from_secs(volume.config.replication.call_deadline_s);
    wrap::for_spec(opened, deadline, spec)
}

fn settings_unchanged_error(error: BackendError) -> Error {
    failed(format!("{error}\nNothing was changed; the backend keeps its current settings"))
        .caused_by(error)
}

impl Operation for SetBackend {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<ChangedBackend> {
        let id = known_backend(volume, &self.id)?;
        let earlier = PartialBackends::current(volume);
        let earlier_domain = volume.registry.domain_of(&id);
        let mut changed = change_settings(volume, id, self.values, mountpoint)?;
        if volume.registry.domain_of(&changed.id) != earlier_domain {
            changed.same_place_as = location_in_same_domain(volume, &changed.id);
        }
        Ok(ChangedBackend { warning: shares::warning_since(volume, &earlier), ..changed })
    }
}

/// Changes settings in a backend's URL, and reopens it. If the backend cannot be opened with the
/// new settings, nothing changes, unless it was already unreachable.
pub(super) fn change_settings(
    volume: &Volume,
    id: BackendId,
    values: BTreeMap<String, String>,
    mountpoint: Option<&Path>,
) -> Result<ChangedBackend> {
    let _membership_lock = volume.registry.arrange();
    let mut specs = volume.registry.specs();
    let Some(spec) = specs.iter_mut().find(|spec| spec.id == id) else {
        return Err(not_found(format!("backend `{id}` was removed by another request")));
    };
    let changed = spec.with(&values).map_err(usage)?;
    check_changed_backend(spec, &changed, &volume.registry.specs())?;
    let changed = changed.pinned_if_removable(volume.registry.markers().get(&id).copied());

    // Repeating encrypt=1 sets up a backend whose URL was edited by hand.
    let repeats_encrypt = values.contains_key("encrypt") && changed == *spec;
    let starts_encryption = changed.is_encrypted() && (!spec.is_encrypted() || repeats_encrypt);
    if changed == *spec && !starts_encryption {
        return Ok(ChangedBackend {
            id,
            url: changed.url,
            changed: Vec::new(),
            contents_considered: None,
            same_place_as: None,
            warning: None,
        });
    }

    let requested =
        if must_open_read_only(volume, &id) { changed.read_only() } else { changed.clone() };
    let changes_object_lock = values.keys().any(|key| key.starts_with("lock"));
    if changes_object_lock && let Some(lock) = object_lock(&requested).map_err(failed)? {
        volume.bridge.block_on(lock.test()).map_err(settings_unchanged_error)?;
    }

    let mut unencrypted_handle = None;
    if starts_encryption {
        if requested.is_read_only() {
            return Err(usage(format!("backend `{id}` is read-only, so it cannot be encrypted")));
        }
        super::encryption::start_conversion(volume, &changed)?;
        unencrypted_handle = volume.registry.get(&id).map(|old| Arc::downgrade(&old));
    }

    let may_create = false;
    let opened = match connect::open_backend(&requested, &volume.dir, mountpoint, may_create)? {
        Err(error) if volume.registry.get(&id).is_some() => {
            return Err(settings_unchanged_error(error));
        }
        opened => opened.map(|opened| wrap_backend(volume, opened, &changed)),
    };

    spec.clone_from(&changed);
    Config::set_backends(&volume.dir, &specs).map_err(failed)?;
    volume.registry.change(changed.clone(), opened);
    if let Some(handle) = &unencrypted_handle {
        super::encryption::wait_for_unencrypted_uploads(volume, handle);
    }

    if changes_object_lock {
        // Probing the backend also starts the renewal of its object locks.
        volume.replicator.refresh_space_usage();
    }

    let keys: Vec<String> = values.into_keys().collect();
    record_changed_keys(volume, &id, &keys);

    let contents_considered = volume.replicator.replan()?;
    Ok(ChangedBackend {
        id,
        url: changed.url,
        changed: keys,
        contents_considered: Some(contents_considered),
        same_place_as: None,
        warning: None,
    })
}

/// Records an event for each changed setting. It names only the key, because a value may reveal
/// where a secret is stored, and events are kept for a long time.
fn record_changed_keys(volume: &Volume, id: &BackendId, keys: &[String]) {
    for key in keys {
        record_event(volume, EventKind::SettingChanged, id.as_str(), key);
    }
}

/// Returns whether opening a backend must not write to it, because the user has made it read-only
/// or the volume refuses writes.
fn must_open_read_only(volume: &Volume, id: &BackendId) -> bool {
    let is_read_only =
        volume.registry.statuses().iter().any(|status| status.id == *id && status.read_only);
    is_read_only || volume.registry.write_refusal().is_some()
}

/// Returns the id of the backend at `url`, adding it as the successor of `replaced` if necessary.
pub(super) fn find_or_add_successor(
    volume: &Volume,
    url: &str,
    replaced: &BackendId,
    mountpoint: Option<&Path>,
) -> Result<BackendId> {
    match try_add(volume, url, Some(replaced), mountpoint)? {
        Addition::Added(added) => Ok(added.id),
        Addition::Existing(id) => Ok(id),
    }
}

/// Returns another backend, or the local store, that is in the same failure domain, if any. A
/// failure domain is storage that fails as a unit, so replicas on both count as one.
fn location_in_same_domain(volume: &Volume, id: &BackendId) -> Option<BackendId> {
    let domain = volume.registry.domain_of(id)?;
    let mut others: Vec<BackendId> =
        volume.registry.specs().into_iter().map(|spec| spec.id).collect();
    // Skip unplugged disks. The kernel may have given their device number to the new disk, which
    // would make the two look like one domain.
    others.retain(|other| {
        !volume.registry.backend_table().read().get(other).is_some_and(Member::is_absent)
    });
    if !volume.registry.is_local_cache() {
        others.push(BackendId::local());
    }

    others
        .into_iter()
        .find(|other| other != id && volume.registry.domain_of(other).as_ref() == Some(&domain))
}

/// The pins that would be lost with a backend.
struct LastCopies {
    count: u64,
    /// The first [`MAX_LISTED_CONTENTS`] of them.
    lost: HashMap<Cid, Harm>,
}

/// Finds the pins on backend `id` that have no verified, readable replica elsewhere.
fn find_last_copies(volume: &Volume, id: &BackendId) -> Result<LastCopies> {
    let locations = volume.replicator.machine().locations();
    let is_verified = |copy: &CopyRecord| match locations.standing(copy) {
        Some((number, Standing::Good)) => {
            copy.is_fully_verified() && locations.all[number].readable
        }
        _ => false,
    };

    let mut after = None;
    let mut count = 0;
    let mut lost = HashMap::new();
    loop {
        let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(LastCopies { count, lost }) };
        after = Some(*last);

        for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            let is_here = record.good_copies().any(|copy| copy.backend == *id);
            let is_elsewhere =
                record.copies.iter().any(|copy| copy.backend != *id && is_verified(copy));
            if is_here && !is_elsewhere {
                count += 1;
                if lost.len() < MAX_LISTED_CONTENTS {
                    lost.insert(*root, Harm::Lost);
                }
            }
        }
    }
}

impl Operation for RemoveBackend {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<RemovedBackend> {
        let id = known_backend(volume, &self.id)?;
        let force = self.force;
        if volume.replicator.machine().is_moving(&id) {
            return Err(busy(format!(
                "copies are being moved from or to `{id}` (see `cairn status`); wait for the \
                 move to finish, or cancel it with --stop"
            )));
        }

        if volume.registry.voting.majority_depends_on(&id) && !force {
            return Err(majority_error(&id));
        }
        if volume.registry.is_local_cache() && volume.registry.specs().len() == 1 && !force {
            return Err(only_backend_error(&id));
        }

        let LastCopies { count: last_copies, lost } = find_last_copies(volume, &id)?;
        let affected = super::loss::find_affected_files(volume, &lost)?.files;
        let paths: Vec<String> = affected.into_iter().map(|file| file.path).collect();
        if last_copies > 0 && !force {
            return Err(last_copies_error(&id, last_copies, &paths));
        }

        // Restore points may need earlier versions of files that only this backend has.
        let versions = Evacuation::new(&volume.replicator).only_at(std::slice::from_ref(&id));
        let versions = versions?;
        if !force && let Some(held) = super::drain::describe_exclusive_versions(versions) {
            return Err(busy(format!(
                "backend `{id}` holds {held}; move them first (`cairn backend drain {id} --wait`), \
                 or use --force to abandon them"
            )));
        }

        let last_event = volume.namespace.event_numbers().end.saturating_sub(1);
        Membership::new(volume).forget(&id)?;
        // An unfinished recovery may have been waiting for this backend, so try to complete it.
        let editor = NameEditor::new(mountpoint.map(std::path::Path::to_owned));
        RecoveryWorker::new(volume).attempt(&|file| editor.remove_found(volume, file));
        volume.replicator.replan()?;
        require_no_lost_writes(volume, &id, last_event)?;

        let cids: Vec<String> = lost.keys().map(ToString::to_string).collect();
        Ok(RemovedBackend {
            id,
            last_copies_given_up: last_copies,
            given_up_paths: paths,
            given_up_cids: cids,
            given_up_versions: versions.versions,
        })
    }
}

/// Fails if the recovery that was waiting for the removed backend has lost changes. The mount's own
/// thread may have done a part of that work, so they are taken from the events after `last_event`.
fn require_no_lost_writes(volume: &Volume, id: &BackendId, last_event: u64) -> Result<()> {
    const MAX_LISTED: usize = 10;

    volume.events.flush();
    let query = EventQuery {
        kinds: vec![EventKind::WriteLost.as_str().to_owned()],
        limit: MAX_LISTED,
        ..EventQuery::default()
    };
    // The newest events include the one that names the last whole state.
    let newest = volume.log.query(&query)?.events;
    let losses: Vec<String> = newest
        .iter()
        .filter(|numbered| numbered.number > last_event)
        .map(|numbered| {
            printable(&format!("{}: {}", numbered.event.subject, numbered.event.detail))
        })
        .collect();
    if losses.is_empty() {
        return Ok(());
    }

    let problem = format!(
        "backend `{id}` is removed, but the recovery that waited for it has lost changes:\n  {}",
        losses.join("\n  ")
    );
    Err(damaged(problem).with_hint("`cairn events --kind write_lost` lists the losses"))
}

/// Returns the error for removing a voting store (a cluster node's own disk) that writes need for
/// their majority.
fn majority_error(id: &BackendId) -> Error {
    let problem = format!(
        "cannot remove `{id}`: the other voting stores that are in sync would be no majority"
    );
    busy(problem).with_hint(
        "first bring back or remove the store that is not in sync; see `cairn cluster status`",
    )
}

fn only_backend_error(id: &BackendId) -> Error {
    busy(format!(
        "cannot remove `{id}`: it is the only backend and the local store is a cache, so \
         nothing would keep written data. Add another backend first, or make the local \
         store a replica (`cairn mount --local-role replica`)"
    ))
}

/// Returns the error for a backend with the last copy of `count` files, among them `paths`.
fn last_copies_error(id: &BackendId, count: u64, paths: &[String]) -> Error {
    let paths: Vec<String> = paths.iter().map(|path| printable(path)).collect();
    let examples = if paths.is_empty() {
        String::new()
    } else {
        format!(" ({})", abbreviated_list(&paths, count))
    };
    busy(format!(
        "backend `{id}` holds the last verified copy of {}{examples}; move its copies first \
         (`cairn backend drain {id} --wait`), or use --force to abandon them",
        counted(count, "file", "files")
    ))
}

/// Indexes the CAR archives in `folder`.
fn open_archives(folder: &Path, progress: Progress<'_>) -> Result<CarFolder> {
    let mut report = |blocks| {
        let what = format!("blocks found in the archives of {}", folder.display());
        progress(ProgressReport { what, done: blocks, total: None });
    };
    CarFolder::open(folder, &mut report)
        .map_err(|error| not_found(format!("{}: {error}", folder.display())).caused_by(error))
}

impl Operation for ImportBackend {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<AdoptionReport> {
        let id = known_backend(volume, &self.id)?;
        let dry_run = self.dry_run;
        let folder = self.folder.map(|bytes| PathBuf::from(OsStr::from_bytes(&bytes)));
        let archives = match &folder {
            Some(folder) => open_archives(folder, progress)?,
            None => CarFolder::default(),
        };

        // A block in the folder is either a file of its own or a part of an archive.
        let source = folder.map(|folder| {
            let archives = &archives;
            move |cid: &Cid| match block_of_folder(&folder, cid)? {
                Some(data) => Ok(Some(data)),
                None => archives.block(cid),
            }
        });

        let source = source.as_ref().map(|source| source as &BlockSource<'_>);
        let total = volume.namespace.stats().pins;
        let found = volume.replicator.adopt(&id, source, dry_run, &mut |so_far| {
            let what = format!("files searched for at {id}");
            progress(ProgressReport { what, done: so_far.looked, total: Some(total) });
        });
        let found = found.map_err(|error| {
            failed(format!("{error}; copies adopted so far are kept; run the command again"))
                .caused_by(error)
        })?;

        if found.adopted > 0 && !dry_run {
            let detail = format!(
                "{} adopted, {}",
                counted(found.adopted, "copy", "copies"),
                ByteSize(found.bytes)
            );
            record_event(volume, EventKind::CopyPlaced, id.as_str(), &detail);
        }

        Ok(AdoptionReport {
            id,
            dry_run,
            looked: found.looked,
            known: found.known,
            adopted: found.adopted,
            adopted_bytes: found.bytes,
            incomplete: found.incomplete,
            archives: archives.archives(),
            archives_damaged: archives.damaged().to_vec(),
        })
    }
}
