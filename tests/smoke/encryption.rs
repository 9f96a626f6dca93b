//! Tests of an encrypted backend as the only copy that is left.

use std::fs;

use crate::support::{IDENTITY, Random, World, snapshot};

fn stores_plaintext(world: &World, backend: &str, plaintext: &[u8]) -> bool {
    let top = world.path(backend);
    let mut files = snapshot(&top).into_iter().filter(|(_, entry)| entry.kind == "file");
    files.any(|(path, _)| {
        let stored = fs::read(top.join(path)).unwrap();
        stored.windows(plaintext.len()).any(|window| window == plaintext)
    })
}

#[test]
fn encrypted_backend_hides_files_and_recovers_them() {
    let world = World::mountable();
    let url = world.backend_url("b");
    let volume = world.encrypted_volume(std::slice::from_ref(&url), "min=2,target=2");
    // Compression alone would leave random bytes as they are.
    let secret = Random::new(1).bytes(200_000);
    let mount = volume.mount();
    fs::write(mount.path("secret"), &secret).unwrap();
    volume.cairn(&["sync"]).ok();
    mount.kill();

    let sample = &secret[1000..1032];
    assert!(stores_plaintext(&world, "volume", sample), "the search finds the local copy");
    assert!(!stores_plaintext(&world, "b", sample));

    fs::remove_dir_all(&volume.dir).unwrap();
    fs::remove_dir_all(world.path("keys")).unwrap();
    volume.cairn(&["recover", "--from", &url]).fails(2, &["is encrypted", "--identity"]);
    volume.cairn(&["recover", "--from", &url, "--identity", IDENTITY]).ok();
    let mount = volume.mount();
    assert!(fs::read(mount.path("secret")).unwrap() == secret);
}
