//! Tests that no change cancels a rule, or takes the last copy on a backend unasked.

use std::fs;

use reqwest::Method;

use super::policies::{places, set_xattr, until_copies};
use crate::http::dashboard::{Browser, assert_has};
use crate::support::{HttpMount, Mount, Run, World, token, wait_until};

const ONE_COPY: &str = "min=1,target=1,max=1";

fn policy_of(mount: &Mount<'_>, name: &str) -> String {
    mount.world.cairn(&["policy", "show", &mount.text(name)]).ok().stdout
}

/// Creates `top/important/file`, whose folder has a rule of three copies.
fn make_important_file(mount: &Mount<'_>) {
    fs::create_dir_all(mount.path("top/important")).unwrap();
    fs::write(mount.path("top/important/file"), "important").unwrap();
    mount.world.cairn(&["policy", "set", "min=3,target=3", &mount.text("top/important")]).ok();
    until_copies(mount, "top/important/file", 3);
}

/// Runs `cairn` at a terminal, and types `answer`.
fn at_terminal(world: &World, arguments: &str, answer: &str) -> Run {
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let line = format!("echo {answer} | script -qec '{cairn} {arguments}' /dev/null");
    world.run("sh", &["-c", &line])
}

#[test]
fn change_that_invalidates_a_rule_is_refused() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let site = HttpMount::new(&volume);
    let mount = &site.mount;
    make_important_file(mount);
    let top = mount.text("top");
    let names_folder = ["rule of /top/important"];

    volume.cairn(&["policy", "set", "target=2,max=2"]).fails(2, &names_folder);
    volume.cairn(&["policy", "set", "target=2,max=2", "--dry-run"]).fails(2, &names_folder);
    world.cairn(&["policy", "set", "target=2,max=2", &top]).fails(2, &names_folder);
    assert!(world.cairn(&["pin", "unpin", &top]).stderr.contains(names_folder[0]));
    assert_eq!(set_xattr(mount, "top", "target=2,max=2"), Err(rustix::io::Errno::INVAL));

    let admin = token(&volume, "ann", "admin");
    let settings = r#"{"target": 2, "max": 2}"#;
    let refused = site.by(&admin, Method::POST, "/api/replication/settings", settings);
    assert!(refused.status == 400 && refused.body.contains(names_folder[0]), "{}", refused.body);

    volume.cairn(&["policy", "define", "usual", "max=4"]).ok();
    world.cairn(&["policy", "set", "usual", &top]).ok();
    volume.cairn(&["policy", "define", "usual", "target=2,max=2"]).fails(2, &names_folder);

    // Removing a rule changes what the rules below it inherit, too.
    volume.cairn(&["policy", "set", "target=2,max=2"]).ok();
    world.cairn(&["policy", "set", "", &top]).fails(2, &names_folder);
    assert!(policy_of(mount, "top/important").starts_with("min=3,target=3,max=4"));
    assert_eq!(places(mount, "top/important/file").len(), 3);
}

#[test]
fn rule_survives_a_move_an_edit_and_mount_options() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=5");
    let keeps_its_rule = |mount: &Mount<'_>, folder: &str| {
        assert!(policy_of(mount, folder).starts_with("min=3,target=3"));
        volume.cairn(&["trim", "--wait"]).ok();
        assert_eq!(places(mount, &format!("{folder}/file")).len(), 3);
    };

    let mount = volume.mount();
    make_important_file(&mount);
    fs::create_dir(mount.path("scratch")).unwrap();
    world.cairn(&["policy", "set", ONE_COPY, &mount.text("scratch")]).ok();
    fs::rename(mount.path("top"), mount.path("scratch/top")).unwrap();
    keeps_its_rule(&mount, "scratch/top/important");
    // A contradiction that exists already blocks no other change.
    volume.cairn(&["policy", "set", "wait_on=fsync"]).ok();
    fs::rename(mount.path("scratch/top"), mount.path("top")).unwrap();
    mount.umount().ok();

    let mount = volume.mount_with(&["-o", "target=2,max=2"]);
    keeps_its_rule(&mount, "top/important");
    mount.umount().ok();

    let path = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains("target=3,max=5"), "{text}");
    fs::write(&path, text.replace("target=3,max=5", "target=2,max=2")).unwrap();
    keeps_its_rule(&volume.mount(), "top/important");
}

#[test]
fn terminal_asks_before_the_last_backend_copy_goes() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let mount = volume.mount();
    fs::create_dir(mount.path("d")).unwrap();
    fs::write(mount.path("d/file"), "data").unwrap();
    until_copies(&mount, "d/file", 3);
    volume.cairn(&["policy", "define", "usual", "max=4"]).ok();

    let folder = mount.text("d");
    let is_declined = |arguments: &str| {
        let run = at_terminal(&world, arguments, "n");
        assert!(run.code == 1 && run.stdout.contains("Release these copies?"), "{run:#?}");
    };
    let set_volume = format!("policy set {ONE_COPY} --volume volume");
    is_declined(&set_volume);
    is_declined(&format!("policy set {ONE_COPY} {folder}"));
    is_declined(&format!("pin unpin {folder}"));
    at_terminal(&world, &format!("policy set usual {folder}"), "n").ok();
    is_declined(&format!("policy define usual {ONE_COPY} --volume volume"));
    world.cairn(&["policy", "set", "", &folder]).ok();
    assert_eq!(places(&mount, "d/file").len(), 3);

    mount.umount().ok();
    is_declined(&set_volume);
    let mount = volume.mount();
    let accepted = at_terminal(&world, &set_volume, "y").ok();
    assert!(accepted.stdout.contains("/d/file"), "{accepted:#?}");
    wait_until("only the local copy is left", || places(&mount, "d/file") == ["local"]);
}

#[test]
fn dashboard_asks_before_it_replaces_or_releases() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let site = HttpMount::new(&volume);
    let admin = Browser { site: &site, cookie: site.sign_in(&token(&volume, "ann", "admin")) };
    fs::write(site.mount.path("file"), "data").unwrap();
    until_copies(&site.mount, "file", 3);

    admin.after("/policies", "do=define&name=usual&text=max%3D4");
    let redefine = "do=define&name=usual&text=max%3D6";
    assert_has(&admin.post("/policies", redefine).body, "Replace the policy usual?");
    assert!(volume.cairn(&["policy", "show", "usual"]).ok().stdout.contains("max=4"));
    admin.after("/policies", &format!("{redefine}&confirmed=yes"));
    assert!(volume.cairn(&["policy", "show", "usual"]).ok().stdout.contains("max=6"));

    let of_volume = "do=apply&min=1&target=1&max=1&level=QUORUM&wait_on=close&on_degraded=queue&\
                     distinct=device&strategy=balanced";
    let of_file = "do=policy&path=file&text=min%3D1,target%3D1,max%3D1";
    for (page, form) in [("/policies", of_volume), ("/file", of_file)] {
        let question = admin.post(page, form).body;
        for text in ["1 file would lose the last copy", ">/file</a>", "name=\"confirmed\""] {
            assert_has(&question, text);
        }
    }
    assert!(policy_of(&site.mount, "file").starts_with("min=2,target=3"));

    admin.after("/file", &format!("{of_file}&confirmed=yes"));
    until_copies(&site.mount, "file", 1);
    assert_has(&admin.after("/file", "do=policy&path=file&text=target%3D5"), "cannot be met");
}

#[test]
fn target_beyond_the_backends_is_reported() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("file"), "data").unwrap();
    until_copies(&mount, "file", 2);

    let preview = ["--json", "policy", "set", "target=5", "--dry-run"];
    assert_eq!(volume.cairn(&preview).ok().json()["copies_to_make"], 1);
    mount.umount().ok();
    assert_eq!(volume.cairn(&preview).ok().json()["copies_to_make"], 1);

    let saved = volume.cairn(&["policy", "set", "target=5"]).ok().stderr;
    assert!(saved.contains("the target of 5 copies cannot be met"), "{saved}");
}

#[test]
fn rule_without_backends_gets_advice_that_works() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let mount = volume.mount();
    fs::create_dir(mount.path("dir")).unwrap();
    fs::write(mount.path("dir/file"), "data").unwrap();
    until_copies(&mount, "dir/file", 3);
    let set = |rule: &str| world.cairn(&["policy", "set", rule, &mount.text("dir")]).ok().stderr;

    // A lower target releases no copy.
    assert_has(&set("min=1,target=1"), "do not get new or changed files");
    volume.cairn(&["trim", "--wait"]).ok();
    assert_eq!(places(&mount, "dir/file").len(), 3);

    set("");
    let warning = set("strategy=custom,weights=b:0/c:0");
    assert!(warning.contains("complete=1") && !warning.contains("raise"), "{warning}");

    set("");
    let warning = set("exclude=b/c");
    assert_has(&warning, "out of the policy's exclude=");
    assert_has(&warning, "exclude fewer backends");
    volume.cairn(&["heal", "--wait"]).fails(4, &["exclude fewer backends"]);
}
