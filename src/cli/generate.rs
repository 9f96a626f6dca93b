//! `cairn completions` and `cairn man`, generated from the clap definitions.

use std::path::Path;

use clap_complete::Shell;

use crate::protocol::failure::{Failure, failed};

pub(crate) fn man_pages(command: clap::Command, dir: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(dir).map_err(failed)?;
    clap_mangen::generate_to(command, dir).map_err(failed)
}

pub(crate) fn completions(mut command: clap::Command, shell: Shell) {
    clap_complete::generate(shell, &mut command, "cairn", &mut std::io::stdout());
}
