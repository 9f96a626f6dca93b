//! Tests that damage to a target is reported, confined and healed.

use std::fs;

use super::{Site, flip_middle_byte, id, paths};
use crate::support::{Random, World};

/// Makes two backups. `old` is in both and in the first data part; `new` is only in the second.
fn two_backups(site: &Site<'_>) -> [String; 2] {
    let mut random = Random::new(3);
    site.write("old", &random.bytes(300_000));
    let first = id(&site.create(&[]));
    site.write("dir/new", &random.bytes(300_000));
    [first, id(&site.create(&[]))]
}

#[test]
fn damaged_part_names_its_files_and_heals() {
    let damages: [fn(&std::path::Path); 3] = [
        flip_middle_byte,
        |part| fs::remove_file(part).unwrap(),
        |part| fs::write(part, &fs::read(part).unwrap()[..1000]).unwrap(),
    ];
    for damage in damages {
        let world = World::mountable();
        let site = Site::new(&world);
        let [_, second] = two_backups(&site);
        damage(&site.objects("parts", "data")[1]);

        let verified = site.run(&["verify"]).fails(6, &["damaged"]).json();
        assert_eq!(verified["damaged_parts"]["count"], 1, "{verified}");
        assert_eq!(paths(&verified["backups"][0]["affected"]), [""; 0]);
        assert_eq!(paths(&verified["backups"][1]["affected"]), ["dir/new"]);
        let restored = site.restore("partial", &[]).fails(6, &["all other paths"]).json();
        assert_eq!(paths(&restored["damaged"]), ["dir/new"]);
        assert!(
            fs::read(world.path("partial/old")).unwrap()
                == fs::read(site.tree().join("old")).unwrap()
        );
        assert_eq!(fs::read_dir(world.path("partial/dir")).unwrap().count(), 0);
        site.run(&["drill", "--scratch", &world.text("")]).fails(6, &[]);

        site.create(&[]);
        site.restore("healed", &["--at", &second]).ok();
        site.run(&["prune"]).ok();
        site.run(&["verify"]).ok();
    }
}

#[test]
fn indexes_and_configuration_are_not_needed() {
    let world = World::mountable();
    let site = Site::new(&world);
    two_backups(&site);
    let indexes = site.objects("index", "");
    flip_middle_byte(&indexes[0]);
    indexes[1..].iter().for_each(|index| fs::remove_file(index).unwrap());
    site.assert_restores("without-indexes");
    assert_eq!(site.run(&["verify"]).ok().json()["rebuilt_indexes"], indexes.len());
    assert_eq!(site.objects("index", ""), indexes);

    fs::remove_dir_all(world.path("target/config")).unwrap();
    site.assert_restores("with-the-spare-configuration");
    fs::remove_file(world.path("target/spare/target.json")).unwrap();
    site.assert_restores("without-configuration");
    site.try_create(&[]).fails(6, &["can still be restored"]);
}

#[test]
fn prune_deletes_nothing_while_a_kept_tree_is_unreadable() {
    for folder in ["backups", "parts"] {
        let world = World::mountable();
        let site = Site::new(&world);
        let [first, second] = two_backups(&site);
        let copies = match folder {
            "parts" => site.objects(folder, "tree").split_off(2),
            _ => [site.objects(folder, &second), site.objects("spare", &second)].concat(),
        };
        for copy in copies {
            fs::write(copy, b"overwritten").unwrap();
        }
        let parts = site.objects("parts", "");

        site.run(&["prune", "--keep-last", "1"]).fails(6, &["nothing was pruned", &second]);
        assert_eq!((site.objects("parts", ""), site.ids().len()), (parts, 2));
        site.restore("newest", &[]).fails(6, &[]);
        site.run(&["rm", &second]).ok();
        site.run(&["prune"]).ok();
        assert_eq!(site.ids(), [first]);
        site.run(&["verify"]).ok();
    }
}

#[test]
fn prune_keeps_the_sound_one_of_two_copies() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("file", &Random::new(4).bytes(300_000));
    site.create(&[]);
    site.create(&["--full"]);
    flip_middle_byte(&site.objects("parts", "data")[1]);
    for round in ["first", "second"] {
        site.run(&["prune", "--keep-last", "1"]).ok();
        site.assert_restores(round);
    }
    assert_eq!(site.objects("parts", "data").len(), 1);
    site.run(&["verify"]).ok();
}

#[test]
fn prune_honours_rules_holds_and_locks() {
    let world = World::mountable();
    let site = Site::new(&world);
    let mut random = Random::new(5);
    site.write("constant", &random.bytes(100_000));
    let mut ids = Vec::new();
    for _ in 0..4 {
        site.write("changing", &random.bytes(400_000));
        ids.push(id(&site.create(&[])));
    }
    site.run(&["hold", &ids[1]]).ok();
    site.run(&["rm", &ids[1]]).fails(2, &["is held"]);
    let planned = site.run(&["prune", "--keep-last", "1", "--dry-run"]).ok().json();
    assert_eq!(site.ids(), ids);

    fs::write(world.path("target/locks/shared-0123456789abcdef-1-0"), b"").unwrap();
    site.run(&["prune", "--keep-last", "1"]).fails(5, &["another machine", "unlock"]);
    site.run(&["unlock"]).ok();
    let pruned = site.run(&["prune", "--keep-last", "1"]).ok().json();
    assert_eq!(pruned["freed_bytes"], planned["freed_bytes"]);
    assert_eq!(site.ids(), [ids[1].as_str(), ids[3].as_str()]);
    let sizes = site.objects("parts", "").into_iter().map(|part| fs::metadata(part).unwrap().len());
    assert!((900_000..920_000).contains(&sizes.sum::<u64>()));
    site.assert_restores("out");
    site.run(&["release", &ids[1]]).ok();
    site.run(&["prune", "--keep-last", "1"]).ok();
    assert_eq!(site.ids(), ids[3..]);
}

#[test]
fn prune_keeps_an_unreadable_part_that_a_backup_may_need() {
    let world = World::mountable();
    let site = Site::new(&world);
    two_backups(&site);
    let part = site.objects("parts", "data").remove(0);
    let original = fs::read(&part).unwrap();
    fs::remove_file(&site.objects("index", "data")[0]).unwrap();
    fs::write(&part, b"a bad cable").unwrap();
    site.run(&["prune"]).ok();
    assert!(part.exists());
    fs::write(&part, original).unwrap();
    site.assert_restores("out");
}

#[test]
fn backup_without_a_lost_file_never_displaces_a_complete_one() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    let mount = volume.mount();
    let site = Site { world: &world, mount, target: world.text("target"), keys: Vec::new() };
    site.write("kept", b"kept");
    let complete = id(&site.create(&[]));
    site.write("lost", &Random::new(9).bytes(3 << 20));
    world.cairn_ok(&["umount", &site.mount.text("")]);
    let segment = world.run_ok("find", &["volume/store", "-type", "f", "-size", "3072k"]);
    flip_middle_byte(&world.path(segment.trim()));
    world.cairn_ok(&["mount", &site.mount.text(""), "--volume", "volume"]);

    let created = site.try_create(&[]).fails(6, &["incomplete"]).json();
    assert_eq!(paths(&created["unreadable"]), ["lost"]);
    site.run(&["prune", "--keep-last", "1"]).ok();
    assert_eq!(site.ids(), [complete, id(&created)]);
    assert_eq!(paths(&site.restore("out", &[]).fails(6, &[]).json()["damaged"]), ["lost"]);
    assert_eq!(fs::read(world.path("out/kept")).unwrap(), b"kept");
}

#[test]
fn verify_reports_nodes_that_only_ipfs_tools_need() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("dir/file", b"text");
    let first = id(&site.create(&[]));

    // The listings change, and the UnixFS directories stay those of the first backup.
    world.run_ok("chmod", &["600", &site.mount.text("tree/dir/file")]);
    site.create(&[]);
    site.run(&["rm", &first]).ok();
    for folder in ["parts", "index"] {
        site.objects(folder, "tree")[..2].iter().for_each(|copy| fs::remove_file(copy).unwrap());
    }

    let verified = site.run(&["verify"]).fails(6, &["damaged"]).json();
    assert_eq!(paths(&verified["backups"][0]["lost_nodes"]), [".", "dir"]);
    site.assert_restores("restored");
    site.create(&[]);
    site.run(&["verify"]).ok();
}
