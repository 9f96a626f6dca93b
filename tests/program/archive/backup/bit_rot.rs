//! Tests that one flipped bit in a target costs few files or none, and is repaired.

use std::fs;
use std::path::Path;

use super::{Site, paths};
use crate::support::{Random, World, difference, sized, snapshot};

fn flip(path: &Path, offset: usize, bit: usize) {
    let mut data = fs::read(path).unwrap();
    data[offset] ^= 1 << bit;
    fs::write(path, data).unwrap();
}

/// Writes files of 20 KB. Half of them compress so well that many share an encrypted chunk.
fn write_files(site: &Site<'_>, random: &mut Random, count: usize) {
    for n in 0..count {
        let data = if n < count / 2 { random.bytes(20_000) } else { random.bytes(200).repeat(100) };
        site.write(&format!("d{:02}/f{n}", n / 20), &data);
    }
}

#[test]
fn one_flipped_bit_loses_at_most_twenty_named_files() {
    for (compression, is_encrypted) in [("zstd", true), ("gzip", false), ("none", true)] {
        let world = World::mountable();
        let mut site = Site::new(&world);
        let mut random = Random::new(crate::support::seed());
        if is_encrypted {
            world.run_ok("age-keygen", &["-o", "key"]);
            site.keys = vec!["--identity".into(), world.text("key")];
        }

        write_files(&site, &mut random, sized(120, 1000));
        site.create(&["--compress", compression]);
        let expected = snapshot(&site.tree());
        let folders = ["parts", "backups", "config", "index"];
        let folders = if compression == "zstd" { &folders[..] } else { &folders[..1] };
        for object in folders.iter().flat_map(|folder| site.objects(folder, "")) {
            let len = fs::metadata(&object).unwrap().len() as usize;
            let is_data = object.to_string_lossy().contains("-data.car");
            // In an age file, the first two are in the header and in the payload's nonce.
            let edges = [40, 175, len.saturating_sub(300), len - 1].into_iter().filter(|_| is_data);
            let offsets: Vec<usize> =
                edges.chain((0..sized(1, 20)).map(|_| random.below(len))).collect();
            for offset in offsets {
                let bit = random.below(8);
                flip(&object, offset, bit);
                let restored = site.restore("out", &[]);
                let report = restored.json();
                let place = format!("{} at {offset}", object.display());
                let lost = paths(&report["damaged"]);
                assert!(lost.len() <= if is_data { 20 } else { 0 }, "{place}: {lost:?}");
                assert_eq!(restored.code, if lost.is_empty() { 0 } else { 6 }, "{place}");

                let mut rest = expected.clone();
                rest.retain(|path, _| !lost.iter().any(|one| path == Path::new(one)));
                assert_eq!(difference(&rest, &snapshot(&world.path("out"))), [""; 0], "{place}");
                fs::remove_dir_all(world.path("out")).unwrap();
                flip(&object, offset, bit);
            }
        }
    }
}

#[test]
fn next_backup_repairs_what_a_restore_found() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    fs::write(world.path("passphrase"), "a long test passphrase").unwrap();
    site.keys = vec!["--passphrase-file".into(), world.text("passphrase")];
    write_files(&site, &mut Random::new(2), 40);
    site.create(&[]);
    let copies = [("config", "key.age"), ("config", "target.json"), ("backups", "")];
    let copies = copies.map(|(folder, name)| site.objects(folder, name).remove(0));
    let sound = copies.clone().map(|path| fs::read(path).unwrap());
    copies.iter().for_each(|path| flip(path, 60, 0));
    let part = site.objects("parts", "data").remove(0);
    fs::write(&part, &fs::read(&part).unwrap()[..200_000]).unwrap();
    site.restore("partial", &[]).fails(6, &["all other paths are whole"]);

    site.create(&[]);
    assert!(copies.map(|path| fs::read(path).unwrap()) == sound);
    site.assert_restores("whole");
}

#[test]
fn prune_keeps_two_copies_of_the_tree() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("constant/file", b"constant");
    for round in 0..3 {
        (0..5).for_each(|n| site.write(&format!("changing/{n}/file"), &[round]));
        site.create(&[]);
    }
    assert!(
        site.run(&["prune", "--keep-last", "1"]).ok().json()["rewritten_parts"].as_u64() >= Some(2)
    );

    for (n, part) in site.objects("parts", "tree").into_iter().enumerate() {
        fs::rename(&part, world.path("aside")).unwrap();
        site.assert_restores(&format!("without-{n}"));
        fs::rename(world.path("aside"), &part).unwrap();
    }
}

#[test]
fn verify_repairs_the_key_check() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    world.run_ok("age-keygen", &["-o", "key"]);
    site.keys = vec!["--identity".into(), world.text("key")];
    site.write("file", b"content");
    site.create(&[]);

    let check = site.objects("config", "check.age").remove(0);
    for is_in_header in [true, false] {
        let last = fs::metadata(&check).unwrap().len() as usize - 1;
        flip(&check, if is_in_header { 60 } else { last }, 0);
        assert_eq!(site.run(&["verify"]).ok().json()["repaired_copies"], 1);
        world.run_ok("age", &["-d", "-i", "key", check.to_str().unwrap()]);
        assert_eq!(site.run(&["verify"]).ok().json()["repaired_copies"], 0);
    }
}
