//! Tests of defining, setting, inheriting, overriding, changing and explaining named policies.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::support::{Mount, Volume, World, wait_until};

/// Returns the locations that have a good replica of a file.
pub(super) fn places(mount: &Mount<'_>, name: &str) -> Vec<String> {
    let info = mount.world.cairn(&["--json", "info", &mount.text(name)]).ok().json();
    let copies = info["copies"].as_array().cloned().unwrap_or_default();
    let good =
        copies.iter().filter(|copy| copy["state"] == "claimed" || copy["state"] == "verified");
    let mut ids: Vec<String> = good.map(|c| c["backend"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

pub(super) fn until_copies(mount: &Mount<'_>, name: &str, count: usize) {
    wait_until(&format!("{name} has {count} copies"), || places(mount, name).len() == count);
}

fn explain(mount: &Mount<'_>, name: &str) -> Value {
    mount.world.cairn(&["--json", "policy", "explain", &mount.text(name)]).ok().json()
}

/// Returns the rules of each policy that applies to the file's pin.
fn asked_by(explained: &Value) -> Vec<String> {
    let asked = explained["content"]["asked_by"].as_array().cloned().unwrap_or_default();
    asked.iter().map(|one| one["rules"].as_str().unwrap().to_owned()).collect()
}

/// Maps each policy field to the origin of its value.
fn origins(explained: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let parts = explained["parts"].as_array().unwrap();
    parts.iter().map(|part| (text(&part["part"]), text(&part["from"]))).collect()
}

pub(super) fn set_xattr(
    mount: &Mount<'_>,
    name: &str,
    text: &str,
) -> Result<(), rustix::io::Errno> {
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(mount.path(name), "user.cairn.policy", text.as_bytes(), flags)
}

fn two_places_more(world: &World) -> Volume<'_> {
    world.volume(&["b", "c", "d"], "min=1,target=1,max=5")
}

#[test]
fn copies_follow_named_policy_changes() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    let mount = volume.mount();
    fs::create_dir_all(mount.path("a/sub")).unwrap();
    for (name, data) in [("free", "1"), ("a/one", "22"), ("a/sub/two", "333")] {
        fs::write(mount.path(name), data).unwrap();
    }

    volume.cairn(&["policy", "define", "archive", "target=2"]).ok();
    world.cairn(&["policy", "set", "archive", &mount.text("a")]).ok();
    until_copies(&mount, "a/one", 2);
    until_copies(&mount, "a/sub/two", 2);

    // Set a named policy with an override through the xattr. It is applied in the background.
    set_xattr(&mount, "a/sub", "archive,target=3").unwrap();
    until_copies(&mount, "a/sub/two", 3);
    wait_until("the xattr change is logged with its path", || {
        let run = volume.cairn(&["--json", "events", "--kind", "policy_set"]).ok();
        let mut all = run.stdout.lines().map(|l| serde_json::from_str::<Value>(l).unwrap());
        all.any(|event| event["subject"] == "/a/sub" && event["detail"] == "archive,target=3")
    });
    assert_eq!(places(&mount, "a/one").len(), 2);
    assert_eq!(places(&mount, "free"), ["local"]);

    // Files written later also inherit the policy.
    fs::write(mount.path("a/later"), "4444").unwrap();
    until_copies(&mount, "a/later", 2);

    // Editing a definition affects exactly the files that use it.
    let text = volume.cairn(&["policy", "define", "archive", "target=4,max=6"]).ok().stdout;
    assert!(text.contains("min=1,target=4,max=6"), "{text}");
    until_copies(&mount, "a/one", 4);
    until_copies(&mount, "a/later", 4);
    assert_eq!(places(&mount, "a/sub/two").len(), 3, "the file's own target should apply");
    assert_eq!(places(&mount, "free"), ["local"]);

    let shown = world.cairn(&["policy", "show", &mount.text("a/sub/two")]).ok().stdout;
    assert!(shown.contains("min=1,target=3,max=6"), "{shown}");
    let shown = volume.cairn(&["policy", "show", "archive"]).ok().stdout;
    assert!(shown.contains("target=4"), "{shown}");

    let listed = volume.cairn(&["--json", "policy", "ls"]).ok().json();
    assert_eq!(listed["policies"][0]["name"], "archive");
    volume.cairn(&["policy", "rm", "archive"]).fails(5, &["used by /a, /a/sub"]);
    volume.cairn(&["policy", "rm", "other"]).fails(3, &["not defined"]);

    // An empty policy restores inheritance.
    world.cairn(&["policy", "set", "", &mount.text("a/sub")]).ok();
    until_copies(&mount, "a/sub/two", 4);
    world.cairn(&["policy", "set", &mount.text("a"), ""]).ok();
    assert!(asked_by(&explain(&mount, "a/one")) == [""], "{}", explain(&mount, "a/one"));
    volume.cairn(&["policy", "rm", "archive"]).ok();
    assert!(volume.cairn(&["policy", "ls"]).ok().stdout.is_empty());
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn recovery_restores_named_policies_and_their_users() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    volume.cairn(&["policy", "define", "archive", "target=2"]).ok();

    let mount = volume.mount();
    fs::create_dir(mount.path("a")).unwrap();
    world.cairn(&["policy", "set", "archive,max=4", &mount.text("a")]).ok();
    fs::write(mount.path("a/one"), "one").unwrap();
    until_copies(&mount, "a/one", 2);
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    let listed = volume.cairn(&["--json", "policy", "ls"]).ok().json();
    assert_eq!(listed["policies"][0]["text"], "target=2", "{listed}");

    let mount = volume.mount();
    let explained = explain(&mount, "a/one");
    assert_eq!(asked_by(&explained), ["archive,max=4"], "{explained}");
    volume.cairn(&["policy", "define", "archive", "target=4"]).ok();
    until_copies(&mount, "a/one", 4);
}

#[test]
fn moved_files_follow_new_policy() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    let mount = volume.mount();
    for dir in ["plain", "strict", "plain/tree/deep"] {
        fs::create_dir_all(mount.path(dir)).unwrap();
    }

    let files = ["plain/file", "plain/tree/deep/file", "plain/linked", "plain/stays"];
    for name in files {
        fs::write(mount.path(name), name).unwrap();
    }

    volume.cairn(&["policy", "define", "strict", "min=2,target=3"]).ok();
    world.cairn(&["policy", "set", "strict", &mount.text("strict")]).ok();
    fs::rename(mount.path("plain/file"), mount.path("strict/file")).unwrap();
    fs::rename(mount.path("plain/tree"), mount.path("strict/tree")).unwrap();
    fs::hard_link(mount.path("plain/linked"), mount.path("strict/linked")).unwrap();
    for name in ["strict/file", "strict/tree/deep/file", "strict/linked"] {
        until_copies(&mount, name, 3);
    }
    assert_eq!(asked_by(&explain(&mount, "plain/linked")), ["", "strict"]);
    assert_eq!(places(&mount, "plain/stays"), ["local"]);

    // Moving the tree back restores the volume's policy.
    fs::rename(mount.path("strict/tree"), mount.path("plain/tree")).unwrap();
    wait_until("the volume's policy applies again", || {
        asked_by(&explain(&mount, "plain/tree/deep/file")) == [""]
    });

    // Content shared by two files satisfies both of their policies.
    fs::write(mount.path("strict/twin"), "plain/stays").unwrap();
    until_copies(&mount, "plain/stays", 3);
    let twin = explain(&mount, "plain/stays");
    assert_eq!(asked_by(&twin), ["", "strict"]);
    assert!(twin["content"]["policy"].as_str().unwrap().contains("min=2,target=3"), "{twin}");
}

#[test]
fn copy_that_shares_its_content_gets_the_policy_of_its_folder() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    let mount = volume.mount();
    fs::create_dir(mount.path("strict")).unwrap();
    set_xattr(&mount, "strict", "min=2,target=3").unwrap();
    fs::write(mount.path("original"), "text".repeat(10_000)).unwrap();
    volume.cairn(&["sync"]).ok();

    // This uses copy_file_range(2), which shares the content of a whole file.
    fs::copy(mount.path("original"), mount.path("strict/copy")).unwrap();
    volume.cairn(&["sync"]).ok();

    assert_eq!(asked_by(&explain(&mount, "strict/copy")), ["", "min=2,target=3"]);
    assert_eq!(places(&mount, "strict/copy").len(), 3);
}

#[test]
fn explain_shows_rule_sources_and_shortfalls() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    volume.probe_often();
    volume.cairn(&["policy", "define", "archive", "min=2,target=3"]).ok();
    let mount = volume.mount_with(&["-o", "wait_on=fsync"]);
    fs::create_dir_all(mount.path("a/sub")).unwrap();
    let run = world.cairn(&["policy", "set", &mount.text("a"), "archive"]).ok();
    assert!(
        run.stdout.contains("min=2,target=3"),
        "the output should show the named policy: {run:?}"
    );

    let run = world.cairn(&["policy", "set", "max=6,prefer=c/x", &mount.text("a/sub")]).ok();
    assert!(run.stderr.contains("no backend `x`"), "{run:?}");
    fs::write(mount.path("a/sub/file"), "file").unwrap();
    until_copies(&mount, "a/sub/file", 3);
    wait_until("the policy is satisfied", || explain(&mount, "a/sub/file")["status"] == "COMPLETE");

    let told = explain(&mount, "a/sub/file");
    let rules: Vec<&str> = told["rules"]
        .as_array()
        .unwrap()
        .iter()
        .map(|rule| rule["from"].as_str().unwrap())
        .collect();
    assert_eq!(rules, ["cairn.toml", "options of this mount", "/a", "/a/sub"]);
    assert_eq!(told["rules"][2]["definition"], "min=2,target=3");

    let from = origins(&told);
    for (part, wanted) in [("min", "/a"), ("max", "/a/sub"), ("prefer", "/a/sub"), ("tiers", "/a")]
    {
        assert_eq!(from[part], wanted, "{part}: {told}");
    }
    assert_eq!(told["wait"]["copies"], 2);
    assert_eq!(told["missing"], "");
    assert_eq!(told["unknown"][0], "x");

    let with_copy = places(&mount, "a/sub/file");
    for place in told["places"].as_array().unwrap() {
        let id = place["id"].as_str().unwrap().to_owned();
        assert_eq!(place["copy"].is_object(), with_copy.contains(&id), "{told}");
        assert_eq!(place["chosen"], with_copy.contains(&id), "{told}");
        assert_eq!(place["preferred"], id == "c");
        assert_eq!(place["why_not"].as_str().unwrap().is_empty(), with_copy.contains(&id));
    }

    // A directory has rules and candidate locations, but no replicas.
    let directory = explain(&mount, "a");
    assert_eq!((&directory["status"], &directory["content"]), (&Value::Null, &Value::Null));
    assert_eq!(directory["wait"]["copies"], 2);

    let text = world.cairn(&["policy", "explain", &mount.text("a/sub/file")]).ok().stdout;
    for words in
        ["archive is min=2,target=3", "(from /a/sub)", "QUORUM: 2 distinct copies", "COMPLETE"]
    {
        assert!(text.contains(words), "no `{words}` in {text}");
    }

    // Set a target above the number of locations.
    world.cairn(&["policy", "set", "target=5,max=9", &mount.text("a")]).ok();
    wait_until("the explanation reports the missing replicas", || {
        explain(&mount, "a/sub/file")["missing"].as_str().unwrap().starts_with("4 of 5 copies")
    });
    assert_eq!(explain(&mount, "a/sub/file")["status"], "PARTIAL");

    // Take a backend offline.
    fs::write(mount.path("plain"), "plain").unwrap();
    fs::rename(world.path("d"), world.path("d-away")).unwrap();
    wait_until("d is reported down", || {
        let told = explain(&mount, "plain");
        let places = told["places"].as_array().unwrap();
        places.iter().any(|place| place["id"] == "d" && place["why_not"] == "down")
    });
    fs::rename(world.path("d-away"), world.path("d")).unwrap();
}

#[test]
fn explain_lists_tier_backends_before_replication() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=3,max=4,level=PROGRESSIVE");
    for (name, tier) in [("fast", "ssd"), ("slow", "disk"), ("deep", "archive"), ("other", "")] {
        let tier = if tier.is_empty() { String::new() } else { format!("&tier={tier}") };
        let url = format!("{}{tier}", world.backend_url(name));
        volume.cairn(&["backend", "add", &url]).ok();
    }

    volume.probe_often();
    volume.cairn(&["policy", "set", "tiers=ssd:1/disk:1/archive:1:after=90d"]).ok();
    let mount = volume.mount();
    fs::create_dir(mount.path("a")).unwrap();
    let told = explain(&mount, "a");
    let named = |told: &Value, chosen: bool| -> Vec<String> {
        let places = told["places"].as_array().unwrap().iter();
        let named = places.filter(|place| place["chosen"] == chosen);
        named.map(|place| place["id"].as_str().unwrap().to_owned()).collect()
    };

    let place = |told: &Value, id: &str| {
        let places = told["places"].as_array().unwrap();
        places.iter().find(|place| place["id"] == id).unwrap().clone()
    };
    assert_eq!(named(&told, true).len(), 3, "{told:#}");

    let first = serde_json::json!([{ "round": 0, "job": "send" }]);
    let second = serde_json::json!([{ "round": 1, "job": "send" }]);
    assert_eq!((&place(&told, "fast")["steps"], &place(&told, "slow")["steps"]), (&first, &second));
    assert_eq!(place(&told, "deep")["why_not"], "its tier does not hold files of this age");
    assert_eq!(place(&told, "other")["why_not"], "not needed");

    let text = world.cairn(&["policy", "explain", &mount.text("a")]).ok().stdout;
    assert!(text.contains("chosen, gets a copy in round 2"), "{text}");
    fs::write(mount.path("a/file"), "file").unwrap();
    until_copies(&mount, "a/file", 3);
    wait_until("the policy is satisfied", || explain(&mount, "a/file")["status"] == "COMPLETE");

    let mut have = places(&mount, "a/file").into_iter().collect::<Vec<_>>();
    let mut chosen = named(&told, true);
    have.sort_unstable();
    chosen.sort_unstable();
    assert_eq!(have, chosen);

    // Simulate losing the only backend of a tier.
    let loss = volume.cairn(&["--json", "simulate-loss", "fast"]).ok().json();
    assert_eq!(loss["heal"]["backends"][0]["id"], "other", "{loss:#}");
}

#[test]
fn undefined_policy_is_refused() {
    let world = World::mountable();
    let volume = two_places_more(&world);
    volume.cairn(&["policy", "define", "archive", "target=3"]).ok();
    let mount = volume.mount();
    fs::create_dir(mount.path("a")).unwrap();
    world.cairn(&["policy", "set", "archive", &mount.text("a")]).ok();
    fs::write(mount.path("a/one"), "one").unwrap();
    until_copies(&mount, "a/one", 3);
    assert_eq!(set_xattr(&mount, "a", "nobody"), Err(rustix::io::Errno::INVAL));

    world
        .cairn(&["policy", "set", "nobody", &mount.text("a")])
        .fails(2, &["archive are defined", "cairn policy define"]);
    volume.cairn(&["policy", "set", "archive"]).fails(2, &["cairn policy set archive PATH"]);
    volume
        .cairn(&["policy", "define", "other", "archive,min=1"])
        .fails(2, &["cannot refer to another policy"]);
    mount.umount().ok();

    // Edit the configuration file while the volume is unmounted.
    let path = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains("archive = \"target=3\""), "{text}");
    fs::write(&path, text.replace("archive = \"target=3\"", "")).unwrap();
    let at = world.make_dir("elsewhere");
    volume.cairn(&["mount", at.to_str().unwrap()]).fails(2, &["`archive`", "used by /a"]);

    // A definition that is edited in the file applies at the next mount.
    fs::write(&path, text.replace("archive = \"target=3\"", "archive = \"target=4\"")).unwrap();
    let mount = volume.mount();
    until_copies(&mount, "a/one", 4);
    mount.umount().ok();
    fs::write(&path, text.replace("archive = \"target=3\"", "archive = \"min=9\"")).unwrap();
    volume.cairn(&["status"]).fails(2, &["[policies] archive", "min <= target"]);
}
