//! Tests of recoveries from one backend that is new or behind.

use std::fs;
use std::os::unix::fs::FileExt;

use serde_json::Value;

use crate::support::{Volume, World, wait_until};

fn random_bytes(length: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(length).collect()
}

fn coverage(volume: &Volume<'_>, id: &str) -> Value {
    let status = volume.status();
    let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
    backends.find(|backend| backend["id"] == id).unwrap().clone()
}

#[test]
fn new_backend_counts_only_with_the_journaled_writes() {
    for replaces in [true, false] {
        let world = World::mountable();
        let volume = world.volume(&["b"], "min=2,target=2");
        let mount = volume.mount();
        let mut expected = random_bytes(8_000_000);
        fs::write(mount.path("image"), &expected).unwrap();
        let image = fs::File::options().write(true).open(mount.path("image")).unwrap();
        for offset in (0..expected.len()).step_by(200_000) {
            expected[offset..offset + 6].copy_from_slice(b"synced");
            image.write_all_at(b"synced", offset as u64).unwrap();
            image.sync_all().unwrap();
        }

        let url = format!("{}&complete=1", world.backend_url("new"));
        if replaces {
            volume.cairn(&["backend", "replace", "b", &url, "--wait"]).ok();
        } else {
            volume.cairn(&["backend", "add", &url]).ok();
        }
        wait_until("the new backend is complete", || coverage(&volume, "new")["complete"] == true);
        mount.kill();
        drop(image);

        let recovered = world.recover_without(&["b"], "new", "recovered");
        let (mount, _) = recovered.mount_apart(&["--read-only"]);
        assert!(fs::read(mount.path("image")).unwrap() == expected, "replaces: {replaces}");
    }
}
