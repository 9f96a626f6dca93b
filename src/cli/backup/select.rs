//! Finds the target that a command means, and its keys.
//!
//! A target is given by its address or its name, or is the only one of a volume. Keys that the
//! command does not give come from a volume that remembers the target. A volume in turn remembers
//! the key file with which a command has opened one of its targets.

use std::path::{Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::heads::VolumePath;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::manifest::Manifest;
use cairnfs_archive::backup::repository::{Access, Encryption, Repository};
use cairnfs_archive::backup::schedule::check_plain_name;
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Result, not_found, usage};
use cairnfs_volume::config::{BackupTarget, BackupTargets};
use cairnfs_volume::identity::{Identity, default_volume};
use cairnfs_volume::mountpoint::memory::remembered_volumes;
use cairnfs_volume::owner::own_volume;
use cairnfs_volume::settings::protections::Protections;

use super::args::{KeyArguments, TargetArguments};
use crate::cli::client::{Target, mounts};
use crate::cli::output::Output;

/// Returns the directories of this user's mounted volumes, and of `named` or else the default one.
pub(super) fn known_volumes(named: Option<&Target>) -> impl Iterator<Item = PathBuf> {
    let named_dir = named.map_or_else(default_volume, |target| target.volume().to_owned());
    let dirs = mounts().into_iter().map(|mount| mount.volume).chain([named_dir]);
    dirs.filter(|dir| Identity::exists(dir)).filter_map(|dir| own_volume(&dir).ok())
}

/// Returns the directories of this user's volumes whose backups a target may hold, `first` first.
fn possible_sources(first: Option<PathBuf>) -> Vec<PathBuf> {
    let unmounted = first.into_iter().chain(remembered_volumes());
    let unmounted = unmounted.filter(|dir| Identity::exists(dir));
    let mut dirs = Vec::new();
    for dir in unmounted.filter_map(|dir| own_volume(&dir).ok()).chain(known_volumes(None)) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs
}

/// Returns the target that `text` names. Fails if that is also the relative path of another one.
fn named_target<'t>(targets: &'t BackupTargets, text: &str) -> Result<Option<&'t BackupTarget>> {
    let Some(target) = targets.named(text) else { return Ok(None) };
    let as_path = Location::parse(text)?;
    if !target.is_at(&as_path) && Path::new(text).is_dir() && Repository::exists(&as_path)? {
        return Err(usage(format!("{text} names both {} and {as_path}", target.location()?))
            .with_hint("give the address of the one that you mean"));
    }
    Ok(Some(target))
}

/// Returns the target that `text` names, for a command that would otherwise start a new one there.
/// A mistyped or disabled name must not become a directory of unencrypted backups.
pub(in crate::cli) fn target_to_write<'t>(
    dir: &Path,
    targets: &'t BackupTargets,
    text: &str,
) -> Result<Option<&'t BackupTarget>> {
    let named = named_target(targets, text)?;
    if named.is_some() || check_plain_name(text).is_err() {
        return Ok(named);
    }

    let as_directory = format!("for a new directory of that name, write ./{text}");
    let disabled = Protections::disabled(dir)?.targets;
    if disabled.iter().any(|target| target.name == text) {
        let confirm = Suggestion::cairn("config confirm").on(dir);
        return Err(usage(format!("the backup target {text} is disabled since the recovery"))
            .with_hint(format!("enable it with {confirm}; {as_directory}")));
    }
    if targets.0.is_empty() || Path::new(text).exists() {
        return Ok(None);
    }

    let names: Vec<&str> = targets.0.iter().map(|target| target.name.as_str()).collect();
    Err(not_found(format!("the volume has no backup target {text}"))
        .with_hint(format!("it has {}; {as_directory}", names.join(", "))))
}

/// Returns the target `name` of the command's `own` volume, or else of the `others` if they agree.
fn location_of_name<'t>(
    name: &str,
    own: Option<BackupTargets>,
    others: impl Iterator<Item = &'t BackupTargets>,
) -> Result<Location> {
    if let Some(target) = own.as_ref().and_then(|targets| targets.named(name)) {
        return Ok(target.location()?);
    }

    let mut named = others.filter_map(|targets| targets.named(name));
    let first = named.next().map(BackupTarget::location).transpose()?;
    first.filter(|location| named.all(|other| other.is_at(location))).ok_or_else(|| {
        usage(format!("several volumes have a backup target {name}"))
            .with_hint("name the volume too")
    })
}

/// Returns the path by which a volume can read a key file later. A pipe has none.
fn lasting_path(file: &Path) -> Option<String> {
    let path = std::path::absolute(file).ok()?;
    let is_descriptor =
        ["/dev/stdin", "/dev/fd", "/proc"].iter().any(|root| path.starts_with(root));
    path.to_str().filter(|_| path.is_file() && !is_descriptor).map(str::to_owned)
}

/// The key files of a command that a volume should remember.
pub(in crate::cli) struct KeyFiles<'k> {
    pub passphrase_file: Option<&'k Path>,
    pub identity: Option<&'k Path>,
}

impl KeyFiles<'_> {
    /// Makes `entry` refer to these files, which have opened its target. A passphrase file that
    /// still has the same passphrase stays, so that a temporary copy does not displace it.
    pub fn add_to(&self, entry: &mut BackupTarget) {
        let passphrase_in = |file: &Path| Credentials::read(&[], None, Some(file)).ok()?.passphrase;
        if let Some(file) = self.passphrase_file.and_then(lasting_path) {
            let remembered =
                entry.passphrase_file.as_deref().map(Path::new).and_then(passphrase_in);
            if remembered != passphrase_in(file.as_ref()) {
                entry.passphrase_file = Some(file);
            }
        }
        entry.identity = self.identity.and_then(lasting_path).or(entry.identity.take());
    }
}

/// Makes the volume in `dir` remember a `change` to a target. A failure is only a warning, because
/// the command itself has succeeded.
pub(in crate::cli) fn remember(
    dir: &Path,
    location: &Location,
    change: impl FnOnce(&mut BackupTarget),
    output: &Output,
) -> Option<BackupTarget> {
    BackupTargets::remember(dir, location, change).unwrap_or_else(|error| {
        output.note(&format!("warning: cannot remember the target: {}", error.one_line()));
        None
    })
}

/// Returns the keys that a command gives, or else those that the volume remembers.
pub(super) fn credentials_for(
    keys: &KeyArguments,
    known: Option<&BackupTarget>,
) -> Result<Credentials> {
    let mut credentials = keys.read()?;
    let Some(known) = known else { return Ok(credentials) };
    if credentials.is_empty() {
        return known.credentials();
    }
    credentials.complete_recipients(&known.encrypt_to);
    Ok(credentials)
}

/// The directory whose backups the user means.
struct Directory {
    volume_id: String,
    /// From the volume's root.
    path: String,
}

/// The existing target of a command.
pub(super) struct SelectedTarget {
    pub location: Location,
    /// This user's volumes, which remember its damage.
    pub volumes: Vec<PathBuf>,
    /// The volumes that know it, each with its entry.
    entries: Vec<(PathBuf, BackupTarget)>,
    /// Whether the user has given its address.
    has_address: bool,
    directory: Option<Directory>,
}

impl SelectedTarget {
    /// `mount` is the positional argument that names a volume, or a directory in one.
    pub fn of(arguments: &TargetArguments, mount: Option<&Path>) -> Result<Self> {
        let select_volume =
            || Target::of_volume_or_path(mount.map(Path::to_owned), arguments.volume.clone());
        let volume = match (&arguments.from, mount) {
            (_, Some(_)) => Some(select_volume()?),
            (None, None) => Some(select_volume().map_err(|error| error.after("without --from"))?),
            (Some(_), None) => None,
        };

        let first = volume.as_ref().map(|volume| volume.volume().to_owned());
        let volumes = possible_sources(first.or_else(|| arguments.volume.clone()));
        // A volume whose settings are invalid must not keep anyone from its backups.
        let loaded = volumes.iter().filter_map(|dir| Some((dir, BackupTargets::load(dir).ok()?)));
        let loaded: Vec<(&PathBuf, BackupTargets)> = loaded.collect();

        let mut address = arguments.from.as_ref();
        for (_, known) in &loaded {
            if address.map(|text| named_target(known, text)).transpose()?.flatten().is_some() {
                address = None;
            }
        }
        let location = match (address, &arguments.from) {
            (Some(address), _) => Location::parse(address)?,
            (None, Some(name)) => {
                // Several volumes may use one name, so the command's own volume comes first.
                let own = select_volume().and_then(|volume| BackupTargets::load(volume.volume()));
                location_of_name(name, own.ok(), loaded.iter().map(|(_, targets)| targets))?
            }
            (None, None) => {
                BackupTargets::load(select_volume()?.volume())?.only("--from")?.location()?
            }
        };

        let entries = loaded
            .iter()
            .filter_map(|(dir, targets)| Some(((*dir).clone(), targets.at(&location)?.clone())));
        let entries = entries.collect();
        let directory = volume.map(|volume| Directory::of(&volume, mount)).transpose()?;
        Ok(Self { location, volumes, entries, has_address: address.is_some(), directory })
    }

    /// Opens the target for reading. Also returns the keys that have opened it.
    pub fn open(&self, keys: &KeyArguments, output: &Output) -> Result<(Repository, Credentials)> {
        // The first volume whose key files can be read supplies them.
        let mut entries =
            self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.encrypted);
        let readable =
            entries.clone().find(|entry| entry.credentials().is_ok_and(|keys| !keys.is_empty()));
        let mut known = readable.or_else(|| entries.next());
        // Another disk may be at an address that the user gives.
        if known.is_some()
            && self.has_address
            && matches!(Repository::encryption_at(&self.location)?, None | Some(Encryption::None))
        {
            known = None;
        }

        let credentials = credentials_for(keys, known)?;
        let target = Repository::open(&self.location, &credentials, Access::Read)?;

        let files = keys.files_to_remember();
        if files.passphrase_file.is_some() || files.identity.is_some() {
            for (dir, _) in &self.entries {
                if let Some(entry) =
                    remember(dir, &self.location, |entry| files.add_to(entry), output)
                {
                    output.note(&format!("the volume now knows the key file of {}", entry.name));
                }
            }
        }
        Ok((target, credentials))
    }

    /// Returns the backup that `at` selects, or the newest.
    pub fn select(&self, target: &Repository, at: Option<&str>) -> Result<Manifest> {
        let directory = (self.directory.as_ref())
            .map(|directory| VolumePath { volume: &directory.volume_id, path: &directory.path });
        Ok(target.select_locally(at, directory)?)
    }

    /// Returns where the directory that the user has named is in a backup.
    pub fn path_in(&self, manifest: &Manifest) -> Option<&Path> {
        Path::new(&self.directory.as_ref()?.path).strip_prefix(&manifest.path).ok()
    }

    /// Returns whether a backup is one of the volume that the user has named, if any.
    pub fn includes(&self, manifest: &Manifest) -> bool {
        self.directory.as_ref().is_none_or(|directory| directory.volume_id == manifest.volume)
    }
}

impl Directory {
    fn of(volume: &Target, mount: Option<&Path>) -> Result<Self> {
        let path = mount.map(Target::of_path).transpose()?.map(|found| found.path);
        Ok(Self {
            volume_id: Identity::load(volume.volume())?.id.to_string(),
            path: format!("/{}", String::from_utf8_lossy(&path.unwrap_or_default())),
        })
    }
}
