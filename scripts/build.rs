//! Cargo's build script: passes the Git commit of the source to the crate as `CAIRN_COMMIT`, and
//! the level of optimisation as `CAIRN_OPT_LEVEL`.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// The number of hexadecimal digits that are shown.
const DIGITS: usize = 8;

fn git(arguments: &[&str]) -> Option<String> {
    // The explicit directory keeps Git from finding a repository that only contains this source.
    let output = Command::new("git").arg("--git-dir=.git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit_of_checkout() -> Option<String> {
    let commit = git(&["rev-parse", "HEAD"])?;
    let branch = git(&["symbolic-ref", "-q", "HEAD"]);
    // The reflog changes even while the branch is packed and has no file.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would rebuild every time for a missing file.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    Some(commit)
}

/// Reads the commit that `cargo package` has recorded.
fn commit_of_package() -> Option<String> {
    let record = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(record.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn main() {
    println!("cargo::rerun-if-env-changed=CAIRN_COMMIT");
    let commit =
        env::var("CAIRN_COMMIT").ok().or_else(commit_of_package).or_else(commit_of_checkout);
    let commit: String = commit.as_deref().unwrap_or("unknown").chars().take(DIGITS).collect();
    println!("cargo::rustc-env=CAIRN_COMMIT={commit}");
    println!("cargo::rustc-env=CAIRN_OPT_LEVEL={}", env::var("OPT_LEVEL").unwrap_or_default());
}
