//! `cairn backend`: adds, inspects, reconfigures and removes backends.
//!
//! Each subcommand sends a request to the volume and prints the response. The steps that need the
//! user's terminal or working directory happen here first: resolving relative paths, confirming a
//! backend without encryption, and creating the keys for an encrypted one.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use cairnfs_backends::{BackendSpec, Removable};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{BackendId, printable};
use cairnfs_volume::config::Settings;
use cairnfs_volume::lookup::unknown_backend;
use cairnfs_volume::protocol::operations::archive::ExportBackend;
use cairnfs_volume::protocol::operations::backend::membership::{
    AddBackend, EjectBackend, ImportBackend, RecoverBackend, RemoveBackend, SetBackend, SetReadOnly,
};
use cairnfs_volume::protocol::operations::backend::migration::{
    DrainBackend, PreviewDrain, Rebalance, ReplaceBackend,
};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, ListBackends};
use cairnfs_volume::protocol::outcome::Report;
use cairnfs_volume::protocol::request::Request;
use clap::Subcommand;
use url::Url;

use super::drain_preview::describe_drain_preview;
use super::migrate::MoveOptions;
use super::table::{detail_lines, print_table};
use crate::cli::args::target::MountOrVolume;
use crate::cli::car::export::{describe_backend_export, warn_of_import_limit};
use crate::cli::client::{Target, TargetPath};
use crate::cli::key::plaintext::choose_encryption_of;
use crate::cli::key::setup::ensure_keys_of;
use crate::cli::output::Output;
use crate::cli::output::file::OutputFile;

#[derive(Debug, Subcommand)]
pub(crate) enum BackendVerb {
    /// Add a backend.
    #[command(
        after_help = "Examples:\n  cairn backend add /mnt/b/cairn ~/data --id disk-b\n  cairn backend add 's3://backups/cairn?region=eu-central-1&profile=work' ~/data\n  cairn backend add 's3://backups/cairn?endpoint=http://nas:9000&auth=file:/home/me/keys'\n  cairn backend add 'ipfs://127.0.0.1:5001?encrypt=1'\n  cairn backend add sftp://me@nas/srv/cairn\n\nCredentials never belong in the URL: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment, or use profile= or auth=file:PATH (a file with mode 0600 that contains both). The bucket must exist.\nA backend that publishes (IPFS, Filecoin) needs encrypt=1 or public=1. In a volume with an encrypted backend, every new one needs encrypt=1 or encrypt=0.\nAll settings are in the manual: reference/backends."
    )]
    Add {
        #[arg(help = format!("Backend path or URL: {}", cairnfs_backends::url_forms()))]
        url: String,
        /// ID of the new backend, such as `usb` or `nas` (default: its directory or bucket name).
        #[arg(long, value_name = "NAME")]
        id: Option<BackendId>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// List backends.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Show the details of a backend.
    Show {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Move all copies off a backend.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend drain disk-b ~/data --dry-run\n  \
            cairn backend drain disk-b ~/data --wait\n  \
            cairn backend drain disk-b --stop     (returns the backend to service)")]
    Drain {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Stop draining and return the backend to service.
        #[arg(long, conflicts_with = "wait")]
        stop: bool,
        /// Wait until the backend is empty, or nothing more can be moved (exit code 4).
        #[arg(long)]
        wait: bool,
        /// Show which copies would move where, and change nothing.
        #[arg(long, conflicts_with_all = ["wait", "stop"])]
        dry_run: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Remove a backend, unless it holds the last verified copy of a file.
    Remove {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Remove the backend even if data stored only there is lost.
        #[arg(long)]
        force: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Register data that is already on a backend, instead of uploading it.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend import disk-b --dry-run ~/data\n  \
            cairn backend import disk-b --from /mnt/old/blocks     (files named by their CID)\n\n\
            Only content that belongs to this volume is imported; to create files from an \
            archive, use `cairn import`. To read a directory or bucket of external files in \
            place, add it as a separate backend with `as_is=1` in its URL.")]
    Import {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Verify local data and copy it to the backend without using the network. FOLDER holds
        /// files named by CID (flat or in a backend's layout), CAR archives (`*.car`) or a Kubo
        /// repository.
        #[arg(long, value_name = "FOLDER")]
        from: Option<PathBuf>,
        /// Report what would be adopted without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Export the content stored on a backend to a CAR archive, keyed by CID.
    #[command(after_help = "\
            Example:\n  \
            cairn backend export disk-b -o disk-b.car ~/data\n\n\
            To export files by path, use `cairn export`.")]
    Export {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Archive to write, compressed if the name ends in .zst or .gz; `-` for standard output.
        #[arg(short, long)]
        output: PathBuf,
        /// CAR format version: 1, or 2 (includes an index).
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=2))]
        car_version: u8,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Move the copies of a backend to a new one, then remove it.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend replace disk-b /mnt/new/cairn --wait ~/data\n  \
            cairn backend replace disk-b --wait     (resumes the replacement)\n  \
            cairn backend replace disk-b --stop     (returns disk-b to service)\n\n\
            The new backend takes the old one's place in every rule, and its tier, priority and \
            bandwidth. State the old one's host=, site= and provider= again in the URL, or drop \
            one with an empty value, as in ?site=.")]
    Replace {
        /// ID of the backend to replace.
        old: String,
        /// Path or URL of the new backend.
        url: Option<String>,
        /// ID of the new backend (default: its directory or bucket name).
        #[arg(long, value_name = "NAME", requires = "url")]
        id: Option<BackendId>,
        #[command(flatten)]
        target: MountOrVolume,
        /// Wait until the old backend is removed (exit code 4 if progress stalls).
        #[arg(long)]
        wait: bool,
        /// Cancel the replacement and keep both backends.
        #[arg(long, conflicts_with = "wait")]
        stop: bool,
    },
    /// Move copies from fuller backends to emptier ones of the same tier.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend rebalance --dry-run ~/data\n  \
            cairn backend rebalance --wait\n\n\
            Backends are balanced when none exceeds its share by 5 percent of its capacity.")]
    Rebalance {
        #[command(flatten)]
        options: MoveOptions,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Change a backend's tier, prices, limits or connection settings.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend set disk-b tier=archive bandwidth=10MiB ~/data\n  \
            cairn backend set disk-b bandwidth=     (restores the default)\n\n\
            The settings are the backend's URL parameters (the manual: reference/backends) and \
            take effect immediately. To move the copies to a different directory, bucket or \
            host, use `cairn backend replace`.")]
    Set {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Settings to change; an empty value removes the setting. A mount or volume may follow.
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Stop writing to a backend, but keep reading from it.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend read-only disk-b ~/data\n  \
            cairn backend read-only disk-b --off")]
    ReadOnly {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Make the backend writable again.
        #[arg(long)]
        off: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Bring a disk up to date and close it, so that it can be unmounted.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend eject usb ~/data && umount /mnt/usb\n  \
            cairn backend eject /mnt/usb     (the disk that is mounted there)\n\n\
            It is ejected from each of your mounted folders that uses it. The disk catches up \
            when it is plugged in again. With removable=1, its absence raises no alarm until \
            max_away= (14 days).")]
    Eject {
        /// Backend ID, or the path of its disk.
        id: String,
        /// Do not wait until the disk is up to date.
        #[arg(long)]
        force: bool,
        /// Use the disk again without unplugging it.
        #[arg(long, conflicts_with = "force")]
        undo: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Reconnect a backend now and verify its copies.
    #[command(after_help = "\
            Example:\n  \
            cairn backend recover disk-b ~/data --wait\n\n\
            To restore a lost volume from a backend, use `cairn recover`.")]
    Recover {
        /// Backend ID, as in `cairn backend list`.
        id: String,
        /// Wait until every copy on the backend has been read back.
        #[arg(long)]
        wait: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Sign in to Google Drive.
    #[cfg(feature = "rclone")]
    #[command(after_help = "\
            Examples:\n  \
            cairn backend login gdrive://cairn     (explains how to create an OAuth client)\n  \
            cairn backend login 'gdrive://cairn?account=work' --client client_secret.json")]
    Login {
        /// URL of the backend: `gdrive://FOLDER`.
        url: String,
        /// JSON file of your OAuth client (default: the client of the last sign-in).
        #[arg(long, value_name = "FILE")]
        client: Option<PathBuf>,
    },
    /// Check that a backend supports what recovery, repair and GC need.
    #[command(after_help = "\
            Examples:\n  \
            cairn backend test disk-b ~/data     (a backend of the volume)\n  \
            cairn backend test 's3://backups/cairn' --make     (a new location, before adding it)")]
    Test {
        /// Backend ID, or the path or URL of any location.
        #[arg(value_name = "ID|URL")]
        url: String,
        /// Test a location that is not a backend yet, and leave it as it was.
        #[arg(long)]
        make: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
}

/// Runs a subcommand of `cairn backend`.
pub(crate) fn backend(verb: BackendVerb, output: &Output) -> Result<()> {
    match verb {
        BackendVerb::Add { url, id, volume } => {
            add(&url, id.as_ref(), &Target::of_volume(volume)?, output)?;
        }
        BackendVerb::List { target } => list(target, output)?,
        BackendVerb::Show { id, volume } => show(&id, volume, output)?,
        BackendVerb::Remove { id, force, volume } => {
            run(&RemoveBackend { id, force }, volume, output)?;
        }
        BackendVerb::Drain { id, dry_run: true, volume, .. } => {
            let preview = Target::of_volume(volume)?.call(&PreviewDrain { id }, output)?;
            output.lines(&preview, &describe_drain_preview(&preview));
            output.note("this was a dry run: nothing was changed");
        }
        BackendVerb::Drain { id, stop, wait, volume, .. } => {
            drain(&DrainBackend { id, stop, wait }, volume, output)?;
        }
        BackendVerb::Import { id, from, dry_run, volume } => {
            let folder = from.map(std::path::absolute).transpose()?;
            let folder = folder.map(|path| path.into_os_string().into_vec());
            run(&ImportBackend { id, folder, dry_run }, volume, output)?;
        }
        BackendVerb::Export { id, output: file, car_version, volume } => {
            export(id, &file, car_version, volume, output)?;
        }
        BackendVerb::Replace { old, url, id, target, wait, stop } => {
            let request = ReplaceBackend { old, url, dropped: Vec::new(), wait, stop };
            replace(request.with_empty_settings_dropped(), id.as_ref(), target, output)?;
        }
        BackendVerb::Rebalance { options: MoveOptions { wait, dry_run, stop }, volume } => {
            run(&Rebalance { wait, dry_run, stop }, volume, output)?;
        }
        BackendVerb::Set { id, settings, volume } => set(id, settings, volume, output)?,
        BackendVerb::ReadOnly { id, off, volume } => {
            run(&SetReadOnly { id, off }, volume, output)?;
        }
        BackendVerb::Eject { id, force, undo, volume } => {
            super::eject::eject(EjectBackend { id, force, undo }, volume, output)?;
        }
        BackendVerb::Recover { id, wait, volume } => {
            run(&RecoverBackend { id, wait }, volume, output)?;
        }
        #[cfg(feature = "rclone")]
        BackendVerb::Login { url, client } => super::login::login(&url, client, output)?,
        BackendVerb::Test { url, make, volume } => super::test::test(&url, make, volume, output)?,
    }

    Ok(())
}

fn list(selection: MountOrVolume, output: &Output) -> Result<()> {
    let target = Target::of_volume_or_path(selection.mountpoint, selection.volume)?;
    let locations = target.call(&ListBackends {}, output)?;
    if !output.printed_json(&locations) {
        print_table(&locations);
    }
    Ok(())
}

fn show(id: &str, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let locations = Target::of_volume(volume)?.call(&ListBackends {}, output)?;
    let Some(location) = locations.iter().find(|location| location.id == id) else {
        return Err(unknown_backend(id, locations.iter().map(|location| location.id.as_str())));
    };
    output.lines(location, &detail_lines(location));
    Ok(())
}

/// Sends a change to the volume, and prints its outcome.
fn run<R: Request<Response: Report>>(
    request: &R,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    output.report(&Target::of_volume(volume)?.call(request, output)?)
}

fn drain(request: &DrainBackend, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let report = Target::of_volume(volume)?.call(request, output)?;
    output.report(&report)?;
    match (report.draining, report.copies_left) {
        (false, _) => {}
        (true, 0) => output.note(&format!("remove it with `cairn backend remove {}`", report.id)),
        (true, _) => output.note("--wait follows the progress"),
    }
    Ok(())
}

/// Writes the content of the backend `id` to `file`, as a CAR archive of that `version`.
fn export(
    id: String,
    file: &Path,
    version: u8,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let target = Target::of_volume(volume)?;
    let archive = OutputFile::open_archive(file)?;
    // A summary on standard output would corrupt an archive that is written there.
    let prints_summary = !archive.is_stdout();
    let exported = archive.write(|fd| {
        let exported = target.call(&ExportBackend { id, fd, version }, output)?;
        warn_of_import_limit(exported.blocks, output);
        Ok(exported)
    })?;

    if prints_summary {
        output.lines(&exported, &describe_backend_export(&exported, file));
    }
    Ok(())
}

/// Returns the volume if `word` is an existing mountpoint or volume directory.
pub(super) fn volume_named_by(word: &str) -> Option<Target> {
    let TargetPath { target, path } = Target::of_path(Path::new(word)).ok()?;
    path.is_empty().then_some(target)
}

/// Runs `cairn backend replace`. `id` is the ID for the new backend.
fn replace(
    mut request: ReplaceBackend,
    id: Option<&BackendId>,
    selection: MountOrVolume,
    output: &Output,
) -> Result<()> {
    // A mount or a volume cannot be a backend, so in the place of the URL it names the volume.
    let mut mount = selection.mountpoint;
    if mount.is_none() {
        mount = request.url.take_if(|url| volume_named_by(url).is_some()).map(PathBuf::from);
    }
    let target = Target::of_volume_or_path(mount, selection.volume)?;
    let choose = |url: String| choose_encryption_of(target.volume(), resolve_url(&url, id)?);
    request.url = request.url.map(choose).transpose()?;
    ensure_keys_of(&target, &request.url, output)?;

    let report = target.call(&request, output)?;
    let mut outcome = report.outcome();
    if !report.done && !report.stopped {
        let old = &request.old;
        outcome.notes.push(format!("`cairn backend replace {old} --wait` follows the progress"));
    }
    if request.url.is_some() {
        outcome.warnings.extend(target.call(&GetStatus {}, output)?.safety.warnings);
    }
    output.outcome(&report, outcome)
}

/// Parses `KEY=VALUE` arguments. Each key may occur once.
fn parse_settings(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    for argument in arguments {
        let Some((key, value)) = argument.split_once('=').filter(|(key, _)| !key.is_empty()) else {
            // The argument is not repeated, because it may be a misplaced secret.
            return Err(usage("write each setting as KEY=VALUE, such as tier=archive"));
        };
        if values.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(usage(format!("`{}` is given twice; keep one value", printable(key))));
        }
    }
    Ok(values)
}

/// Runs `cairn backend set`. The last of several `arguments` may name the volume.
fn set(
    id: String,
    mut arguments: Vec<String>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let is_mount = |word: &String| {
        volume_named_by(word).is_some() || (!word.contains('=') && Path::new(word).exists())
    };
    let has_several = arguments.len() > 1;
    let mount = arguments.pop_if(|word| has_several && is_mount(word)).map(PathBuf::from);
    let request = SetBackend { id, values: parse_settings(&arguments)? };

    let target = Target::of_volume_or_path(mount, volume)?;
    let specs = Settings::load(target.volume())
        .map(|settings| settings.config.backends)
        .unwrap_or_default();
    // An unknown backend or an invalid setting is ignored here, because the request reports it.
    let old_spec = specs.iter().find(|spec| spec.id.as_str() == request.id);
    let new_spec = old_spec.and_then(|spec| spec.with(&request.values).ok());
    let starts_encrypting = new_spec.as_ref().is_some_and(BackendSpec::is_encrypted)
        && !old_spec.is_some_and(BackendSpec::is_encrypted);
    if starts_encrypting {
        ensure_keys_of(&target, new_spec.as_ref().map(|spec| &spec.url), output)?;
    }

    output.report(&target.call(&request, output)?)?;
    if starts_encrypting {
        output.note(
            "new data is encrypted now, and a mount encrypts the rest in the background; `cairn \
             key sync --wait` waits for that",
        );
    }
    Ok(())
}

/// Resolves a relative backend path against the caller's working directory, which differs from the
/// daemon's, and adds the ID that `--id` gives.
fn resolve_url(address: &str, id: Option<&BackendId>) -> Result<String> {
    let url = BackendSpec::absolute_url(address).map_err(usage)?;
    let Some(id) = id else { return Ok(url) };
    match BackendSpec::given_id(&url).map_err(usage)? {
        Some(given) if given == *id => Ok(url),
        Some(given) => Err(usage(format!("--id is {id}, but the URL has id={given}; keep one"))),
        None => {
            let mut url = Url::parse(&url).map_err(usage)?;
            url.query_pairs_mut().append_pair("id", id.as_str());
            Ok(url.into())
        }
    }
}

fn add(address: &str, id: Option<&BackendId>, target: &Target, output: &Output) -> Result<()> {
    let url = choose_encryption_of(target.volume(), resolve_url(address, id)?)?;
    let request = AddBackend { url };
    ensure_keys_of(target, [&request.url], output)?;
    let added = target.call(&request, output)?;
    output.report(&added)?;

    let is_id_derived =
        !added.moved && BackendSpec::given_id(&request.url).map_err(usage)?.is_none();
    let default_id = BackendSpec::parse(&request.url, &[]).map_err(usage)?.id;
    // An ID is unclear if it had to be altered to be unique, or is just `cairn`. Scripts rely on
    // how IDs are derived, so an unclear one is only pointed out.
    let is_id_unclear = (added.id != default_id || default_id.as_str() == "cairn")
        && Removable::of(&added.url).is_none();
    if is_id_derived && is_id_unclear {
        let id = &added.id;
        output.note(&format!(
            "the ID {id} comes from the address; for a clearer one, run `cairn backend remove \
             {id}` and add it again with --id NAME"
        ));
    }
    Ok(())
}
