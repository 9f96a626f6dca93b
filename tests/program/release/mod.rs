//! Backward compatibility with release 37b5821: its stored data opens intact, and its interfaces
//! keep working.
//!
//! That release produced the fixtures in `tests/fixtures/golden/release-37b5821`. They are never
//! regenerated. `scripts/soak semver` compares the signatures of the Rust items.

mod interface;
mod stored;

use std::fs;
use std::time::Duration;

use crate::support::{Volume, World, run};

const FIXTURES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/release-37b5821");

/// Programs written against the release. They pass by compiling.
#[expect(dead_code, unused_imports, reason = "compiled, never run")]
#[allow(clippy::all, clippy::pedantic, reason = "golden files are never edited")]
#[rustfmt::skip]
#[path = "../../fixtures/golden/release-37b5821"]
mod programs {
    mod public_paths;

    mod examples {
        mod custom_backend;
        mod export_car;
        mod mount_from_program;
        mod write_through_library;
    }
}

/// Unpacks `volume`, its backends `directory`, `car` and `parquet`, and `export.car`.
fn unpack<'w>(world: &'w World, state: &str) -> Volume<'w> {
    let mut shell = world.command("sh");
    let script =
        r#"tar --no-same-owner -xzf "$0/$1.tar.gz" && gunzip <"$0/export.car.gz" >export.car"#;
    shell.args(["-c", script, FIXTURES, state]);
    run(shell, Duration::from_mins(1)).ok();
    let volume = world.folder("volume");
    let path = volume.dir.join("cairn.toml");
    let settings = fs::read_to_string(&path).unwrap();
    fs::write(&path, settings.replace("/srv/cairn/", world.path("").to_str().unwrap())).unwrap();
    volume
}
