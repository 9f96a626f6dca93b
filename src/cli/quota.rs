//! `cairn quota`: manages byte and inode limits on directories.
//!
//! A quota limits the total length of the files below a directory, the number of inodes there, or
//! both. The volume stores and enforces quotas; each subcommand is one request to it.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::number::parse_count;
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_volume::protocol::operations::quota::{
    ListQuotas, Quota, Quotas, RemoveQuota, SetQuota, ShowQuotas,
};
use clap::{Args, Subcommand};

use super::client::{Target, TargetPath};
use super::output::{Output, or_dash};
use super::table::Table;

fn resolve(selection: QuotaPath) -> Result<TargetPath> {
    Target::of_path_or_root(selection.path.as_deref(), selection.volume)
}

pub(super) fn quota(verb: QuotaVerb, output: &Output) -> Result<()> {
    match verb {
        QuotaVerb::Set { target: selection, size, inodes } => {
            let TargetPath { target, path } = resolve(selection)?;
            let bytes = size.map(|ByteSize(bytes)| bytes);
            let quota = target.call(&SetQuota { path, bytes, inodes }, output)?;
            let mut lines = vec![format!("Set the quota of {}.", quota.path)];
            lines.extend(table(std::slice::from_ref(&quota)));
            output.lines(&quota, &lines);
        }
        QuotaVerb::Show { target: selection } => {
            let TargetPath { target, path } = resolve(selection)?;
            print_quotas(&target.call(&ShowQuotas { path }, output)?, output);
        }
        QuotaVerb::Ls { target: selection } => {
            let TargetPath { target, path } = resolve(selection)?;
            print_quotas(&target.call(&ListQuotas { path }, output)?, output);
        }
        QuotaVerb::Remove { target: selection } => {
            let TargetPath { target, path } = resolve(selection)?;
            let removed = target.call(&RemoveQuota { path }, output)?;
            output.sentence(&removed, &format!("Removed the quota of {}.", removed.path));
        }
    }

    Ok(())
}

fn print_quotas(listing: &Quotas, output: &Output) {
    if listing.quotas.is_empty() {
        output.lines(listing, &[]);
        output.note("no quotas; set one with `cairn quota set PATH --size 10GiB`");
    } else {
        output.lines(listing, &table(&listing.quotas));
    }
}

#[derive(Debug, Args)]
pub(super) struct QuotaPath {
    /// Path in a mount (with --volume, relative to the volume root) [default: the root].
    pub path: Option<PathBuf>,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum QuotaVerb {
    /// Set a directory's limits. Limits on the mount's root apply to the whole volume.
    #[command(after_help = "\
            Examples:\n  \
            cairn quota set ~/data/home/ann --size 10GiB --inodes 1000000\n  \
            cairn quota set ~/data --size 1TiB     (the whole volume)\n  \
            cairn quota set ~/data/home/ann --inodes 0     (removes this limit)\n\n\
            Size is the total length of the files under the directory. An operation that would \
            exceed a quota fails with EDQUOT, or with ENOSPC for the volume's quota.")]
    Set {
        #[command(flatten)]
        target: QuotaPath,
        /// Maximum size, such as 10GiB; 0 removes the limit.
        #[arg(long)]
        size: Option<ByteSize>,
        /// Maximum number of files, directories and other inodes; 0 removes the limit.
        #[arg(long, value_parser = parse_count)]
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

/// Formats the share of a limit that is used, or a dash if there is no limit.
fn format_percent(used: u64, percent: Option<u64>) -> String {
    match percent {
        Some(0) if used > 0 => "<1%".into(),
        percent => or_dash(percent.map(|percent| format!("{percent}%"))),
    }
}

fn table(quotas: &[Quota]) -> Vec<String> {
    let mut table = Table::new(&["PATH", "USED", "LIMIT", "USE%", "INODES", "LIMIT", "USE%"])
        .right_align(&[1, 2, 3, 4, 5, 6]);
    for quota in quotas {
        table.row(vec![
            quota.path.clone(),
            ByteSize(quota.used_bytes).to_string(),
            or_dash(quota.limit_bytes.map(ByteSize)),
            format_percent(quota.used_bytes, quota.bytes_percent),
            grouped(quota.used_inodes),
            or_dash(quota.limit_inodes.map(grouped)),
            format_percent(quota.used_inodes, quota.inodes_percent),
        ]);
    }

    table.lines()
}
