//! `cairn backend`: adds, inspects, reconfigures and removes backends.

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use clap::Subcommand;

use super::migrate::{MoveOptions, print_move_report, print_rebalance_report};
use super::table::print_table;
use crate::cli::args::target::MountOrVolume;
use crate::cli::car::write_archive;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::volume::setup;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::operations::archive::ExportBackend;
use crate::protocol::operations::backend::membership::{
    AddBackend, AddedBackend, ImportBackend, RecoverBackend, RemoveBackend, SetBackend, SetReadOnly,
};
use crate::protocol::operations::backend::migration::{DrainBackend, Rebalance, ReplaceBackend};
use crate::protocol::operations::status::report::{GetStatus, ListBackends};

const SHOWN_FIELDS: [&str; 12] = [
    "id",
    "kind",
    "url",
    "state",
    "read_only",
    "domain",
    "copies",
    "used_bytes",
    "capacity_bytes",
    "cost_per_month",
    "spent_this_month",
    "last_error",
];

#[derive(Debug, Subcommand)]
pub(crate) enum BackendVerb {
    /// Add a backend and replicate missing copies to it.
    #[command(
        after_help = "Examples:\n  cairn backend add /mnt/b/cairn --volume ~/volume\n  cairn backend add 's3://backups/cairn?region=eu-central-1&profile=work' --volume ~/volume\n  cairn backend add 's3://backups/cairn?endpoint=http://nas:9000&auth=file:/home/me/keys'\n  cairn backend add ipfs://127.0.0.1:5001\n  cairn backend add sftp://me@nas/srv/cairn\n\nCredentials never belong in the URL: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment, or use profile= or auth=file:PATH (a file with mode 0600 that contains both). The bucket must exist. For all settings, see src/docs/reference/backends/README.md, kubo.md, cluster.md, pinning.md and pinata.md."
    )]
    Add {
        #[arg(help = format!("Backend path or URL: {}", crate::backends::url_forms()))]
        url: String,
        /// Volume directory or mountpoint.
        #[arg(long)]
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
        /// Backend ID.
        id: String,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Move all copies off a backend, to other backends that the policies allow.
    #[command(
        after_help = "Examples:\n  cairn backend drain disk-b --wait --volume ~/volume\n  cairn backend drain disk-b --stop     (returns the backend to service)"
    )]
    Drain {
        /// Backend ID.
        id: String,
        /// Stop draining and return the backend to service.
        #[arg(long, conflicts_with = "wait")]
        stop: bool,
        /// Wait until the backend is empty, or nothing more can be moved (exit code 4).
        #[arg(long)]
        wait: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Remove a backend; fails if it holds the last verified copy of any file.
    Remove {
        /// Backend ID.
        id: String,
        /// Remove the backend even if data stored only there is lost.
        #[arg(long)]
        force: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Adopt data that is already on a backend. Complete content is registered as a copy and
    /// verified, without an upload.
    #[command(
        after_help = "Examples:\n  cairn backend import disk-b --dry-run --volume ~/volume\n  cairn backend import disk-b --from /mnt/old/blocks     (files named by their CID)\n\nOnly content that belongs to this volume is imported; to create files from an archive, use `cairn import`. To read a directory or bucket of external files in place, add it as a separate backend with `as_is=1` in its URL."
    )]
    Import {
        /// Backend ID.
        id: String,
        /// Verify local data and copy it to the backend without using the network. FOLDER holds
        /// files named by CID (flat or in a backend's layout), CAR archives (`*.car`) or a Kubo
        /// repository.
        #[arg(long, value_name = "FOLDER")]
        from: Option<PathBuf>,
        /// Report what would be adopted without changing anything.
        #[arg(long)]
        dry_run: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Export the content stored on a backend to a CAR archive, keyed by CID.
    #[command(
        after_help = "Example:\n  cairn backend export disk-b -o disk-b.car --volume ~/volume\n\nTo export files by path, use `cairn export`."
    )]
    Export {
        /// Backend ID.
        id: String,
        /// Archive to write; `-` for standard output.
        #[arg(short, long)]
        output: PathBuf,
        /// CAR format version: 1, or 2 (includes an index).
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=2))]
        car_version: u8,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Replace a backend with a new one. The old backend is removed once all its data is on other
    /// backends.
    #[command(
        after_help = "Examples:\n  cairn backend replace disk-b /mnt/new/cairn --wait --volume ~/volume\n  cairn backend replace disk-b --wait     (resumes the replacement)\n  cairn backend replace disk-b --stop     (returns disk-b to service)"
    )]
    Replace {
        /// ID of the backend to replace.
        old: String,
        /// URL of the new backend.
        url: Option<String>,
        /// Wait until the old backend is removed (exit code 4 if progress stalls).
        #[arg(long)]
        wait: bool,
        /// Cancel the replacement and keep both backends.
        #[arg(long, conflicts_with = "wait")]
        stop: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Move copies from fuller backends to emptier ones of the same tier.
    #[command(
        after_help = "Examples:\n  cairn backend rebalance --dry-run --volume ~/volume\n  cairn backend rebalance --wait\n\nBackends are balanced when none exceeds its share by 5 percent of its capacity."
    )]
    Rebalance {
        #[command(flatten)]
        options: MoveOptions,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Change a backend's tier, prices, limits or connection settings.
    #[command(
        after_help = "Examples:\n  cairn backend set disk-b tier=archive bandwidth=10MiB --volume ~/volume\n  cairn backend set disk-b bandwidth=     (restores the default)\n\nThe settings are the backend's URL parameters (src/docs/reference/backends/README.md) and take effect immediately. To move the copies to a different directory, bucket or host, use `cairn backend replace`."
    )]
    Set {
        /// Backend ID.
        id: String,
        /// Settings to change; an empty value removes the setting.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_key_value)]
        settings: Vec<(String, String)>,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Block writes and deletes on a backend. It still serves reads, and its copies still count.
    #[command(
        after_help = "Examples:\n  cairn backend read-only disk-b --volume ~/volume\n  cairn backend read-only disk-b --off"
    )]
    ReadOnly {
        /// Backend ID.
        id: String,
        /// Make the backend writable again.
        #[arg(long)]
        off: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Return a backend to service: probe it now, clear its failures and verify its copies.
    #[command(after_help = "Example:\n  cairn backend recover disk-b --wait --volume ~/volume")]
    Recover {
        /// Backend ID.
        id: String,
        /// Wait until every copy on the backend has been read back.
        #[arg(long)]
        wait: bool,
        /// Volume directory or mountpoint.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Test and time write, read, list and delete operations on a backend.
    Test {
        /// Backend URL.
        url: String,
        /// Initialize the backend if necessary, as `cairn backend add` would.
        #[arg(long)]
        make: bool,
    },
}

pub(crate) fn backend(verb: BackendVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        BackendVerb::Add { url, volume } => {
            let url = absolute(url)?;
            let response = Target::of_volume(volume)?.call(&AddBackend { url }, output)?;
            print_added(&response, output);
        }
        BackendVerb::List { target } => {
            let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
            let locations = target.call(&ListBackends {}, output)?;
            if !output.printed_json(&locations) {
                print_table(&locations);
            }
        }
        BackendVerb::Show { id, volume } => {
            let locations = Target::of_volume(volume)?.call(&ListBackends {}, output)?;
            let found = locations.iter().find(|location| location.id == id);
            let found = found.ok_or_else(|| {
                Failure::new(
                    ErrorCode::NotFound,
                    format!("backend `{id}` not found; see `cairn backend list`"),
                )
            })?;
            output.fields(found, &SHOWN_FIELDS);
        }
        BackendVerb::Remove { id, force, volume } => {
            let response = Target::of_volume(volume)?.call(&RemoveBackend { id, force }, output)?;
            output.fields(&response, &["id", "last_copies_given_up"]);
            for path in &response.given_up_paths {
                output.note(&format!("data lost: {path}"));
            }
        }
        BackendVerb::Drain { id, stop, wait, volume } => {
            let request = DrainBackend { id, stop, wait };
            let response = Target::of_volume(volume)?.call(&request, output)?;
            output.fields(&response, &["id", "draining", "copies_left"]);
        }
        BackendVerb::Import { id, from, dry_run, volume } => {
            let folder = from.map(std::path::absolute).transpose().map_err(failed)?;
            let folder = folder.map(|path| path.into_os_string().into_vec());
            let request = ImportBackend { id, folder, dry_run };
            let response = Target::of_volume(volume)?.call(&request, output)?;
            let shown =
                ["id", "looked", "known", "adopted", "adopted_bytes", "incomplete", "archives"];
            output.fields(&response, &shown);
            for damage in &response.archives_damaged {
                output.note(&format!("an archive was only partly read: {damage}"));
            }
        }
        BackendVerb::Export { id, output: file, car_version: version, volume } => {
            let target = Target::of_volume(volume)?;
            let export = |fd| target.call(&ExportBackend { id, fd, version }, output);
            write_archive(&file, &["id", "cid", "contents", "blocks", "bytes"], export, output)?;
        }
        BackendVerb::Replace { old, url, wait, stop, volume } => {
            let url = url.map(absolute).transpose()?;
            let (target, adds) = (Target::of_volume(volume)?, url.is_some());
            print_move_report(
                &target.call(&ReplaceBackend { old, url, wait, stop }, output)?,
                output,
            );
            if adds {
                note_safety_warnings(&target, output)?;
            }
        }
        BackendVerb::Rebalance { options: MoveOptions { wait, dry_run, stop }, volume } => {
            let request = Rebalance { wait, dry_run, stop };
            print_rebalance_report(&Target::of_volume(volume)?.call(&request, output)?, output);
        }
        BackendVerb::Set { id, settings, volume } => {
            let request = SetBackend { id, values: settings.into_iter().collect() };
            let response = Target::of_volume(volume)?.call(&request, output)?;
            output.fields(&response, &["id", "url", "contents_considered"]);
        }
        BackendVerb::ReadOnly { id, off, volume } => {
            let request = SetReadOnly { id, off };
            let response = Target::of_volume(volume)?.call(&request, output)?;
            output.fields(&response, &["id", "read_only", "state"]);
        }
        BackendVerb::Recover { id, wait, volume } => {
            let request = RecoverBackend { id, wait };
            let response = Target::of_volume(volume)?.call(&request, output)?;
            output.fields(&response, &["id", "state", "proven", "waiting", "bad"]);
        }
        BackendVerb::Test { url, make } => setup::backend_test(&url, make, output)?,
    }
    Ok(())
}

fn parse_key_value(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    let pair = pair.ok_or("expected KEY=VALUE, such as tier=archive")?;
    Ok((pair.0.to_owned(), pair.1.to_owned()))
}

/// Resolves a relative backend path against the caller's working directory, which differs from the
/// daemon's.
fn absolute(url: String) -> Result<String, Failure> {
    let spec = crate::backends::BackendSpec::parse(&url, &[])
        .map_err(|e| Failure::new(ErrorCode::Usage, e.to_string()))?;
    Ok(if url.contains("id=") || url.contains(':') { url } else { spec.url })
}

fn print_added(added: &AddedBackend, output: &Output) {
    output.fields(added, &["id", "url", "contents_considered"]);
    if let Some(twin) = &added.same_place_as {
        output.note(&format!(
            "this backend is on the same device as `{twin}`, so copies on both count as one. Use \
             another disk, or declare a separate failure domain with ?domain=NAME"
        ));
    }
    if let Some(warning) = &added.warning {
        output.note(&format!("warning: {warning}"));
    }
}

fn note_safety_warnings(target: &Target, output: &Output) -> Result<(), Failure> {
    let status = target.call(&GetStatus {}, output)?;
    for warning in status.safety.iter().flat_map(|safety| &safety.warnings) {
        output.note(&format!("warning: {warning}"));
    }
    Ok(())
}
