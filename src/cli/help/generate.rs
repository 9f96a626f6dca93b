//! `cairn completions`, `cairn man` and `cairn version`: commands that describe the program.

use std::path::Path;

use clap_complete::Shell;
use serde::Serialize;

use crate::cli::output::Output;
use crate::types::error::{Result, failed};
use crate::types::version::{COMMIT, VERSION, VERSION_AND_COMMIT};

/// The output of `cairn version`.
#[derive(Serialize)]
struct Version {
    version: &'static str,
    commit: &'static str,
}

pub(crate) fn version(output: &Output) {
    let version = Version { version: VERSION, commit: COMMIT };
    output.lines(&version, &[format!("cairn {VERSION_AND_COMMIT}")]);
}

pub(crate) fn man_pages(command: clap::Command, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir).map_err(failed)?;
    clap_mangen::generate_to(command, dir).map_err(failed)
}

pub(crate) fn completions(mut command: clap::Command, shell: Shell) {
    clap_complete::generate(shell, &mut command, "cairn", &mut std::io::stdout());
}
