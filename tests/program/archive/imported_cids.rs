//! An imported DAG keeps the CID that Kubo gave it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;

use super::kubo_interop::{Kubo, first_word, plant_random, same};
use crate::http::gateway::Gateway;
use crate::support::{KuboDaemon, Mount, Random, S3Server, Volume, World, seed, wait_until};

const POLICY: &str = "min=2,target=2,max=2";
const HASHES: [&str; 6] = ["sha2-256", "blake2b-256", "sha2-256", "blake3", "sha2-512", "sha3-256"];

fn cid_of(world: &World, mount: &Mount<'_>, name: &str) -> String {
    first_word(world.cairn(&["cid", &mount.text(name)]))
}

/// Creates a tree with every kind of node.
fn plant(world: &World, name: &str, random: &mut Random) -> String {
    let top = world.path(name);
    plant_random(&top, 1, random);
    fs::create_dir_all(top.join("sub/many")).unwrap();
    fs::create_dir(top.join("other")).unwrap();
    fs::write(top.join("note"), "note").unwrap();
    fs::write(top.join("empty"), "").unwrap();
    fs::write(top.join("sub/large"), random.bytes(300_000)).unwrap();
    fs::write(top.join("other").join(OsStr::from_bytes(b"latin-\xe9")), "x").unwrap();
    symlink("../note", top.join("sub/link")).unwrap();
    for n in 0..40 {
        fs::write(top.join(format!("sub/many/{n}")), random.bytes(n * 4)).unwrap();
    }
    world.text(name)
}

fn add(kubo: &Kubo<'_>, tree: &str, options: &[&str]) -> String {
    first_word(kubo.run(&[&["add", "-r", "-Q", "--hidden", tree], options].concat()))
}

fn random_options(round: usize, random: &mut Random) -> Vec<String> {
    let hash = HASHES[round % HASHES.len()];
    let version = u8::from(!round.is_multiple_of(HASHES.len()));
    let mut pick = |all: &[&str]| all[random.below(all.len())].to_owned();
    let mut options = vec![
        format!("--hash={hash}"),
        format!("--cid-version={version}"),
        pick(&[
            "--chunker=size-262144",
            "--chunker=size-999",
            "--chunker=rabin-512-1024-4096",
            "--chunker=buzhash",
        ]),
        pick(&["--trickle=true", "--trickle=false"]),
        pick(&["--raw-leaves=true", "--raw-leaves=false"]),
        pick(&["--max-directory-links=5", "--max-directory-links=1000"]),
        pick(&["--max-hamt-fanout=8", "--max-hamt-fanout=256"]),
        pick(&["--preserve-mtime=false", "--preserve-mode=false", "--max-file-links=7"]),
    ];

    if round % 2 == 1 {
        options.extend(["--inline".to_owned(), pick(&["--inline-limit=32", "--inline-limit=128"])]);
    }
    options
}

fn lose_disk<'w>(volume: &Volume<'w>, mount: Mount<'w>, from: &str) -> Mount<'w> {
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", from]).ok();
    volume.mount()
}

/// Exports a path, and checks that an empty Kubo can pin it under `root`.
fn assert_exports(world: &World, kubo: &Kubo<'_>, path: &str, root: &str) {
    let car = world.text("out.car");
    assert_eq!(world.cairn(&["--json", "export", path, "-o", &car]).ok().json()["cid"], root);
    world.cairn(&["car", "verify", &car]).ok();
    kubo.empty();
    let pinned = kubo.run(&["dag", "import", &car]).ok().stdout;
    assert!(pinned.contains(root) && pinned.contains("success"), "{pinned}");
}

#[test]
fn trees_keep_their_cid_under_random_kubo_options() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let mut random = Random::new(seed());
    let mut roots = Vec::new();
    for round in 0..crate::support::sized(1, 2) * HASHES.len() {
        let name = format!("t{round}");
        let options = random_options(round, &mut random);
        println!("seed {}, {name}: {options:?}", seed());
        let options: Vec<&str> = options.iter().map(String::as_str).collect();
        let root = add(&kubo, &plant(&world, &name, &mut random), &options);
        world.cairn(&["import", &kubo.export(&root, "in.car"), &mount.text(&name)]).ok();
        assert_eq!(cid_of(&world, &mount, &name), root);
        roots.push((name, root));
    }

    volume.cairn(&["sync"]).ok();
    (0..2).for_each(|_| drop(volume.cairn(&["gc", "--run", "--no-grace"]).ok()));
    let mount = lose_disk(&volume, mount, &world.backend_url("b"));
    let gateway = Gateway::start(&world, &volume, &[]);
    for (name, root) in &roots {
        assert_eq!(gateway.get(&format!("/ipfs/{root}/note")).2, b"note", "{name}");
        same(&world, &world.text(name), &mount.text(name));
        assert_exports(&world, &kubo, &mount.text(name), root);
    }
    drop(gateway);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn data_below_an_inline_root_is_uploaded() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    fs::write(world.path("file"), Random::new(1).bytes(200)).unwrap();
    let options = ["--trickle", "--raw-leaves=false", "--inline", "--inline-limit=128"];
    let root = add(&kubo, &world.text("file"), &options);
    assert!(root.starts_with("bafyaa"), "{root} is not inline");

    world.cairn(&["import", &kubo.export(&root, "in.car"), &mount.text("file")]).ok();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["pin", "verify", &mount.text("file"), "--wait"]).ok();
    let log = fs::read_to_string(volume.dir.join("daemon.log")).unwrap();
    assert!(!log.contains("replica is missing"), "only a repair uploaded it:\n{log}");

    let mount = lose_disk(&volume, mount, &world.backend_url("b"));
    same(&world, &world.text("file"), &mount.text("file"));
}

#[test]
fn only_the_changed_path_gets_new_nodes() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let root = add(
        &kubo,
        &plant(&world, "tree", &mut Random::new(1)),
        &["--cid-version=0", "--raw-leaves=false"],
    );
    world.cairn(&["import", &kubo.export(&root, "in.car"), &mount.text("set")]).ok();

    let cid = |name: &str| cid_of(&world, &mount, name);
    let unchanged = ["set/empty", "set/note", "set/other", "set/sub/many"];
    let before = unchanged.map(cid);
    assert!(before.iter().all(|cid| cid.starts_with("Qm")), "{before:?}");
    volume.cairn(&["snapshot", "create", "first"]).ok();
    let target = world.text("backups");
    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();

    fs::write(mount.path("set/sub/new"), "new").unwrap();
    assert!(cid("set") != root && cid("set/sub").starts_with("bafy"));
    assert_eq!(unchanged.map(cid), before);
    assert_eq!(cid(".snapshots/first/set"), root);
    assert_exports(&world, &kubo, &mount.text("set"), &cid("set"));
    fs::remove_file(mount.path("set/sub/new")).unwrap();
    assert_eq!(cid("set"), root);

    // A directory needs nothing from the tree that it was imported in.
    volume.cairn(&["snapshot", "rm", "first"]).ok();
    fs::rename(mount.path("set/sub/many"), mount.path("many")).unwrap();
    fs::remove_dir_all(mount.path("set")).unwrap();
    (0..2).for_each(|_| drop(volume.cairn(&["gc", "--run", "--no-grace"]).ok()));
    assert_exports(&world, &kubo, &mount.text("many"), &before[3]);
    volume.cairn(&["backup", "verify", "--from", &target]).ok();
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn dags_without_files_and_inline_roots_are_kept() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let put = |json: &str, options: &[&str]| {
        fs::write(world.path("node.json"), json).unwrap();
        first_word(kubo.run(&[&["dag", "put", &world.text("node.json")], options].concat()))
    };

    let tree = add(&kubo, &plant(&world, "tree", &mut Random::new(1)), &[]);
    let json = put(&format!(r#"{{"tree":{{"/":"{tree}"}}}}"#), &["--store-codec=dag-json"]);
    let cbor = put(&format!(r#"{{"a":[1,{{"/":"{json}"}}]}}"#), &["--hash=blake2b-256"]);
    fs::write(world.path("short"), [7; 100]).unwrap();
    fs::write(world.path("nothing"), "").unwrap();

    let inline = add(&kubo, &world.text("short"), &["--inline", "--inline-limit=128"]);
    let empty = add(&kubo, &world.text("nothing"), &["--cid-version=0", "--raw-leaves=false"]);
    let roots = [("cbor", &cbor), ("inline", &inline), ("empty", &empty)];
    for (name, root) in roots {
        let car = kubo.export(root, "in.car");
        world.cairn(&["car", "verify", &car]).ok();
        world.cairn(&["import", &car, &mount.text(name)]).ok();
    }

    let mount = lose_disk(&volume, mount, &world.backend_url("b"));
    let gateway = Gateway::start(&world, &volume, &[]);
    assert_eq!(gateway.get(&format!("/ipfs/{cbor}/a/1/tree/note")).2, b"note");

    let (status, headers, _) = gateway.get(&format!("/ipfs/{json}"));
    assert_eq!(
        (status, &headers["content-type"]),
        (200, &"application/vnd.ipld.dag-json".parse().unwrap())
    );
    assert_eq!(gateway.get(&format!("/ipfs/{json}?format=dag-cbor")).0, 406);
    assert_eq!(gateway.get(&format!("/ipfs/{json}/tree?format=dag-json")).0, 406);

    for (name, root) in roots {
        assert_eq!(cid_of(&world, &mount, name), *root);
        assert_exports(&world, &kubo, &mount.text(name), root);
    }

    // The file itself is an archive of the DAG.
    let verified = world.cairn(&["--json", "car", "verify", &mount.text("cbor")]).ok().json();
    assert_eq!(verified["roots"][0], cbor);
}

#[test]
fn other_hashes_are_recovered_from_s3_and_kubo() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let mut daemon = KuboDaemon::start(&world);
    let mut s3 = S3Server::start(&world);
    let urls = [s3.url("p", "&id=s3"), daemon.separate_url("volume")];
    let volume = world.volume_on(&urls, "min=3,target=3,max=3");
    let mount = volume.mount();
    let tree = plant(&world, "tree", &mut Random::new(1));
    let roots = ["blake2b-256", "blake3"].map(|hash| (hash, add(&kubo, &tree, &["--hash", hash])));
    for (name, root) in &roots {
        world.cairn(&["import", &kubo.export(root, "in.car"), &mount.text(name)]).ok();
    }

    wait_until("all replicas are verified", || volume.is_settled());
    // A Kubo backend serves the tree under its original CID.
    assert_eq!(daemon.ipfs(&["cat", &format!("{}/note", roots[0].1)]).ok().stdout, "note");
    (0..2).for_each(|_| drop(volume.cairn(&["gc", "--run", "--no-grace"]).ok()));
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();

    // The mounts are read-only, so that neither server is repaired from the other.
    let assert_recovers = |url: &str| {
        fs::remove_dir_all(&volume.dir).unwrap();
        volume.cairn(&["recover", "--from", url]).ok();
        let mount = volume.mount_with(&["--read-only"]);
        for (name, root) in &roots {
            same(&world, &tree, &mount.text(name));
            assert_exports(&world, &kubo, &mount.text(name), root);
        }
    };
    daemon.kill();
    assert_recovers(&urls[0]);

    daemon.up();
    s3.kill();
    assert_recovers(&urls[1]);
}

#[test]
fn gateway_and_commands_accept_every_spelling() {
    let world = World::mountable();
    let kubo = Kubo::new(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let tree = plant(&world, "tree", &mut Random::new(1));
    let root = add(&kubo, &tree, &["--cid-version=0", "--raw-leaves=false"]);
    world.cairn(&["import", &kubo.export(&root, "in.car"), &mount.text("set")]).ok();

    let spell =
        |cid: &str, base: &str| first_word(kubo.run(&["cid", "format", "-v1", "-b", base, cid]));
    let gateway = Gateway::start(&world, &volume, &[]);
    let note = cid_of(&world, &mount, "set/note");
    for base in ["base32", "base32upper", "base36", "base58btc"] {
        assert_eq!(gateway.get(&format!("/ipfs/{}/note", spell(&root, base))).2, b"note");
        let url = format!("https://gateway.example/ipfs/{}?filename=a", spell(&note, base));
        assert!(volume.cairn(&["pin", "status", &url]).ok().stdout.contains(&note));
    }

    let (_, headers, car) =
        gateway.get_with(&format!("/ipfs/{root}/note"), &[("accept", "application/vnd.ipld.car")]);
    assert_eq!(headers["x-ipfs-roots"], format!("{root},{note}"));
    assert_eq!(headers["content-location"], format!("/ipfs/{root}/note?format=car"));
    fs::write(world.path("note.car"), car).unwrap();
    kubo.empty();
    assert!(kubo.run(&["dag", "import", &world.text("note.car")]).ok().stdout.contains(&note));
    let absent = format!("/ipfs/{}", cairnfs_base::types::cid::of_raw(b"absent"));
    assert_eq!(gateway.get_with(&absent, &[("cache-control", "only-if-cached")]).0, 412);
    let tag = gateway.get(&format!("/ipfs/{root}/")).1["etag"].to_str().unwrap().to_owned();
    assert_eq!(gateway.get_with(&format!("/ipfs/{root}/"), &[("if-none-match", &tag)]).0, 304);

    fs::write(world.path("set.tar"), gateway.get(&format!("/ipfs/{root}?format=tar")).2).unwrap();
    world.run_ok("tar", &["xf", "set.tar"]);
    same(&world, &tree, &world.text(&root));
}
