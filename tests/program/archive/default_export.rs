//! The archive that `cairn export` writes without options: a backup that every IPFS tool opens.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use cairnfs_base::content::car::{CarReader, Section, encode_header, put_section};
use cairnfs_base::types::{Cid, cid};

use super::kubo_interop::{Kubo, first_word, same};
use super::limits::dag::Dag;
use crate::support::{
    KuboDaemon, Mount, Random, Run, World, difference, make_tree, require_programs, snapshot,
};

const POLICY: &str = "min=1,target=1,max=1";
const NOTE: &[u8] = b"an attribute that is no part of the tree";

/// Creates `set` with a private file, exports it to `set.car`, and returns its CID.
fn export_set(world: &World, mount: &Mount<'_>) -> String {
    fs::create_dir_all(mount.path("set/sub")).unwrap();
    fs::write(mount.path("set/key"), "secret").unwrap();
    fs::write(mount.path("set/sub/large"), Random::new(1).bytes(1_100_000)).unwrap();
    for (path, mode) in [("set", 0o755), ("set/key", 0o600), ("set/sub", 0o750)] {
        fs::set_permissions(mount.path(path), fs::Permissions::from_mode(mode)).unwrap();
    }
    rustix::fs::setxattr(mount.path("set/key"), "user.note", NOTE, rustix::fs::XattrFlags::empty())
        .unwrap();

    world.cairn_ok(&["export", "mnt/set", "-o", "set.car"]);
    first_word(world.cairn(&["cid", "mnt/set"]))
}

fn sections(world: &World, name: &str) -> Vec<Section> {
    let mut reader = CarReader::new(fs::File::open(world.path(name)).unwrap()).unwrap();
    std::iter::from_fn(|| reader.next_section().unwrap()).collect()
}

fn cids(world: &World, name: &str) -> Vec<Cid> {
    sections(world, name).iter().map(|section| section.cid).collect()
}

fn write_car(world: &World, name: &str, roots: &[Cid], sections: &[Section]) {
    let mut car = encode_header(roots).unwrap();
    for section in sections {
        put_section(&mut car, &section.cid, &section.data).unwrap();
    }
    fs::write(world.path(name), car).unwrap();
}

fn mode(world: &World, path: &str) -> u32 {
    world.path(path).metadata().unwrap().mode() & 0o7777
}

#[test]
fn default_export_keeps_attributes_in_every_form() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    make_tree(&mount.path("tree"));
    world.run_ok("setfacl", &["-m", "u:1234:rx,d:g:99:rwx", "mnt/tree/deep/er/and"]);
    let expected = snapshot(&mount.path("tree"));
    let root = first_word(world.cairn(&["cid", "mnt/tree"]));
    volume.cairn(&["snapshot", "create", "saved"]).ok();

    let forms: [(&str, &[&str], u8); 5] = [
        ("default.car", &["mnt/tree"], 1),
        ("indexed.car", &["mnt/tree", "--car-version", "2"], 2),
        ("packed.car.zst", &["mnt/tree"], 1),
        ("packed.car.gz", &["mnt/tree"], 1),
        ("snapshot.car", &["mnt/.snapshots/saved/tree"], 1),
    ];
    for (name, arguments, version) in forms {
        world.cairn_ok(&[&["export", "-o", name], arguments].concat());
        let verified = world.cairn(&["--json", "car", "verify", name]).ok().json();
        assert_eq!(verified["roots"], serde_json::json!([root]), "{name}");
        assert_eq!(verified["extra"], serde_json::json!([]), "{name}");
        assert!(verified["version"] == version && verified["indexed"] == (version == 2), "{name}");

        let [imported, extracted] = [format!("mnt/{name}.in"), format!("{name}.out")];
        world.cairn_ok(&["import", name, &imported]);
        world.cairn_ok(&["car", "extract", name, "--to", &extracted]);
        for top in [imported, extracted] {
            assert_eq!(difference(&expected, &snapshot(&world.path(&top))), [""; 0], "{top}");
        }
    }
}

#[test]
fn archive_is_compressed_as_its_name_says() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let mount = volume.mount();
    fs::write(mount.path("file"), "text ".repeat(100_000)).unwrap();
    volume.cairn(&["sync"]).ok();

    for export in [&["export", "file", "--plain"][..], &["backend", "export", "b"]] {
        volume.cairn(&[export, &["-o", "a.car"]].concat()).ok();
        for (name, program) in [("a.car.zst", "zstd"), ("mnt/a.car.GZ", "gzip")] {
            volume.cairn(&[export, &["-o", name]].concat()).ok();
            world.run_ok("sh", &["-ec", &format!("{program} -dc <{name} | cmp - a.car")]);
            assert!(world.path(name).metadata().unwrap().len() < 50_000, "{name}");
            assert_eq!(mode(&world, name), 0o600, "{name}");
            fs::remove_file(world.path(name)).unwrap();
        }
    }
}

#[test]
fn plain_archive_is_the_tail_of_the_default_one() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount);
    world.cairn_ok(&["export", "mnt/set", "--plain", "-o", "plain.car"]);
    world.cairn(&["export", "mnt/set", "--plain", "--metadata", "-o", "x"]).fails(2, &["--plain"]);

    let [all, tree] = ["set.car", "plain.car"].map(|name| cids(&world, name));
    assert_eq!(tree[0].to_string(), root);
    assert_eq!(all[0].codec(), cid::DAG_CBOR);
    assert_eq!(all[5..], tree, "the preamble, a directory and three tables should come first");

    let kubo = Kubo::new(&world);
    kubo.run(&["dag", "import", "plain.car"]).ok();
    let theirs = fs::read(kubo.export(&root, "theirs.car")).unwrap();
    assert!(theirs == fs::read(world.path("plain.car")).unwrap());

    world.cairn_ok(&["export", "mnt/set", "--metadata", "-o", "two.car"]);
    let verified = world.cairn(&["--json", "car", "verify", "two.car"]).ok().json();
    assert_eq!(verified["roots"].as_array().unwrap().len(), 2);
}

#[test]
fn ipfs_tools_take_the_default_archive_without_options() {
    require_programs(&["ipfs-car"]);
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount);

    // Attributes that do not compress make a table larger than the 2 MiB that Kubo allows a block.
    let mut random = Random::new(2);
    for n in 0..40 {
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(
            mount.path("set/key"),
            format!("user.{n}"),
            &random.bytes(60_000),
            flags,
        )
        .unwrap();
    }
    world.cairn_ok(&["export", "mnt/set", "-o", "set.car"]);

    world.run_ok("ipfs-car", &["unpack", "set.car", "--output", "unpacked"]);
    same(&world, "mnt/set", "unpacked");

    let check = |ipfs: &dyn Fn(&[&str]) -> Run, out: &str| {
        let imported = ipfs(&["dag", "import", "set.car"]).ok().stdout;
        assert_eq!(imported.trim(), format!("Pinned root\t{root}\tsuccess"), "{out}");
        ipfs(&["get", "-o", out, &root]).ok();
        same(&world, "mnt/set", out);
    };
    let stopped = Kubo::new(&world);
    check(&|words| stopped.run(words), "stopped");
    let running = KuboDaemon::start(&world);
    check(&|words| running.ipfs(words), "running");
}

#[test]
fn cut_or_damaged_archive_never_passes_for_a_plain_one() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root: Cid = export_set(&world, &mount).parse().unwrap();
    let car = fs::read(world.path("set.car")).unwrap();
    let sections = sections(&world, "set.car");

    let extract_damaged = |bytes: &[u8], top: &str| {
        fs::write(world.path("bad.car"), bytes).unwrap();
        world.cairn(&["car", "verify", "bad.car"]).fails(6, &[]);
        world.cairn(&["import", "bad.car", "mnt/bad"]).fails(6, &[]);
        let extracted = world.cairn(&["car", "extract", "bad.car", "--to", top]);
        let key = format!("{top}/key");
        let is_exposed =
            world.path(&key).exists() && mode(&world, &key) != 0o600 && mode(&world, top) != 0o700;
        assert!(!is_exposed, "{top}: {extracted:#?}");
        extracted
    };

    for (n, section) in sections.iter().enumerate() {
        extract_damaged(&car[..section.offset as usize], &format!("cut-{n}")).fails(6, &[]);
    }
    let last = format!("cut-{}/key", sections.len() - 1);
    assert_eq!(mode(&world, &last), 0o600, "a cut in the tree should cost no attribute");

    // The length, the hash and the data of each block of the metadata.
    for section in sections.iter().take_while(|section| section.cid != root) {
        for at in [0, 20, 45].map(|distance| section.offset as usize + distance) {
            let mut damaged = car.clone();
            damaged[at] ^= 0x11;
            let top = format!("flip-{at}");
            extract_damaged(&damaged, &top).fails(6, &["modes"]);
            assert_eq!(fs::read(world.path(&top).join("key")).unwrap(), b"secret");
        }
    }

    // No hash covers the codec of the first block.
    let mut sections = sections;
    sections[0].cid = Cid::new_v1(cid::DAG_PB, *sections[0].cid.hash());
    write_car(&world, "codec.car", &[root], &sections);
    extract_damaged(&fs::read(world.path("codec.car")).unwrap(), "codec").may_fail();
    assert_eq!(mode(&world, "codec/key"), 0o600);
}

#[test]
fn metadata_is_found_among_shards_or_else_the_top_is_private() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount);
    let sections = sections(&world, "set.car");
    write_car(&world, "first.car", &[], &sections[..3]);
    write_car(&world, "second.car", &[], &sections[3..]);
    world.cairn_ok(&["import", "second.car", "first.car", "mnt/shards", "--root", &root]);
    world.cairn_ok(&["import", "set.car", "set.car", "mnt/twice"]);
    for top in ["mnt/shards", "mnt/twice"] {
        let found = snapshot(&world.path(top));
        assert_eq!(difference(&snapshot(&mount.path("set")), &found), [""; 0], "{top}");
    }

    let sub = first_word(world.cairn(&["cid", "mnt/set/sub"]));
    world.cairn_ok(&["export", "mnt/set/sub", "-o", "sub.car"]);
    fs::set_permissions(mount.path("set/key"), fs::Permissions::from_mode(0o644)).unwrap();
    world.cairn_ok(&["export", "mnt/set", "-o", "opened.car"]);
    let imports: [(&str, &[&str], u32); 4] = [
        ("mnt/subtree", &["--root", &sub], 0o700),
        ("mnt/beside", &["sub.car"], 0o700),
        ("mnt/ambiguous", &["opened.car"], 0o700),
        ("mnt/as-car", &["--as-car"], 0o600),
    ];
    for (top, arguments, expected_mode) in imports {
        let imported = world.cairn(&[&["import"], arguments, &["set.car", top]].concat()).ok();
        assert!(imported.stderr.contains("not applied"), "{imported:#?}");
        assert_eq!(mode(&world, top), expected_mode, "{top}");
    }
}

#[test]
fn dag_stored_as_one_file_comes_back_as_that_file() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    export_set(&world, &mount);
    std::os::unix::fs::symlink("key", mount.path("set/link")).unwrap();
    fs::write(mount.path("set/empty"), "").unwrap();
    fs::create_dir(mount.path("top")).unwrap();

    // Each DAG is in the tree both as one file and unpacked.
    let dags = [
        ("tree", ""),
        ("raw", "/key"),
        ("big", "/sub/large"),
        ("link", "/link"),
        ("nil", "/empty"),
    ];
    for (name, source) in dags {
        let file = format!("mnt/top/{name}");
        world.cairn_ok(&["export", &format!("mnt/set{source}"), "-o", "dag.car"]);
        world.cairn_ok(&["import", "dag.car", &file, "--as-car"]);
        world.cairn_ok(&["import", "dag.car", &format!("{file}.unpacked")]);
        fs::set_permissions(world.path(&file), fs::Permissions::from_mode(0o640)).unwrap();
    }
    fs::hard_link(mount.path("top/tree"), mount.path("top/second-name")).unwrap();

    let mut dag = Dag::default();
    let data = dag.raw(b"data");
    let unusable = dag.directory([("..".to_owned(), data)]);
    fs::write(world.path("dag.car"), dag.car(&[unusable])).unwrap();
    world.cairn_ok(&["import", "dag.car", "mnt/top/unusable", "--as-car"]);

    let cid_of = |path: &str| first_word(world.cairn(&["cid", path]));
    let expected = snapshot(&mount.path("top"));
    for (layout, options) in [("default", &[][..]), ("second", &["--metadata"])] {
        let imported = format!("mnt/{layout}");
        world.cairn_ok(&[&["export", "mnt/top", "-o", "top.car"], options].concat());
        world.cairn_ok(&["import", "top.car", &imported]);
        world.cairn_ok(&["car", "extract", "top.car", "--to", layout]);
        for top in [&imported, layout] {
            assert_eq!(difference(&expected, &snapshot(&world.path(top))), [""; 0], "{top}");
        }
        assert_eq!(cid_of(&imported), cid_of("mnt/top"));
    }
}

#[test]
fn dag_stored_as_one_file_is_exported_alone() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount);
    world.cairn_ok(&["import", "set.car", "mnt/file", "--as-car"]);
    fs::set_permissions(mount.path("file"), fs::Permissions::from_mode(0o640)).unwrap();
    let expected = fs::read(mount.path("file")).unwrap();

    for (layout, options) in [("default", &[][..]), ("second", &["--metadata"])] {
        let imported = format!("mnt/{layout}");
        world.cairn_ok(&[&["export", "mnt/file", "-o", "file.car"], options].concat());
        world.cairn_ok(&["import", "file.car", &imported]);
        world.cairn_ok(&["car", "extract", "file.car", "--to", layout]);
        for file in [&imported, &format!("{layout}/{root}")] {
            assert!(fs::read(world.path(file)).unwrap() == expected, "{file}");
            assert_eq!(mode(&world, file), 0o640, "{file}");
        }
        assert_eq!(first_word(world.cairn(&["cid", &imported])), root);
    }
}

#[test]
fn node_without_matching_metadata_is_private() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount);
    let assert_private = |top: &str| {
        for (path, expected) in [("key", 0o600), ("sub", 0o700), ("sub/large", 0o600)] {
            assert_eq!(mode(&world, &format!("{top}/{path}")), expected, "{top}/{path}");
        }
    };

    // The tree gets the metadata of an empty directory, which describes only its top.
    fs::create_dir(mount.path("other")).unwrap();
    let other = world.cairn(&["--json", "export", "mnt/other", "--metadata", "-o", "other.car"]);
    let tables = other.ok().json()["roots"][1].as_str().unwrap().parse().unwrap();
    world.cairn_ok(&["export", "mnt/set", "--plain", "-o", "plain.car"]);
    let mut blocks = sections(&world, "plain.car");
    blocks.extend(sections(&world, "other.car"));
    write_car(&world, "mixed.car", &[root.parse().unwrap(), tables], &blocks);
    world.cairn_ok(&["import", "mixed.car", "mnt/mixed"]);
    world.cairn_ok(&["car", "extract", "mixed.car", "--to", "mixed"]);
    assert_private("mnt/mixed");
    assert_private("mixed");

    // The metadata is beside another tree, or under a root that is not selected.
    world.cairn_ok(&["import", "set.car", "other.car", "mnt/beside"]);
    assert_private(&format!("mnt/beside/{root}"));
    world.cairn_ok(&["export", "mnt/set", "--metadata", "-o", "two.car"]);
    world.cairn_ok(&["import", "two.car", "mnt/selected", "--root", &root]);
    assert_private("mnt/selected");
}

#[test]
fn empty_root_is_no_placeholder_beside_its_metadata() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    fs::write(world.path("in.car"), Dag::default().car(&[cid::of_nothing()])).unwrap();
    world.cairn_ok(&["import", "in.car", "mnt/empty"]);
    fs::set_permissions(mount.path("empty"), fs::Permissions::from_mode(0o640)).unwrap();

    let exported = world.cairn(&["--json", "export", "mnt/empty", "-o", "out.car"]).ok().json();
    assert_eq!(exported["cid"], cid::of_nothing().to_string());
    world.cairn_ok(&["import", "out.car", "mnt/again"]);
    assert_eq!(mode(&world, "mnt/again"), 0o640);
}

#[test]
fn metadata_of_a_newer_format_is_refused() {
    let world = World::mountable();
    let mount = world.volume(&[], POLICY).mount();
    let root = export_set(&world, &mount).parse().unwrap();
    let mut sections = sections(&world, "set.car");

    let mut preamble = sections[0].data.to_vec();
    assert!(preamble.ends_with(b"cairn-export\x01"));
    *preamble.last_mut().unwrap() = 2;
    sections[0].cid = cid::v1(cid::DAG_CBOR, &cid::sha256(&preamble));
    sections[0].data = preamble.into();
    write_car(&world, "newer.car", &[root], &sections);

    world.cairn(&["import", "newer.car", "mnt/new"]).fails(1, &["newer Cairn"]);
    world.cairn(&["car", "extract", "newer.car", "--to", "new"]).fails(1, &["newer Cairn"]);
}
