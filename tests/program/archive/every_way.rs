//! Takes one awkward tree through every way into and out of a volume.
//!
//! What each format keeps is the table in `docs/guide/ipfs-archives.md`, "What each format keeps".

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::kubo_interop::{Kubo, first_word};
use crate::support::{Entry, HttpMount, Random, World, difference, make_tree, snapshot, token};

/// What a way keeps, besides names and bytes.
#[derive(Clone, Copy)]
struct Keeps {
    /// Modes, owners, times, extended attributes, ACLs, hard links and special files.
    attributes: bool,
    /// Checked only in a mount, as is the quota.
    imported_cids: bool,
    quota: bool,
}

const EVERYTHING: Keeps = Keeps { attributes: true, imported_cids: true, quota: true };
const ARCHIVE: Keeps = Keeps { quota: false, ..EVERYTHING };
const PLAIN_ARCHIVE: Keeps = Keeps { attributes: false, ..ARCHIVE };
const FILES: Keeps = Keeps { attributes: true, imported_cids: false, quota: false };

/// Each script creates the tree at `$to`, which is in a mount if it has a directory.
const WAYS: [(&str, &str, Keeps); 23] = [
    ("mnt/import", "cairn import full.car $to", ARCHIVE),
    ("mnt/import-default", "cairn export mnt/tree -o - | cairn import - $to", ARCHIVE),
    ("mnt/import-plain", "zstd <plain.car | cairn import - $to", PLAIN_ARCHIVE),
    ("mnt/import-pieces", "cairn import pieces $to", PLAIN_ARCHIVE),
    (
        "mnt/import-http",
        "api --data-binary @plain.car \"$url/api/car/import?path=/import-http\"",
        PLAIN_ARCHIVE,
    ),
    ("mnt/backup", "cairn backup restore --from backups/usb --to $to", EVERYTHING),
    (
        "mnt/backup-http",
        "job '{\"operation\":\"restore\",\"backup_path\":\"usb\",\"to\":\"backup-http\"}'",
        EVERYTHING,
    ),
    ("mnt/snapshot", "cairn restore mnt/tree --at saved --to $to", ARCHIVE),
    ("mnt/copy", "cp -a mnt/tree $to", FILES),
    ("extract", "cairn car extract full.car --to $to", ARCHIVE),
    ("extract-default", "cairn export mnt/tree -o - | cairn car extract - --to $to", ARCHIVE),
    ("extract-plain", "cairn car extract plain.car --to $to", PLAIN_ARCHIVE),
    ("extract-pieces", "cairn car extract pieces --to $to", PLAIN_ARCHIVE),
    (
        "extract-http",
        "post car/export '{\"path\":\"/tree\",\"metadata\":true}' | cairn car extract - --to $to",
        ARCHIVE,
    ),
    (
        "extract-http-default",
        "post car/export '{\"path\":\"/tree\"}' | cairn car extract - --to $to",
        ARCHIVE,
    ),
    (
        "extract-http-plain",
        "for option in '\"plain\":true' '\"metadata\":false'; do
             post car/export '{\"path\":\"/tree\",'$option'}' | cmp - plain.car
         done
         cairn car extract plain.car --to $to",
        PLAIN_ARCHIVE,
    ),
    (
        "extract-dashboard",
        "api \"$url/file/export?path=tree\" | cairn car extract - --to $to",
        ARCHIVE,
    ),
    ("backup", "cairn backup restore --from backups/usb --to $to", EVERYTHING),
    ("snapshot", "cairn restore mnt/tree --at saved --to $to", FILES),
    ("copy", "cp -a mnt/tree $to", FILES),
    (
        "adopted/tree",
        "mkdir adopted; cp -a copy $to; cairn adopt adopted --volume second --backend \"$spare\" --yes",
        FILES,
    ),
    ("left", "cairn leave adopted --yes; mv adopted/tree $to", FILES),
    (
        "recovered/tree",
        "cairn sync mnt; cairn recover --from \"$backend\" --volume third; mkdir recovered; cairn mount recovered --volume third --read-only",
        EVERYTHING,
    ),
];

const FUNCTIONS: &str = r#"
    cairn() { "$binary" "$@"; }
    api() { curl -fsS --noproxy '*' -H "Authorization: Bearer $token" "$@"; }
    post() { api -H 'Content-Type: application/json' -d "$2" "$url/api/$1" "${@:3}"; }
    job() {
        job=$(post backup/operation "$1" -o /dev/null -w '%header{location}')
        while [[ $job && $(api "$url$job") == *'"state":"running"'* ]]; do sleep 0.1; done
    }
"#;

const IMPORTED: [&str; 6] = ["", "v0", "v0/large", "v0/link", "rabin", "rabin/large"];

/// Detaches the mounts that the scripts have made.
struct Mounts<'w>(&'w World);

impl Drop for Mounts<'_> {
    fn drop(&mut self) {
        for name in ["adopted", "recovered"] {
            drop(self.0.cairn(&["umount", "--force", name]));
        }
    }
}

fn plant(world: &World) {
    make_tree(&world.path("source"));
    world.run_ok("setfacl", &["-m", "u:1234:rx,d:g:99:rwx", "source/deep/er/and"]);
    world.run_ok("setfacl", &["-m", "u:1234:r", "source/deep/.hidden"]);
    world.run_ok("cp", &["-a", "source", "mnt/tree"]);

    let kubo = Kubo::new(world);
    let foreign = world.make_dir("foreign");
    fs::write(foreign.join("large"), Random::new(1).bytes(700_000)).unwrap();
    fs::write(foreign.join("empty"), "").unwrap();
    std::os::unix::fs::symlink("large", foreign.join("link")).unwrap();
    for (name, options) in [
        ("v0", ["--cid-version=0", "--raw-leaves=false", "--chunker=size-262144"]),
        ("rabin", ["--cid-version=1", "--raw-leaves=true", "--chunker=rabin-4096-16384-65536"]),
    ] {
        let root = first_word(kubo.run(&[&["add", "-r", "-Q", "foreign"], &options[..]].concat()));
        world.cairn_ok(&["import", &kubo.export(&root, "in.car"), &format!("mnt/tree/{name}")]);
    }
    world.cairn_ok(&["quota", "set", "mnt/tree/deep", "--inodes", "99"]);
}

/// Reduces a tree to what plain `UnixFS` holds.
fn names_and_bytes(tree: &BTreeMap<PathBuf, Entry>) -> Vec<(&PathBuf, &str, &Vec<u8>)> {
    let held = tree.iter().filter(|(_, entry)| entry.kind != "fifo");
    held.map(|(path, entry)| (path, entry.kind, &entry.content)).collect()
}

#[test]
fn awkward_tree_takes_every_way_in_and_out() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let folders = format!("backup.folders={}", world.make_dir("backups").display());
    volume.cairn(&["config", "set", &folders]).ok();
    let site = HttpMount::new(&volume);
    let _mounts = Mounts(&world);
    plant(&world);

    world.cairn_ok(&["export", "mnt/tree", "--metadata", "-o", "full.car"]);
    world.cairn_ok(&["export", "mnt/tree", "--plain", "-o", "plain.car"]);
    world.cairn_ok(&["export", "mnt/tree", "--pieces", "pieces", "--piece-size", "4MiB"]);
    world.cairn_ok(&["backup", "create", "mnt/tree", "--to", "backups/usb"]);
    volume.cairn(&["snapshot", "create", "saved"]).ok();
    let cids = |top: &str| {
        IMPORTED.map(|path| first_word(world.cairn(&["cid", &format!("{top}/{path}")])))
    };
    let expected = snapshot(&world.path("mnt/tree"));
    let expected_cids = cids("mnt/tree");
    let admin = token(&volume, "ann", "admin");

    for (to, script, keeps) in WAYS {
        let mut command = world.command("bash");
        command.args(["-eo", "pipefail", "-c", &format!("{FUNCTIONS}{script}")]);
        command.env("binary", env!("CARGO_BIN_EXE_cairn")).env("to", to);
        command.env("url", &site.url).env("token", &admin);
        command.env("backend", world.backend_url("b")).env("spare", world.backend_url("spare"));
        crate::support::run(command, crate::support::PATIENCE).ok();

        let found = snapshot(&world.path(to));
        assert_eq!(names_and_bytes(&found), names_and_bytes(&expected), "{to}");
        if keeps.attributes {
            assert_eq!(difference(&expected, &found), [""; 0], "{to}");
        }
        let stored = world.path(to).join("sparse").metadata().unwrap().blocks() * 512;
        assert!(stored <= 2 << 20, "{to} has filled the holes: {stored} bytes");

        if to.contains('/') {
            if keeps.imported_cids {
                assert_eq!(cids(to), expected_cids, "{to}");
                world.cairn_ok(&["export", to, "--plain", "-o", "again.car"]);
                assert!(
                    fs::read(world.path("again.car")).unwrap()
                        == fs::read(world.path("plain.car")).unwrap()
                );
            }

            if keeps.quota {
                let quotas = world.cairn_ok(&["--json", "quota", "ls", to]);
                assert!(quotas.contains("\"limit_inodes\":99"), "{to}: {quotas}");
            }
        }
    }
    volume.cairn(&["fsck", "--deep"]).ok();
}
