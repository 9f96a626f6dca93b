//! Tests of the adoptions of the folder `home` by release 95125673.
//!
//! In the fixture `adopted` it has finished. In `adopting` it was killed while it removed the
//! originals: some are gone, and the others are in the work directory.

use std::fs;
use std::os::unix::fs::MetadataExt;

use cairnfs_base::types::Timestamp;
use serde_json::Value;

use super::stored::{assert_attributes, assert_contents};
use super::{THIRD, names_in, relocate, world_of_root};
use crate::support::{Volume, World, detach};

const NAMES: [&str; 5] = ["empty", "folder", "large", "sparse", "symlink"];

/// The folder's volume, which is unmounted on drop.
struct Adoption<'w>(Volume<'w>);

impl<'w> Adoption<'w> {
    fn unpack(world: &'w World, fixture: &str) -> Self {
        THIRD.extract(world, fixture);
        relocate(world, "volume/cairn.toml");
        Self(world.folder("volume"))
    }

    fn unfinished(world: &'w World) -> Self {
        let adoption = Self::unpack(world, "adopting");
        relocate(world, "volume/adopting");

        assert!(world.path("volume/move.db").exists());
        assert!(!world.path("home/large").exists());
        // The notice, and four of the six originals.
        assert_eq!(names_in(&world.path("home/CAIRN-MOVE-IN-PROGRESS")).len(), 5);
        adoption
    }

    /// Runs a verb on the folder, which must then hold exactly the original tree.
    fn run(&self, verb: &str, options: &[&str]) {
        self.0.cairn(&[&[verb, "home"], options].concat()).ok();

        let home = self.0.world.path("home");
        assert_eq!(names_in(&home), NAMES);
        assert_eq!(names_in(&home.join("folder")), ["link", "small"]);
        assert_contents(&home);
        assert_attributes(&home);

        let device = |path| fs::metadata(path).unwrap().dev();
        let is_plain = device(&home) == device(&self.0.dir);
        assert_eq!(is_plain, verb == "leave");
    }
}

impl Drop for Adoption<'_> {
    fn drop(&mut self) {
        drop(self.0.cairn(&["umount", "--force"]));
        detach(&self.0.world.path("home"));
    }
}

#[test]
fn adopted_folder_mounts_and_leaves() {
    let world = world_of_root();
    let adoption = Adoption::unpack(&world, "adopted");
    assert!(names_in(&world.path("home")).is_empty());

    adoption.run("mount", &[]);
    adoption.run("leave", &["--yes"]);
}

#[test]
fn adopted_folder_is_closed_from_its_next_mount_on() {
    let world = world_of_root();
    let adoption = Adoption::unpack(&world, "adopted");

    // A directory that the user has made is not its folder.
    adoption.0.mount().umount().ok();
    assert_ne!(fs::metadata(world.path("mnt")).unwrap().mode() & 0o777, 0);

    adoption.run("mount", &[]);
    adoption.0.cairn(&["umount"]).ok();
    assert_eq!(fs::metadata(world.path("home")).unwrap().mode() & 0o777, 0);
    adoption.run("leave", &["--yes"]);
}

#[test]
fn recovered_volume_is_not_taken_for_an_adoption() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("file"), "data").unwrap();
    mount.umount().ok();
    let (recovered, _) = world.recover("b", "recovered");

    // The new mountpoint gets the times that an adoption would have left.
    let fresh = world.make_dir("fresh");
    let identity = fs::read(recovered.dir.join("volume.json")).unwrap();
    let identity: Value = serde_json::from_slice(&identity).unwrap();
    let created: Timestamp = serde_json::from_value(identity["created"].clone()).unwrap();
    fs::File::open(&fresh).unwrap().set_modified(created.to_system()).unwrap();
    recovered.cairn(&["mount", "fresh"]).ok();
    recovered.cairn(&["umount"]).ok();
    assert_ne!(fs::metadata(&fresh).unwrap().mode() & 0o777, 0);
}

#[test]
fn unfinished_adoption_resumes() {
    let world = world_of_root();
    let adoption = Adoption::unfinished(&world);
    adoption.0.cairn(&["mount", "home"]).fails(2, &["has not finished"]);

    adoption.run("adopt", &["--yes"]);
    adoption.run("leave", &["--yes"]);
}

#[test]
fn unfinished_adoption_is_undone() {
    let world = world_of_root();
    Adoption::unfinished(&world).run("leave", &["--yes"]);
}
