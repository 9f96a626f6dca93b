//! The plan of `cairn adopt`: the volume, the policy, the space, and the reasons to refuse.
//!
//! An adoption moves the user's only copy of their files, so whatever can be checked is checked
//! before anything changes. [`Plan::new`] surveys the folder and makes those checks, and
//! [`Plan::describe`] yields the text that the user confirms.
//!
//! A volume has *left* a folder once `cairn leave` has moved its files out to that folder. Adopting
//! the folder into the same volume again is a *return*. An adoption is *resumed* if it continues
//! one that was interrupted.

use std::path::{Path, PathBuf};

use cairnfs_admin::adopt::folder::{RESERVE_BYTES, spare_bytes};
use cairnfs_admin::adopt::readoption::Overlap;
use cairnfs_admin::adopt::survey::Survey;
use cairnfs_backends::open::open_plain;
use cairnfs_backends::{BackendSpec, overlaps};
use cairnfs_base::runtime::{
    DiskSpace, base_directory, encryption_of, free_inodes, is_replaceable,
};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{ByteSize, Suggestion, counted, printable, readable_url};
use cairnfs_replication::Policy;
use cairnfs_volume::config::{Config, LocalChange, LocalRole, Settings};
use cairnfs_volume::folder_check::check_folder;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::beside;
use cairnfs_volume::mountpoint::memory::{remembered, with_same_owner};
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::owner::own_volume;
use cairnfs_volume::recovery::existing_volumes;
use cairnfs_volume::startup::Intent;

use super::affected::{describe_bind_mounts, describe_users};
use super::backends::{
    attainable_policy, device_of, nearest_existing, new_backends, with_defaults,
};
use super::dialogue::{refuse_shared, refuse_unknown_move, with_volume};
use super::refusals::refuse_files_needed_to_mount;
use crate::cli::client::is_same_directory;
use crate::cli::output::{Output, shown};

/// The inodes that a new volume needs to start with, for its directories, tables and segments.
const VOLUME_INODES: u64 = 1024;

/// The choices for an adoption, and the facts about the folder that the user is shown first.
pub(super) struct Plan {
    pub folder: PathBuf,
    pub volume: PathBuf,
    /// The backends that the volume does not have yet.
    pub added: Vec<BackendSpec>,
    pub policy: Policy,
    /// The changes to the role and the cache size of the local store.
    pub local: LocalChange,
    /// Whether the folder returns to a volume that it left with `cairn leave`.
    pub is_return: bool,
    /// How the folder's files compare with those of an existing volume. `None` for a new volume, a
    /// resumed adoption, or a folder without files that does not return.
    overlap: Option<Overlap>,
    pub survey: Survey,
    /// The restrictions of the folder's filesystem, such as `nosuid`.
    pub mount_flags: Vec<&'static str>,
    /// The name of the product that encrypts the folder, or a part of it, at rest.
    encryption: Option<&'static str>,
    /// Whether the plan continues an interrupted adoption.
    is_resumed: bool,
    /// The backends that the volume will have, including the added ones.
    backends: Vec<BackendSpec>,
    /// The free space that the adoption needs on the volume's filesystem.
    needed_bytes: u64,
}

/// Returns whether `volume` has left `folder`, and can adopt it again with one of the backends at
/// `urls`. If `urls` is empty, the volume's own backends are meant.
fn can_return(volume: &Path, folder: &Path, urls: &[String]) -> bool {
    if !has_left(volume, folder) || own_volume(volume).is_err() {
        return false;
    }

    let backends =
        Settings::load(volume).map(|settings| settings.config.backends).unwrap_or_default();
    // The backend must still exist. The user may have deleted it in order to start over.
    let create = false;
    let is_its_backend = |url: &String| {
        let Ok(spec) = BackendSpec::parse(url, &[]) else { return false };
        backends.iter().any(|backend| backend.is_same_backend(&spec))
            && open_plain(&spec.read_only(), create).is_ok()
    };
    urls.is_empty() || urls.iter().any(is_its_backend)
}

/// Returns whether `cairn leave` has moved the files of `volume` out to `folder`.
fn has_left(volume: &Path, folder: &Path) -> bool {
    Transition::has_left(volume)
        && Transition::Left.folder(volume).is_ok_and(|left| left.as_deref() == Some(folder))
}

/// Infers the role that the local store had before `cairn leave` made it a cache.
///
/// An adoption lowers the policy's target to the number of possible copies. A lowered target that
/// the backends alone can meet therefore suggests that the local store did not count as a copy.
fn former_role(config: &Config) -> LocalRole {
    let target = config.policy().target;
    let is_lowered =
        target < Policy::default().target && usize::from(target) <= config.backends.len();
    if is_lowered { LocalRole::Cache } else { LocalRole::Replica }
}

/// Returns the volume that the folder remembers or has left, or else an unused path.
pub(super) fn choose_volume(folder: &Path, urls: &[String]) -> Result<PathBuf> {
    // A volume is remembered by path. It may belong to an earlier folder of this path, which has
    // since been moved elsewhere together with its parent.
    let belongs_to_folder = |volume: &PathBuf| {
        volume.is_dir()
            && AdoptedFolder::of_volume(volume).is_none_or(|adopted| adopted.is_at(folder))
    };
    if let Some(volume) = remembered(folder).filter(belongs_to_folder) {
        return with_same_owner(folder, &volume);
    }

    let preferred = preferred_volume_path(folder)?;
    // Try `NAME`, `NAME-2`, `NAME-3` and so on until one is unused. If the folder can return to one
    // of the volumes on the way, the last of those is chosen instead.
    let mut candidate = preferred.clone();
    let mut number = 1;
    let mut former_volume = None;
    while candidate.exists() {
        if can_return(&candidate, folder, urls) {
            former_volume = Some(candidate.clone());
        }
        number += 1;
        candidate.clone_from(&preferred);
        candidate.as_mut_os_string().push(format!("-{number}"));
    }

    Ok(former_volume.unwrap_or(candidate))
}

/// Returns the path for a new volume. If possible it is on the folder's filesystem, where the
/// removed originals free space for it.
///
/// The user's data directory is the default. The alternative is a hidden directory beside the
/// folder, which for root moves up the tree until no other user can replace it.
fn preferred_volume_path(folder: &Path) -> Result<PathBuf> {
    let name = folder.file_name().ok_or_else(|| usage("the root directory cannot be adopted"))?;
    let data_directory = base_directory("XDG_DATA_HOME", ".local/share")?;
    let in_home = data_directory.join("cairn").join(name);

    let hidden_name = beside::name_for(name);
    let is_root = rustix::process::geteuid().is_root();
    let mut candidates = folder.ancestors().skip(1).map(|directory| directory.join(&hidden_name));
    let Some(near_folder) = candidates.find(|path| !is_root || !is_replaceable(path)) else {
        return Ok(in_home);
    };

    let is_suitable = |path: &Path| -> Result<bool> {
        Ok(device_of(path)? == device_of(folder)?
            && !overlaps(path, folder)?
            && rustix::fs::access(nearest_existing(path), rustix::fs::Access::WRITE_OK).is_ok())
    };

    if is_suitable(&in_home)? {
        return Ok(in_home);
    }
    if is_suitable(&near_folder)? && check_folder(&near_folder).is_ok() {
        return Ok(near_folder);
    }
    Ok(in_home)
}

/// Returns whether the volume has an unfinished adoption of this folder. Fails if either of them is
/// in another move.
fn is_resumed(folder: &Path, volume: &Path) -> Result<bool> {
    if !has_left(volume, folder) {
        Transition::Left.refuse(volume)?;
    }

    if Transition::Adopting.folder(volume)?.is_some_and(|other| other == folder) {
        return Ok(true);
    }

    Transition::Adopting.refuse(volume)?;
    if let Some(other) = remembered(folder).filter(|other| !is_same_directory(other, volume)) {
        Transition::Adopting.refuse(&other)?;
    }
    refuse_unknown_move(folder)?;
    Ok(false)
}

fn available_bytes(path: &Path) -> Result<u64> {
    let space = DiskSpace::at(nearest_existing(path))
        .map_err(|error| failed(format!("{}: {error}", shown(path))))?;
    Ok(space.available)
}

/// Returns the free bytes that the adoption needs on the volume's filesystem.
fn space_needed(folder: &Path, volume: &Path, role: LocalRole, survey: &Survey) -> Result<u64> {
    // On the same filesystem, removing each original makes room for the next file, so only the
    // largest file and those whose removal frees nothing exist twice. On another one, the volume
    // needs room for all files, unless it is a cache and can evict them as they are uploaded.
    let duplicated_bytes = if device_of(volume)? == device_of(folder)? {
        survey.bytes.min(survey.largest_bytes + survey.unfreed_bytes)
    } else if role == LocalRole::Cache {
        survey.largest_bytes
    } else {
        survey.bytes
    };
    Ok(duplicated_bytes + RESERVE_BYTES)
}

/// Surveys the folder with a progress display. Fails if anything in it prevents the move.
fn checked_survey(folder: &Path, output: &Output) -> Result<Survey> {
    let mut bar = output.progress();
    let survey = Survey::of(folder, &mut |report| bar.show(&report))?;
    survey.refuse_obstacles()?;
    survey.refuse_writers()?;
    Ok(survey)
}

/// Returns the configuration of the volume, or `None` if the volume has yet to be created.
fn existing_config(volume: &Path) -> Result<Option<Config>> {
    if !Identity::exists(volume) {
        return Ok(None);
    }
    Ok(Some(Settings::load(volume).map_err(usage)?.config))
}

/// Returns the lines of a plan about the files that the volume has already.
fn describe_overlap(overlap: &Overlap) -> Vec<String> {
    let Overlap { folder_wins, missing, common } = overlap;
    let mut lines = Vec::new();
    if *folder_wins {
        lines.push(
            "The volume has not changed since it left this folder, so the folder replaces its files. \
             A snapshot keeps those."
                .to_owned(),
        );
        if !missing.is_empty() {
            lines.push(format!("These are no longer in the folder, and stay deleted:{missing}"));
        }
        return lines;
    }

    if !missing.is_empty() {
        lines.push(format!("The folder gains these from the volume:{missing}"));
    }
    if !common.is_empty() {
        lines.push(format!(
            "The volume has these names too. Its files keep them, and the folder's become \
             NAME.cairn-conflict-N:{common}"
        ));
    }
    lines
}

impl Plan {
    /// Surveys the folder, and chooses the backends and the policy. Fails if the adoption must be
    /// refused, for example for lack of space.
    pub fn new(
        folder: PathBuf,
        volume: PathBuf,
        urls: &[String],
        mut local: LocalChange,
        output: &Output,
    ) -> Result<Self> {
        cairnfs_vfs::fuse::check_support()
            .map_err(|missing| failed(format!("{}; {}", missing.cause, missing.fix)))?;
        check_folder(&volume)?;
        refuse_shared(&volume)?;

        let is_resumed = is_resumed(&folder, &volume)?;
        let config = existing_config(&volume)?;
        let mut backends =
            config.as_ref().map(|config| config.backends.clone()).unwrap_or_default();
        let added = new_backends(urls, &backends)?;
        let all_backends = [&backends[..], &added[..]].concat();
        refuse_overlapping_backends(&folder, &all_backends)?;
        if !is_resumed {
            refuse_files_needed_to_mount(&folder, &all_backends)?;
        }

        let is_return = has_left(&volume, &folder);
        if is_return && local.role.is_none() {
            local.role = config.as_ref().map(former_role);
        }

        let role = local.role.or(config.as_ref().map(|config| config.store.role));
        let role = role.unwrap_or(LocalRole::Replica);
        // An existing volume keeps its policy, unless that is the default and the adoption is new.
        let policy = match config.as_ref().map(Config::policy) {
            Some(current) if is_resumed || current != Policy::default() => current,
            _ => attainable_policy(&volume, role, &all_backends)?,
        };
        if config.is_none() {
            refuse_used_backends(urls, &folder, &volume)?;
        }

        let survey = checked_survey(&folder, output)?;

        let needs_comparison = config.is_some() && !is_resumed && (is_return || survey.files > 0);
        let overlap = if needs_comparison {
            // Another machine may have used the backends of a volume that has left.
            let intent = if is_return { Intent::Follow } else { Intent::Inspect };
            Some(with_volume(&volume, intent, output, |volume, _| {
                Overlap::compare(volume, &folder)
            })?)
        } else {
            None
        };

        let added = added.iter().map(|spec| with_defaults(spec, alarm_bytes(&survey)));
        let added: Vec<BackendSpec> = added.collect::<Result<_, _>>()?;
        backends.extend(added.iter().cloned());

        let needed_bytes = space_needed(&folder, &volume, role, &survey)?;

        let folder_error = |error| failed(format!("{}: {error}", shown(&folder)));
        let mount_flags = cairnfs_vfs::fuse::restrictions_of(&folder).map_err(folder_error)?;
        let encryption = encryption_of(&folder).map_err(folder_error)?;
        let encryption = encryption.or(survey.encrypted.as_ref().map(|_| "fscrypt"));
        let plan = Self {
            folder,
            volume,
            added,
            policy,
            local,
            is_return,
            overlap,
            survey,
            mount_flags,
            encryption,
            is_resumed,
            backends,
            needed_bytes,
        };

        // A resumed adoption has already copied some of the files that the survey counts, so the
        // estimate would be too high.
        if !is_resumed {
            plan.check_space(role)?;
        }
        Ok(plan)
    }

    /// Describes how the volume directory would expose files that are encrypted at rest.
    fn decryption_problem(&self) -> Result<Option<String>> {
        let Some(product) = self.encryption else { return Ok(None) };
        if encryption_of(nearest_existing(&self.volume))?.is_some() {
            return Ok(None);
        }

        let is_folder_encrypted = encryption_of(&self.folder)?.is_some();
        let encrypted_path = match &self.survey.encrypted {
            Some(part) if !is_folder_encrypted => part,
            _ => &self.folder,
        };
        Ok(Some(format!(
            "{} is encrypted with {product}, but the volume {} would hold its files in plaintext",
            shown(encrypted_path),
            shown(&self.volume)
        )))
    }

    /// Fails if a new adoption would decrypt files.
    pub fn refuse_decryption(&self) -> Result<()> {
        match self.decryption_problem()? {
            Some(problem) if !self.is_resumed => Err(usage(problem).with_hint(
                "choose an encrypted directory with --volume DIR, or accept that with \
                 --allow-plaintext; encrypt=1 protects only a backend",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the lines about what becomes of the folder's encryption and mount restrictions.
    fn describe_protections(&self) -> Result<Vec<String>> {
        let mut lines = Vec::from_iter(self.decryption_problem()?.map(|problem| problem + "."));
        let is_plaintext = |spec: &BackendSpec| {
            let disk_encryption =
                spec.path().and_then(|path| encryption_of(nearest_existing(&path)).ok().flatten());
            !spec.is_encrypted() && disk_encryption.is_none()
        };
        if self.encryption.is_some() && self.backends.iter().any(is_plaintext) {
            lines.push(
                "The files are encrypted now, but a backend without encrypt=1 gets plaintext."
                    .into(),
            );
        }

        if !self.mount_flags.is_empty() {
            lines.push(format!("Every mount keeps the folder's {}.", self.mount_flags.join(",")));
        }
        Ok(lines)
    }

    /// Fails if the volume's disk, or a new backend that must hold every file, is too small.
    fn check_space(&self, role: LocalRole) -> Result<()> {
        let free = available_bytes(&self.volume)?;
        if free < self.needed_bytes {
            return Err(failed(format!(
                "the volume {} needs {} of free space, and its disk has {}",
                shown(&self.volume),
                ByteSize(self.needed_bytes),
                ByteSize(free)
            ))
            .with_hint(
                "free some space, or choose another disk with --volume DIR; with --local-role \
                 cache, that disk need not hold all files",
            ));
        }

        if let Some(free) = free_inodes(nearest_existing(&self.volume))
            && free < VOLUME_INODES
        {
            return Err(failed(format!(
                "the volume {} needs {VOLUME_INODES} free inodes, and its disk has {free}",
                shown(&self.volume)
            ))
            .with_hint("delete some files there, or choose another disk with --volume DIR"));
        }

        let locations = self.backends.len() + usize::from(role != LocalRole::Cache);
        let each_holds_all = locations <= self.policy.target.into();
        if !each_holds_all {
            return Ok(());
        }

        for path in self.added.iter().filter_map(BackendSpec::path) {
            let free = available_bytes(&path)?;
            if free < self.survey.bytes {
                return Err(failed(format!(
                    "the files take {}, and the backend {} has only {} free",
                    ByteSize(self.survey.bytes),
                    shown(&path),
                    ByteSize(free)
                )));
            }
        }
        Ok(())
    }

    /// Returns the lines that the user confirms before the adoption begins.
    pub fn describe(&self) -> Result<Vec<String>> {
        let Self { folder, volume, survey, policy, .. } = self;
        let verb = if self.is_resumed { "Continue to adopt" } else { "Adopt" };
        let volume_state = if Identity::exists(volume) { "exists" } else { "new" };
        let files = counted(survey.files, "file or link", "files and links");
        let mut lines = vec![
            format!("{verb} {}: {files}, {} of data.", shown(folder), ByteSize(survey.bytes)),
            format!("  volume   {} ({volume_state})", shown(volume)),
        ];
        lines.extend(self.backends.iter().map(|spec| {
            let encryption = if spec.is_encrypted() { "encrypted" } else { "not encrypted" };
            format!(
                "  backend  {} ({encryption})",
                printable(&readable_url(&spec.without_auth().url))
            )
        }));

        let copies = counted(policy.target.into(), "copy", "copies");
        let free = ByteSize(available_bytes(volume)?);
        lines.extend([
            format!(
                "  policy   {copies} of each file (min={},target={})",
                policy.min, policy.target
            ),
            if self.is_resumed {
                format!("  space    {free} free")
            } else {
                format!(
                    "  space    needs {} of the {free} that are free",
                    ByteSize(self.needed_bytes)
                )
            },
            "The files move into the volume, which is then mounted at the same path.".into(),
            "An original is removed only after a backend has its verified copy.".into(),
            "If this is interrupted, the same command continues it.".into(),
        ]);
        lines.extend(self.describe_consequences()?);
        Ok(lines)
    }

    /// Returns the lines about the side effects of the adoption, which the user may not expect.
    fn describe_consequences(&self) -> Result<Vec<String>> {
        let Self { folder, volume, survey, .. } = self;
        let mut lines: Vec<String> = self.overlap.iter().flat_map(describe_overlap).collect();
        if self.local.role == Some(LocalRole::Cache) {
            lines.push("The volume is a cache: only the backends keep every file.".into());
        }

        if survey.bytes > spare_bytes(nearest_existing(volume))? {
            lines.push(
                "To save space they move in batches, so the folder is incomplete meanwhile.".into(),
            );
        }

        if device_of(volume)? != device_of(folder)? {
            lines.push(
                "The volume is on another filesystem, so the files leave their present disk."
                    .into(),
            );
        }

        if !rustix::process::geteuid().is_root() {
            lines.push(
                "Only you can enter the mount; one that root makes is open to other users.".into(),
            );
        }

        lines.extend(self.describe_protections()?);
        if survey.linked_outside > 0 {
            let files = counted(survey.linked_outside, "file has", "files have");
            lines.push(format!(
                "{files} hard links outside the folder, which become separate files."
            ));
        }

        if !survey.dropped.is_empty() {
            lines.push(format!("These extended attributes cannot be kept:{}", survey.dropped));
        }

        lines.extend([
            "While it is not mounted, only root can list or write to the folder, and sees it empty."
                .into(),
            "A backup that stays on one filesystem (restic -x, rsync -x) will skip it, unless you \
             name it there."
                .into(),
        ]);
        lines.extend(describe_users(folder)?);
        lines.extend(describe_bind_mounts(folder)?);
        Ok(lines)
    }
}

/// Returns the lowest capacity alarm that leaves the folder room to grow.
pub(super) fn alarm_bytes(survey: &Survey) -> u64 {
    survey.bytes.saturating_mul(2)
}

/// Fails if a backend lies inside the folder, or the folder inside a backend.
fn refuse_overlapping_backends(folder: &Path, backends: &[BackendSpec]) -> Result<()> {
    for path in backends.iter().filter_map(BackendSpec::path) {
        if overlaps(&path, folder)? {
            return Err(usage(format!(
                "the backend {} and the folder {} lie inside each other; choose a backend on \
                 another disk",
                shown(&path),
                shown(folder)
            )));
        }
    }
    Ok(())
}

/// Fails if one of the backends for a new volume already holds another.
fn refuse_used_backends(urls: &[String], folder: &Path, volume: &Path) -> Result<()> {
    let Some((url, _)) = existing_volumes(urls)?.pop() else { return Ok(()) };
    let problem = format!("the backend {} already holds a volume", printable(&readable_url(&url)));
    Err(usage(problem).with_hint("for another folder, name a new directory or prefix").with_hint(
        format!(
            "if this folder has left that volume, name its directory with --volume; if that is \
             deleted, run {}, then {}",
            Suggestion::cairn("recover --from").arg(&url).on(volume),
            Suggestion::cairn("adopt").path(folder).on(volume)
        ),
    ))
}
