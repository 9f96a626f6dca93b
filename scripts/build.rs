//! Cargo's build script: passes the Git commit of the source to the crate as `CAIRN_COMMIT`.
//!
//! Each run of this script recompiles the root crate. So it runs again when the code changes, and
//! not at every commit: after a commit of documents or tests, the binary names the earlier one.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

/// The number of hexadecimal digits that are shown.
const DIGITS: usize = 8;

fn git(arguments: &[&str]) -> Option<String> {
    // The explicit directory keeps Git from finding a repository that only contains this source.
    let output = Command::new("git").arg("--git-dir=.git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Adds the files at or below `path` that the program is built from.
fn find_sources(path: &Path, sources: &mut Vec<String>) -> io::Result<()> {
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    if name.starts_with('.') || name.ends_with("tests") || path == Path::new("src/docs") {
        return Ok(());
    }

    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            find_sources(&entry?.path(), sources)?;
        }
    } else if path.exists() {
        sources.push(path.display().to_string());
    }
    Ok(())
}

fn rerun_at_next_commit() {
    let branch = git(&["symbolic-ref", "-q", "HEAD"]);
    // The reflog changes even while the branch is packed and has no file.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would rebuild every time for a missing file.
        if let Some(path) = git(&["rev-parse", "--git-path", name])
            && Path::new(&path).exists()
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

fn rerun_when_code_changes() -> io::Result<()> {
    let mut sources = Vec::new();
    for top in ["Cargo.toml", "Cargo.lock", "src", "scripts/packaging/cairn-folder@.service"] {
        find_sources(Path::new(top), &mut sources)?;
    }
    for source in &sources {
        println!("cargo::rerun-if-changed={source}");
    }

    // A user's build of uncommitted code must name its commit once it has one.
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_none() {
        let mut status = vec!["--no-optional-locks", "status", "--porcelain", "-uno", "--"];
        status.extend(sources.iter().map(String::as_str));
        if git(&status).is_some_and(|changes| !changes.is_empty()) {
            rerun_at_next_commit();
        }
    }
    Ok(())
}

fn commit_of_checkout() -> Option<String> {
    git(&["rev-parse", "HEAD"])
}

/// Reads the commit that `cargo package` has recorded.
fn commit_of_package() -> Option<String> {
    let record = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(record.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let commit =
        env::var("CAIRN_COMMIT").ok().or_else(commit_of_package).or_else(commit_of_checkout);
    let commit: String = commit.as_deref().unwrap_or("unknown").chars().take(DIGITS).collect();
    println!("cargo::rustc-env=CAIRN_COMMIT={commit}");

    rerun_when_code_changes()
}
