//! What a test needs from the machine.
//!
//! Rust's test harness cannot skip a test that has started, and one that returns early counts as
//! passed. So a test that lacks something fails, and `scripts/test` lists it as not run.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The programs that the smoke tests may run, because every Linux system has them.
const BASE_PROGRAMS: [&str; 7] =
    [env!("CARGO_BIN_EXE_cairn"), "bash", "chmod", "cp", "sh", "tar", "touch"];

/// Ends a test that cannot run on this machine, and records the reason for `scripts/test`.
#[track_caller]
pub fn cannot_run(reason: &str) -> ! {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let line = format!("{test}: {}\n", reason.replace('\n', " "));

    let list = Path::new(env!("CARGO_TARGET_TMPDIR")).join("skipped");
    let file = File::options().append(true).create(true).open(&list);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        eprintln!("{}: {error}", list.display());
    }

    panic!("NOT RUN: {reason}");
}

pub fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
}

#[track_caller]
pub fn require_programs(programs: &[&str]) {
    if let Some(missing) = programs.iter().find(|program| !is_on_path(program)) {
        cannot_run(&format!("{missing} is not installed"));
    }
}

#[track_caller]
pub fn require_fuse() {
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        cannot_run(&format!("/dev/fuse cannot be opened: {error}"));
    }
    if !rustix::process::geteuid().is_root() {
        require_programs(&["fusermount3"]);
    }
}

/// Returns the path of something that `scripts/setup` installs in the target directory.
#[track_caller]
pub fn installed(path: &str) -> PathBuf {
    let full = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name(path);
    if !full.exists() {
        cannot_run(&format!("there is no {} (scripts/setup installs it)", full.display()));
    }
    full
}

/// Keeps the smoke tests from depending on a program that only a developer's machine has.
pub(super) fn assert_allowed_in_tier(program: &str) {
    let is_smoke = env!("CARGO_CRATE_NAME") == "smoke";
    assert!(
        !is_smoke || BASE_PROGRAMS.contains(&program),
        "a test that runs {program} belongs in tests/program"
    );
}

/// Returns the library that shifts the date of a program in which it is preloaded.
pub fn faketime_library() -> PathBuf {
    let folders = std::fs::read_dir("/usr/lib").unwrap().flatten().map(|entry| entry.path());
    let mut paths = folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1"));
    paths.find(|path| path.exists()).unwrap_or_else(|| cannot_run("libfaketime is missing"))
}
