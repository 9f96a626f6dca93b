//! `cairn quota`: manages byte and inode limits on directories.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::Value;

use super::client::Target;
use super::output::{Output, line, plain, size};
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;
use crate::types::ByteSize;

fn target(of: QuotaPath) -> Result<(Target, Vec<u8>), Failure> {
    match of.volume {
        Some(volume) => {
            Ok((Target::of_volume(Some(volume))?, of.path.as_os_str().as_bytes().to_vec()))
        }
        None => Target::of_path(&of.path),
    }
}

pub(super) fn quota(verb: QuotaVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        QuotaVerb::Set { target: of, size, inodes } => {
            let (target, path) = target(of)?;
            let bytes = size.map(|size| size.0);
            let value = target.send(&Command::QuotaSet { path, bytes, inodes }, output)?;
            print_quotas(output, &value, std::slice::from_ref(&value));
        }
        QuotaVerb::Show { target: of } => {
            let (target, path) = target(of)?;
            show(&target, &Command::QuotaShow { path }, output)?;
        }
        QuotaVerb::Ls { target: of } => {
            let (target, path) = target(of)?;
            show(&target, &Command::QuotaList { path }, output)?;
        }
        QuotaVerb::Remove { target: of } => {
            let (target, path) = target(of)?;
            let value = target.send(&Command::QuotaRemove { path }, output)?;
            output.fields(&value, &["path"]);
        }
    }
    Ok(())
}

fn show(target: &Target, command: &Command, output: &Output) -> Result<(), Failure> {
    let value = target.send(command, output)?;
    let quotas = value["quotas"].as_array().map_or(&[][..], Vec::as_slice);
    print_quotas(output, &value, quotas);
    if quotas.is_empty() {
        output.note("there is no quota; `cairn quota set PATH --size 10GiB` sets one");
    }
    Ok(())
}

#[derive(Debug, Args)]
pub(super) struct QuotaPath {
    /// Path in a mount (with --volume, relative to the volume root).
    pub path: PathBuf,
    /// Volume directory, if the volume is not mounted.
    #[arg(long)]
    pub volume: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum QuotaVerb {
    /// Set a directory's limits. Limits on the mount's root apply to the whole volume.
    #[command(
        after_help = "Examples:\n  cairn quota set ~/data/home/ann --size 10GiB --inodes 1000000\n  cairn quota set ~/data --size 1TiB     (the whole volume)\n  cairn quota set ~/data/home/ann --inodes 0     (removes this limit)\n\nSize is the total length of the files under the directory. An operation that would exceed a quota fails with EDQUOT, or with ENOSPC for the volume's quota."
    )]
    Set {
        #[command(flatten)]
        target: QuotaPath,
        /// Maximum size, such as 10GiB; 0 removes the limit.
        #[arg(long)]
        size: Option<ByteSize>,
        /// Maximum number of files, directories and other inodes; 0 removes the limit.
        #[arg(long)]
        inodes: Option<u64>,
    },
    /// Show the quotas that apply to a path, nearest first.
    Show {
        #[command(flatten)]
        target: QuotaPath,
    },
    /// List the quotas at and below a path.
    Ls {
        #[command(flatten)]
        target: QuotaPath,
    },
    /// Remove a directory's quota.
    Remove {
        #[command(flatten)]
        target: QuotaPath,
    },
}

/// Prints `quotas` as a table, or `value` in JSON mode.
fn print_quotas(output: &Output, value: &Value, quotas: &[Value]) {
    if output.printed_json(value) {
        return;
    }
    if !quotas.is_empty() {
        line(&format!(
            "{:>11} {:>11} {:>5}  {:>11} {:>11} {:>5}  {}",
            "used", "limit", "%", "inodes", "limit", "%", "path"
        ));
    }
    for quota in quotas {
        line(&format!(
            "{:>11} {:>11} {:>5}  {:>11} {:>11} {:>5}  {}",
            size(&quota["used_bytes"]),
            size(&quota["limit_bytes"]),
            plain(&quota["bytes_percent"]),
            plain(&quota["used_inodes"]),
            plain(&quota["limit_inodes"]),
            plain(&quota["inodes_percent"]),
            quota["path"].as_str().unwrap_or_default(),
        ));
    }
}
