//! `cairn completions`, `cairn man` and `cairn version`: commands that describe the program.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use cairnfs_base::runtime::{Directory, if_exists, is_replaceable};
use cairnfs_base::types::error::{Result, failed};
use clap_complete::Shell;
use serde::Serialize;

use crate::cli::output::{Output, shown};
use crate::version::{COMMIT, VERSION, VERSION_AND_COMMIT};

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

/// Writes the man pages of `command` and its subcommands to `dir`.
pub(crate) fn man_pages(command: clap::Command, dir: &Path) -> Result<()> {
    // Write directly unless root could be led astray by another user's links. The safer way needs
    // `/proc`, which may be missing where a package is built.
    if !rustix::process::geteuid().is_root() || !is_replaceable(&dir.join("cairn.1")) {
        fs::create_dir_all(dir)?;
        return clap_mangen::generate_to(command, dir).map_err(failed);
    }
    write_as_new_files(command, dir).map_err(|error| failed(format!("{}: {error}", shown(dir))))
}

/// Generates the pages in a temporary directory, and copies each to a newly created file in `dir`.
/// No write follows a link that another user may have planted there.
fn write_as_new_files(command: clap::Command, dir: &Path) -> io::Result<()> {
    let directory = Directory::create_all(dir, 0o777)?;
    let pages = tempfile::tempdir()?;
    clap_mangen::generate_to(command, pages.path())?;
    for page in fs::read_dir(pages.path())? {
        let page = page?;
        let path = directory.entry(page.file_name());
        if_exists(fs::remove_file(&path))?;
        io::copy(&mut File::open(page.path())?, &mut File::create_new(&path)?)?;
    }
    Ok(())
}

pub(crate) fn completions(mut command: clap::Command, shell: Shell) {
    clap_complete::generate(shell, &mut command, "cairn", &mut std::io::stdout());
}
