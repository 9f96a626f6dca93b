//! Tests of what `cairn publish` does with hidden, private and ignored files.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use serde_json::Value;

use crate::support::{KuboDaemon, Mount, Run, World};

/// A marker in the name or the content of everything that must not be published.
const SECRET: &str = "classified";

fn chmod(mount: &Mount<'_>, path: &str, mode: u32) {
    fs::set_permissions(mount.path(path), fs::Permissions::from_mode(mode)).unwrap();
}

fn make_dir(mount: &Mount<'_>, path: &str, mode: u32) {
    fs::create_dir(mount.path(path)).unwrap();
    chmod(mount, path, mode);
}

fn write(mount: &Mount<'_>, path: &str, content: &str, mode: u32) {
    fs::write(mount.path(path), content).unwrap();
    chmod(mount, path, mode);
}

fn make_public_site(mount: &Mount<'_>, top: &str) {
    make_dir(mount, top, 0o755);
    make_dir(mount, &format!("{top}/sub"), 0o755);
    write(mount, &format!("{top}/index.html"), "index", 0o644);
    write(mount, &format!("{top}/sub/page"), "page", 0o644);
}

fn cid(mount: &Mount<'_>, path: &str) -> Value {
    mount.world.cairn(&["--json", "cid", &mount.text(path)]).ok().json()[0]["cid"].clone()
}

/// Returns whether any block in Kubo's repository contains [`SECRET`].
fn has_secret(world: &World, kubo: &KuboDaemon<'_>) -> bool {
    let blocks = kubo.repo().join("blocks");
    let search = world.run("grep", &["-rqaF", SECRET, blocks.to_str().unwrap()]);
    assert!(matches!(search.code, 0 | 1), "{search:?}");
    search.code == 0
}

fn publish(mount: &Mount<'_>, kubo: &KuboDaemon<'_>, path: &str, more: &[&str]) -> Run {
    let node = format!("ipfs://127.0.0.1:{}", kubo.port());
    mount.world.cairn(&[&["publish", &mount.text(path), "--to", &node], more].concat())
}

#[test]
fn hidden_and_private_files_are_refused_or_left_out() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume(&["a"], "min=1,target=2");
    let mount = volume.mount();
    chmod(&mount, "", 0o755);
    make_public_site(&mount, "expected");
    make_public_site(&mount, "site");

    write(&mount, "site/.env", SECRET, 0o644);
    make_dir(&mount, "site/.git", 0o755);
    write(&mount, "site/.git/config", SECRET, 0o644);
    write(&mount, "site/sub/classified-key", SECRET, 0o600);
    make_dir(&mount, "site/closed", 0o700);
    write(&mount, "site/closed/readable", SECRET, 0o644);
    write(&mount, "site/classified-acl", SECRET, 0o644);
    world.run_ok("setfacl", &["-m", "u:65534:-", &mount.text("site/classified-acl")]);
    symlink(SECRET, mount.path("site/.link")).unwrap();
    volume.cairn(&["ignore", "add", "out/"]).ok();
    make_dir(&mount, "site/out", 0o755);
    write(&mount, "site/out/built", SECRET, 0o644);
    // Only the hidden name of this file is left out.
    fs::hard_link(mount.path("site/index.html"), mount.path("site/.classified")).unwrap();

    let blocks = || kubo.ipfs(&["refs", "local"]).ok().stdout.lines().count();
    let blocks_before = blocks();
    let listed = [
        "\n  .env (hidden)",
        ".git/ (hidden)",
        ".link (hidden)",
        "sub/classified-key (private)",
        "closed/ (private)",
        "classified-acl (private)",
        "out/ (ignored)",
    ];
    publish(&mount, &kubo, "site", &["--ipns", "site"])
        .fails(2, &[&listed[..], &["--public-only", "--all"]].concat());
    for path in ["site/sub/classified-key", "site/closed", "site/closed/readable"] {
        publish(&mount, &kubo, path, &[]).fails(2, &["is private", "--all"]);
        publish(&mount, &kubo, path, &["--public-only"]).fails(2, &["is private"]);
    }
    assert_eq!(blocks(), blocks_before);

    let part = publish(&mount, &kubo, "site", &["--public-only", "--json"]).ok().json();
    assert_eq!(part["cid"], cid(&mount, "expected"));
    assert_eq!(part["left_out"]["count"], 8);
    let page = format!("{}/sub/page", part["ipfs"].as_str().unwrap());
    assert_eq!(kubo.ipfs(&["cat", &page]).ok().stdout, "page");
    assert!(!has_secret(&world, &kubo));

    let whole = publish(&mount, &kubo, "site", &["--all", "--json"]).ok().json();
    assert_eq!(whole["cid"], cid(&mount, "site"));
    assert_eq!(whole["included"]["count"], 8);
    assert!(has_secret(&world, &kubo));

    // The names that lead to the tree are not published, so they may be hidden.
    volume.cairn(&["snapshot", "create", "one"]).ok();
    let saved = publish(&mount, &kubo, ".snapshots/one/expected", &["--json"]).ok().json();
    assert_eq!(saved["cid"], part["cid"]);
    let file = publish(&mount, &kubo, "site/index.html", &["--json"]).ok().json();
    assert_eq!(file["cid"], cid(&mount, "site/index.html"));
    let ignored = publish(&mount, &kubo, "site/out", &["--json"]).ok().json();
    assert_eq!(ignored["cid"], cid(&mount, "site/out"));
}

#[test]
fn imported_directory_loses_its_hidden_entries() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume(&["a"], "min=1,target=2");
    let mount = volume.mount();
    chmod(&mount, "", 0o755);
    make_public_site(&mount, "site");
    write(&mount, "site/sub/.classified", SECRET, 0o644);

    // With Kubo's version 0 CIDs, the import keeps the original directory nodes.
    let add = ["add", "-rQ", "--hidden", "--cid-version=0", "--pin=false", &mount.text("site")];
    let original = kubo.ipfs(&add).ok().stdout;
    let export = format!(
        "IPFS_PATH={} ipfs dag export {} >site.car",
        kubo.repo().display(),
        original.trim()
    );
    world.run_ok("sh", &["-c", &export]);
    world.cairn_ok(&["import", &world.text("site.car"), &mount.text("imported")]);
    world.run_ok("chmod", &["-R", "a+rX", &mount.text("imported")]);
    assert_eq!(cid(&mount, "imported"), original.trim());
    kubo.gc();

    let published = publish(&mount, &kubo, "imported", &["--public-only"]).ok().stdout;
    assert!(published.contains("Left out:\n  sub/.classified (hidden)"), "{published}");
    assert!(!has_secret(&world, &kubo));
}
