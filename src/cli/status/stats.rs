//! `cairn stats`: prints metrics in the Prometheus text format.

use std::path::PathBuf;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;

pub(crate) fn stats(volume: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let value = Target::of_volume(volume)?.send(&Command::Stats, output)?;
    output.text(&value, "text");
    Ok(())
}
