//! Archives as other services hand them out: shards, compressed and padded files, and Filecoin
//! pieces.

use std::fs;

use cairnfs_base::content::car::{CarReader, Section, encode_header, put_section};
use cairnfs_base::types::Cid;

use super::kubo_interop::{Kubo, first_word, same};
use crate::support::{Mount, Random, World};

/// Creates `set` in the mount, exports it to `whole.car`, and returns its CID.
fn export_set(world: &World, mount: &Mount<'_>) -> String {
    fs::create_dir_all(mount.path("set/sub")).unwrap();
    for (name, len) in [("a", 2_500_000), ("sub/b", 1_500_000), ("sub/c", 10)] {
        fs::write(mount.path("set").join(name), Random::new(len as u64).bytes(len)).unwrap();
    }
    world.cairn_ok(&["export", &mount.text("set"), "-o", "whole.car", "--plain"]);
    first_word(world.cairn(&["cid", &mount.text("set")]))
}

fn write_car(world: &World, name: &str, roots: &[Cid], sections: &[Section]) {
    let mut car = encode_header(roots).unwrap();
    sections.iter().for_each(|one| put_section(&mut car, &one.cid, &one.data).unwrap());
    fs::write(world.path(name), car).unwrap();
}

fn assert_imports(world: &World, mount: &Mount<'_>, arguments: &[&str], root: &str) {
    let copy = mount.text("copy");
    world.cairn_ok(&[&["car", "verify"], arguments].concat());
    world.cairn_ok(&[&["import"], arguments, &[&copy]].concat());
    same(world, &mount.text("set"), &copy);
    assert_eq!(first_word(world.cairn(&["cid", &copy])), root);
    fs::remove_dir_all(copy).unwrap();
}

#[test]
fn shards_import_as_one_in_any_order() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    let root = export_set(&world, &mount);
    let mut reader = CarReader::new(fs::File::open(world.path("whole.car")).unwrap()).unwrap();
    let sections: Vec<_> = std::iter::from_fn(|| reader.next_section().unwrap()).collect();
    world.make_dir("shards");

    // The root, `a` with its leaves, and `sub`; then `b`; then the leaves of `b`, and `c`.
    write_car(&world, "shards/0.car", &[root.parse().unwrap()], &sections[..6]);
    write_car(&world, "rootless.car", &[], &sections[..6]);
    write_car(&world, "shards/1.car", &[], &sections[6..7]);
    write_car(&world, "shards/2.car", &[], &sections[7..]);
    world.run_ok("zstd", &["-q", "--rm", "shards/1.car"]);
    let [first, second, third] = ["shards/0.car", "shards/1.car.zst", "shards/2.car"];
    assert_imports(&world, &mount, &[third, first, second, third], &root);
    assert_imports(&world, &mount, &["shards"], &root);

    let url = format!("ipfs://{root}");
    assert_imports(&world, &mount, &["--root", &url, second, "rootless.car", third], &root);

    let copy = mount.text("copy");
    world.cairn(&["import", "rootless.car", second, third, &copy]).fails(1, &["--root"]);
    world.cairn(&["import", first, second, &copy]).fails(6, &["in /sub/b", "in /sub/c"]);
    fs::File::options().write(true).open(world.path(third)).unwrap().set_len(1000).unwrap();
    world.cairn(&["import", "shards", &copy]).fails(6, &["2.car", "truncated"]);
    assert!(!mount.path("copy").exists());
}

#[test]
fn compressed_and_padded_archives_import() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    let root = export_set(&world, &mount);
    world.cairn_ok(&["export", &mount.text("set"), "-o", "indexed.car", "--car-version", "2"]);

    let resize = |name: &str, len| {
        fs::File::options().write(true).open(world.path(name)).unwrap().set_len(len).unwrap();
    };
    for name in ["whole.car", "indexed.car"] {
        resize(name, 8_323_072);
        world.run_ok("zstd", &["-q", name]);
        world.run_ok("gzip", &["-1k", name]);
        for suffix in ["", ".zst", ".gz"] {
            assert_imports(&world, &mount, &[&format!("{name}{suffix}")], &root);
        }
    }

    for name in ["whole.car.zst", "whole.car.gz"] {
        resize(name, 3_000_000);
        world.cairn(&["import", name, &mount.text("copy")]).fails(6, &["decompress"]);
    }

    let mut padded = fs::read(world.path("whole.car")).unwrap();
    padded.push(1);
    fs::write(world.path("whole.car"), padded).unwrap();
    world.cairn(&["car", "verify", "whole.car"]).fails(6, &["empty section"]);
}

#[test]
fn pieces_are_whole_archives_that_combine_to_the_tree() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let mount = world.mount_new_volume(&[]);
    let root = export_set(&world, &mount);
    let set = mount.text("set");
    let export = |dir: &str, size: &str| {
        world.cairn(&["export", &set, "--pieces", dir, "--piece-size", size])
    };
    export("pieces", "3MiB").fails(2, &["power of two"]);
    export("pieces", "1MiB").fails(1, &["--piece-size"]);

    for (dir, size, count) in [("pieces", 2 << 20, 3), ("one", 8 << 20, 1)] {
        export(dir, &size.to_string()).ok();
        let manifest = fs::read(world.path(dir).join("manifest.json")).unwrap();
        let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
        assert_eq!(manifest["root_cid"], root);

        let pieces = manifest["pieces"].as_array().unwrap();
        assert_eq!(pieces.len(), count);
        kubo.empty();
        for piece in pieces {
            let car = world.text(&format!("{dir}/{}.car", piece["piece_cid"].as_str().unwrap()));
            let len = fs::metadata(&car).unwrap().len();
            let padded = piece["piece_size"].as_u64().unwrap();
            assert!(piece["car_size"] == len && len <= padded / 128 * 127 && padded <= size);
            let verified = world.cairn(&["--json", "car", "verify", &car]).ok().json();
            assert_eq!(verified["roots"][0], piece["payload_cid"]);
            assert_eq!(verified["extra"], serde_json::json!([]));
            kubo.run(&["dag", "import", &car]).ok();
        }

        kubo.run(&["pin", "add", &root]).ok();
        assert_imports(&world, &mount, &[dir], &root);
    }
    export("pieces", "2MiB").fails(2, &["not empty"]);
}
