//! `cairn stats`: prints metrics in the Prometheus text format.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::status::history::GetStats;

use crate::cli::client::Target;
use crate::cli::output::Output;

pub(crate) fn stats(volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let metrics = Target::of_volume(volume)?.call(&GetStats {}, output)?;
    output.text(&metrics, "text");
    Ok(())
}
