//! `cairn inventory`: lists every path with its attributes and copies, as Parquet or CSV.
//!
//! The volume writes the table to a file that this process opens. With `--from`, the metadata is
//! first recovered from a backend into a temporary volume, so the table shows what a recovery would
//! return.

use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::counted;
use cairnfs_base::types::error::{Result, damaged, usage};
use cairnfs_volume::RecoverOptions;
use cairnfs_volume::config::LocalChange;
use cairnfs_volume::protocol::operations::status::sql::WriteInventory;
use cairnfs_volume::recovery::whole::Wanted;
use cairnfs_volume::recovery::{Recovery, recover};
use clap::Args;

use super::save::TableFile;
use crate::cli::args::time::state_selector;
use crate::cli::client::{Target, TargetPath, from_root};
use crate::cli::key::passphrase::UnlockOptions;
use crate::cli::output::Output;
use crate::cli::output::file::private_temporary_directory;

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn inventory ~/data -o files.parquet\n  \
        cairn inventory ~/data/photos --at 7d -o last-week.csv\n  \
        cairn inventory --from /mnt/disk-b/cairn -o files.parquet")]
pub(in crate::cli) struct Inventory {
    /// Directory in a mount (with --volume or --from, relative to the volume root) [default: all].
    path: Option<PathBuf>,
    /// File to write: CSV if its name ends in `.csv`, and else Parquet; `-` for CSV on standard output.
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// List the files as they were at this time, restore point or snapshot.
    #[arg(long, value_name = "TIME|NAME")]
    at: Option<String>,
    /// List what a recovery from this backend would return. No backend is written to.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// ID of the volume to list, if the backend holds several.
    #[arg(long, requires = "from")]
    volume_id: Option<String>,
    #[arg(from_global)]
    volume: Option<PathBuf>,
    #[command(flatten)]
    unlock: UnlockOptions,
}

impl Inventory {
    /// Writes the inventory of `path`, which is relative to the root of `target`, to `file`.
    fn save(&self, target: &Target, path: Vec<u8>, file: TableFile, output: &Output) -> Result<()> {
        let at = self.at.as_deref().map(|at| state_selector(target, at, output)).transpose()?;
        file.save(output, |fd, format| {
            target.call(&WriteInventory { path, at, fd, format }, output)
        })
    }

    /// Recovers the metadata into a temporary volume, and lists that.
    fn save_from_backend(&self, from: &str, output: &Output) -> Result<()> {
        if self.volume.is_some() {
            return Err(usage(
                "--from names a backend, and --volume a volume; give only one of them",
            ));
        }
        let volume_id = self.volume_id.as_deref().map(str::parse).transpose();
        let volume_id = volume_id.map_err(|error| usage(format!("--volume-id: {error}")))?;
        let options =
            RecoverOptions { from: from.to_owned(), volume_id, local: LocalChange::default() };
        let file = TableFile::open(&self.output)?;
        let scratch = private_temporary_directory("cairn-inventory-")?;
        let dir = scratch.path().join("volume");

        let progress = output.progress();
        progress.step("loading the newest checkpoint and checking the backends");
        let get_credential = || progress.suspend(|| self.unlock.credential());
        let recovery = recover(&dir, &options, Wanted::Newest, &get_credential)?;
        drop(progress);

        let path = from_root(self.path.as_deref().unwrap_or(Path::new("")));
        // Hints must not name the temporary volume, so it gets an output of its own.
        let scratch_output = Output::new(output.is_json());
        self.save(
            &Target::of_volume(Some(dir))?,
            path.into_os_string().into_vec(),
            file,
            &scratch_output,
        )?;
        report_gaps(&recovery, output)
    }
}

/// Prints the ways in which the recovered state is incomplete. Fails if data is lost or damaged.
fn report_gaps(recovery: &Recovery, output: &Output) -> Result<()> {
    for spec in &recovery.unreachable {
        output.note(&format!(
            "backend \"{}\" is unreachable; it may have newer changes, and its copies are listed as \
             they were recorded",
            spec.id
        ));
    }

    let unsent = &recovery.recovered.unsent;
    for (count, effect) in [
        (unsent.earlier.count, "listed in an earlier version, because no backend has the latest"),
        (unsent.missing.count, "left out, because no backend has the data"),
        (recovery.unreadable.files, "listed, but cannot be read from the reachable backends"),
    ] {
        if count > 0 {
            output.note(&format!("{} {effect}", counted(count, "file is", "files are")));
        }
    }

    if recovery.has_lost_data() {
        let text = "the inventory was written, but the backends have lost or damaged some of the \
                    volume's data";
        return Err(damaged(text).with_hint("`cairn recover` names the files"));
    }
    Ok(())
}

pub(in crate::cli) fn inventory(request: &Inventory, output: &Output) -> Result<()> {
    if let Some(from) = &request.from {
        return request.save_from_backend(from, output);
    }

    let TargetPath { target, path } =
        Target::of_path_or_root(request.path.as_deref(), request.volume.clone())?;
    request.save(&target, path, TableFile::open(&request.output)?, output)
}
