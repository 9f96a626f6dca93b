//! Tests of small archives that expand to enormous trees, and of interrupted imports.

pub(super) mod dag;
mod gateway;

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::{Child, Stdio};

use cairnfs_base::types::Cid;
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use self::dag::{Dag, varint};
use crate::support::{HttpMount, KuboDaemon, Mount, World, http_client, token, wait_until};

const POLICY: &str = "min=1,target=1,max=1";

/// Returns an archive of the root made by `build`, which receives the CID of a one-byte file.
fn car(build: impl FnOnce(&mut Dag, Cid) -> Cid) -> Vec<u8> {
    let mut dag = Dag::default();
    let x = dag.raw(b"x");
    let root = build(&mut dag, x);
    dag.car(&[root])
}

/// Builds `levels` levels of file nodes, each with `fan` links to the level below.
fn tower(dag: &mut Dag, leaf: &[u8], fan: usize, levels: usize) -> Cid {
    let leaf = (dag.raw(leaf), leaf.len() as u64);
    (0..levels).fold(leaf, |part, _| (dag.file(&vec![part; fan]), part.1 * fan as u64)).0
}

/// Like [`tower`], with directories.
fn nest(dag: &mut Dag, inner: Cid, fan: usize, levels: usize) -> Cid {
    (0..levels).fold(inner, |below, _| dag.directory((0..fan).map(|n| (n.to_string(), below))))
}

/// Like [`tower`], with the shards of one directory.
fn shards(dag: &mut Dag, last: &[(String, Cid)], levels: usize) -> Cid {
    (0..levels).fold(dag.shard(last), |below, _| dag.shard(&vec![(String::new(), below); 256]))
}

fn hamt_bomb(dag: &mut Dag, x: Cid) -> Cid {
    shards(dag, &[("a".into(), x)], 6)
}

fn write(world: &World, name: &str, car: &[u8]) -> String {
    fs::write(world.path(name), car).unwrap();
    world.path(name).to_str().unwrap().to_owned()
}

fn is_clean(mount: &Mount<'_>) -> bool {
    let is_empty = |dir| fs::read_dir(dir).unwrap().next().is_none();
    is_empty(mount.path("")) && is_empty(mount.volume.join("spool"))
}

#[test]
fn archives_past_a_limit_are_refused() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    let empty_leaves = |dag: &mut Dag, x| {
        let nothing = tower(dag, b"", 16, 12);
        dag.file(&[(nothing, 0), (x, 1)])
    };

    let large_files = |dag: &mut Dag, _| {
        let file = tower(dag, &vec![1; 1 << 16], 1024, 2);
        nest(dag, file, 1000, 2)
    };
    for (name, limit, car) in [
        ("hamt", "expansion", car(hamt_bomb)),
        ("empty-hamt", "expansion", car(|dag, _| shards(dag, &[], 7))),
        ("directories", "expansion", car(|dag, x| nest(dag, x, 10, 12))),
        ("tiny-leaves", "expansion", car(|dag, _| tower(dag, b"x", 32, 6))),
        ("more-tiny-leaves", "expansion", car(|dag, _| tower(dag, b"x", 16, 10))),
        ("empty-leaves", "expansion", car(empty_leaves)),
        ("large-files", "expansion", car(large_files)),
        ("deep-directory", "depth", car(|dag, x| nest(dag, x, 1, 50_000))),
        ("deep-file", "depth", car(|dag, _| tower(dag, b"x", 1, 50_000))),
        ("4-eib", "file size", car(|dag, _| tower(dag, b"x", 2, 62))),
        ("8-eib", "file size", car(|dag, _| tower(dag, &[1; 1024], 2, 53))),
        ("claimed-size", "file size", car(|dag, x| dag.file(&[(x, 1 << 60)]))),
    ] {
        let path = write(&world, name, &car);
        let limit = format!("({limit} limit)");
        world.cairn(&["car", "verify", &path]).fails(1, &[&limit]);
        world.cairn(&["import", &path, &mount.text("to")]).fails(1, &[&limit]);
        assert!(is_clean(&mount), "{name}");
    }

    let status = volume.status();
    let memory = |key: &str| status["memory"][key].as_u64().unwrap();
    assert!(memory("most_resident_bytes") < memory("budget_bytes"), "{status}");

    // A listing does not follow links.
    let listed = world.cairn(&["--json", "car", "ls", "hamt"]).ok().json();
    assert_eq!(listed.as_array().unwrap().len(), 8);
}

#[test]
fn malformed_archives_are_refused() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    let named = |name: &str| car(|dag, x| dag.directory([(name.into(), x)]));
    let through_symlink = |dag: &mut Dag, x| {
        let both = [dag.symlink(b".."), dag.directory([("f".into(), x)])];
        dag.directory(both.map(|id| ("a".into(), id)))
    };

    let in_two_shards = |dag: &mut Dag, x| {
        let below = dag.shard(&[("a".into(), x)]);
        dag.shard(&[("a".into(), x), (String::new(), below)])
    };

    let huge = [varint(1 << 60), b"abc".to_vec()].concat();
    let bad_names = ["..", ".", "../../escaped", "a\0b", "", &"a".repeat(300)].map(named);
    for (code, cause, car) in bad_names.map(|car| (1, "the name", car)).into_iter().chain([
        (1, "occurs twice", car(through_symlink)),
        (1, "occurs twice", car(in_two_shards)),
        (6, "a section of", [named("a"), huge.clone()].concat()),
        (6, "a header of", huge),
        (6, "actual size is 1", car(|dag, x| dag.file(&[(x, 1 << 30)]))),
    ]) {
        let path = write(&world, "bad.car", &car);
        world.cairn(&["import", &path, &mount.text("to")]).fails(code, &[cause]);
        assert!(is_clean(&mount), "{cause}");
    }
}

#[test]
fn deep_sparse_and_repetitive_trees_are_imported() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    let import = |name: &str, car: &[u8]| {
        let path = write(&world, name, car);
        let done = world.cairn(&["--json", "import", &path, &mount.text(name)]).ok().json();
        done["nodes"].as_u64().unwrap()
    };
    assert_eq!(import("deep", &car(|dag, x| nest(dag, x, 1, 2000))), 2001);
    assert_eq!(import("repeated", &car(|dag, x| nest(dag, x, 10, 3))), 1111);
    assert_eq!(fs::read(mount.path("repeated/9/0/5")).unwrap(), b"x");
    assert_eq!(import("sparse", &car(|dag, _| tower(dag, &vec![0; 1 << 20], 1024, 3))), 1);

    let sparse = fs::File::open(mount.path("sparse")).unwrap();
    let mut end = [1; 8];
    sparse.read_exact_at(&mut end, (1 << 50) - 8).unwrap();
    assert_eq!((sparse.metadata().unwrap().len(), end), (1 << 50, [0; 8]));

    // Millions of entries are within the limits. Only verify, because importing takes minutes.
    write(&world, "many", &car(|dag, x| nest(dag, x, 2000, 2)));
    world.cairn(&["car", "verify", "many"]).ok();
}

#[test]
fn http_imports_and_pin_requests_have_the_same_limits() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume_on(&[kubo.separate_url("volume")], POLICY);
    let site = HttpMount::new(&volume);
    let mut dag = Dag::default();
    let admin = token(&volume, "admin", "admin");
    let x = dag.raw(b"x");
    let root = hamt_bomb(&mut dag, x);
    let bomb = dag.car(&[root]);

    let url = format!("{}/api/car/import?path=to", site.url);
    let request = http_client().post(url).bearer_auth(&admin).body(bomb.clone());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let said = runtime.block_on(async { request.send().await?.text().await }).unwrap();
    assert!(said.contains("(expansion limit)"), "{said}");
    assert!(is_clean(&site.mount));

    kubo.ipfs(&["dag", "import", "--pin-roots=false", &write(&world, "bomb", &bomb)]).ok();
    let wanted = json!({ "cid": root.to_string() }).to_string();
    assert_eq!(site.by(&admin, Method::POST, "/psa/pins", &wanted).status, 202);
    let failed = || site.by(&admin, Method::GET, "/psa/pins?status=failed", "");
    wait_until("the request fails", || failed().json()["count"] == 1);
    assert!(failed().body.contains("(expansion limit)"), "{}", failed().body);
    assert_eq!(fs::read_dir(site.mount.path("pinned")).unwrap().count(), 0);
}

fn start_import(mount: &Mount<'_>, from: &str) -> Child {
    let mut command = mount.world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(["import", from, &mount.text("to")]);
    command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Starts an import of 160,000 files and waits until it has created the first entry.
fn start_long_import(mount: &Mount<'_>) -> Child {
    let child = start_import(mount, &write(mount.world, "long", &car(|d, x| nest(d, x, 400, 2))));
    wait_until("the import creates files", || fs::read_dir(&mount.at).unwrap().next().is_some());
    child
}

#[test]
fn an_import_stops_when_its_client_ends() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    let mount = volume.mount();
    for signal in [Signal::TERM, Signal::KILL] {
        let mut client = start_long_import(&mount);
        kill_process(Pid::from_child(&client), signal).unwrap();
        // Check before reaping the client: a zombie must count as exited.
        wait_until("the partial tree is removed", || is_clean(&mount));
        client.wait().unwrap();
    }
}

#[test]
fn an_import_stops_at_unmount() {
    let world = World::mountable();
    let volume = world.volume(&[], POLICY);
    for waits_for_input in [false, true] {
        let mount = volume.mount();
        let mut client =
            if waits_for_input { start_import(&mount, "-") } else { start_long_import(&mount) };
        let mut input = client.stdin.take().unwrap();
        input.write_all(&car(|_, x| x)[..10]).unwrap();
        wait_until("the import has begun", || !is_clean(&mount));
        mount.umount().ok();
        let ended = client.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(!ended.status.success() && said.contains("being unmounted"), "{said}");
        assert!(is_clean(&volume.mount()));
    }
}
