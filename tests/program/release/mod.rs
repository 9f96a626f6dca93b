//! Backward compatibility: the stored data of each release opens intact, and the documented
//! interfaces of the last release keep working.
//!
//! Each release produced its own fixtures in `tests/fixtures/golden/release-COMMIT`. They are never
//! regenerated.

mod adoption;
mod backups;
mod interface;
mod layouts;
mod library;
mod stored;
mod structures;
mod voting;

use std::fs;
use std::path::Path;

use crate::support::{Volume, World};

/// A release, and what its fixtures hold.
struct Release {
    commit: &'static str,
    /// The CID that the release printed for the tree.
    root: &'static str,
    /// The URL scheme and the directory of each backend.
    backends: [(&'static str, &'static str); 3],
}

const FIRST: Release = Release {
    commit: "37b5821",
    root: "bafybeihfufh7ah4gfjfrozbrozagvz4ou7a22n7zaqgw4vmpvaitxlizo4",
    backends: [("file", "directory"), ("car", "car"), ("parquet", "parquet")],
};

/// The same tree, with an imported file and a policy on `folder`. A file `draft` read `first` in
/// the held restore point `auto-1` and `second` in `auto-2`, and was then deleted. The keys were
/// rotated once. In the state `killed`, the last changes are only in the journal.
const SECOND: Release = Release {
    commit: "00105881",
    root: "bafybeiagq4j2v77lc7zawrap3vcz44uficvc5rpx4lz7joltbg4k5tmx24",
    backends: [("file", "directory"), ("file", "compressed"), ("file", "encrypted")],
};

/// The same history as [`SECOND`]. In the state `killed`, a file `open` also has journal patches.
const THIRD: Release = Release { commit: "95125673", ..SECOND };

/// The same history as [`THIRD`], except that `draft` read `second` in `auto-3`.
const FOURTH: Release = Release { commit: "91adaaaf", ..SECOND };

const RELEASES: [Release; 4] = [FIRST, SECOND, THIRD, FOURTH];
/// The releases that have journals, restore points, encryption and backups.
const SINCE_SECOND: [Release; 3] = [SECOND, THIRD, FOURTH];

impl Release {
    fn fixture(&self, name: &str) -> String {
        let repository = env!("CARGO_MANIFEST_DIR");
        format!("{repository}/tests/fixtures/golden/release-{}/{name}", self.commit)
    }

    fn extract(&self, world: &World, archive: &str) {
        let path = self.fixture(&format!("{archive}.tar.gz"));
        world.run_ok("tar", &["--no-same-owner", "--xattrs", "-xzf", &path]);
    }

    /// Unpacks `volume` in the state `unmounted` or `killed`, its backends, and `export.car`.
    fn unpack<'w>(&self, world: &'w World, state: &str) -> Volume<'w> {
        self.extract(world, state);
        world.run_ok("sh", &["-c", r#"gunzip <"$0" >export.car"#, &self.fixture("export.car.gz")]);
        relocate(world, "volume/cairn.toml");
        world.folder("volume")
    }
}

/// Points the paths in an extracted text file at the world's directory.
fn relocate(world: &World, name: &str) {
    let text = fs::read_to_string(world.path(name)).unwrap();
    fs::write(world.path(name), text.replace("/srv/cairn/", &world.text(""))).unwrap();
}

/// Returns the sorted names in a directory.
fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Returns a world for a test that needs root, because root owns the fixtures and some of their
/// modes exclude other users.
fn world_of_root() -> World {
    if !rustix::process::geteuid().is_root() {
        crate::support::cannot_run("needs root");
    }
    World::mountable()
}
