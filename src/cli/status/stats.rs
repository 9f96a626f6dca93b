//! `cairn stats`: prints metrics in the Prometheus text format.

use std::path::PathBuf;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::status::history::GetStats;

pub(crate) fn stats(volume: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let metrics = Target::of_volume(volume)?.call(&GetStats {}, output)?;
    output.text(&metrics, "text");
    Ok(())
}
