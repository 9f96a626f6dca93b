//! Stores, lists, selects and removes the heads of a target.
//!
//! A backup exists exactly as long as its head does.
//!
//! Each head is stored twice, as a [`Duplicated`] object. Holds and known damage are recorded by
//! *markers*, objects that carry their meaning in their name.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{Cursor, Write};

use bytes::Bytes;
use cairnfs_base::content::car::{encode_header, put_section};
use cairnfs_base::content::{DirectoryEntry, Link, Node, Profile, build_directory, parse_node};
use cairnfs_base::runtime::{Clock, SystemClock, in_parallel};
use cairnfs_base::types::input::time::{local_time, parse_time, rfc3339};
use cairnfs_base::types::input::zoneless::ZonelessTime;
use cairnfs_base::types::{Block, Cid, Timestamp, printable};
use jiff::tz::TimeZone;

use super::codec::Compression;
use super::copies::{Duplicated, SPARE};
use super::error::{BackupError, Message, Result, catch_damage};
use super::index::{DAMAGED, HEADS};
use super::lock::Lock;
use super::manifest::{Excludes, Manifest};
use super::repository::{Repository, is_object, read_archive, refuse_newer, stem};

/// The folder with one marker object for each backup that has a hold.
const HOLDS: &str = "holds";
/// The hint for errors that leave it unclear which backup the user means.
const CHOOSE_ONE: &str = "choose one with --at ID; `cairn backup ls` lists them";
/// The name of the manifest in a head's root directory.
const MANIFEST: &str = "backup.json";
/// The name of a marker object, which records that the last backup was removed on purpose. Without
/// it, parts in a target that has no head mean that the heads were lost.
const EMPTIED: &str = "emptied";
/// The folder of [`EMPTIED`]. It always exists, which matters on a full disk.
const MARKERS: &str = "config";
/// The number of heads that are downloaded at once.
const CONCURRENT_HEADS: usize = 16;
/// The blocks in the CAR of a head: its root directory and the manifest.
const BLOCKS_PER_HEAD: usize = 2;

/// The links to the two forms in which a backup stores a directory.
#[derive(Clone, Copy)]
pub(super) struct DirectoryLinks {
    /// The `UnixFS` directory, which IPFS tools can read.
    pub node: Link,
    /// The file of JSON lines that has the entries with all their attributes.
    pub listing: Link,
}

/// A backup as the target lists it.
#[derive(Debug, Clone)]
pub struct Head {
    pub id: String,
    /// Whether a hold protects the backup from `prune` and `rm`.
    pub held: bool,
    /// The manifest, or the reason why it is unreadable.
    pub manifest: Result<Manifest, String>,
    /// The name of the head's object.
    object: String,
}

/// A directory whose backups the user means.
#[derive(Clone, Copy)]
pub struct VolumePath<'p> {
    /// The ID of the volume.
    pub volume: &'p str,
    /// The path from its root. If that has no backup, the whole volume is meant.
    pub path: &'p str,
}

/// The heads that [`Repository::repair_heads`] examines, besides those marked as damaged.
#[derive(Clone, Copy)]
pub(super) enum HeadRepair<'h> {
    /// The heads that lack one of their two copies.
    MissingCopies,
    /// The heads that a verification has read. One that lacks a copy is skipped if its manifest is
    /// unreadable, or if it dates from Cairn release 00105881, which stored only one copy.
    Checked(&'h [Head]),
}

/// Returns the last instant that `time` stands for. A time in whole seconds, as `ls` prints it,
/// includes all of that second.
pub fn last_instant(time: Timestamp) -> Timestamp {
    const LAST_NANOSECOND: u32 = 999_999_999;
    if time.nanoseconds == 0 { Timestamp { nanoseconds: LAST_NANOSECOND, ..time } } else { time }
}

/// Returns the last of each series in `manifests`, in their order.
fn newest_of_each_series(manifests: &[Manifest]) -> Vec<&Manifest> {
    let mut seen = HashSet::new();
    let newest = manifests.iter().rev().filter(|manifest| seen.insert(manifest.series()));
    let mut newest: Vec<&Manifest> = newest.collect();
    newest.reverse();
    newest
}

/// Returns the last of `manifests` that leaves out nothing that an earlier one has.
pub(super) fn newest_full(manifests: &[Manifest]) -> Option<&Manifest> {
    let mut candidates = newest_of_each_series(manifests);
    while let Some(newest) = candidates.pop() {
        if !candidates.iter().any(|older| newest.is_lesser_than(older)) {
            return Some(newest);
        }
    }
    None
}

/// Returns the error for a choice between the `newest` backup and an older, `fuller` one.
fn lesser_backup(newest: &Manifest, fuller: &Manifest) -> BackupError {
    let excluded = newest.excludes.as_ref().and_then(Excludes::describe).unwrap_or_default();
    let time = local_time(&rfc3339(fuller.created));
    BackupError::Usage(Message::with_hint(
        format!("the newest backup excludes {excluded}, and the one of {time} has more"),
        format!(
            "choose the fuller one with --at {}, or the newest with --at {}",
            printable(&fuller.id),
            printable(&newest.id)
        ),
    ))
}

impl Repository {
    /// Stores the head of a backup, which makes it visible. Returns its stored size.
    pub(super) fn put_head(
        &self,
        manifest: &Manifest,
        top: DirectoryLinks,
        compression: Compression,
    ) -> Result<u64> {
        let json = Block::raw(serde_json::to_vec_pretty(manifest)?.into());
        if json.data.len() > Block::MAX_LEN {
            let text = "the top directory has too many extended attributes for a manifest";
            return Err(BackupError::Failed(text.into()));
        }

        let size = json.data.len() as u64;
        let links = [
            (MANIFEST, Link { cid: json.cid, size, tsize: size }),
            ("files", top.node),
            ("listing.jsonl", top.listing),
        ];
        let entries = links.map(|(name, link)| DirectoryEntry { name: name.into(), link });

        let mut blocks = vec![json];
        let root = build_directory(&Profile::UNIXFS_V1_2025, entries.into(), &mut |cid, data| {
            blocks.push(Block { cid, data });
            Ok(())
        })?;
        let mut car = encode_header(&[root.cid]).map_err(std::io::Error::other)?;
        for block in blocks.iter().rev() {
            put_section(&mut car, &block.cid, &block.data)?;
        }

        let mut out = self.writer(compression)?;
        out.write_all(&car)?;
        let stored = std::fs::read(out.close()?.path())?;

        // The target is about to have a head again, so it no longer counts as emptied.
        self.store.try_delete(&[format!("{MARKERS}/{EMPTIED}")])?;
        let name = self.object_name(&format!("{}.car", manifest.id), compression);
        self.head_object(&name).put(&stored)
    }

    fn head_object(&self, object: &str) -> Duplicated<'_> {
        Duplicated::new(self.store.as_ref(), HEADS, object)
    }

    /// Returns the name of each head of which there is a copy, one per backup. A file that only
    /// resembles a head is included, so that it is reported as damaged instead of being overlooked.
    pub(super) fn head_objects(&self) -> Result<Vec<String>> {
        let mut names = [self.store.list(HEADS)?, self.store.list(SPARE)?].concat();
        names.retain(|name| name.contains(".car"));
        // Well-formed names sort last, so that they replace stray files with the same ID in the
        // map.
        names.sort_by_key(|name| is_object(name, "car"));
        let by_id: BTreeMap<_, _> =
            names.into_iter().map(|name| (stem(&name).to_owned(), name)).collect();
        Ok(by_id.into_values().collect())
    }

    fn read_head(&self, object: &str) -> Result<Manifest> {
        self.head_object(object).read(|stored| self.decode_head(object, stored))
    }

    /// Extracts the manifest from the stored bytes of a head, whose CAR holds only a directory node
    /// and the manifest. Fails with `Damaged` if the manifest belongs to another backup.
    fn decode_head(&self, object: &str, stored: Vec<u8>) -> Result<Manifest> {
        let invalid = || BackupError::Damaged("the archive is not the head of this backup".into());
        let mut blocks: HashMap<Cid, Bytes> = HashMap::new();
        let roots = read_archive(self.decoder(Cursor::new(stored), object)?, &mut |block| {
            blocks.insert(block.cid, block.data);
            if blocks.len() > BLOCKS_PER_HEAD { Err(invalid()) } else { Ok(()) }
        })?;

        let root = roots.first().ok_or_else(invalid)?;
        let node = parse_node(root, blocks.get(root).ok_or_else(invalid)?)?;
        let Node::Directory { entries, .. } = node else { return Err(invalid()) };
        let entry = entries.iter().find(|entry| entry.name == MANIFEST).ok_or_else(invalid)?;
        let json = serde_json::from_slice(blocks.get(&entry.link.cid).ok_or_else(invalid)?)?;
        refuse_newer(&json)?;
        let manifest: Manifest = serde_json::from_value(json)?;
        if manifest.id == stem(object) { Ok(manifest) } else { Err(invalid()) }
    }

    /// Returns all backups in the order of their creation. Those with an unreadable head come before the rest.
    pub fn heads(&self) -> Result<Vec<Head>> {
        let holds = self.store.list(HOLDS)?;
        let mut heads = Vec::new();
        for batch in self.head_objects()?.chunks(CONCURRENT_HEADS) {
            let manifests = in_parallel(batch, |object| self.read_head(object));
            for (object, manifest) in batch.iter().cloned().zip(manifests) {
                let id = stem(&object).to_owned();
                let manifest = catch_damage(manifest)?;
                heads.push(Head { held: holds.contains(&id), id, manifest, object });
            }
        }
        heads.sort_by_key(|head| head.manifest.as_ref().ok().map(Manifest::place_in_order));
        Ok(heads)
    }

    /// Returns the IDs of all backups, for which no key is needed.
    pub fn backup_ids(&self) -> Result<Vec<String>> {
        Ok(self.head_objects()?.iter().map(|object| stem(object).to_owned()).collect())
    }

    /// Reads the manifests of the backups with these IDs. An inner error describes a damaged one.
    pub fn manifests_of(&self, ids: &[String]) -> Result<Vec<Result<Manifest, String>>> {
        let mut manifests = Vec::new();
        for object in self.head_objects()? {
            let id = stem(&object);
            if ids.iter().any(|wanted| wanted == id) {
                let manifest = catch_damage(self.read_head(&object))?;
                manifests.push(manifest.map_err(|reason| format!("{}: {reason}", printable(id))));
            }
        }
        Ok(manifests)
    }

    /// Returns whether an intact head belongs to the volume with the ID `volume`.
    pub(super) fn has_backup_of(&self, volume: &str) -> Result<bool> {
        for object in self.head_objects()? {
            let manifest = catch_damage(self.read_head(&object))?;
            if manifest.is_ok_and(|manifest| manifest.volume == volume) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a backup exists and, if the keys can tell, has an intact head.
    pub(super) fn has_head(&self, id: &str) -> Result<bool> {
        let Some(object) = self.head_objects()?.into_iter().find(|name| stem(name) == id) else {
            return Ok(false);
        };
        Ok(!self.can_read() || catch_damage(self.read_head(&object))?.is_ok())
    }

    /// Returns the backup that `selector` names: the one with that ID, or the newest at or before
    /// that time. Without a selector, returns the newest backup. A time without a zone must select
    /// the same backup in every zone.
    pub fn select(&self, selector: Option<&str>) -> Result<Manifest> {
        self.select_in_zone(selector, None, None)
    }

    /// Like [`Self::select`], for a user who is in the time zone of this process.
    pub fn select_locally(
        &self,
        selector: Option<&str>,
        directory: Option<VolumePath<'_>>,
    ) -> Result<Manifest> {
        self.select_in_zone(selector, Some(&TimeZone::system()), directory)
    }

    fn select_in_zone(
        &self,
        selector: Option<&str>,
        zone: Option<&TimeZone>,
        directory: Option<VolumePath<'_>>,
    ) -> Result<Manifest> {
        let selector = match selector.map(str::trim) {
            None | Some("latest") => return self.newest(None, directory),
            Some(selector) => selector,
        };

        match (self.head(selector), parse_time(selector, SystemClock.now())) {
            (Ok(head), _) => head.manifest.map_err(|reason| {
                BackupError::Damaged(format!("{} is damaged: {reason}", printable(selector)))
            }),
            (Err(BackupError::NotFound(_)), Ok(time)) => {
                if let Some(zoneless) = ZonelessTime::parse(selector, zone, SystemClock.now()) {
                    self.refuse_ambiguous(&zoneless)?;
                }
                self.newest(Some(time), directory)
            }
            (Err(BackupError::NotFound(_)), Err(reason)) => {
                Err(BackupError::NotFound(Message::with_hint(
                    format!("--at is neither a backup's ID nor a time: {reason}"),
                    "`cairn backup ls` lists the IDs",
                )))
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Fails if the readings of `time` select different backups.
    fn refuse_ambiguous(&self, time: &ZonelessTime) -> Result<()> {
        let manifests = self.manifests()?;
        let count_until = |time| {
            manifests.iter().filter(|manifest| manifest.created <= last_instant(time)).count()
        };
        time.resolve("backups", count_until)
            .map(drop)
            .map_err(|error| BackupError::Usage(error.into()))
    }

    /// Returns the backup with this id.
    pub(crate) fn head(&self, id: &str) -> Result<Head> {
        self.heads()?.into_iter().find(|head| head.id == id).ok_or_else(|| {
            BackupError::NotFound(Message::with_hint(
                format!("{} has no backup `{}`", self.location, printable(id)),
                "`cairn backup ls` lists them",
            ))
        })
    }

    /// Returns every backup, oldest first. Fails if a damaged one could be the newest.
    fn manifests(&self) -> Result<Vec<Manifest>> {
        let require_manifest = |head: Head| {
            head.manifest.map_err(|reason| {
                let id = printable(&head.id);
                let problem = format!(
                    "cannot tell which backup is the newest, because {id} is damaged: {reason}"
                );
                BackupError::BlockedByDamage(Message::with_hint(problem, CHOOSE_ONE))
            })
        };
        self.heads()?.into_iter().map(require_manifest).collect()
    }

    /// Returns the newest backup of each series.
    pub fn newest_of_each(&self) -> Result<Vec<Manifest>> {
        Ok(newest_of_each_series(&self.manifests()?).into_iter().cloned().collect())
    }

    /// Returns the newest backup of `directory`, or the newest that is not later than `time`. Fails
    /// if the choice could be a backup of the wrong directory, hide a newer one that is damaged, or
    /// displace a fuller one.
    fn newest(
        &self,
        time: Option<Timestamp>,
        directory: Option<VolumePath<'_>>,
    ) -> Result<Manifest> {
        let mut manifests = self.manifests()?;
        if let Some(VolumePath { volume, path }) = directory {
            manifests.retain(|manifest| manifest.volume == volume);
            if manifests.iter().any(|manifest| manifest.path == path) {
                manifests.retain(|manifest| manifest.path == path);
            }
        }

        let has_several_sources =
            manifests.windows(2).any(|pair| pair[0].source() != pair[1].source());
        if has_several_sources {
            let problem = format!("{} has backups of several directories", self.location);
            return Err(BackupError::Usage(Message::with_hint(problem, CHOOSE_ONE)));
        }

        // A time is matched against the recorded times, but "newest" goes by the order alone.
        if let Some(time) = time.map(last_instant) {
            manifests.retain(|manifest| manifest.created <= time);
            manifests.sort_by_key(|manifest| manifest.created);
        }
        match manifests.last().zip(newest_full(&manifests)) {
            Some((newest, fuller)) if newest.id != fuller.id => Err(lesser_backup(newest, fuller)),
            Some((newest, _)) => Ok(newest.clone()),
            None => {
                let when = if time.is_some() { " from that time or earlier" } else { "" };
                Err(BackupError::NotFound(format!("{} has no backup{when}", self.location).into()))
            }
        }
    }

    /// Protects a backup from `prune` and `rm`, or ends that protection.
    pub fn set_hold(&self, id: &str, held: bool) -> Result<()> {
        let _lock = Lock::shared(self.store.as_ref())?;
        let name = format!("{HOLDS}/{}", self.head(id)?.id);
        if held { self.store.put_marker(&name) } else { self.store.delete(&[name]) }
    }

    /// Removes one backup. Its blocks stay until the next prune.
    pub fn remove(&self, id: &str) -> Result<()> {
        let _lock = Lock::exclusive(self.store.as_ref())?;
        let head = self.head(id)?;
        if head.held {
            let id = printable(id);
            return Err(BackupError::Usage(Message::with_hint(
                format!("{id} is held"),
                "run `cairn backup release` first",
            )));
        }

        if self.head_objects()?.len() == 1 {
            self.store.put_marker(&format!("{MARKERS}/{EMPTIED}"))?;
        }
        self.delete_heads(&[&head])
    }

    /// Deletes both copies of each head, whether or not it is held.
    pub(super) fn delete_heads(&self, heads: &[&Head]) -> Result<()> {
        let names: Vec<_> =
            heads.iter().flat_map(|head| self.head_object(&head.object).into_names()).collect();
        self.store.delete(&names)
    }

    /// Returns whether the target has no head, although none was removed on purpose.
    pub(super) fn has_lost_its_heads(&self) -> Result<bool> {
        Ok(self.head_objects()?.is_empty()
            && !self.store.list(MARKERS)?.iter().any(|name| name == EMPTIED))
    }

    /// Replaces missing and damaged copies of heads, and returns the number of copies that it
    /// wrote. The caller must hold a lock.
    pub(super) fn repair_heads(&self, scope: HeadRepair<'_>) -> Result<u64> {
        let originals = self.store.list(HEADS)?;
        let spares = self.store.list(SPARE)?;
        let damage_markers = self.store.list(DAMAGED)?;
        let mut repaired_copies = 0;
        for object in self.head_objects()? {
            let has_both_copies =
                originals.binary_search(&object).is_ok() && spares.binary_search(&object).is_ok();
            let is_in_scope = match scope {
                HeadRepair::MissingCopies => !has_both_copies,
                HeadRepair::Checked(heads) => heads.iter().any(|head| {
                    let is_current_format =
                        head.manifest.as_ref().is_ok_and(|manifest| manifest.one_moment);
                    head.object == object && (has_both_copies || is_current_format)
                }),
            };
            let is_marked_damaged = damage_markers.iter().any(|name| name == stem(&object));

            // Without the key, only a copy that is missing is known to be bad.
            let is_intact =
                |data: &[u8]| !self.can_read() || self.decode_head(&object, data.to_vec()).is_ok();
            if is_in_scope || is_marked_damaged {
                repaired_copies += u64::from(self.head_object(&object).repair(is_intact)?);
            }
        }

        Ok(repaired_copies)
    }
}
