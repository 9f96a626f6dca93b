//! `cairn stats`: prints metrics in the Prometheus text format.

use std::path::PathBuf;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::operations::status::history::GetStats;
use crate::types::error::Result;

pub(crate) fn stats(volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let metrics = Target::of_volume(volume)?.call(&GetStats {}, output)?;
    output.text(&metrics, "text");
    Ok(())
}
