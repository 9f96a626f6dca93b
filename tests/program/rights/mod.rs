//! Nobody gains rights through Cairn: the table at the top of `src/docs/reference/security.md`.

mod leaks;
mod local_users;
mod moved_files;
mod publish;
mod routes;
mod tokens;

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::support::{Run, World, cannot_run, wait_until};

/// The conventional id of `nobody`.
const USER: &str = "65534";

/// Returns a world of root's with the directory `home` of [`USER`], who can run `cairn`.
fn shared_world() -> World {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can act as another user");
    }

    fs::set_permissions(world.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    world.run_ok("install", &["-d", "-o", USER, "-g", USER, "home"]);
    // The build directory may be closed to other users.
    world.run_ok("install", &["-D", env!("CARGO_BIN_EXE_cairn"), "bin/cairn"]);
    wait_until("the copied binary runs", || as_user(&world, "cairn --version").code == 0);
    world
}

/// Runs a script as [`USER`], in `home`.
#[must_use = "check the exit code"]
fn as_user(world: &World, script: &str) -> Run {
    let script = format!("PATH=$PWD/bin:$PATH; cd home; HOME=$PWD; {script}");
    world
        .run("setpriv", &["--reuid", USER, "--regid", USER, "--clear-groups", "sh", "-ec", &script])
}

#[track_caller]
fn sh(world: &World, script: &str) -> String {
    world.run_ok("sh", &["-ec", script])
}

/// Writes a program that runs `script` and then prints credentials. Returns its path.
fn password_command(world: &World, name: &str, script: &str) -> String {
    // Written by a child, so that no other thread's fork holds the file open.
    let text = format!("#!/bin/sh\n{script}\necho basic:ann:word\n");
    world.run_ok("sh", &["-c", r#"printf %s "$1" >"$0" && chmod 755 "$0""#, name, &text]);
    world.text(name)
}
